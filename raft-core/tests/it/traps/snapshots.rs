//! Snapshots and restarts.

use std::assert_matches;

use raft_core::{
    Input, LogIndex, Message, Node, NodeId, Options, Replication, RestoreError, SnapshotOutcome,
    Term,
};

use crate::harness::*;

/// The driver reports a snapshot of the node's own state machine after the node has installed a
/// newer one from the leader.
#[test]
fn own_snapshot_older_than_an_installed_one_is_ignored() {
    let mut replica = Replica::with_log(&[1, 1, 1], 1, 3);
    replica.read_all();
    replica.receive_in(2, 2, heartbeat(0, 1));
    replica.persist_all();
    replica.receive_snapshot(id(2, 20));
    replica.persist_all();
    let before = replica.node.status();
    replica.step(Input::SnapshotTaken(snapshot(id(1, 2), &voters(3))));
    assert_eq!(replica.node.status(), before);
    assert_eq!((replica.write.clone(), replica.disk.start.last), (None, id(2, 20)));
}

/// The node has received a newer snapshot from the leader, but the write that replaces the node's
/// log is not durable yet. Now the driver reports an older snapshot of the node's own state
/// machine.
#[test]
fn own_snapshot_is_ignored_during_a_log_reset() {
    let mut replica = Replica::with_log(&[1, 1, 1], 1, 3);
    replica.read_all();
    replica.receive_in(2, 2, heartbeat(0, 1));
    replica.receive_snapshot(id(2, 20));
    replica.step(Input::SnapshotTaken(snapshot(id(1, 2), &voters(3))));
    replica.persist_all();
    assert_eq!(replica.disk.start.last, id(2, 20));
    assert_eq!(replica.restores.len(), 1);
}

/// A fault in raft-rs (#417): a second snapshot arrives before the write for the first one is
/// durable.
#[test]
fn a_second_snapshot_may_come_before_the_first_is_durable() {
    let mut replica = Replica::with_log(&[1, 1], 1, 0);
    replica.receive_in(2, 2, heartbeat(0, 1));
    replica.persist_all();
    replica.sent.clear();
    replica.receive_snapshot(id(2, 20));
    assert!(replica.write.is_some());
    replica.receive_snapshot(id(2, 30));
    replica.persist();
    assert_eq!((replica.sent.clone(), replica.restores.clone()), (vec![], vec![]));
    replica.persist();
    assert!(replica.has_acknowledged(2, 30));
    let restored: Vec<u64> = replica.restores.iter().map(|meta| meta.last.index.0).collect();
    assert_eq!(restored, [30]);
}

/// A snapshot arrives late, when the node already knows that all entries in it are committed.
#[test]
fn received_snapshot_before_the_commit_index_is_ignored() {
    let mut replica = Replica::with_log(&[1, 1, 1], 1, 3);
    replica.read_all();
    for last in [id(1, 2), id(1, 3), id(0, 1)] {
        let before = replica.node.status();
        replica.step(Input::SnapshotReceived(snapshot(last, &voters(3))));
        assert_eq!(replica.node.status(), before);
    }
    assert_eq!((replica.write.clone(), replica.restores.clone()), (None, vec![]));
}

/// Faults in openraft (#1808) and etcd (PR 13760): after a node has received a snapshot, its
/// earlier configuration stays in force, or the configuration in the snapshot is lost.
#[test]
fn a_received_snapshot_brings_its_own_configuration() {
    let mut replica = Replica::first_of(3);
    replica.receive_in(2, 2, heartbeat(0, 1));
    let five = voters(5);
    replica.disk.snapshot = Some(snapshot(id(2, 20), &five));
    replica.step(Input::SnapshotReceived(snapshot(id(2, 20), &five)));
    replica.persist_all();
    assert_eq!(*replica.node.configuration(), five);
    assert_eq!(replica.disk.start.configuration, five);
    replica.crash();
    assert_eq!(*replica.node.configuration(), five);
    // The snapshot's configuration is also in force after a crash that comes before the write that
    // replaces the log.
    let mut disk = Disk::empty(voters(3));
    disk.snapshot = Some(snapshot(id(2, 20), &five));
    let replica = Replica::start(Options::new(NodeId(1)), disk);
    assert_eq!(*replica.node.configuration(), five);
}

/// A fault in etcd (#22442): committed entries are missing after a restart.
#[test]
fn a_restart_has_everything_that_was_acknowledged_or_applied() {
    let mut replica = Replica::first_of(3);
    replica.receive_in(1, 2, append(id(0, 0), entries(0, &[1, 1, 1]), 2));
    replica.persist_all();
    assert!(replica.has_acknowledged(2, 3));
    replica.receive(2, append(id(1, 3), entries(3, &[1]), 3));
    let applied = replica.applied_ids();
    replica.crash();
    assert_eq!(replica.node.last(), id(1, 3), "the entry that was being written is lost");
    replica.read_all();
    assert_eq!(
        replica.applied_ids(),
        applied[..2],
        "the restart uses the last written commit index"
    );
    replica.receive(2, append(id(1, 3), vec![], 3));
    replica.read_all();
    assert_eq!(replica.applied_ids(), applied);
}

/// A fault in etcd (#22442): entries that were removed from the end of the log are there again
/// after a restart. With the longer log, the node can then win an election.
#[test]
fn a_restart_does_not_bring_a_truncated_tail_back_to_life() {
    let mut replica = Replica::with_log(&[1, 1, 1, 1], 1, 0);
    replica.receive_in(2, 2, append(id(1, 1), entries(1, &[2]), 0));
    replica.persist_all();
    assert!(replica.has_acknowledged(2, 2));
    replica.crash();
    assert_eq!(replica.node.last(), id(2, 2));
    assert_eq!(replica.disk.entries.len(), 2);
}

/// A fault in redis-raft (#43): there is a gap between the end of the snapshot and the start of the
/// log. The node must refuse to start from such a disk.
#[test]
fn a_gap_between_snapshot_and_log_is_an_error_that_names_both() {
    let mut disk = Disk::with_log(voters(3), &[], 3, 0);
    disk.start = snapshot(id(2, 10), &voters(3));
    disk.entries = entries(10, &[2, 3]);
    disk.hard_state.commit = LogIndex(11);
    for at in [None, Some(id(1, 7))] {
        disk.snapshot = at.map(|last| snapshot(last, &voters(3)));
        let error = Node::new(Options::new(NodeId(1)), disk.restored()).unwrap_err();
        let snapshot = at.unwrap_or(id(0, 0));
        assert_eq!(error, RestoreError::Gap { start: id(2, 10), snapshot });
        let text = error.to_string();
        assert!(text.contains("10.2") && text.contains(&snapshot.to_string()), "{text}");
    }
    disk.snapshot = Some(snapshot(id(2, 10), &voters(3)));
    assert!(Node::new(Options::new(NodeId(1)), disk.restored()).is_ok());
}

/// If the contents of a disk contradict each other, [`Node::new`] must return an error, and must
/// not panic.
#[test]
fn inconsistent_disk_is_a_restore_error() {
    let mut disk = Disk::with_log(voters(3), &[1, 1, 2], 2, 4);
    let start = |disk: &Disk| Node::new(Options::new(NodeId(1)), disk.restored());
    let error = start(&disk).unwrap_err();
    assert_eq!(error, RestoreError::CommitBeyondLog { last: id(2, 3), commit: LogIndex(4) });
    disk.hard_state.commit = LogIndex(2);
    disk.snapshot = Some(snapshot(id(2, 2), &voters(3)));
    let error = start(&disk).unwrap_err();
    assert_eq!(error, RestoreError::Conflict { snapshot: id(2, 2), last: id(2, 3) });
    let mut restored = disk.restored();
    restored.start = snapshot(id(1, 1), &voters(3));
    let error = Node::new(Options::new(NodeId(1)), restored).unwrap_err();
    assert_matches!(error, RestoreError::TermsMismatch { .. });
}

/// A leader that has lost its connection to node 3 and has compacted the entries that node 3 lacks.
fn leader_that_sends_a_snapshot_to_3() -> Replica {
    let mut leader = Replica::leader_with(|limits| limits.kept_entries_max = 0);
    leader.propose("a");
    leader.acknowledge_up_to(&[2], 2);
    leader.take_snapshot(2);
    leader.step(Input::Disconnected(NodeId(3)));
    leader
}

/// After a failed snapshot transfer, the leader requests the next one only when the follower has
/// answered a heartbeat. After a successful transfer, it continues with the entry after the
/// snapshot.
#[test]
fn failed_snapshot_transfer_is_retried_once_a_heartbeat() {
    let mut leader = leader_that_sends_a_snapshot_to_3();
    let mut transfers = 0;
    for _ in 0..5 {
        transfers += leader.snapshots.drain(..).count();
        leader.snapshot_sent(3, SnapshotOutcome::Failed);
        assert_eq!(leader.snapshots, [], "the retry waits for a heartbeat");
        leader.sent.clear();
        leader.tick(100);
        let round = leader.last_round(3).unwrap();
        leader.receive(3, Message::HeartbeatResponse { round, received: LogIndex(0) });
        leader.receive(2, Message::HeartbeatResponse { round, received: LogIndex(2) });
    }
    assert_eq!(transfers, 5);
    leader.snapshot_sent(3, SnapshotOutcome::Delivered(id(1, 2)));
    leader.receive(3, accepted(2));
    assert_eq!(leader.peer(3).replication, Replication::Replicate);
    assert_eq!(leader.peer(3).next, LogIndex(3));
}

/// The driver reports a wrong index for a delivered snapshot. The leader must still find out which
/// entries the follower has.
#[test]
fn follower_is_probed_after_an_impossible_snapshot_outcome() {
    let mut leader = leader_that_sends_a_snapshot_to_3();
    leader.sent.clear();
    leader.snapshot_sent(3, SnapshotOutcome::Delivered(id(1, 99)));
    assert_eq!(leader.sent_to(3), [append(id(1, 2), vec![], 2)], "the leader probes the follower");
}

/// A fault of many implementations: sending a large snapshot takes longer than an election timeout,
/// and causes elections.
#[test]
fn a_snapshot_that_takes_a_minute_to_send_causes_no_election() {
    let options = |id| {
        let mut options = Options::new(NodeId(id));
        options.limits.kept_entries_max = 0;
        options
    };
    let start = |id| Replica::start(options(id), Disk::empty(voters(3)));
    let mut cluster = Cluster::new((1..=3).map(start));
    cluster.elect(1);
    cluster.kill(3);
    cluster.at(1).propose("a");
    cluster.run(300);
    cluster.at(1).take_snapshot(2);
    cluster.run(300);
    cluster.restart(3);
    let mut wanted = 0;
    for _ in 0..60_000 / 50 {
        cluster.tick(50);
        for _ in 0..4 {
            cluster.deliver();
            (1..=3).for_each(|node| cluster.at(node).persist_all());
        }
        // The test reports no outcome of the requested snapshot transfer, so the transfer stays in
        // progress.
        wanted += cluster.at(1).snapshots.drain(..).count();
    }
    assert_eq!(wanted, 1, "the leader requests one transfer only");
    assert_eq!((cluster.leaders(), cluster.at(1).node.term()), (vec![1], Term(1)));
    assert_eq!(cluster.at(3).node.leader(), Some(NodeId(1)));
    cluster.at(3).receive_snapshot(id(1, 2));
    cluster.at(1).snapshot_sent(3, SnapshotOutcome::Delivered(id(1, 2)));
    cluster.run(300);
    assert_eq!(cluster.at(3).node.commit(), LogIndex(2));
}

#[test]
fn late_report_of_an_older_own_snapshot_is_ignored() {
    let mut node = Replica::first_of(3);
    node.receive_in(1, 2, append(id(0, 0), entries(0, &[1, 1, 1]), 3));
    node.persist_all();
    node.take_snapshot(3);
    node.take_snapshot(2);
    assert_eq!(node.node.status().snapshot, id(1, 3));
}

#[test]
fn leader_refuses_a_snapshot_that_its_log_lacks() {
    let mut leader = Replica::leader_of(3);
    leader.receive_snapshot(id(1, 5));
    assert_eq!((leader.node.last(), leader.node.counters().snapshots_refused), (id(1, 1), 1));
}
