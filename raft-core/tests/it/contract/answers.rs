//! Tests the answers of a follower, and how a leader reacts to them. Neither the follower nor the
//! leader may send a message that is not needed.

use std::assert_matches;

use raft_core::{Input, LogIndex, Message, NodeId, Options, Replication, SnapshotOutcome};

use crate::harness::*;

/// A leader of term 3 that does not know yet what the other logs contain. Its log is compacted up
/// to entry 4, and contains entry 5 of term 2 and entry 6 of term 3.
fn leader_after_a_compaction() -> Replica {
    let mut disk = Disk::with_log(voters(3), &[1, 1, 1, 2, 2], 2, 4);
    disk.start = snapshot(id(2, 4), &voters(3));
    disk.snapshot = Some(disk.start.clone());
    disk.entries.drain(..4);
    let mut leader = Replica::start(Options::new(NodeId(1)), disk);
    leader.elect();
    leader.persist_all();
    leader.sent.clear();
    leader
}

/// A follower that rejects a message names its last entry that may match, the hint. Here the hint
/// is the last entry that the leader has compacted. The leader still has all later entries, so the
/// follower needs no snapshot (§5.3, §7).
#[test]
fn follower_at_compaction_point_gets_entries_not_snapshot() {
    let mut leader = leader_after_a_compaction();
    leader.receive(2, rejected(5, id(2, 4)));
    assert_eq!((leader.peer(2).next, leader.snapshots.len()), (LogIndex(5), 0));
    let fetch = leader.fetches.pop().expect("entry 5 is on the disk");
    assert_eq!((fetch.first, fetch.last), (LogIndex(5), LogIndex(5)));
}

/// The follower's log differs from the leader's at or before the last compacted entry. Only a
/// snapshot can repair it, so the leader requests a snapshot transfer and sends no entries.
#[test]
fn follower_conflicting_with_compaction_point_gets_snapshot() {
    for hint in [id(1, 4), id(0, 0), id(1, 3)] {
        let mut leader = leader_after_a_compaction();
        leader.receive(2, rejected(5, hint));
        assert_eq!(leader.snapshots.len(), 1, "hint {hint}");
        assert_matches!(leader.sent_to(2)[..], [Message::Heartbeat { .. }], "hint {hint}");
    }
}

#[test]
fn acknowledgement_without_progress_keeps_leader_probing() {
    let mut leader = Replica::with_log(&[1; 5], 1, 0);
    leader.elect();
    leader.persist_all();
    assert_eq!(leader.peer(2).replication, Replication::Probe);
    leader.receive(2, accepted(0));
    assert_eq!(leader.peer(2).replication, Replication::Probe);
    // The follower acknowledges entries up to 3, so both logs agree up to entry 3.
    leader.receive(2, accepted(3));
    assert_eq!(leader.peer(2).replication, Replication::Replicate);
}

#[test]
fn unexpected_snapshot_outcome_changes_nothing() {
    let mut leader = Replica::leader_of(3);
    for outcome in [SnapshotOutcome::Failed, SnapshotOutcome::Delivered(id(1, 1))] {
        leader.step(Input::SnapshotSent { to: NodeId(2), outcome });
        assert_eq!(leader.peer(2).replication, Replication::Replicate);
        assert_eq!(leader.sent, []);
    }
}

/// The follower missed the first of two messages and therefore rejects the second.
#[test]
fn rejection_of_inflight_entries_starts_probing_at_once() {
    let mut leader = Replica::leader_of(3);
    leader.propose("a");
    leader.propose("b");
    leader.sent.clear();
    leader.receive(2, rejected(2, id(1, 1)));
    assert_eq!(leader.peer(2).replication, Replication::Probe);
    assert_eq!(leader.appends_to(2), [[2, 3]]);
    // The same rejection again changes nothing.
    leader.sent.clear();
    leader.receive(2, rejected(2, id(1, 1)));
    assert_eq!(leader.sent_to(2), []);
    // A late rejection changes nothing either, if the follower has acknowledged the entries since
    // then.
    leader.receive(2, accepted(3));
    leader.receive(2, rejected(3, id(1, 1)));
    assert_eq!(leader.peer(2).replication, Replication::Replicate);
}

#[test]
fn leader_sends_up_to_date_peer_nothing_on_disconnect() {
    let mut leader = Replica::leader_of(3);
    leader.step(Input::Disconnected(NodeId(2)));
    assert_eq!(leader.sent_to(2), []);
}

/// A leader that has compacted the entries that node 3 lacks. It has requested a snapshot transfer
/// to node 3.
fn leader_that_sends_a_snapshot_to_3() -> Replica {
    let mut leader = Replica::leader_with(|limits| limits.kept_entries_max = 0);
    for command in ["a", "b", "c"] {
        leader.propose(command);
    }
    leader.acknowledge_up_to(&[2], 4);
    leader.take_snapshot(3);
    leader.persist_all();
    leader.step(Input::Disconnected(NodeId(3)));
    assert_eq!(leader.snapshots.drain(..).count(), 1);
    leader.sent.clear();
    leader
}

#[test]
fn late_acknowledgement_does_not_end_wait_for_snapshot() {
    let mut leader = leader_that_sends_a_snapshot_to_3();
    leader.receive(3, accepted(2));
    assert_eq!(leader.peer(3).replication, Replication::Snapshot);
    assert_eq!((leader.snapshots.len(), leader.appends_to(3).len()), (0, 0));
    leader.receive(3, accepted(3));
    assert_eq!(leader.peer(3).replication, Replication::Replicate);
    assert_eq!(leader.appends_to(3), [[4]]);
}

#[test]
fn answer_after_failed_snapshot_transfer_resumes_replication() {
    let mut leader = leader_that_sends_a_snapshot_to_3();
    leader.snapshot_sent(3, SnapshotOutcome::Failed);
    assert_eq!((leader.snapshots.len(), leader.sent_to(3)), (0, vec![]));
    // This late answer to an earlier message shows that node 3 needs no snapshot.
    leader.receive(3, accepted(4));
    leader.propose("d");
    assert_eq!(leader.appends_to(3), [[5]]);
}

/// Every later leader has all committed entries (§5.4.3). So a follower can report its committed
/// entries as matching, even before the new leader has sent an AppendEntries.
#[test]
fn follower_reports_committed_entries_to_new_leader() {
    let mut follower = Replica::with_log(&[1, 1, 1, 1], 1, 3);
    follower.receive_in(2, 2, heartbeat(0, 7));
    let received = LogIndex(3);
    assert_eq!(follower.sent_to(2), [Message::HeartbeatResponse { round: 7, received }]);
    follower.persist_all();
    assert_eq!(follower.sent_to(2).len(), 1, "nobody asked");
    follower.receive(2, append(id(1, 3), vec![], 3));
    assert!(follower.has_acknowledged(2, 3));
}

/// The message also contains entries that the follower has compacted. Only committed entries are
/// compacted, so they match the leader's.
#[test]
fn append_starting_before_compaction_point_is_acknowledged() {
    let options = with_limits(|limits| limits.kept_entries_max = 0);
    let disk = Disk::with_log(voters(3), &[1; 6], 1, 5);
    let mut follower = Replica::start(options, disk);
    follower.read_all();
    follower.take_snapshot(5);
    follower.persist_all();
    assert_eq!(follower.node.status().start, id(1, 5));
    follower.receive(2, append(id(1, 2), entries(2, &[1; 5]), 5));
    follower.persist_all();
    assert!(follower.has_acknowledged(2, 7), "{:?}", follower.sent);
    assert_eq!(follower.node.counters().conflicts_with_committed, 0);
}
