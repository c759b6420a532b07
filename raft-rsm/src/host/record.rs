//! The host's own record of a group. The shared log stores it in postcard, as the label of the group.

use raft_core::Configuration;
use serde::{Deserialize, Serialize};

use crate::Identity;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Record {
    Replica(Stored),
    /// The group has moved to other hosts.
    Moved,
    Destroyed,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) machine: String,
    /// Is the same on all replicas of a group. It tells two groups apart that got the same id by mistake.
    pub(super) origin: u64,
    pub(super) identity: Identity,
    /// The first configuration of the group, if this replica is one of its founders.
    pub(super) first: Option<Configuration>,
}

impl Record {
    pub(super) fn encode(&self) -> Vec<u8> {
        // All fields can be serialized.
        postcard::to_allocvec(self).unwrap_or_default()
    }

    pub(super) fn decode(label: &[u8]) -> Option<Record> {
        postcard::from_bytes(label).ok()
    }
}
