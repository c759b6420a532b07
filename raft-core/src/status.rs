//! The state of a node, for monitoring.

use alloc::vec::Vec;

use crate::progress::ProgressState;
use crate::{Configuration, EntryId, LogIndex, Node, NodeId, Term};

/// The role of a node in its current term (§5.1).
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Role {
    /// The node follows a leader, or waits for one.
    Follower,
    /// The node asks the others whether it could win an election (diss. §9.6).
    PreCandidate,
    /// The node asks for votes.
    Candidate,
    /// The node leads the term.
    Leader,
}

/// The state of a node at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Status {
    /// The node's id.
    pub id: NodeId,
    /// The node's role.
    pub role: Role,
    /// The node's current term.
    pub term: Term,
    /// The candidate that the node voted for in this term.
    pub vote: Option<NodeId>,
    /// The leader of this term, if the node knows one.
    pub leader: Option<NodeId>,
    /// The commit index.
    pub commit: LogIndex,
    /// The index of the last entry that the state machine has been given.
    pub handed_out: LogIndex,
    /// The index up to which the log is durable at this node.
    pub durable: LogIndex,
    /// The last compacted entry. The log starts after it.
    pub start: EntryId,
    /// The last entry of the log.
    pub last: EntryId,
    /// The last entry that the newest durable snapshot covers.
    pub snapshot: EntryId,
    /// The configuration in force.
    pub configuration: Configuration,
    /// The node that this leader is transferring leadership to.
    pub transferring: Option<NodeId>,
    /// The leader's view of each other member, sorted by id. Empty if this node is not the leader.
    pub peers: Vec<PeerStatus>,
    /// The number of messages and inputs that the node has refused, by reason.
    pub counters: Counters,
}

/// A leader's view of one other member.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PeerStatus {
    /// The member's id.
    pub id: NodeId,
    /// The match index: the member's log is durable and matches the leader's up to here.
    pub matched: LogIndex,
    /// The index of the next entry to send to the member.
    pub next: LogIndex,
    /// How the leader sends entries to the member.
    pub replication: Replication,
}

/// How a leader sends entries to a peer.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Replication {
    /// The leader looks for the last entry that both logs share. It sends one message at a time.
    Probe,
    /// The peer accepts the leader's entries. The leader sends messages without waiting for
    /// responses.
    Replicate,
    /// The peer needs a snapshot first.
    Snapshot,
}

/// The numbers of messages and inputs that a node has refused, by reason.
///
/// Most of these messages and inputs contradict the protocol. So the counters stay at or near zero
/// as long as all nodes and drivers work correctly: only a very late message can raise them. Three
/// counters can also grow without a defect: `misaddressed` after a member was removed or replaced,
/// `forgotten_incarnations` after a node has lost its disk, and `appends_dropped` while a
/// follower's disk is too slow for the entries that the leader sends.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Counters {
    /// Messages that were meant for another node or another incarnation (data directory) of this
    /// node, messages from this node itself, and responses to this leader from nodes that are not
    /// members.
    pub misaddressed: u64,
    /// Votes and acknowledgements from a member's incarnation that the configuration does not name. Such a
    /// member has probably lost its disk, and so has forgotten its earlier votes and entries.
    pub forgotten_incarnations: u64,
    /// Messages with impossible content, for example with a gap between their entries. Also
    /// [impossible inputs of the driver](crate#signs-of-a-wrong-driver).
    pub malformed: u64,
    /// Messages of a second leader in the same term.
    pub second_leader: u64,
    /// Appends that contradict a committed entry.
    pub conflicts_with_committed: u64,
    /// Acknowledgements of entries or heartbeats that this leader has not sent in its term.
    pub acknowledged_unsent: u64,
    /// Appends that were dropped, completely or in part, because the entries in memory have reached
    /// their limit and are not durable yet.
    pub appends_dropped: u64,
    /// Snapshots that contradict the log or the protocol.
    pub snapshots_refused: u64,
}

impl Status {
    pub(crate) fn of(node: &Node) -> Status {
        let peers = match &node.role {
            crate::node::RoleState::Leader(leader) => leader
                .peers
                .iter()
                .map(|peer| PeerStatus {
                    id: peer.id,
                    matched: peer.matched,
                    next: peer.next,
                    replication: match peer.state {
                        ProgressState::Probe { .. } => Replication::Probe,
                        ProgressState::Replicate => Replication::Replicate,
                        ProgressState::Snapshot => Replication::Snapshot,
                    },
                })
                .collect(),
            crate::node::RoleState::Follower
            | crate::node::RoleState::PreCandidate(_)
            | crate::node::RoleState::Candidate(_) => Vec::new(),
        };
        Status {
            id: node.options.id,
            role: node.role(),
            term: node.term,
            vote: node.vote.map(|vote| vote.candidate),
            leader: node.leader,
            commit: node.commit,
            handed_out: node.applying.handed_out,
            durable: node.disk.durable(),
            start: node.log.start(),
            last: node.log.last(),
            snapshot: node.snapshot,
            configuration: node.configuration().clone(),
            transferring: node.transferring(),
            peers,
            counters: node.counters,
        }
    }
}
