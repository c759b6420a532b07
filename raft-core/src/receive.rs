//! Messages from peers: `Node::receive` checks the sender and the term (§5.1), then calls the
//! method for the message.

use crate::configuration::Sender;
use crate::notice::{self, Notice};
use crate::{
    AppendOutcome, EntryId, Envelope, Incarnation, LogIndex, Message, Node, ReadOutcome, Role, Term,
};

impl Node {
    /// Handles one message. No message can cause a panic: the node refuses and counts invalid ones.
    pub(crate) fn receive(&mut self, envelope: Envelope) {
        let Envelope { from, incarnation, is_meant, to, term, message } = envelope;
        let sender = Sender { id: from, incarnation, is_meant };
        if to != self.options.id || from == self.options.id {
            self.counters.misaddressed += 1;
            return;
        }
        if term == Term(u64::MAX) || incarnation == Incarnation::NOBODY {
            // After the term `u64::MAX`, no further election would be possible. `Incarnation::NOBODY` is
            // reserved, and no node may use it.
            self.counters.malformed += 1;
            return;
        }
        if let Message::PreVote { campaign, last } = message {
            // A pre-vote changes neither the sender's term nor this node's, so the terms are not
            // compared.
            self.receive_pre_vote(from, campaign, last);
            return;
        }
        // A node that hears a leader ignores vote requests of later terms, since they could depose the
        // leader. With leases, the node also ignores vote requests of its current term, because it may have
        // entered this term just after a promise to the previous leader. That promise, not to vote for an
        // election timeout, still holds.
        let may_disrupt = term > self.term || self.options.lease.is_some();
        if matches!(message, Message::RequestVote { transfer: false, .. })
            && may_disrupt
            && self.is_disruption()
        {
            return;
        }
        if term > self.term {
            if self.comes_from_outside(sender, &message) {
                self.counters.misaddressed += 1;
                return;
            }
            self.enter_term(term);
        }
        if let Message::PreVoteResponse { campaign, granted } = message {
            self.receive_pre_vote_response(sender, campaign, granted);
            return;
        }
        if term < self.term {
            self.refuse_old_term(sender, &message);
            return;
        }
        match message {
            // Handled above, for any term of the sender.
            Message::PreVote { .. } | Message::PreVoteResponse { .. } => {}
            Message::RequestVote { last, transfer: _ } => self.receive_request_vote(sender, last),
            Message::VoteResponse { candidate, granted } => {
                self.receive_vote_response(sender, candidate, granted);
            }
            Message::AppendEntries { previous, entries, commit } => {
                self.receive_append_entries(from, previous, entries, commit);
            }
            Message::AppendResponse(outcome) => self.receive_append_response(sender, outcome),
            Message::Heartbeat { commit, round } => self.receive_heartbeat(from, commit, round),
            Message::HeartbeatResponse { round, received } => {
                self.receive_heartbeat_response(sender, notice::plain_round(round), received);
            }
            Message::TimeoutNow => self.receive_timeout_now(from),
            Message::ReadIndex { context } => match Notice::in_request(context) {
                Some(notice) => self.receive_notice(sender, notice),
                None => self.receive_read_index(from, context),
            },
            Message::ReadIndexResponse { context, outcome } => {
                match Notice::in_response(context, outcome, self.incarnation) {
                    Some(notice) => self.receive_notice(sender, notice),
                    None => self.receive_read_index_response(from, context, outcome),
                }
            }
        }
    }

    /// Whether this leader must ignore the message: it is of a kind that only members send to a leader, but
    /// the sender is not a member. The sender may have been removed (diss. §4.2.3), or replaced and started
    /// again. If the leader did not ignore the message, the sender's higher term would depose the leader.
    #[cold]
    fn comes_from_outside(&self, from: Sender, message: &Message) -> bool {
        match message {
            Message::PreVoteResponse { .. }
            | Message::VoteResponse { .. }
            | Message::AppendResponse(_)
            | Message::HeartbeatResponse { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. } => {
                let mut members = self.configuration().every_incarnation();
                let is_member = members.any(|member| member.is(from.id, from.incarnation));
                self.role() == Role::Leader && !is_member
            }
            Message::PreVote { .. }
            | Message::RequestVote { .. }
            | Message::AppendEntries { .. }
            | Message::Heartbeat { .. }
            | Message::TimeoutNow => false,
        }
    }

    /// Rejects a message of an old term, so that its sender learns the current one.
    ///
    /// A node does this whatever its options are. If the leader of an old term got no response, it
    /// would continue to lead. This node could then never rejoin the cluster: it ignores messages
    /// of the old term, and the other nodes, which hear the old leader, ignore its vote requests.
    #[cold]
    fn refuse_old_term(&mut self, from: Sender, message: &Message) {
        let answer = match message {
            Message::RequestVote { .. } => {
                Message::VoteResponse { candidate: from.incarnation, granted: false }
            }
            Message::AppendEntries { previous, .. } => {
                Message::AppendResponse(AppendOutcome::Rejected {
                    previous: previous.index,
                    hint: EntryId::ZERO,
                })
            }
            Message::Heartbeat { round, .. } => {
                Message::HeartbeatResponse { round: round.unwrap_or(0), received: LogIndex::ZERO }
            }
            Message::ReadIndex { context } => {
                Message::ReadIndexResponse { context: *context, outcome: ReadOutcome::LostLeader }
            }
            Message::PreVote { .. }
            | Message::PreVoteResponse { .. }
            | Message::VoteResponse { .. }
            | Message::AppendResponse(_)
            | Message::HeartbeatResponse { .. }
            | Message::TimeoutNow
            | Message::ReadIndexResponse { .. } => return,
        };
        let answer = self.envelope(from.id, answer);
        self.answers.push(answer);
    }
}
