//! The requests to a host, and its answers.
//!
//! ```text
//! request = [MARK][Request: postcard], and after `Request::Replica` the request to that replica
//! answer  = [MARK][Result<Answer, GroupError>: postcard], or the answer of the replica
//! ```
//!
//! Hosts and clients of two releases work together, so the order of variants and fields must not change. A reader
//! ignores the bytes after a message, so a new field goes at the end.

#[cfg(test)]
mod released;

use bytes::Bytes;
use raft_core::{Configuration, EntryId, Member, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::groups::record::{KnownVoter, Tombstone};
use super::{GroupError, GroupId, GroupStatus, HostStatus};
use crate::codec::refusal::TOO_OLD;
use crate::user_types::budget::Budget;

/// The first byte of each message. It tells a host's messages apart from a single node's, which begin with
/// the protocol version.
const MARK: u8 = b'H';

/// The maximum number of groups in one answer to [`Request::List`].
pub(super) const LISTED_MAX: usize = 256;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Passes the bytes after this message to the replica of the group, as an ordinary client request.
    Replica(GroupId),
    /// Asks for the status of one replica.
    Describe(GroupId),
    /// Asks for the statuses of up to [`LISTED_MAX`] replicas, in ascending order of group id, starting at
    /// the given id.
    List(GroupId),
    Change(GroupId, Change, Terms),
    /// Asks for the host's [`HostStatus`].
    Status,
    /// Sends part of a backup, from which the host will create a new group. The string is the state machine's
    /// name.
    Upload(GroupId, String, Upload),
    /// Lets a replica look for its leader at once, because an operation on the group is waiting for a leader.
    Wake(GroupId),
    /// Marks the host as drained: see `groups/drained.rs`.
    Drain,
    /// Asks for up to [`LISTED_MAX`] tombstones with ids from `first` to `last`, in ascending order.
    Tombstones {
        first: GroupId,
        last: GroupId,
    },
}

/// The conditions of a [`Change`].
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Terms {
    /// Whether a program has chosen this step by itself, as opposed to an operator who has named the host or
    /// the group. A drained host refuses an automatic `Join`, and an automatic `Destroy` deletes only a replica
    /// that `tombstone` covers.
    pub(super) is_automatic: bool,
    /// The tombstone that a host without a replica stores at a `Destroy`.
    pub(super) tombstone: Tombstone,
    /// The voter by which the new replica of a `Join` recognises its group.
    pub(super) known_voter: Option<KnownVoter>,
}

impl Terms {
    pub(super) const AUTOMATIC: Terms =
        Terms { is_automatic: true, tombstone: Tombstone { origin: None }, known_voter: None };
}

/// The steps in which a client sends a backup for the host to restore. `names` are the components of a path
/// within the backup, and `bytes` is the total size of the backup's files.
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
    /// The first phase of creating a group. Asks for a [`Reservation`], and invalidates all earlier ones for
    /// the group.
    Reserve {
        machine: String,
        hosts: Vec<NodeId>,
    },
    /// The second phase. Starts the reserved replica if it is a voter in the configuration `first`.
    Bootstrap {
        machine: String,
        first: Configuration,
        token: u64,
    },
    /// Starts an empty replica, unless the host already has a replica of the group.
    Join {
        machine: String,
        origin: u64,
    },
    /// Deletes a replica that is no longer a member as of the committed entry `at`. The host refuses if the
    /// replica has entries after `at`. It also refuses if the replica has restarted since the sender read the
    /// replica's status. To detect this, each start picks a new random number, and `run` is the number that
    /// the sender saw in the status.
    Delete {
        run: u64,
        at: EntryId,
    },
    Destroy,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Done,
    /// This host has deleted its replica, because the group has moved to other hosts. As an answer to
    /// `Reserve`, it can also mean that the host has a replica that is not a founder.
    Moved,
    Statuses(Vec<GroupStatus>),
    Reserved(Reservation),
    Joined(Member),
    Host(Box<HostStatus>),
    Tombstones(Vec<(GroupId, Tombstone)>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Reservation {
    /// The member that the host will start as a founder if [`Change::Bootstrap`] follows.
    pub(super) member: Member,
    /// The number that [`Change::Bootstrap`] must present.
    pub(super) token: u64,
    /// The first configuration, if an earlier attempt to create the group has stored it on this host.
    pub(super) first: Option<Configuration>,
}

pub(super) type Outcome = Result<Answer, GroupError>;

pub(super) fn no_host(host: NodeId) -> GroupError {
    GroupError::Refused(format!(
        "node {host} is a single node, so check its address or use `raftctl status`; or it {TOO_OLD}"
    ))
}

pub(super) fn encode(message: &impl Serialize, rest: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(16 + rest.len());
    bytes.push(MARK);
    // The serialization cannot fail for the messages of this file.
    let mut bytes = postcard::to_extend(message, bytes).unwrap_or_default();
    bytes.extend_from_slice(rest);
    bytes.into()
}

/// Returns a message and the bytes after it, or `None` if `bytes` is not a message of this protocol.
pub(super) fn decode<T: DeserializeOwned>(bytes: &Bytes) -> Option<(T, Bytes)> {
    let mut postcard = postcard::Deserializer::from_bytes(bytes.strip_prefix(&[MARK])?);
    let message = T::deserialize(Budget::for_request(bytes.len()).limit(&mut postcard)).ok()?;
    Some((message, bytes.slice_ref(postcard.finalize().ok()?)))
}
