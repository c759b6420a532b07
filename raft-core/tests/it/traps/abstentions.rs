//! Single steps of a node that abstains, and of its leader. `readmission.rs` has whole clusters.

use std::assert_matches;

use raft_core::{LogIndex, Message, ReadOutcome, Replication, Role, Term};

use crate::harness::*;

/// The contexts of the notices. They are part of the wire format, so a change in `notice.rs` must
/// fail these tests.
const ABSTAINS: u64 = 0b101 << 61;
const READMITTED: u64 = 0b110 << 61;
const EXCLUDED: u64 = 0b111 << 61;

const ABSTENTION: Message = Message::ReadIndex { context: ABSTAINS };

fn notice(context: u64, entry: u64) -> Message {
    Message::ReadIndexResponse { context, outcome: ReadOutcome::Confirmed(LogIndex(entry)) }
}

/// Returns a follower of node 2 that has just noticed its loss, and the id of this loss.
fn abstaining() -> (Replica, u64) {
    let mut node = Replica::with_log(&[1], 1, 1);
    node.receive(2, heartbeat(2, 1 << 63));
    let [Message::ReadIndex { context }] = node.sent_to(2)[..] else { panic!("{:?}", node.sent) };
    node.take_sent();
    (node, context ^ ABSTAINS)
}

#[test]
fn abstaining_node_acknowledges_no_entries() {
    let (mut node, _) = abstaining();
    node.receive(2, append(id(1, 1), entries(1, &[1]), 2));
    node.persist_all();
    assert_eq!(node.sent_to(2), []);
}

/// The refusal tells the candidate the current term.
#[test]
fn abstaining_node_refuses_a_pre_vote_for_its_own_term() {
    let (mut node, _) = abstaining();
    let campaign = Term(1);
    node.receive_in(0, 3, Message::PreVote { campaign, last: id(1, 9) });
    assert_eq!(node.sent_to(3), [Message::PreVoteResponse { campaign, granted: false }]);
}

#[test]
fn readmitted_node_abstains_only_for_a_later_exclusion() {
    let (mut node, loss) = abstaining();
    node.receive(2, notice(READMITTED | loss, 3));
    node.take_sent();
    node.receive(2, notice(EXCLUDED, 3));
    assert_eq!(node.sent_to(2), []);
    node.receive(2, notice(EXCLUDED, 4));
    assert_matches!(node.sent_to(2)[..], [Message::ReadIndex { .. }]);
}

/// The abstaining majority may have elected another leader, and forgotten it.
#[test]
fn candidate_does_not_win_if_a_majority_abstains() {
    let mut node = Replica::candidate_in("1 2 3");
    node.receive(2, ABSTENTION);
    node.receive(3, ABSTENTION);
    assert_eq!(node.node.role(), Role::Candidate);
}

#[test]
fn leader_searches_the_log_of_a_readmitted_node_at_once() {
    let mut leader = Replica::leader_of(3);
    leader.receive(2, ABSTENTION);
    leader.acknowledge(&[3]);
    leader.tick(100);
    assert_eq!(leader.peer(2).replication, Replication::Probe);
}

#[test]
fn leader_without_a_quorum_stays_while_it_can_readmit() {
    let mut leader = Replica::leader_of(4);
    leader.receive(2, ABSTENTION);
    leader.receive(3, ABSTENTION);
    for _ in 0..10 {
        leader.tick(100);
        let round = leader.last_round(4).unwrap();
        leader.receive(4, Message::HeartbeatResponse { round, received: LogIndex(1) });
    }
    leader.tick(400);
    assert_eq!(leader.node.role(), Role::Leader);
    leader.tick(100);
    assert_eq!(leader.node.role(), Role::Follower);
}
