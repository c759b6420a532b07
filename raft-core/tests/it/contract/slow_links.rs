//! The leader adapts the entries in flight to the link. Entry 1 is the leader's empty entry.

use std::assert_matches;

use raft_core::{Entry, Input, LogIndex, Message, NodeId};

use crate::harness::*;

const KIB: usize = 1024;

/// Returns a leader that has appended `count` entries of `bytes` each.
fn leader_with_entries(count: usize, bytes: usize) -> Replica {
    let mut leader = Replica::leader_of(3);
    for _ in 0..count {
        leader.node.propose(vec![0; bytes - Entry::OVERHEAD_BYTES].into()).unwrap();
    }
    leader.drain();
    leader
}

/// Returns the number of entries in flight to node 2.
fn in_flight(leader: &Replica) -> u64 {
    leader.peer(2).next.0 - leader.peer(2).matched.0 - 1
}

fn acknowledge_all(leader: &mut Replica) {
    leader.receive(2, accepted(leader.peer(2).next.0 - 1));
}

/// Sends a heartbeat, which node 2 answers after `milliseconds`. It has all entries in flight then.
fn answer_heartbeat_after(leader: &mut Replica, milliseconds: u64) {
    leader.receive(3, accepted(1));
    leader.tick(100);
    let round = leader.last_round(2).unwrap();
    let received = LogIndex(leader.peer(2).next.0 - 1);
    leader.receive(3, accepted(1));
    leader.tick(milliseconds);
    leader.receive(2, Message::HeartbeatResponse { round, received });
}

#[test]
fn window_starts_small_and_grows_with_quick_answers() {
    let mut leader = leader_with_entries(2000, KIB);
    assert_eq!(leader.appends_to(2).iter().map(Vec::len).collect::<Vec<_>>(), [4, 4, 4, 4]);
    for expected in [64, 256, 1024] {
        leader.tick(1);
        acknowledge_all(&mut leader);
        assert_eq!(in_flight(&leader), expected);
    }
}

#[test]
fn window_shrinks_after_two_late_heartbeat_responses() {
    let mut leader = leader_with_entries(2000, KIB);
    (0..2).for_each(|_| acknowledge_all(&mut leader));
    assert_eq!(in_flight(&leader), 256);
    for expected in [256, 192] {
        answer_heartbeat_after(&mut leader, 400);
        acknowledge_all(&mut leader);
        assert_eq!(in_flight(&leader), expected);
    }
}

#[test]
fn window_grows_although_the_followers_disk_is_slow() {
    let mut leader = leader_with_entries(2000, KIB);
    (0..4).for_each(|_| answer_heartbeat_after(&mut leader, 1));
    assert_eq!(in_flight(&leader), 2000);
}

#[test]
fn window_starts_anew_on_a_new_connection() {
    let mut leader = leader_with_entries(2000, KIB);
    (0..2).for_each(|_| acknowledge_all(&mut leader));
    leader.take_sent();
    leader.step(Input::Disconnected(NodeId(2)));
    assert_eq!(leader.appends_to(2).concat().len(), 4);
}

#[test]
fn two_long_entries_are_in_flight_after_a_heartbeat() {
    let leader = leader_with_entries(5, 100 * KIB);
    assert_matches!(leader.sent_to(2)[0], Message::Heartbeat { round: Some(_), .. });
    assert_eq!((leader.sent_to(2).len(), leader.appends_to(2)), (3, vec![vec![2], vec![3]]));
}

#[test]
fn probe_that_may_be_rejected_omits_a_long_entry() {
    let mut leader = leader_with_entries(5, 100 * KIB);
    leader.take_sent();
    leader.receive(2, rejected(3, id(1, 2)));
    assert_eq!(leader.appends_to(2), [[0; 0]]);
    leader.receive(2, accepted(2));
    assert_eq!(leader.appends_to(2).concat(), [3, 4]);
}

#[test]
fn read_rounds_wait_for_the_answer_of_a_slow_follower() {
    let mut leader = Replica::leader_of(3);
    let answer = |round| Message::HeartbeatResponse { round, received: LogIndex(1) };
    for _ in 0..100 {
        leader.read();
        leader.receive(3, answer(leader.last_round(3).unwrap()));
    }
    assert_eq!((leader.reads.len(), leader.sent_to(2).len()), (100, 5));
    // Node 3 fails, so the next read needs node 2. It does not wait for the heartbeat interval.
    leader.read();
    (0..2).for_each(|_| leader.receive(2, answer(leader.last_round(2).unwrap())));
    assert_eq!(leader.reads.len(), 101);
}
