//! Tests each of the [`Limits`]. When a limit is reached, the node refuses or delays work. It
//! continues when it is below the limit again.

use raft_core::{
    Entry, Input, Limits, LogIndex, Message, Node, NodeId, Options, ProposeError, Replication,
    Restored, Role, testing,
};

use crate::harness::*;

/// The size with which an entry counts towards the limits, if its command has one byte.
const COST: usize = Entry::OVERHEAD_BYTES + 1;

/// Proposes `count` commands of one byte without a drain in between.
fn propose_at_once(leader: &mut Replica, count: usize) {
    for _ in 0..count {
        leader.node.propose("x".into()).unwrap();
    }
    leader.drain();
}

/// Proposes commands of one byte until the node refuses one, and returns the number of accepted
/// ones.
fn proposals_until_busy(leader: &mut Replica) -> usize {
    for taken in 0..1000 {
        match leader.node.propose("x".into()) {
            Ok(_) => leader.drain(),
            Err(error) => {
                assert_eq!(error, ProposeError::Busy);
                return taken;
            }
        }
    }
    panic!("no limit is reached");
}

#[test]
fn a_message_is_limited_in_entries() {
    let mut leader = Replica::leader_with(|limits| limits.message_entries_max = 3);
    propose_at_once(&mut leader, 7);
    assert_eq!(leader.appends_to(2), [vec![2, 3, 4], vec![5, 6, 7], vec![8]]);
}

#[test]
fn a_message_is_limited_in_bytes_but_holds_at_least_one_entry() {
    let mut leader = Replica::leader_with(|limits| limits.message_bytes_max = 2 * COST);
    propose_at_once(&mut leader, 5);
    assert_eq!(leader.appends_to(2), [vec![2, 3], vec![4, 5], vec![6]]);
    let mut leader = Replica::leader_with(|limits| limits.message_bytes_max = 1);
    propose_at_once(&mut leader, 2);
    assert_eq!(leader.appends_to(2), [[2], [3]]);
}

#[test]
fn window_is_limited_in_messages_and_moves_with_answers() {
    let mut leader = Replica::leader_with(|limits| {
        limits.inflight_messages_max = 2;
        limits.message_entries_max = 1;
    });
    propose_at_once(&mut leader, 5);
    assert_eq!(leader.appends_to(2), [[2], [3]]);
    leader.receive(2, accepted(2));
    assert_eq!(leader.appends_to(2), [[2], [3], [4]]);
    leader.receive(2, accepted(4));
    assert_eq!(leader.appends_to(2), [[2], [3], [4], [5], [6]]);
    assert_eq!(
        leader.appends_to(3),
        [[2], [3]],
        "the answers of peer 2 do not move the window of peer 3"
    );
}

#[test]
fn window_is_limited_in_bytes_and_moves_with_answers() {
    let mut leader = Replica::leader_with(|limits| {
        limits.inflight_bytes_max = 2 * COST;
        limits.message_entries_max = 1;
    });
    propose_at_once(&mut leader, 5);
    assert_eq!(leader.appends_to(2), [[2], [3]]);
    leader.receive(2, accepted(3));
    assert_eq!(leader.appends_to(2), [[2], [3], [4], [5]]);
}

#[test]
fn uncommitted_entries_are_limited_in_number() {
    let mut leader = Replica::leader_with(|limits| limits.uncommitted_entries_max = 3);
    assert_eq!(proposals_until_busy(&mut leader), 3);
    leader.acknowledge_up_to(&[2], 3);
    assert_eq!(leader.node.commit().0, 3);
    assert_eq!(proposals_until_busy(&mut leader), 2);
}

#[test]
fn uncommitted_entries_are_limited_in_bytes() {
    let mut leader = Replica::leader_with(|limits| limits.uncommitted_bytes_max = 3 * COST);
    assert_eq!(proposals_until_busy(&mut leader), 3);
    leader.acknowledge_up_to(&[2], 3);
    assert_eq!(proposals_until_busy(&mut leader), 2);
}

#[test]
fn one_proposal_is_always_taken_however_long() {
    let mut leader = Replica::leader_with(|limits| limits.uncommitted_bytes_max = 1);
    assert_eq!(proposals_until_busy(&mut leader), 1);
}

#[test]
fn leader_refuses_proposals_when_unwritten_entries_fill_tail() {
    let mut leader = Replica::leader_with(|limits| limits.tail_bytes_max = 4 * COST);
    assert_eq!(proposals_until_busy(&mut leader), 4);
    // The entries are committed because both followers have them, but the leader has not written
    // them yet.
    leader.receive(2, accepted(5));
    leader.receive(3, accepted(5));
    assert_eq!(leader.node.commit().0, 5);
    assert_eq!(leader.node.propose("x".into()), Err(ProposeError::Busy));
    leader.persist_all();
    assert_eq!(proposals_until_busy(&mut leader), 4);
}

#[test]
fn a_long_proposal_costs_its_own_length_and_no_more() {
    let long = || vec![7; 100].into();
    let cost = Entry::OVERHEAD_BYTES + 100;
    let mut leader = Replica::leader_with(|limits| limits.tail_bytes_max = 3 * cost);
    for _ in 0..3 {
        assert!(leader.node.propose(long()).is_ok());
    }
    assert_eq!(leader.node.propose(long()), Err(ProposeError::Busy));
}

#[test]
fn follower_drops_appends_when_unwritten_entries_fill_tail() {
    let mut follower =
        Replica::start(with_limits(|limits| limits.tail_bytes_max = 300), Disk::empty(voters(3)));
    let long = |index| Entry::command(id(1, index), vec![7; 36]);
    follower.receive_in(1, 2, append(id(0, 0), (1..=5).map(long).collect(), 0));
    assert_eq!(follower.node.last(), id(1, 3), "three entries of 100 bytes fill it");
    assert_eq!(follower.node.counters().appends_dropped, 1);
    follower.receive(2, append(id(1, 3), vec![long(4)], 0));
    assert_eq!(follower.node.last(), id(1, 3));
    follower.persist_all();
    assert!(follower.has_acknowledged(2, 3) && !follower.has_acknowledged(2, 4));
    follower.receive(2, append(id(1, 3), vec![long(4), long(5)], 0));
    assert_eq!(follower.node.last(), id(1, 5), "durable entries left the tail");
    follower.persist_all();
    assert!(follower.has_acknowledged(2, 5));
}

#[test]
fn dropped_appends_are_sent_again() {
    let mut cluster = Cluster::led_by_1(3);
    cluster.at(2).options.limits.tail_bytes_max = 3 * COST;
    cluster.restart(2);
    cluster.run(500);
    propose_at_once(cluster.at(1), 20);
    cluster.run(2000);
    for id in [1, 2, 3] {
        assert_eq!(cluster.at(id).node.commit().0, 21, "at {id}");
    }
    assert!(cluster.at(2).node.counters().appends_dropped > 0);
}

#[test]
fn one_entry_always_fits_into_the_tail() {
    let mut follower =
        Replica::start(with_limits(|limits| limits.tail_bytes_max = 1), Disk::empty(voters(3)));
    for index in 0..3 {
        let previous = id(u64::from(index > 0), index);
        follower.receive_in(1, 2, append(previous, entries(index, &[1]), 0));
        follower.persist_all();
    }
    assert!(follower.has_acknowledged(2, 3));
}

#[test]
fn tail_limit_of_zero_holds_one_unwritten_entry() {
    let mut follower =
        Replica::start(with_limits(|limits| limits.tail_bytes_max = 0), Disk::empty(voters(3)));
    follower.receive_in(1, 2, append(id(0, 0), entries(0, &[1]), 0));
    follower.receive(2, append(id(1, 1), entries(1, &[1]), 0));
    assert_eq!(follower.node.last(), id(1, 1));
    assert_eq!(follower.node.counters().appends_dropped, 1);
    follower.persist_all();
    follower.receive(2, append(id(1, 1), entries(1, &[1]), 0));
    assert_eq!(follower.node.last(), id(1, 2));
}

#[test]
fn entries_that_fill_the_tail_exactly_are_taken() {
    let cost = entry(1, 1).cost_bytes();
    let limit = |limits: &mut Limits| limits.tail_bytes_max = 2 * cost;
    let mut follower = Replica::start(with_limits(limit), Disk::empty(voters(3)));
    follower.receive_in(1, 2, append(id(0, 0), entries(0, &[1]), 0));
    follower.receive(2, append(id(1, 1), entries(1, &[1, 1]), 0));
    assert_eq!(follower.node.last(), id(1, 2));
    assert_eq!(follower.node.counters().appends_dropped, 1, "the third");
}

#[test]
fn truncated_entries_do_not_count_for_the_tail() {
    let limit = |limits: &mut Limits| limits.tail_bytes_max = 500;
    let mut follower = Replica::start(with_limits(limit), Disk::empty(voters(3)));
    follower.receive_in(1, 3, append(id(0, 0), entries(0, &[1]), 0));
    follower.receive_in(1, 3, append(id(1, 1), entries(1, &[1]), 0));
    for term in 2..100 {
        let leader = 2 + term % 2;
        follower.receive_in(term, leader, append(id(1, 2), vec![entry(term, 3)], 0));
        follower.receive(leader, append(id(term, 3), vec![entry(term, 4)], 0));
        assert_eq!(follower.node.last(), id(term, 4));
        follower.persist_all();
    }
    assert_eq!(follower.node.counters().appends_dropped, 0);
    // This entry fits into the tail only if all earlier entries are removed from memory.
    let large = Entry::command(id(99, 5), vec![0; 450]);
    follower.receive(3, append(id(99, 4), vec![large], 0));
    assert_eq!(follower.node.last(), id(99, 5));
}

#[test]
fn compacted_entries_leave_the_memory() {
    let mut leader = Replica::leader_with(|limits| limits.kept_entries_max = 0);
    leader.propose("only-here");
    leader.acknowledge_up_to(&[2], 2);
    leader.applied.clear();
    leader.sent.clear();
    let shows = |leader: &Replica| format!("{:?}", leader.node).contains("only-here");
    assert!(shows(&leader));
    leader.take_snapshot(2);
    assert!(!shows(&leader));
}

#[test]
fn applies_are_limited_in_entries() {
    let mut leader = Replica::leader_with(|limits| limits.applying_entries_max = 2);
    leader.applies_at_once = false;
    propose_at_once(&mut leader, 5);
    leader.acknowledge_up_to(&[2], 6);
    assert_eq!(leader.node.handed_out().0, 3);
    leader.step(Input::Applied(LogIndex(2)));
    assert_eq!(leader.node.handed_out().0, 3, "a batch counts until all of it is applied");
    leader.step(Input::Applied(LogIndex(3)));
    assert_eq!(leader.node.handed_out().0, 5);
    leader.step(Input::Applied(LogIndex(5)));
    assert_eq!(leader.node.handed_out().0, 6);
}

#[test]
fn applies_are_limited_in_bytes() {
    for (bytes, handed_out) in [(2 * COST, 3), (1, 2)] {
        let mut leader = Replica::leader_with(|limits| limits.applying_bytes_max = bytes);
        leader.applies_at_once = false;
        propose_at_once(&mut leader, 5);
        leader.acknowledge_up_to(&[2], 6);
        assert_eq!(leader.node.handed_out().0, handed_out);
        leader.step(Input::Applied(LogIndex(handed_out)));
        assert!(leader.node.handed_out().0 > handed_out);
    }
}

#[test]
fn state_machine_gets_more_entries_while_there_is_room() {
    for (room, handed_out) in [(3 * COST, 4), (2 * COST, 3)] {
        let mut leader = Replica::leader_with(|limits| limits.applying_bytes_max = room);
        leader.applies_at_once = false;
        for index in 2..=6 {
            leader.propose("x");
            leader.persist_all();
            leader.receive(2, accepted(index));
        }
        assert_eq!(leader.node.commit().0, 6);
        assert_eq!(
            leader.node.handed_out().0,
            handed_out,
            "none of the entries is reported as applied"
        );
    }
}

#[test]
fn slow_state_machine_delays_no_commits_and_no_heartbeats() {
    let mut leader = Replica::leader_with(|limits| limits.applying_entries_max = 1);
    leader.applies_at_once = false;
    propose_at_once(&mut leader, 5);
    leader.acknowledge_up_to(&[2], 6);
    assert_eq!(leader.node.commit().0, 6);
    leader.sent.clear();
    leader.tick(100);
    assert!(leader.last_round(2).is_some() && leader.last_round(3).is_some());
}

#[test]
fn the_entries_kept_behind_a_snapshot_are_limited_in_number() {
    let mut leader = Replica::leader_with(|limits| limits.kept_entries_max = 3);
    propose_at_once(&mut leader, 9);
    leader.acknowledge_up_to(&[2], 10);
    leader.take_snapshot(10);
    assert_eq!(leader.node.status().start, id(1, 7));
    leader.persist_all();
    assert_eq!(leader.disk.start.last, id(1, 7));
    assert_eq!(leader.disk.entries.len(), 3);
}

#[test]
fn the_entries_kept_behind_a_snapshot_are_limited_in_bytes() {
    let mut leader = Replica::leader_with(|limits| limits.kept_bytes_max = 2 * COST);
    propose_at_once(&mut leader, 9);
    leader.acknowledge_up_to(&[2], 10);
    leader.take_snapshot(10);
    assert_eq!(leader.node.status().start, id(1, 8));
}

#[test]
fn leader_evicts_entries_once_all_followers_have_them() {
    let mut leader = Replica::leader_with(|limits| limits.kept_bytes_max = 2 * COST);
    let mut propose_and_acknowledge = |followers: &[u64], count| {
        (0..count).for_each(|_| propose_at_once(&mut leader, 1));
        leader.acknowledge_up_to(followers, leader.node.last().index.0);
        propose_at_once(&mut leader, 1);
        leader.persist_all();
        leader.node.tail_bytes()
    };
    assert!(propose_and_acknowledge(&[2], 8) >= 9 * COST);
    assert_eq!(propose_and_acknowledge(&[2, 3], 0), 2 * COST);
}

#[test]
fn a_write_is_limited_in_bytes_and_the_next_one_goes_on() {
    let mut leader = Replica::leader_with(|limits| limits.write_bytes_max = 2 * COST);
    propose_at_once(&mut leader, 5);
    let mut written = Vec::new();
    while let Some(write) = &leader.write {
        written.push(write.entries.len());
        leader.persist();
    }
    assert_eq!(written, [2, 2, 1]);
    assert_eq!(leader.node.durable().0, 6);
}

#[test]
fn a_fetch_is_limited_like_a_message() {
    let limits = |limits: &mut Limits| {
        limits.message_entries_max = 4;
        limits.message_bytes_max = 3 * (COST + 2);
    };
    let disk = Disk::with_log(voters(3), &[1; 10], 1, 0);
    let mut leader = Replica::start(with_limits(limits), disk);
    leader.elect();
    leader.receive(2, rejected(10, id(0, 0)));
    let fetch = leader.fetches[0];
    assert_eq!((fetch.first.0, fetch.last.0, fetch.bytes_max), (1, 4, 3 * (COST + 2)));
    leader.read_all();
    assert_eq!(leader.appends_to(2), [[1, 2, 3]]);
}

#[test]
fn a_fetch_for_the_state_machine_is_limited_like_its_batches() {
    let limits = |limits: &mut Limits| limits.applying_entries_max = 4;
    let disk = Disk::with_log(voters(3), &[1; 10], 1, 10);
    let mut replica = Replica::start(with_limits(limits), disk);
    assert_eq!((replica.fetches[0].first.0, replica.fetches[0].last.0), (1, 4));
    while !replica.fetches.is_empty() {
        replica.read_all();
    }
    assert_eq!(replica.applied.len(), 10);
}

#[test]
fn options_that_prevent_progress_are_refused() {
    let nothing: [fn(&mut Limits); 2] =
        [|limits| limits.inflight_messages_max = 0, |limits| limits.inflight_bytes_max = 0];
    for limit in nothing {
        let restored = Restored::first_start(voters(3));
        assert!(Node::new(with_limits(limit), restored).is_err());
    }
    let brief = |election_timeout| Options { election_timeout, ..Options::new(NodeId(1)) };
    assert!(Node::new(brief(ms(199)), Restored::first_start(voters(3))).is_err());
    assert!(Node::new(brief(ms(200)), Restored::first_start(voters(3))).is_ok());
    let patience = |write_stall_max| Options { write_stall_max, ..Options::new(NodeId(1)) };
    assert!(Node::new(patience(ms(499)), Restored::first_start(voters(3))).is_err());
    assert!(Node::new(patience(ms(500)), Restored::first_start(voters(3))).is_ok());
}

#[test]
fn cluster_works_with_every_limit_at_its_minimum() {
    let least = |limits: &mut Limits| {
        *limits = Limits {
            command_bytes_max: 1,
            message_bytes_max: 0,
            message_entries_max: 0,
            inflight_messages_max: 1,
            inflight_bytes_max: 1,
            uncommitted_bytes_max: 0,
            uncommitted_entries_max: 0,
            tail_bytes_max: 0,
            applying_bytes_max: 0,
            applying_entries_max: 0,
            kept_entries_max: 0,
            kept_bytes_max: 0,
            write_bytes_max: 0,
            reads_pending_max: 0,
        };
    };
    let mut cluster = testing::Cluster::default();
    for id in 1..=3 {
        cluster.add(Options { id: NodeId(id), seed: id, ..with_limits(least) }, voters(3));
    }
    assert!(cluster.elect(S1));
    for _ in 0..5 {
        cluster.pass(ms(1000));
        assert_eq!(cluster.node(S1).role(), Role::Leader);
        cluster.node_mut(S1).propose("x".into()).unwrap();
    }
    cluster.pass(ms(1000));
    cluster.take_snapshot(S1);
    cluster.node_mut(S1).propose("x".into()).unwrap();
    cluster.pass(ms(1000));
    for id in [S1, S2, S3] {
        assert_eq!(cluster.applied(id).len(), 7, "at {id}");
    }
}

#[test]
fn answers_of_non_members_are_not_stored() {
    let mut replica = Replica::first_of(3);
    replica.time_out();
    let campaign = replica.node.term().next();
    let size = |replica: &Replica| format!("{:?}", replica.node).len();
    let before = size(&replica);
    for stranger in 10..1000 {
        replica.receive(stranger, Message::PreVoteResponse { campaign, granted: true });
    }
    assert!(size(&replica) < before + 100);
    replica.receive(2, Message::PreVoteResponse { campaign, granted: true });
    for stranger in 10..1000 {
        replica.receive(stranger, GRANTED);
    }
    assert!(size(&replica) < before + 1000);
    assert_eq!(replica.node.role(), Role::Candidate);
}

#[test]
fn a_peer_that_needs_a_snapshot_is_sent_nothing_else() {
    let mut leader = Replica::leader_with(|limits| limits.kept_entries_max = 0);
    propose_at_once(&mut leader, 9);
    leader.acknowledge_up_to(&[2], 10);
    leader.take_snapshot(10);
    leader.sent.clear();
    leader.step(Input::Disconnected(NodeId(3)));
    assert_eq!(leader.peer(3).replication, Replication::Snapshot);
    propose_at_once(&mut leader, 9);
    assert_eq!(leader.appends_to(3), Vec::<Vec<u64>>::new());
    assert_eq!(leader.snapshots.len(), 1);
}
