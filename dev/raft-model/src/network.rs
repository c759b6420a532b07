//! The messages in flight.
//!
//! A sent message can arrive at any time, any number of times, or never. So the network is a set of
//! messages, and loss, repetition and reordering need no actions of their own.
//! `Network::canonicalize` removes messages that can have no effect any more. Messages with the
//! same remaining effect are replaced by one common form.

use std::sync::Arc;

use raft_core::{Entries, EntryId, Envelope, LogIndex, Message, NodeId, Role, Term, Vote};

use crate::bounds::Bounds;
use crate::fingerprint::fingerprint;
use crate::server::Server;

/// The set of messages in flight, sorted by their hashes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Network {
    sent: Vec<(u64, Arc<Envelope>)>,
}

impl Network {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Envelope>> {
        self.sent.iter().map(|(_, envelope)| envelope)
    }

    /// Returns the hashes of the messages.
    pub(crate) fn prints(&self) -> impl Iterator<Item = u64> {
        self.sent.iter().map(|(print, _)| *print)
    }

    pub(crate) fn send(&mut self, envelope: Envelope) {
        self.insert(Arc::new(envelope));
    }

    fn insert(&mut self, envelope: Arc<Envelope>) {
        let print = fingerprint(&envelope);
        if let Err(place) = self.sent.binary_search_by_key(&print, |(print, _)| *print) {
            self.sent.insert(place, (print, envelope));
        }
    }

    /// Removes the messages that can have no effect any more in the current state of `servers`.
    /// Replaces messages with the same remaining effect by one common form.
    ///
    /// All messages to the server `may_forget` stay, because a rollback can lower the term on its
    /// disk.
    pub(crate) fn canonicalize(
        &mut self,
        servers: &[Arc<Server>],
        bounds: &Bounds,
        may_forget: Option<NodeId>,
    ) {
        let mut changed = Vec::new();
        self.sent.retain(|(_, envelope)| match relevance(envelope, servers, bounds) {
            Relevance::Open => true,
            Relevance::None | Relevance::Only(_) if may_forget == Some(envelope.to) => true,
            Relevance::None => false,
            Relevance::Only(other) => {
                changed.push(other);
                false
            }
        });
        for envelope in changed {
            self.insert(Arc::new(envelope));
        }
    }
}

/// The effect that a message can still have.
enum Relevance {
    Open,
    /// The message can have no effect.
    None,
    /// The message can still have an effect. This simpler message has the same effect.
    Only(Envelope),
}

fn server(servers: &[Arc<Server>], id: NodeId) -> Option<&Server> {
    let place = usize::try_from(id.0.checked_sub(1)?).ok()?;
    servers.get(place).map(Arc::as_ref)
}

/// Returns the effect that a message can still have. The term on a disk never decreases. So a
/// server refuses every message with a lower term than the one on its disk, whatever the message
/// contains.
fn relevance(envelope: &Envelope, servers: &[Arc<Server>], bounds: &Bounds) -> Relevance {
    let Some(to) = server(servers, envelope.to) else { return Relevance::None };
    let Some(from) = server(servers, envelope.from) else { return Relevance::None };
    let term = envelope.term;
    let durable = to.disk.term();
    let none_unless = |open| if open { Relevance::Open } else { Relevance::None };
    if !bounds.refusals && is_refusal(envelope, to) {
        return Relevance::None;
    }
    match &envelope.message {
        // A server that has this term on its disk can no longer start to campaign in it. So these
        // responses have an effect only if the server already campaigns or leads in that term.
        Message::VoteResponse { .. } => none_unless(term > durable || to.campaigns_in(term)),
        Message::AppendResponse(_) | Message::HeartbeatResponse { .. } => {
            none_unless(term > durable || to.campaigns_in(term) || to.leads_in(term))
        }
        Message::PreVoteResponse { campaign, .. } => {
            none_unless(term > durable || *campaign > durable)
        }
        Message::TimeoutNow | Message::ReadIndexResponse { .. } => none_unless(term >= durable),
        Message::PreVote { campaign, last } => {
            pre_vote(envelope, *campaign, *last, to, from, bounds)
        }
        Message::RequestVote { .. }
        | Message::AppendEntries { .. }
        | Message::Heartbeat { .. }
        | Message::ReadIndex { .. } => request(envelope, to, from, bounds),
    }
}

/// Returns the effect that a request can still have. If the request's term is lower than the receiver's
/// durable term, the only possible effect is a refusal, which tells the sender the current term.
fn request(envelope: &Envelope, to: &Server, from: &Server, bounds: &Bounds) -> Relevance {
    let term = envelope.term;
    let durable = to.disk.term();
    let asks_for_vote = matches!(envelope.message, Message::RequestVote { .. });
    let is_decided = asks_for_vote && term == durable && is_decided(envelope, to, from, bounds);
    if term >= durable && !is_decided {
        Relevance::Open
    } else if can_learn(from, bounds) {
        refused(envelope)
    } else {
        Relevance::None
    }
}

/// Returns whether a message is a refusal: it only denies a vote or reports a later term. An old
/// leader can get a refusal as the response to an append or a heartbeat. The term of the response
/// is then later than the term on the leader's disk.
fn is_refusal(envelope: &Envelope, to: &Server) -> bool {
    match envelope.message {
        Message::VoteResponse { candidate: _, granted } => !granted,
        Message::AppendResponse(_) | Message::HeartbeatResponse { .. } => {
            envelope.term > to.disk.term()
        }
        Message::PreVote { .. }
        | Message::PreVoteResponse { .. }
        | Message::RequestVote { .. }
        | Message::AppendEntries { .. }
        | Message::Heartbeat { .. }
        | Message::TimeoutNow
        | Message::ReadIndex { .. }
        | Message::ReadIndexResponse { .. } => false,
    }
}

/// Returns whether a vote request can have no effect any more: the receiver has already voted in this term,
/// and the candidate no longer asks for votes. Pre-vote adds one exception. Suppose that the receiver has
/// voted for the sender, and is asking for pre-votes when the request arrives again. The receiver then grants
/// the vote again, and abandons its own pre-vote. So that request still has an effect.
fn is_decided(envelope: &Envelope, to: &Server, from: &Server, bounds: &Bounds) -> bool {
    let may_stand_back = |vote: Vote| bounds.pre_vote && vote.candidate == envelope.from;
    let given = to.disk.hard_state.vote.is_some_and(|vote| !may_stand_back(vote));
    given && !from.campaigns_in(envelope.term)
}

/// Returns whether `server` can still be affected if one of its old messages is refused. The refusal can
/// raise the term of the server. A candidate or leader can also count the refusal as an answer, for example
/// as a denied vote.
fn can_learn(server: &Server, bounds: &Bounds) -> bool {
    let campaigns = matches!(server.node.role(), Role::Candidate | Role::Leader);
    bounds.refusals && (server.disk.term() < Term(bounds.term_max) || campaigns)
}

/// Returns the effect that a request for a pre-vote can still have. Such a request changes no term,
/// so the term of the message does not matter. The request is refused once the receiver has reached
/// the term of the campaign.
fn pre_vote(
    envelope: &Envelope,
    campaign: Term,
    last: EntryId,
    to: &Server,
    from: &Server,
    bounds: &Bounds,
) -> Relevance {
    let is_over = campaign <= to.disk.term();
    if is_over && !can_learn(from, bounds) {
        return Relevance::None;
    }
    let message = Message::PreVote {
        campaign: if is_over && campaign <= from.disk.term() { Term(0) } else { campaign },
        last: if is_over { EntryId::ZERO } else { last },
    };
    only(Envelope { term: Term(0), message, ..envelope.clone() }, envelope)
}

/// Replaces a message by `form`, unless the message already has that form.
fn only(form: Envelope, envelope: &Envelope) -> Relevance {
    if form == *envelope { Relevance::Open } else { Relevance::Only(form) }
}

/// Reduces a request that is certain to be refused to its common form, in which the fields that do not affect
/// the refusal are cleared.
fn refused(envelope: &Envelope) -> Relevance {
    let message = match &envelope.message {
        Message::RequestVote { .. } => {
            Message::RequestVote { last: EntryId::ZERO, transfer: false }
        }
        Message::AppendEntries { previous, .. } => Message::AppendEntries {
            previous: EntryId::new(Term(0), previous.index),
            entries: Entries::new(),
            commit: LogIndex::ZERO,
        },
        Message::Heartbeat { round, .. } => {
            Message::Heartbeat { commit: LogIndex::ZERO, round: Some(round.unwrap_or(0)) }
        }
        Message::ReadIndex { .. }
        | Message::PreVote { .. }
        | Message::PreVoteResponse { .. }
        | Message::VoteResponse { .. }
        | Message::AppendResponse(_)
        | Message::HeartbeatResponse { .. }
        | Message::TimeoutNow
        | Message::ReadIndexResponse { .. } => envelope.message.clone(),
    };
    only(Envelope { term: Term(0), message, ..envelope.clone() }, envelope)
}
