//! Invalid messages are refused and counted, so that an operator can see them.

use raft_core::{Input, LogIndex, Message, NodeId, ReadOutcome, Role, Term};

use crate::harness::*;

#[test]
fn answers_of_non_members_are_counted() {
    let mut leader = Replica::leader_of(3);
    leader.receive(9, accepted(1));
    leader.receive(9, Message::HeartbeatResponse { round: 0, received: LogIndex(0) });
    assert_eq!(leader.node.counters().misaddressed, 2);
}

#[test]
fn misaddressed_messages_are_counted() {
    let mut follower = Replica::first_of(3);
    for (from, to) in [(2, 3), (1, 1)] {
        let from = NodeId(from);
        let to = NodeId(to);
        let message = heartbeat(0, 1);
        follower.step(Input::Receive(envelope(from, to, Term(9), message)));
    }
    assert_eq!(follower.node.counters().misaddressed, 2);
    assert_eq!((follower.node.term(), follower.sent.len()), (Term(0), 0));
}

#[test]
fn malformed_messages_are_counted() {
    let mut leader = Replica::leader_of(3);
    leader.receive(2, rejected(3, id(1, 3)));
    // This is the right answer to a late append of an earlier term.
    leader.receive(2, rejected(0, id(0, 0)));
    assert_eq!(leader.node.counters().malformed, 1);
    let mut follower = Replica::first_of(3);
    follower.receive_in(1, 2, append(id(0, 0), entries(1, &[1]), 0));
    follower.receive_in(1, 2, append(id(1, 1), entries(1, &[2]), 0));
    assert_eq!(follower.node.counters().malformed, 2);
    assert_eq!(follower.node.last(), id(0, 0));
    // A message with the greatest possible term is refused, because no later term could follow.
    follower.receive_in(u64::MAX, 2, heartbeat(0, 1));
    assert_eq!(follower.node.counters().malformed, 3);
    assert_eq!(follower.node.term(), Term(1));
}

/// The leader ignores answers to messages that it has not sent, because they do not show that the
/// sender follows it. A leader that gets no other answers steps down.
#[test]
fn answers_to_unsent_messages_do_not_keep_a_leader_in_office() {
    let mut leader = Replica::leader_of(3);
    let mut counted = 0;
    for _ in 0..10 {
        leader.tick(100);
        let round = leader.last_round(2).unwrap_or(0);
        let ahead = round + 1;
        let received = LogIndex(9);
        for answer in [
            Message::HeartbeatResponse { round: ahead, received: LogIndex(1) },
            Message::HeartbeatResponse { round, received },
            accepted(9),
        ] {
            counted += u64::from(leader.node.role() == Role::Leader);
            leader.receive(2, answer);
        }
    }
    assert_eq!(leader.node.role(), Role::Follower);
    assert_eq!(leader.node.counters().acknowledged_unsent, counted);
}

/// A term has at most one leader (§5.2). If two nodes claim to lead the same term, a follower stays
/// with the first.
#[test]
fn a_second_leader_of_a_term_is_not_followed() {
    let mut follower = Replica::first_of(3);
    follower.receive_in(4, 2, append(id(0, 0), entries(0, &[4]), 0));
    follower.receive_in(4, 3, append(id(0, 0), vec![entry(3, 1)], 0));
    follower.receive_in(4, 3, heartbeat(0, 1));
    assert_eq!(follower.node.counters().second_leader, 2);
    assert_eq!((follower.node.leader(), follower.node.last()), (Some(NodeId(2)), id(4, 1)));
    let mut leader = Replica::leader_of(3);
    leader.receive(2, heartbeat(0, 1));
    assert_eq!(leader.node.counters().second_leader, 1);
    assert_eq!(leader.node.role(), Role::Leader);
}

#[test]
fn an_append_that_contradicts_the_compaction_point_stops_the_node() {
    let options = with_limits(|limits| limits.kept_entries_max = 0);
    let disk = Disk::with_log(voters(3), &[1; 5], 1, 5);
    let mut follower = Replica::start(options, disk);
    follower.read_all();
    follower.take_snapshot(5);
    follower.persist_all();
    follower.receive_in(2, 2, append(id(1, 4), entries(4, &[2, 2]), 0));
    assert_eq!(follower.node.counters().conflicts_with_committed, 1);
    assert_eq!(follower.node.lost_by_leader(), Some(LogIndex(5)..=LogIndex(5)));
    assert_eq!(follower.node.last(), id(1, 5));
}

#[test]
fn a_read_index_that_contradicts_a_committed_entry_stops_the_node() {
    let mut follower = Replica::with_log(&[1; 5], 1, 5);
    follower.read_all();
    follower.receive_in(2, 2, heartbeat(0, 1));
    let context = follower.read().0;
    let outcome = ReadOutcome::Confirmed(LogIndex(3));
    follower.receive_in(2, 2, Message::ReadIndexResponse { context, outcome });
    assert_eq!(follower.node.lost_by_leader(), Some(LogIndex(3)..=LogIndex(5)));
}

#[test]
fn a_follower_that_has_committed_more_than_the_leader_has_gets_an_append() {
    let mut leader = Replica::with_log(&[1, 1], 1, 2);
    leader.read_all();
    leader.elect();
    leader.persist_all();
    let has_append = (0..3).any(|_| {
        leader.tick(100);
        let round = leader.last_round(3).unwrap_or(0);
        leader.sent.clear();
        leader.receive(3, Message::HeartbeatResponse { round, received: LogIndex(9) });
        leader.sent_to(3).iter().any(|it| matches!(it, Message::AppendEntries { .. }))
    });
    assert!(has_append);
}

#[test]
fn received_snapshot_with_an_impossible_id_is_refused() {
    let invalid_envelopes = [
        // The first id has a lower term than a committed entry. In the other two, the term or the
        // index is so great that it could not grow any more.
        id(1, 20),
        id(u64::MAX, 20),
        id(2, u64::MAX / 2),
    ];
    for last in invalid_envelopes {
        let mut replica = Replica::with_log(&[1, 1, 2], 2, 3);
        replica.read_all();
        replica.step(Input::SnapshotReceived(snapshot(last, &voters(3))));
        assert_eq!(replica.node.counters().snapshots_refused, 1, "{last}");
        assert_eq!((replica.node.last(), replica.node.term()), (id(2, 3), Term(2)));
        assert!(replica.write.is_none());
    }
}
