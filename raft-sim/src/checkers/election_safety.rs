//! Election safety: at most one leader can be elected in a given term (Raft paper, §5.2).
//!
//! Two leaders of one term could write different entries with the same index and term. A follower compares
//! only these two numbers, so it could not tell the entries apart.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::raft_core::{Envelope, Incarnation, Message, NodeId, Role, Term, Vote};
use raft_rsm::transport::Packet;

use super::{Checker, View};
use crate::event::Event;

/// Checks that each term has at most one leader, and that no node votes for two candidates in one
/// term.
///
/// A node counts as a leader if it reports that role, or if it sends messages that only a leader
/// sends.
#[derive(Debug, Default)]
pub(crate) struct ElectionSafety {
    leaders: BTreeMap<Term, NodeId>,
    /// The incarnation in the messages of each term's leader. An incarnation identifies a data
    /// directory, so it distinguishes two machines that run with the same node ID.
    machines: BTreeMap<Term, Incarnation>,
    /// The vote of each node in each term. The key contains the node's incarnation, because a node
    /// that has lost its disk returns with a new incarnation, which has not voted yet.
    votes: BTreeMap<(NodeId, Incarnation, Term), Vote>,
}

impl ElectionSafety {
    fn leads(&mut self, term: Term, node: NodeId) -> Result<(), String> {
        let leader = *self.leaders.entry(term).or_insert(node);
        if leader == node {
            return Ok(());
        }
        Err(format!("node {leader} and node {node} both lead term {term}"))
    }

    fn machine_leads(&mut self, envelope: &Envelope) -> Result<(), String> {
        let Envelope { from, incarnation, term, .. } = *envelope;
        let first = *self.machines.entry(term).or_insert(incarnation);
        if first == incarnation {
            return Ok(());
        }
        Err(format!("node {from} leads term {term} as incarnation {first} and as {incarnation}"))
    }

    fn votes(&mut self, envelope: &Envelope, vote: Vote) -> Result<(), String> {
        let voter = envelope.from;
        let term = envelope.term;
        let name = (voter, envelope.incarnation, term);
        let first = *self.votes.entry(name).or_insert(vote);
        if first == vote {
            return Ok(());
        }
        Err(format!("node {voter} votes for {first} and for {vote} in term {term}"))
    }
}

impl Checker for ElectionSafety {
    fn name(&self) -> &'static str {
        "election safety"
    }

    fn observe(&mut self, _: Duration, _: &View, event: &Event) -> Result<(), String> {
        if let Event::Role { node, role: Role::Leader, term, .. } = event {
            return self.leads(*term, *node);
        }
        if let Event::OldCopy { node, is_restored: true } = event {
            // A node on an old copy has forgotten its votes, so it may vote again in the same term. Each term
            // must still have only one leader.
            self.votes.retain(|(voter, ..), _| voter != node);
        }
        let Event::Sent { packet, .. } = event else { return Ok(()) };
        let Packet::Raft(envelope) = &**packet else { return Ok(()) };
        match envelope.message {
            Message::AppendEntries { .. } | Message::Heartbeat { .. } => {
                self.leads(envelope.term, envelope.from)?;
                self.machine_leads(envelope)
            }
            Message::RequestVote { .. } => {
                let Envelope { from: candidate, incarnation, .. } = *envelope;
                self.votes(envelope, Vote { candidate, incarnation })
            }
            Message::VoteResponse { candidate: incarnation, granted: true } => {
                self.votes(envelope, Vote { candidate: envelope.to, incarnation })
            }
            Message::VoteResponse { candidate: _, granted: false }
            | Message::PreVote { .. }
            | Message::PreVoteResponse { .. }
            | Message::AppendResponse(_)
            | Message::HeartbeatResponse { .. }
            | Message::TimeoutNow
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. } => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{assert_caught, check_events, entry, follows, leads, sent};
    use super::*;

    fn check(story: &[Event]) -> Result<(), String> {
        check_events(ElectionSafety::default(), story)
    }

    #[test]
    fn election_safety_reports_second_leader_of_term() {
        let last = entry(1, 1);
        let again = [leads(1, 2, last), follows(1, 2, last), leads(1, 2, last), leads(2, 3, last)];
        assert_eq!(check(&again), Ok(()));
        assert_caught(check(&[leads(1, 2, last), leads(2, 2, last)]), "both lead term 2");
    }

    #[test]
    fn election_safety_counts_heartbeat_sender_as_leader() {
        let heartbeat =
            || Message::Heartbeat { commit: raft_rsm::raft_core::LogIndex(0), round: None };
        let story = |term| [leads(1, 2, entry(1, 1)), sent(2, 3, term, heartbeat())];
        assert_eq!(check(&story(3)), Ok(()));
        assert_caught(check(&story(2)), "node 1 and node 2 both lead term 2");
    }

    /// Two machines can run with the same node ID by mistake. Their incarnations differ.
    #[test]
    fn election_safety_reports_second_leader_incarnation() {
        let heartbeat = |incarnation| {
            let message =
                Message::Heartbeat { commit: raft_rsm::raft_core::LogIndex(0), round: None };
            let mut event = sent(1, 2, 5, message);
            if let Event::Sent { packet, .. } = &mut event
                && let Some(Packet::Raft(envelope)) = std::sync::Arc::get_mut(packet)
            {
                envelope.incarnation = Incarnation(incarnation);
            }
            event
        };
        assert_eq!(check(&[heartbeat(7), heartbeat(7)]), Ok(()));
        assert_caught(check(&[heartbeat(7), heartbeat(8)]), "node 1 leads term 5 as incarnation");
    }

    #[test]
    fn election_safety_reports_second_vote_in_term() {
        let vote = |incarnation, granted| Message::VoteResponse {
            candidate: Incarnation(incarnation),
            granted,
        };
        let grants = |to, term| sent(3, to, term, vote(0, true));
        let refuses = sent(3, 2, 5, vote(0, false));
        assert_eq!(check(&[grants(1, 5), grants(1, 5), refuses, grants(2, 6)]), Ok(()));
        let first = "node 3 votes for node 1 (incarnation 0000000000000000) and for node";
        assert_caught(check(&[grants(1, 5), grants(2, 5)]), &format!("{first} 2"));
        // Two machines can run with the same node ID, so a vote is only for one incarnation of the
        // candidate.
        let grants_another = sent(3, 1, 5, vote(7, true));
        assert_caught(
            check(&[grants(1, 5), grants_another]),
            &format!("{first} 1 (incarnation 0000000000000007)"),
        );
        // A vote request shows that the sender has voted for itself.
        let asks = sent(3, 2, 5, Message::RequestVote { last: entry(1, 1), transfer: false });
        assert_caught(check(&[grants(1, 5), asks]), &format!("{first} 3"));
    }
}
