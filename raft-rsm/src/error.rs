//! The errors of a replica. Each variant says whether the operation may still take effect.

mod cause;
mod storage;

use raft_core::{Configuration, LogIndex, NodeId};
use serde::{Deserialize, Serialize};

pub use self::cause::Cause;
pub(crate) use self::cause::Reason;
pub use self::storage::StorageError;
pub(crate) use self::storage::is_full;
use crate::quoted::escaped;

/// The reason why a proposed command has no response.
///
/// The documentation of each variant begins with a phrase that describes the effect of the failed call:
///
/// - *Definitely not*: the call had no effect, and will not have one later.
/// - *Not by this transmission*: the call had no effect either, but an earlier transmission of the
///   same command may have taken effect.
/// - *Maybe*: it is not known whether the command takes effect, now or later.
/// - *Applied*: the command has taken effect, and only its response is missing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// *Definitely not*: another node leads, or no leader is known. Propose the command to the
    /// leader.
    #[error("this node does not lead")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// *Definitely not*: too many requests are pending at this node, or the leader is not ready for the command.
    /// For example, it is still restoring its state, or trying a migration. Try again later.
    #[error("the node is overloaded, or not ready yet; try again later")]
    Busy,
    /// *Definitely not*, and a retry fails again: the command is longer than the limit.
    #[error("the command has {len} bytes, the limit is {max}")]
    TooLarge {
        /// The length of the serialized command, in bytes.
        len: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// *Definitely not*, and a retry fails again: the command cannot be serialized, or would not be
    /// deserialized as it was sent. [`crate::SelfDescribing`] carries the types that postcard cannot carry.
    #[error("the command cannot be serialized: {problem}")]
    Serialize {
        /// The reason.
        problem: String,
    },
    /// *Definitely not*, and a retry fails again: the state machine does not admit the command
    /// ([`crate::StateMachine::admission`]). The error also occurs if one of the state machine's checks has
    /// panicked, or if the decoded command is nested too deeply or needs too much memory. A node that has
    /// founded a second cluster by mistake refuses all commands in this way.
    #[error("{problem}")]
    NotAdmitted {
        /// The reason.
        problem: String,
    },
    /// *Definitely not*: another entry was committed at the index of the command, or an entry of a
    /// later term was committed at a smaller index. The command may be proposed again.
    #[error("a new leader replaced the command before it was committed")]
    Superseded,
    /// *Definitely not*: the node had stopped before the command was proposed.
    #[error("the node has stopped")]
    Stopped,
    /// *Not by this transmission*: the session has ended, or never existed. Later transmissions in this
    /// session have no effect either. The replicas have forgotten whether an earlier transmission took
    /// effect.
    #[error("the session has ended")]
    SessionExpired,
    /// *Definitely not*: there is no room for another session, name or response
    /// ([`crate::Options::sessions_max`], [`crate::Options::names_max`], and the limits on their
    /// bytes). Wait some seconds before you try again, because each attempt may add an entry to the
    /// log.
    #[error("there is no room for another session, name or response; try again later")]
    SessionsFull,
    /// *Definitely not*: the session has too many unanswered commands ([`crate::IN_FLIGHT_MAX`]).
    #[error("the session has too many unanswered commands")]
    SessionBusy,
    /// *Not by this transmission*: an earlier transmission took effect, but its response is not
    /// kept. Or the client has reported that it no longer waits for this command.
    #[error("an earlier transmission took effect or was given up, and its response is not kept")]
    ResponseForgotten,
    /// *Definitely not*: a different command was already sent with the same name (idempotency key).
    #[error("another command was sent with this name")]
    #[doc(alias = "idempotency key")]
    NameTaken,
    /// *Maybe*: the outcome of the command is not known, for the contained reason.
    #[error("the command may have taken effect: {0}")]
    Maybe(Uncertain),
    /// *Definitely not*: the disk of the leader is full, or too many other voters have full disks
    /// ([`crate::Status::disk_full`]). The cluster accepts commands again as soon as there is room.
    #[error("{DISK_FULL}")]
    DiskFull,
    /// *Applied*: the command took effect, but postcard cannot carry its response, or the response exceeds a
    /// limit. This concerns [forwarded](crate::Forwarding) and repeated commands. A retry fails again.
    #[error("the command was applied, but {problem}")]
    #[non_exhaustive]
    NoResponse {
        /// The reason.
        problem: String,
    },
}

/// The text of [`ProposeError::DiskFull`]. Nodes send the error as this text, and `codec/refusal.rs`
/// recognizes it, so it must never change.
pub(crate) const DISK_FULL: &str =
    "the disk is full on the leader or on too many other nodes; free some space there";

/// The text of [`SnapshotError::DiskFull`]. Like [`DISK_FULL`], it must never change.
pub(crate) const SNAPSHOT_DISK_FULL: &str =
    "the disk has no room for the snapshot; free some space";

/// The reason why it is not known whether an operation takes effect.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Uncertain {
    /// The operation's log entry was neither committed nor replaced by another entry within
    /// [`crate::Options::request_timeout`].
    #[error("the outcome was not known in time")]
    TimedOut,
    /// A snapshot of the leader replaced the part of the log that held the entry of the operation.
    #[error("a snapshot replaced the part of the log that held it")]
    SnapshotPassed,
    /// The node stopped before the outcome was known.
    #[error("the node stopped before the outcome was known")]
    Stopped,
    /// The node lost leadership before the outcome was known. The next leader commits or replaces
    /// the entry of the operation. A proposal ends with this reason if the node has found no leader
    /// within five election timeouts.
    #[error("the node lost leadership before the outcome was known")]
    LostLead,
    /// The node has [forwarded](crate::Forwarding) the command, and got no readable answer from the
    /// leader.
    #[error("the command was passed to the leader, but no answer arrived")]
    NoAnswer,
}

impl ProposeError {
    /// Returns whether the command may have taken effect, or may take effect later. If `false`, it
    /// is safe to propose the command again.
    ///
    /// For a command in a session, `false` describes only this transmission. If the outcome of an
    /// earlier transmission is not known, repeat the command only in the same session.
    #[must_use]
    pub fn may_take_effect(&self) -> bool {
        match self {
            ProposeError::Maybe(_)
            | ProposeError::ResponseForgotten
            | ProposeError::NoResponse { .. } => true,
            ProposeError::SessionExpired
            | ProposeError::SessionsFull
            | ProposeError::SessionBusy
            | ProposeError::NameTaken
            | ProposeError::NotLeader { .. }
            | ProposeError::Busy
            | ProposeError::DiskFull
            | ProposeError::TooLarge { .. }
            | ProposeError::Serialize { .. }
            | ProposeError::NotAdmitted { .. }
            | ProposeError::Superseded
            | ProposeError::Stopped => false,
        }
    }
}

/// The reason why a query has no answer. A query has no effect, so it can always be repeated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// Another node leads, or no leader is known. Send the query to the leader.
    #[error("this node does not lead")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// Too many requests are pending at this node. Try again later.
    #[error("too many requests are pending; try again later")]
    Busy,
    /// The leader lost leadership before it could confirm the query. Try again.
    #[error("the leader lost leadership before it could confirm the query")]
    Superseded,
    /// The query was not answered in time ([`crate::Options::request_timeout`]).
    #[error("the query could not be answered in time")]
    TimedOut,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The state machine has panicked at this query. It would panic on any other node too.
    #[error("{problem}")]
    #[non_exhaustive]
    Failed {
        /// The message of the panic.
        problem: String,
    },
}

/// The reason why [`crate::Leadership::confirm`] has failed. The call has no effect.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfirmError {
    /// This leadership is over, or the node has stopped. If the node leads again, it has another
    /// fencing number.
    #[error("this leadership has ended")]
    Ended,
    /// Too many requests are pending at this node. Try again later.
    #[error("too many requests are pending; try again later")]
    Busy,
    /// No majority has answered within [`crate::Options::request_timeout`]. Another node may lead.
    #[error("no majority has confirmed the leadership in time; try again")]
    TimedOut,
}

/// The reason why a change of membership did not succeed.
///
/// The documentation of each variant begins with one of these phrases:
///
/// - *Definitely not*: the change had no effect, and will not have one later.
/// - *Not yet*: the change is not complete. A second request can complete it.
/// - *Maybe*: it is not known whether the change takes effect, now or later.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MembershipError {
    /// *Definitely not*: another node leads, or no leader is known. Send the change to the leader.
    #[error("this node does not lead")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// *Definitely not*: too many requests are pending, or the leader is transferring leadership.
    /// Try again later.
    #[error(
        "too many requests are pending, or the leader is transferring leadership; try again later"
    )]
    Busy,
    /// *Definitely not*: the leader carries out one change at a time, and another one is in
    /// progress.
    #[error("another change of membership is in progress")]
    InProgress {
        /// The configuration in force.
        configuration: Configuration,
    },
    /// *Definitely not*: the requested configuration is invalid, would have no reachable majority with room
    /// on its disks, would have no voter that [can lead](crate::Status::impaired), would rely on a
    /// witness for entries that it may lack, or adds a voter whose program is too old. A retry fails again until the
    /// cause has been fixed.
    #[error("{problem}")]
    Invalid {
        /// The reason.
        problem: String,
    },
    /// *Not yet*: a node did not catch up in time ([`raft_core::Options::catch_up_max`]). The node is either
    /// a new voter, or an existing voter that the change needs: for a majority, or as the leader, although it
    /// still restores or lags.
    ///
    /// A new voter stays a learner. If the change was meant to replace an earlier incarnation of the same
    /// node ([`crate::Incarnation`]), the earlier incarnation remains the voter. Request the change again
    /// later.
    #[error("node {id} did not catch up in time, so the voters have not changed")]
    NotCaughtUp {
        /// The node that did not catch up.
        id: NodeId,
        /// The configuration in force.
        configuration: Configuration,
    },
    /// *Definitely not*: a node did not confirm in time that it has the incarnation
    /// ([`crate::Incarnation`]) that the configuration or the request names. It may be down, or
    /// have lost its disk.
    #[error("voter {id} did not confirm in time that it has the named incarnation; it may be down")]
    NotHeard {
        /// The node.
        id: NodeId,
        /// The configuration in force.
        configuration: Configuration,
    },
    /// *Definitely not*: the node had stopped before it began the change.
    #[error("the node has stopped")]
    Stopped,
    /// *Maybe*: the change may still complete, as a whole or in part.
    /// [`crate::Status::configuration`] shows the current members.
    #[error("the change may take effect: {0}")]
    Maybe(Uncertain),
}

impl From<raft_core::ChangeError> for MembershipError {
    fn from(error: raft_core::ChangeError) -> MembershipError {
        match error {
            raft_core::ChangeError::NotLeader { leader } => MembershipError::NotLeader { leader },
            raft_core::ChangeError::InProgress { configuration } => {
                MembershipError::InProgress { configuration }
            }
            raft_core::ChangeError::Invalid(problem) => {
                MembershipError::Invalid { problem: problem.to_owned() }
            }
            // A later version of the core may refuse a change for other reasons. Such a change has
            // no effect either, so `Busy` is correct for it.
            raft_core::ChangeError::Transferring { .. } | _ => MembershipError::Busy,
        }
    }
}

impl From<raft_core::ChangeFailed> for MembershipError {
    fn from(failed: raft_core::ChangeFailed) -> MembershipError {
        match failed {
            raft_core::ChangeFailed::NotCaughtUp { id, configuration } => {
                MembershipError::NotCaughtUp { id, configuration }
            }
            raft_core::ChangeFailed::NotHeard { id, configuration } => {
                MembershipError::NotHeard { id, configuration }
            }
            raft_core::ChangeFailed::NoMajority { silent, .. } => {
                let silent: Vec<String> = silent.iter().map(|id| format!("node {id}")).collect();
                let silent = silent.join(", ");
                let problem = format!(
                    "the change would leave no majority of voters that answer: the leader gets no \
                     answer from {silent}; check the id in the request, and first start or remove \
                     {silent}"
                );
                MembershipError::Invalid { problem }
            }
            raft_core::ChangeFailed::LostLead { .. } | _ => {
                MembershipError::Maybe(Uncertain::LostLead)
            }
        }
    }
}

/// The reason why leadership was not transferred. It is possible that the transfer still completes shortly
/// after the error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TransferError {
    /// Another node leads, or no leader is known. Send the request to the leader.
    #[error("this node does not lead")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// The requested node is the leader already.
    #[error("the node is the leader already")]
    LeadsAlready,
    /// Another transfer is in progress.
    #[error("leadership is being transferred to node {to} already")]
    InProgress {
        /// The node that takes over.
        to: NodeId,
    },
    /// Leadership can only go to another voter that has responded to the leader within the last election
    /// timeout, and is not [impaired](crate::Status::impaired). There is no such voter, or the requested node
    /// is not such a voter. [`crate::Raft::transfer_leadership`] says how the leader treats a restore or a lag.
    #[error(
        "no suitable voter can take over leadership: the node is not another voter, was not heard lately, or cannot serve"
    )]
    NoCandidate,
    /// The chosen node did not become leader within an election timeout, or a different node became the
    /// leader instead.
    #[error("node {to} did not become leader in time")]
    TimedOut {
        /// The node that should have taken over.
        to: NodeId,
    },
    /// Too many requests are pending. Try again later.
    #[error("too many requests are pending; try again later")]
    Busy,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

impl From<raft_core::TransferError> for TransferError {
    fn from(error: raft_core::TransferError) -> TransferError {
        match error {
            raft_core::TransferError::NotLeader { leader } => TransferError::NotLeader { leader },
            raft_core::TransferError::LeadsAlready => TransferError::LeadsAlready,
            raft_core::TransferError::InProgress { to } => TransferError::InProgress { to },
            raft_core::TransferError::NoCandidate | _ => TransferError::NoCandidate,
        }
    }
}

/// The reason why a snapshot was not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The state machine has applied no command yet.
    #[error("the state machine has applied no command yet")]
    NothingApplied,
    /// Too many callers wait for a snapshot. Try again later.
    #[error("too many requests are pending; try again later")]
    Busy,
    /// The snapshot was not durable in time ([`crate::Options::snapshot_timeout`]). It may become
    /// durable later.
    #[error("the snapshot was not durable in time")]
    TimedOut,
    /// The node has stopped. A snapshot that was in progress may be complete.
    #[error("the node has stopped")]
    Stopped,
    /// The snapshot does not fit on the disk.
    #[error("{SNAPSHOT_DISK_FULL}")]
    DiskFull,
    /// The state could not be restored from the snapshot. [`crate::Status::snapshot_refusal`] gives the cause.
    /// A client gets [`crate::ClientError::NotAdmitted`] with that cause instead of this error.
    #[error(
        "the node has refused the snapshot, and keeps its log; its status gives the cause, and docs/types.md shows \
         how `SelfDescribing` makes a state readable"
    )]
    Refused,
    /// The node is [outvoted](crate::Status::outvoted), and a snapshot would make its wrong state permanent.
    #[error("the node is outvoted, so it takes no snapshot; see docs/upgrade-checks.md")]
    Outvoted,
}

/// A value cannot be serialized, or bytes cannot be read as a value of the wanted type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CodecError(pub(crate) postcard::Error);

/// The reason why a node could not start. After this error, no part of the node is running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The storage cannot be read, or its contents are invalid.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The protocol cannot continue from the stored state, or its options contradict each other.
    #[error(transparent)]
    Restore(#[from] raft_core::RestoreError),
    /// The options of this crate contradict each other, or the transport cannot carry the packets
    /// that they allow.
    #[error("{0}")]
    Options(&'static str),
    /// The state machine's own database does not fit the storage: see
    /// [`crate::Database`].
    #[error("the database of the state machine cannot be used: {}", escaped(problem))]
    Database {
        /// The reason.
        problem: String,
    },
}

/// The reason why a node has stopped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StopReason {
    /// [`crate::Raft::shutdown`] was called.
    #[error("the node was shut down")]
    Shutdown,
    /// The storage failed. The node retries nothing, because the contents of the disk are unknown.
    #[error("storage failed: {}", escaped(problem))]
    Storage {
        /// The error of the storage.
        problem: String,
    },
    /// This version of the program cannot read a committed entry or a snapshot, or would change their meaning: see
    /// [`crate::Options::accept_change`].
    #[error("{}", escaped(problem))]
    Unreadable {
        /// The entry or the snapshot, and the reason.
        problem: String,
    },
    /// The state machine failed.
    #[error("the state machine failed: {}", escaped(problem))]
    Machine {
        /// The error of the state machine.
        problem: String,
    },
    /// The leader's log contradicts entries that this node knows as committed. So the cluster has lost them, for example
    /// because a voter has started on an old copy of its disk. This node may have their only copy.
    #[error(
        "the cluster has lost the committed entries {first} to {last}, and perhaps earlier ones: node {leader} leads \
         with other entries there, probably because a voter has started on an old copy of its data; keep this node's \
         data, because it may have the only copy of these commands, and see \
         docs/troubleshooting.md#a-node-contradicts-its-leader"
    )]
    Contradicted {
        /// The leader with the other entries.
        leader: NodeId,
        /// The first entry that is known to be lost.
        first: LogIndex,
        /// The commit index of this node.
        last: LogIndex,
    },
    /// The runtime dropped the node or one of its tasks. The runtime is shutting down or cannot
    /// start threads, or the code of the node panicked.
    #[error("the runtime dropped the node, or a task of the node has panicked")]
    Dropped,
    /// The node found a bug in this crate.
    #[error("internal error: {problem}")]
    Internal {
        /// A description of the bug.
        problem: String,
    },
    /// An automatic start ([`crate::ServeOptions::auto`]) had to wait for other nodes or for disk space, and
    /// failed afterwards.
    #[error("{problem}")]
    NotStarted {
        /// The text of the [`crate::ServeError`], with its causes.
        problem: String,
    },
}

impl From<StorageError> for StopReason {
    fn from(error: StorageError) -> StopReason {
        StopReason::Storage { problem: with_causes(&error) }
    }
}

/// Returns the text of an error, followed by the texts of its causes, for a log or a terminal. The errors of
/// this crate report their cause only through [`std::error::Error::source`], and do not repeat it in their
/// own text.
///
/// The result is one line. Line ends and other control characters become escapes such as `\n`, because an error
/// may quote what a client has sent.
#[must_use]
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let errors = std::iter::successors(Some(error), |error| (*error).source());
    escaped(&errors.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}
