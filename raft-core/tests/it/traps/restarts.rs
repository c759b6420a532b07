//! Tests the vote limits of a node on an old copy of its disk. The node must not vote twice in a
//! term, or help to elect a leader that lacks the entries that it has forgotten (diss. §11.7.2).

use raft_core::{Configuration, EntryId, Lease, LogIndex, Message, NodeId, Options, Role, Term};

use crate::harness::*;

fn answer(voter: &mut Replica, term: u64, last: EntryId) -> Vec<Message> {
    voter.take_sent();
    voter.receive_in(term, 2, Message::RequestVote { last, transfer: false });
    voter.persist_all();
    voter.sent_to(2)
}

#[test]
fn node_grants_no_new_vote_in_a_skipped_term() {
    for term in [2, 5] {
        let mut voter = Replica::with_log(&[1], 2, 0);
        voter.node.skip_term(Term(term));
        voter.node.skip_term(Term(1));
        assert_eq!(answer(&mut voter, term, id(1, 1)), [DENIED]);
        assert_eq!(answer(&mut voter, term + 1, id(1, 1)), [GRANTED]);
    }
}

#[test]
fn node_votes_only_for_logs_that_reach_its_limits() {
    for (last, expected) in [(id(1, 9), DENIED), (id(3, 4), DENIED), (id(2, 5), GRANTED)] {
        let mut voter = Replica::with_log(&[1], 2, 0);
        voter.node.set_vote_limit(id(2, 3), LogIndex(5));
        assert_eq!(answer(&mut voter, 4, last), [expected], "{last}");
    }
}

#[test]
fn node_below_its_vote_limit_does_not_campaign() {
    let mut node = Replica::with_log(&[1], 2, 0);
    node.time_out();
    assert_ne!(node.node.role(), Role::Follower);
    node.node.set_vote_limit(EntryId::ZERO, LogIndex(2));
    node.tick(10_000);
    assert_eq!(node.node.role(), Role::Follower);
    node.node.set_vote_limit(EntryId::ZERO, LogIndex(1));
    node.tick(10_000);
    assert_ne!(node.node.role(), Role::Follower);
}

/// The copy was made before the node became a member, and the candidate needs this node's vote.
#[test]
fn node_without_members_votes_only_below_a_trusted_limit() {
    for (limit, is_trusted, expected) in [(0, true, DENIED), (5, false, DENIED), (5, true, GRANTED)]
    {
        let mut voter =
            Replica::start(Options::new(NodeId(1)), Disk::empty(Configuration::default()));
        voter.node.set_vote_limit(EntryId::ZERO, LogIndex(limit));
        if is_trusted {
            voter.node.trust_vote_limit();
        }
        assert_eq!(answer(&mut voter, 4, id(2, 5)), [expected]);
    }
}

/// The node must remember its leader, because the driver accepts a snapshot only from that leader.
#[test]
fn former_sole_voter_remembers_its_leader() {
    let mut node = Replica::start(Options::new(NodeId(1)), Disk::with_log(voters(1), &[1], 1, 1));
    node.node.set_vote_limit(EntryId::ZERO, LogIndex(5));
    node.receive_in(4, 2, heartbeat(0, 1));
    node.tick(1);
    assert_eq!(node.node.leader(), Some(NodeId(2)));
}

#[test]
fn vote_limit_that_the_log_reaches_ends_no_campaign() {
    let mut node = Replica::with_log(&[1], 2, 0);
    node.time_out();
    node.node.set_vote_limit(id(1, 1), LogIndex(1));
    assert_eq!(node.node.role(), Role::PreCandidate);
}

/// A disk without a term looks as if its node had never promised a lease to a leader.
#[test]
fn node_that_seemed_new_honours_leases_after_a_skipped_term() {
    let options = Options { lease: Some(Lease { clock_drift_ppm: 0 }), ..Options::new(NodeId(1)) };
    let mut node = Replica::start(options, Disk::empty(voters(3)));
    node.node.skip_term(Term(5));
    assert_eq!(node.node.term(), Term(5));
    let campaign = Term(6);
    for granted in [false, true] {
        node.take_sent();
        node.receive(2, Message::PreVote { campaign, last: id(5, 9) });
        assert_eq!(node.sent_to(2), [Message::PreVoteResponse { campaign, granted }]);
        node.tick(500);
    }
}
