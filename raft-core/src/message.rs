//! The messages between nodes.

use crate::{Entries, EntryId, Incarnation, LogIndex, NodeId, Term};

/// A message with its sender and receiver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Envelope {
    /// The sender.
    pub from: NodeId,
    /// The sender's incarnation, which identifies its data directory. If the receiver's
    /// configuration names another incarnation of the sender, the receiver ignores the sender's
    /// votes and acknowledgements.
    pub incarnation: Incarnation,
    /// Whether the sender is a recognized member. If so, its votes count even if the receiver's
    /// configuration names no incarnation for it ([`crate::Member::incarnation`]).
    ///
    /// This is `true` if the sender's log starts with a configuration that names the sender's
    /// incarnation, or with the configuration that the sender was given at its first start. A node
    /// that has lost its disk starts again without such a configuration, and sends `false`.
    #[doc(alias = "is_recognized_member")]
    pub is_meant: bool,
    /// The receiver.
    pub to: NodeId,
    /// The sender's current term when it sent the message (§5.1).
    pub term: Term,
    /// The content.
    pub message: Message,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Message {
    /// Asks whether the receiver would vote for the sender. The request changes no term (diss.
    /// §9.6).
    PreVote {
        /// The term in which the sender would campaign.
        campaign: Term,
        /// The sender's last entry.
        last: EntryId,
    },
    /// The response to a [`Message::PreVote`]. A granted pre-vote is no promise: the sender may
    /// still vote for another node.
    PreVoteResponse {
        /// The term that the request named.
        campaign: Term,
        /// Whether the sender would vote for the receiver.
        granted: bool,
    },
    /// Asks for a vote in the sender's current term (§5.2).
    RequestVote {
        /// The candidate's last entry (§5.4.1).
        last: EntryId,
        /// Whether the leader told the candidate to campaign. If so, nodes that still hear the
        /// leader answer the request too, although they ignore other vote requests (diss. §4.2.3).
        transfer: bool,
    },
    /// The response to a [`Message::RequestVote`]. A granted vote is durable before it is sent.
    VoteResponse {
        /// The incarnation of the candidate that asked for the vote. Any other incarnation of the same node
        /// ignores the response.
        candidate: Incarnation,
        /// Whether the sender voted for the candidate, in the term of the envelope.
        granted: bool,
    },
    /// Replicates entries of the leader's log (§5.3).
    AppendEntries {
        /// The entry before the first of `entries`.
        previous: EntryId,
        /// The entries, without a gap. A message without entries only asks for a response.
        entries: Entries,
        /// The leader's commit index.
        commit: LogIndex,
    },
    /// The answer to [`Message::AppendEntries`].
    AppendResponse(AppendOutcome),
    /// Announces the leader of a term (§5.2).
    Heartbeat {
        /// The leader's commit index, but at most the receiver's match index.
        commit: LogIndex,
        /// The number of the heartbeat round. In a round, the leader sends a heartbeat with the
        /// same number to every peer. With `None`, the heartbeat only carries the commit index, and
        /// the receiver does not respond.
        round: Option<u64>,
    },
    /// The response to a [`Message::Heartbeat`] that belongs to a round. With leases, the response
    /// is also a promise: the sender votes for no other node for an election timeout (diss.
    /// §6.4.1).
    HeartbeatResponse {
        /// The number of the heartbeat round.
        round: u64,
        /// Up to this index the sender's log is known to match the leader's. The entries might not
        /// be durable yet. The leader uses this index to detect lost messages.
        received: LogIndex,
    },
    /// Tells the receiver to start an election at once (diss. §3.10).
    TimeoutNow,
    /// Asks the leader for a read index, at which a read is linearizable (diss. §6.4).
    ReadIndex {
        /// Identifies the read. A node numbers its reads, and begins at a random number after each
        /// start. So a late response to a read from before a restart cannot confirm a new read.
        ///
        /// Numbers from 5 × 2^61 upwards are reserved. With such a number, this message and its response are
        /// not about a read. They are loss notices, which serve to exclude and readmit a node that has
        /// [forgotten entries](crate::Node::forgetful).
        context: u64,
    },
    /// The answer to a [`Message::ReadIndex`].
    ReadIndexResponse {
        /// The read that the response belongs to.
        context: u64,
        /// The read index, or why there is none.
        outcome: ReadOutcome,
    },
}

/// The outcome of a [`Message::ReadIndex`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ReadOutcome {
    /// The read index. A state machine can answer the read once it has applied this entry.
    Confirmed(LogIndex),
    /// Refused: the node that was asked is not the leader, or lost leadership before it confirmed
    /// the read.
    LostLeader,
    /// Refused: too many reads wait at the leader ([`crate::Limits::reads_pending_max`]).
    Busy,
}

/// The outcome of a [`Message::AppendEntries`], as the follower reports it to the leader.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum AppendOutcome {
    /// The follower's log matches the leader's up to `matched`, and is durable up to there.
    Accepted {
        /// The follower's match index.
        matched: LogIndex,
    },
    /// The follower's log does not contain the entry `previous`.
    Rejected {
        /// The index of the `previous` entry that the message named.
        previous: LogIndex,
        /// The last entry of the follower's log that may match the leader's log: it is before
        /// `previous`, and its term is at most that of `previous`. All entries between the hint and
        /// `previous` conflict with the leader's log, so the leader can skip whole terms (§5.3).
        hint: EntryId,
    },
}
