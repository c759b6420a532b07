//! The requests to a host, and its answers.
//!
//! ```text
//! request = [MARK][Request: postcard], and after `Request::Replica` the request to that replica
//! answer  = [MARK][Result<Answer, GroupError>: postcard], or the answer of the replica
//! ```
//!
//! `Answer::Host` is followed by the fields that release 0.1.2 lacks. That release ignores them.

use bytes::Bytes;
use raft_core::{Configuration, EntryId, Member, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{GroupError, GroupId, GroupStatus, HostStatus};
use crate::codec::budget::Budget;
use crate::codec::refusal::IS_SINGLE_NODE;

/// Takes the place of the protocol version in the messages of single nodes.
const MARK: u8 = b'H';

/// The most groups in one answer to [`Request::List`].
pub(super) const LISTED_MAX: usize = 256;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Replica(GroupId),
    /// Asks for the status of one replica.
    Describe(GroupId),
    /// Asks for the statuses from this group on.
    List(GroupId),
    Change(GroupId, Change),
    /// Asks for the totals of the host.
    Status,
    /// Sends a part of a backup, for a new group of the named machine.
    Upload(GroupId, String, Upload),
    /// Lets a replica look for its leader at once, because an operation needs one.
    Wake(GroupId),
}

/// The steps of a restore. `names` lead from the top of the backup to a folder or a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Upload {
    Begin { bytes: u64 },
    Folder { names: Vec<String> },
    Chunk { names: Vec<String>, offset: u64, data: Bytes },
    Finish,
}

/// The steps of the operations in `client.rs`. Each step may arrive late or twice.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Change {
    /// Asks for a [`Reservation`], and makes all earlier ones for the group invalid.
    Reserve {
        machine: String,
        hosts: Vec<NodeId>,
    },
    /// Starts the reserved replica, if the `first` configuration names it.
    Bootstrap {
        machine: String,
        first: Configuration,
        token: u64,
    },
    /// Starts an empty replica, unless the host has one.
    Join {
        machine: String,
        origin: u64,
    },
    /// Deletes a replica that is no member at the committed entry `at`, unless it has later entries.
    Delete {
        run: u64,
        at: EntryId,
    },
    Destroy,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Done,
    /// The group exists, and has changed its hosts.
    Moved,
    Statuses(Vec<GroupStatus>),
    Reserved(Reservation),
    Joined(Member),
    Host(Box<HostStatus>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Reservation {
    pub(super) member: Member,
    pub(super) token: u64,
    /// The first configuration, if an earlier attempt has stored it on this host.
    pub(super) first: Option<Configuration>,
}

pub(super) type Outcome = Result<Answer, GroupError>;

pub(super) fn no_host(host: NodeId) -> GroupError {
    GroupError::Refused(format!(
        "node {host} {IS_SINGLE_NODE}, or a host of another release; check its address"
    ))
}

pub(super) fn encode(message: &impl Serialize, rest: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(16 + rest.len());
    bytes.push(MARK);
    // All messages of this file can be serialized.
    let mut bytes = postcard::to_extend(message, bytes).unwrap_or_default();
    bytes.extend_from_slice(rest);
    bytes.into()
}

/// Returns a message and the bytes after it, or `None` if `bytes` is no message of this protocol.
pub(super) fn decode<T: DeserializeOwned>(bytes: &Bytes) -> Option<(T, Bytes)> {
    let mut postcard = postcard::Deserializer::from_bytes(bytes.strip_prefix(&[MARK])?);
    let message = T::deserialize(Budget::for_request(bytes.len()).limit(&mut postcard)).ok()?;
    Some((message, bytes.slice_ref(postcard.finalize().ok()?)))
}
