//! The host's own data about each group that it has, or once had. The shared log stores this data as the
//! *group label*, encoded with postcard. So the order of the variants and fields is part of the on-disk
//! format.

use raft_core::Configuration;
use serde::{Deserialize, Serialize};

use crate::Identity;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Record {
    /// The host has a replica of the group.
    Replica(Stored),
    /// The host has deleted its replica, because the group has moved to other hosts.
    Moved,
    /// The group was destroyed, so the host never accepts this group id again.
    Destroyed,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    /// The [`crate::StateMachine::service_name`] of the group's state machine.
    pub(crate) machine: String,
    /// A number that is chosen when the group is created, and shared by all its replicas. It distinguishes
    /// two groups that were given the same id by mistake.
    pub(crate) origin: u64,
    pub(crate) identity: Identity,
    /// The first configuration of the group, if this replica is a *founder*: one of the voters with which the
    /// group was created.
    pub(crate) first: Option<Configuration>,
}

impl Record {
    pub(crate) fn encode(&self) -> Vec<u8> {
        // The serialization cannot fail for these types.
        postcard::to_allocvec(self).unwrap_or_default()
    }

    pub(crate) fn decode(label: &[u8]) -> Option<Record> {
        postcard::from_bytes(label).ok()
    }
}
