//! The errors of all requests to a node, one type for each request.

use alloc::vec::Vec;

use crate::{Configuration, EntryId, Incarnation, LogIndex, NodeId};

/// Why a node cannot start from the content of its disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// Entries are missing between the snapshot and the start of the log.
    #[error("the log starts after entry {start}, but the newest snapshot ends at {snapshot}")]
    Gap {
        /// The last compacted entry. The log starts after it.
        start: EntryId,
        /// The last entry that the snapshot covers.
        snapshot: EntryId,
    },
    /// The log ends before the commit index.
    #[error("the log ends at {last}, but index {commit} was committed")]
    CommitBeyondLog {
        /// The last entry of the log.
        last: EntryId,
        /// The commit index.
        commit: LogIndex,
    },
    /// The commit index is at or after the end of the snapshot, but the log does not contain the
    /// snapshot's last entry.
    #[error(
        "entry {snapshot}, the last of the snapshot, is committed but not in the log up to {last}"
    )]
    Conflict {
        /// The last entry that the snapshot covers.
        snapshot: EntryId,
        /// The last entry of the log.
        last: EntryId,
    },
    /// [`crate::Restored::terms`] and [`crate::Restored::start`] start at different entries.
    #[error("the terms start after entry {terms}, but the log starts after entry {start}")]
    TermsMismatch {
        /// The entry that `terms` starts after.
        terms: EntryId,
        /// The entry that the log starts after.
        start: EntryId,
    },
    /// A configuration in [`crate::Restored::configurations`] has an index outside the log, or the
    /// indexes are not in ascending order.
    #[error("the configuration at index {index} is outside the log up to {last}, or out of order")]
    MisplacedConfiguration {
        /// The index that was given for the configuration.
        index: LogIndex,
        /// The last entry of the log.
        last: EntryId,
    },
    /// The first configuration of a new node contains the node's id with another incarnation, so
    /// the node could never vote.
    ///
    /// An incarnation that is drawn at random when the data directory is created is not known
    /// before the first start. A first configuration must therefore not name such an incarnation
    /// ([`crate::Configuration::unnamed`]). A node that lost its disk is not a new node: it starts
    /// with an empty configuration, and a change of membership admits it again.
    #[error(
        "the first configuration names another incarnation of node {id} than its own, {incarnation}"
    )]
    OtherIncarnation {
        /// The node's id.
        id: NodeId,
        /// The node's incarnation.
        incarnation: Incarnation,
    },
    /// The node uses the reserved incarnation [`Incarnation::NOBODY`]. Other nodes would ignore all
    /// its messages.
    #[error("node {0} uses the reserved incarnation ffffffffffffffff")]
    Nobody(NodeId),
    /// The options are invalid. The text gives the reason.
    #[error("{0}")]
    Options(&'static str),
    /// The log or the snapshot ends at an index that no cluster can reach.
    #[error("the log or the snapshot ends at the impossible index {0}")]
    ImpossibleIndex(LogIndex),
}

/// Why a command was not appended. The command has no effect later either, so the caller may
/// propose it again, at any node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// This node is not the leader.
    #[error("this node does not lead")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// The command is longer than [`crate::Limits::command_bytes_max`].
    #[error("the command has {len} bytes, the limit is {max}")]
    TooLarge {
        /// The length of the command in bytes.
        len: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// Too many entries are not committed or not durable yet. The caller may try again later.
    #[error("too many entries wait to be committed; try again later")]
    Busy,
    /// This leader is transferring leadership. The caller may propose the command to the new
    /// leader, or here again if the transfer fails.
    #[error("leadership is being transferred to node {to}")]
    Transferring {
        /// The node that is to become leader.
        to: NodeId,
    },
}

/// Why a change of membership was not started. The request has no effect later either.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// This node is not the leader.
    #[error("this node does not lead")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// Another change of membership is in progress. Only one is possible at a time.
    #[error("another change of membership is in progress")]
    InProgress {
        /// The configuration in force.
        configuration: Configuration,
    },
    /// This leader is transferring leadership.
    #[error("leadership is being transferred to node {to}")]
    Transferring {
        /// The node that is to become leader.
        to: NodeId,
    },
    /// The requested configuration is not possible. The text gives the reason.
    #[error("{0}")]
    Invalid(&'static str),
}

/// Why a change of membership did not lead to the requested configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeFailed {
    /// A node did not catch up in time. The node is a new voter, or a lagging voter that
    /// [`crate::Node::change_membership_checked`] needs for a majority. The caller may ask for the change
    /// again.
    ///
    /// A new voter stays a learner in `configuration`. The exception is a new incarnation that was to replace
    /// a voter with the same id: the leader removes the new incarnation, and the old one stays the voter.
    #[error("node {id} did not catch up in time, so the voters have not changed")]
    NotCaughtUp {
        /// The node that did not catch up.
        id: NodeId,
        /// The configuration in force, committed or not.
        configuration: Configuration,
    },
    /// A voter did not respond in time. So the leader could not check whether the voter has the
    /// incarnation that the requested configuration names. The members have not changed. The voter
    /// may be down; the caller may ask for the change again.
    #[error("voter {id} did not respond, so its incarnation could not be checked; try again")]
    NotHeard {
        /// The voter that did not respond.
        id: NodeId,
        /// The configuration in force, committed or not.
        configuration: Configuration,
    },
    /// This node lost leadership. The next leader might still complete the change.
    #[error("this node lost leadership before the change of membership was complete")]
    LostLead {
        /// The latest configuration that this node knows, committed or not.
        configuration: Configuration,
    },
    /// Fewer than a majority of the old voters, or of the new voters, have answered
    /// ([`crate::Node::change_membership_checked`]). The members have not changed.
    #[error("the voters that answer would be no majority")]
    NoMajority {
        /// The voters that did not answer, sorted.
        silent: Vec<NodeId>,
        /// The configuration in force, committed or not.
        configuration: Configuration,
    },
}

/// Why a leadership transfer was not started. If this node is the leader, it stays the leader.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// This node is not the leader.
    #[error("this node does not lead")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// The requested node is this one, which is the leader already.
    #[error("this node is the leader already")]
    LeadsAlready,
    /// Another transfer is in progress.
    #[error("leadership is already being transferred to node {to}")]
    InProgress {
        /// The node that is to become leader.
        to: NodeId,
    },
    /// There is no suitable target: the requested node is not a voter, there is no other voter, or
    /// no possible target has responded to this node within the last election timeout.
    #[error("there is no such voter to transfer leadership to, or it has not responded recently")]
    NoCandidate,
}

/// Why a read was not started. No result will follow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// This node knows no leader.
    #[error("no leader is known")]
    NoLeader,
    /// Too many reads are pending ([`crate::Limits::reads_pending_max`]).
    #[error("too many reads are pending; try again later")]
    Busy,
}

/// Why a read failed after it was started, so that it got no read index. The caller may try again.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ReadRefused {
    /// This node lost leadership, or lost its leader, before the read was confirmed.
    #[error("leadership changed before the read was confirmed; try again")]
    LostLeader,
    /// Too many reads wait at the leader ([`crate::Limits::reads_pending_max`]).
    #[error("too many reads are pending at the leader; try again later")]
    Busy,
    /// The leader did not respond within three election timeouts.
    #[error("the leader did not respond in time")]
    TimedOut,
}
