//! An event is anything that happens in a run. The listener of the run passes events to the checkers, the digest,
//! the counts and the trace.

mod digest;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use raft_rsm::Consistency;
use raft_rsm::StopReason;
use raft_rsm::raft_core::{
    Configuration, EntryId, HardState, Incarnation, LogIndex, NodeId, Role, Term, WriteId,
};
use raft_rsm::transport::Packet;

pub(crate) use self::digest::Fnv;

/// An end of a network link: a node or a client.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Site {
    /// A node of the cluster.
    Node(NodeId),
    /// A client, by its number.
    Client(u64),
}

/// The id of a packet, request or answer on the network.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ParcelId(pub(crate) u64);

/// The id of one transmission of a client's request.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct CallId(pub(crate) u64);

/// The client number that an event has if its request comes from the node's own process, and not from a
/// client.
pub(crate) const OWN_PROCESS: u64 = u64::MAX;

/// The call id that marks an [`Event::RequestArrived`] as a read by the node's own process. No other kind of
/// event is reported for such a read.
pub(crate) const OWN_READ: CallId = CallId(u64::MAX);

/// The outcome in [`Event::OperationEnded`] of an operation that has no effect.
pub(crate) const FAILED: &str = "definitely not";

/// The digest of a command, a payload or a response. Equal bytes have equal digests.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub u64);

/// How a node crashed.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub enum Crash {
    /// The process was killed. The operating system still has everything that the process wrote.
    Killed,
    /// The machine lost power. Each unsynced write then survives, is lost, or survives in part.
    PowerLost,
}

/// A log entry, with a digest instead of its payload.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntrySummary {
    /// The id of the entry.
    pub(crate) id: EntryId,
    /// The digest of the payload.
    pub(crate) payload: Digest,
}

/// The kind of a client's request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// A command that is sent once.
    Propose(Digest),
    /// A command that the nodes recognize when it is repeated. The client can send the command
    /// again, and it is still applied only once.
    ProposeKnown {
        /// The digest of the session and sequence number, or of the idempotency key.
        known: Digest,
        /// The digest of the command.
        command: Digest,
    },
    /// A request to open or close a session.
    Session,
    /// A query, with the consistency that it asks for.
    Query(Consistency),
    /// A request for the node's status.
    Status,
}

/// The outcome of one transmission of a request, as far as the client knows.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    /// The client got the result of its request.
    Answered,
    /// The request definitely had no effect.
    Refused,
    /// The outcome is unknown.
    Maybe,
}

/// A request that the simulated operator of the cluster sends to a leader.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A change of membership.
    Membership,
    /// A leadership transfer.
    Transfer,
}

/// The outcome of an operator's request, as far as the operator knows.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum OperationOutcome {
    /// The operation was completed.
    Done,
    /// The operation was not begun.
    Refused,
    /// The operation was begun, but it was not completed, or its outcome is unknown.
    Failed,
}

/// Why a leader transfers its leadership.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum TransferReason {
    /// The operator asked for the transfer, or for a shutdown of the leader.
    Asked,
    /// The leader's disk is slow, stuck or full.
    SickDisk,
}

/// An event of a run.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A node started and read its log and hard state from its disk.
    Started {
        /// The node.
        node: NodeId,
        /// The hard state on the disk.
        hard_state: HardState,
        /// The entry directly before the log on the disk. This entry and all earlier ones are only
        /// in a snapshot.
        start: EntryId,
        /// The last entry of the log on the disk.
        last: EntryId,
        /// For each term in the log, the last entry of that term.
        runs: Vec<EntryId>,
    },
    /// A node could not be started.
    NotStarted {
        /// The node.
        node: NodeId,
        /// The error.
        reason: String,
    },
    /// A node crashed.
    Crashed {
        /// The node.
        node: NodeId,
        /// Whether it was killed or lost power.
        crash: Crash,
    },
    /// A node stopped, by itself or because it was shut down.
    Stopped {
        /// The node.
        node: NodeId,
        /// The reason that the node gave.
        reason: StopReason,
        /// Whether the operator shut it down.
        was_asked: bool,
    },
    /// A node was paused.
    Paused {
        /// The node.
        node: NodeId,
    },
    /// A paused node was resumed.
    Resumed {
        /// The node.
        node: NodeId,
    },
    /// The role, term or leader of a node changed.
    Role {
        /// The node.
        node: NodeId,
        /// The node's role.
        role: Role,
        /// The node's term.
        term: Term,
        /// The leader that the node knows.
        leader: Option<NodeId>,
        /// The last entry of the node's log.
        last: EntryId,
        /// True if the node's role changed, or if the node is a leader or candidate in a new term. False if
        /// the node only learned of another leader, or is a follower whose term changed.
        changed: bool,
    },
    /// A node's commit index, its last applied entry or the last entry of its log changed.
    Progress {
        /// The node.
        node: NodeId,
        /// The node's commit index.
        commit: LogIndex,
        /// The index of the last entry that the state machine applied.
        applied: LogIndex,
        /// The last entry of the node's log.
        last: EntryId,
        /// The size of the log on disk, in bytes.
        log_bytes: u64,
        /// The size of the part of the log that is in memory, in bytes.
        tail_bytes: u64,
        /// The size of the image of the newest snapshot, in bytes, or 0 if it is unknown.
        image_bytes: u64,
    },
    /// The latest configuration in the log of a node changed.
    Configured {
        /// The node.
        node: NodeId,
        /// The node's incarnation, which identifies its data directory.
        incarnation: Incarnation,
        /// The new configuration.
        configuration: Configuration,
        /// The term in which the node leads, if it is the leader.
        leads: Option<Term>,
    },
    /// A leader began to transfer its leadership.
    HandingOver {
        /// The leader.
        node: NodeId,
        /// The node that is to become leader.
        to: NodeId,
        /// The reason for the transfer.
        why: TransferReason,
    },
    /// A node lost its disk and everything on it. The node is not running.
    Wiped {
        /// The node.
        node: NodeId,
    },
    /// A node that had lost its disk has its earlier role back: it is a voter or a learner again, with the
    /// incarnation of its new data directory. If the node has been removed from the cluster in the meantime,
    /// the event is reported all the same.
    Readmitted {
        /// The node.
        node: NodeId,
    },
    /// An operation that the operator requested has ended.
    Operated {
        /// The kind of operation.
        operation: Operation,
        /// Its outcome.
        outcome: OperationOutcome,
        /// The request, and the leader's answer.
        what: String,
    },
    /// A node began a write to its storage.
    WriteBegan {
        /// The node.
        node: NodeId,
        /// The id of the write.
        id: WriteId,
        /// Set if a leader's snapshot replaces the log: the last entry of that snapshot.
        reset: Option<EntryId>,
        /// Set if the write compacts the log: the last of the entries that it removes.
        compact: Option<EntryId>,
        /// The written entries.
        entries: Vec<EntrySummary>,
        /// The written hard state.
        hard_state: Option<HardState>,
    },
    /// A write became durable, or failed.
    WriteEnded {
        /// The node.
        node: NodeId,
        /// The id of the write.
        id: WriteId,
        /// The error, if it failed.
        error: Option<String>,
    },
    /// A state machine applied a command.
    Applied {
        /// The node.
        node: NodeId,
        /// The log entry with the command.
        id: EntryId,
        /// The digest of the command.
        command: Digest,
        /// The digest of the response.
        response: Digest,
    },
    /// A state machine was restored from a snapshot.
    Restored {
        /// The node.
        node: NodeId,
        /// The last entry that the snapshot contains.
        last: EntryId,
    },
    /// A snapshot became durable.
    SnapshotStored {
        /// The node.
        node: NodeId,
        /// The last entry that the snapshot contains.
        last: EntryId,
    },
    /// A state machine began to save its state in its own database.
    StateSaving {
        /// The node.
        node: NodeId,
        /// The last entry that the state contains.
        last: EntryId,
    },
    /// A node sent a packet.
    Sent {
        /// The id of the packet on the network.
        parcel: ParcelId,
        /// The packet.
        packet: Arc<Packet>,
        /// The length on the wire, in bytes.
        bytes: usize,
        /// The digest of the bytes on the wire.
        digest: Digest,
    },
    /// A packet reached a node.
    Delivered {
        /// The id of the packet on the network.
        parcel: ParcelId,
        /// The node that received it.
        to: NodeId,
    },
    /// A packet, a request or an answer was lost.
    Lost {
        /// The id of the packet, the request or the answer.
        parcel: ParcelId,
        /// The cause of the loss.
        why: &'static str,
    },
    /// A client sent a request to a node.
    Asked {
        /// The id of this transmission.
        call: CallId,
        /// The number that identifies the client, or [`OWN_PROCESS`].
        client: u64,
        /// The node.
        to: NodeId,
        /// The kind of request.
        kind: RequestKind,
        /// The length of the request, in bytes.
        bytes: usize,
    },
    /// A client's request reached a node.
    RequestArrived {
        /// The id of the transmission.
        call: CallId,
        /// The node.
        at: NodeId,
    },
    /// A client no longer waits for the answer to a transmission. The outcome tells whether the
    /// client got an answer.
    CallEnded {
        /// The id of the transmission.
        call: CallId,
        /// The outcome.
        outcome: CallOutcome,
    },
    /// An operation of a client began.
    OperationBegan {
        /// The number that identifies the client.
        client: u64,
        /// The request, in words.
        operation: String,
    },
    /// An operation of a client ended.
    OperationEnded {
        /// The number that identifies the client.
        client: u64,
        /// Whether the client got an answer. Otherwise the operation was refused, or its outcome is
        /// unknown.
        answered: bool,
        /// The answer or the outcome, in words.
        outcome: String,
    },
    /// A fault began.
    Fault {
        /// The kind of fault.
        kind: &'static str,
        /// The target and the parameters, in words.
        what: String,
    },
    /// A fault ended.
    FaultEnded {
        /// The kind of fault.
        kind: &'static str,
    },
    /// All faults have ended. The cluster now has to recover.
    Healed,
    /// A node is about to start with a log from which it has removed damaged data.
    Repairing {
        /// The node.
        node: NodeId,
        /// The last entry that the log had before the damage, as far as the node could find out.
        lost: EntryId,
        /// The entry after which the remaining log starts.
        start: EntryId,
        /// The remaining entries.
        entries: Vec<EntrySummary>,
    },
    /// The disk of a node was copied, or rolled back to its latest copy.
    OldCopy {
        /// The node.
        node: NodeId,
        /// True if the disk was rolled back, in which case the node is not running. False if the disk was
        /// copied.
        is_restored: bool,
    },
}

/// Receives all events of a run, in order. A listener is not allowed to call the executor, the
/// network or the nodes: an event is reported in the middle of a step, often while the network is
/// locked, so such a call can deadlock.
pub(crate) trait Listener: Send + Sync + 'static {
    /// Called for each event. `now` is the virtual time; the clocks of the nodes can differ from
    /// it.
    fn event(&self, now: Duration, event: Event);
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Site::Node(id) => write!(f, "node {id}"),
            Site::Client(number) => write!(f, "client {number}"),
        }
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
