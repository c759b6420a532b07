//! A leader that applies committed entries before they are durable on its own disk.

use raft_core::{Input, LogIndex, NodeId, Options, ProposeError, Role};

use crate::harness::*;

fn early_leader(options: Options) -> Replica {
    let mut leader = Replica::leader(options, Disk::empty(voters(3)));
    leader.node.set_early_apply(true);
    leader
}

/// Proposes a command, which both followers acknowledge.
fn commit(leader: &mut Replica, command: &str) {
    let index = leader.propose(command).index.0;
    leader.receive(2, accepted(index));
    leader.receive(3, accepted(index));
}

#[test]
fn leader_applies_later_batches_during_one_write() {
    let mut leader = early_leader(Options::new(NodeId(1)));
    for command in ["a", "b", "c"] {
        commit(&mut leader, command);
    }
    assert_eq!((text(&leader.applied), leader.node.durable()), ("- a b c".into(), LogIndex(1)));
    leader.propose("d");
    leader.receive(2, accepted(5));
    assert_eq!(text(&leader.applied), "- a b c", "one follower is no majority");
    leader.persist_all();
    assert_eq!(text(&leader.applied), "- a b c d");
}

#[test]
fn leader_applies_early_only_while_the_setting_is_on() {
    let mut leader = Replica::leader_of(3);
    commit(&mut leader, "a");
    assert_eq!(text(&leader.applied), "-");
    leader.node.set_early_apply(true);
    leader.drain();
    assert_eq!(text(&leader.applied), "- a");
    leader.node.set_early_apply(false);
    commit(&mut leader, "b");
    assert_eq!(text(&leader.applied), "- a");
}

#[test]
fn former_leader_waits_for_its_disk_and_keeps_applied_entries() {
    let mut leader = early_leader(Options::new(NodeId(1)));
    commit(&mut leader, "a");
    leader.propose("overwritten");
    leader.receive_in(2, 2, append(id(1, 2), entries(2, &[2]), 3));
    assert_eq!((leader.node.commit(), text(&leader.applied)), (LogIndex(3), "- a".into()));
    leader.persist_all();
    assert_eq!(leader.applied_ids(), [id(1, 1), id(1, 2), id(2, 3)]);
    assert_eq!(leader.disk.entries, leader.applied);
}

#[test]
fn snapshot_beyond_the_durable_log_compacts_nothing() {
    let options = with_limits(|limits| limits.kept_entries_max = 0);
    let mut leader = early_leader(options);
    commit(&mut leader, "a");
    commit(&mut leader, "b");
    leader.step(Input::SnapshotTaken(snapshot(id(1, 3), &voters(3))));
    assert_eq!(leader.node.counters().snapshots_refused, 1);
    leader.persist_all();
    assert_eq!(text(&leader.disk.entries), "- a b");
    leader.take_snapshot(3);
    leader.persist_all();
    assert_eq!(leader.disk.start.last, id(1, 3));
}

/// The votes for a candidate can arrive after a snapshot has replaced its log.
#[test]
fn new_leader_restores_a_snapshot_before_it_applies() {
    let mut replica = Replica::start(no_pre_vote(), Disk::with_log(voters(3), &[1], 1, 0));
    replica.node.set_early_apply(true);
    replica.time_out();
    replica.persist_all();
    replica.receive_snapshot(id(1, 5));
    replica.receive(2, GRANTED);
    replica.receive(2, accepted(6));
    replica.receive(3, accepted(6));
    assert_eq!((replica.node.role(), replica.node.commit()), (Role::Leader, LogIndex(6)));
    assert!(replica.applied.is_empty() && replica.restores.is_empty());
    replica.persist_all();
    assert_eq!((replica.restores.len(), replica.applied_ids()), (1, vec![id(2, 6)]));
}

#[test]
fn blocked_disk_ends_early_applies_before_the_tail_is_full() {
    let mut options = Options::new(NodeId(1));
    let command = "a".repeat(1000 - raft_core::Entry::OVERHEAD_BYTES);
    options.limits.tail_bytes_max = 20_000;
    let mut leader = early_leader(options);
    for _ in 0..20 {
        commit(&mut leader, &command);
    }
    assert_eq!((leader.node.handed_out(), leader.node.commit()), (LogIndex(6), LogIndex(21)));
    assert_eq!(leader.node.propose(command.clone().into()), Err(ProposeError::Busy));
    leader.persist_all();
    commit(&mut leader, &command);
    assert_eq!((leader.node.handed_out(), leader.node.durable()), (LogIndex(22), LogIndex(21)));
}

/// The leader's disk hangs while the followers store a command in each heartbeat interval. `event` happens
/// after one second. Returns the milliseconds until the leader begins a transfer.
fn transfer_after_ms(options: Options, event: fn(&mut Replica)) -> Option<u64> {
    let mut leader = early_leader(options);
    (100..5000).step_by(100).find(|&passed| {
        commit(&mut leader, "a");
        leader.tick(100);
        if passed == 1000 {
            event(&mut leader);
        }
        leader.node.transferring().is_some()
    })
}

#[test]
fn leader_that_answers_postpones_its_transfer() {
    let afters = [60_000, 5000, 3000, 600].map(|stall_ms| {
        let options = Options { write_stall_max: ms(stall_ms), ..Options::new(NodeId(1)) };
        transfer_after_ms(options, |_| {})
    });
    assert_eq!(afters, [2500, 2500, 1500, 500].map(Some));
}

#[test]
fn slow_followers_do_not_hasten_the_transfer() {
    let mut leader = early_leader(Options::new(NodeId(1)));
    for _ in 0..7 {
        commit(&mut leader, "a");
        leader.propose("waits for three heartbeats");
        for _ in 0..3 {
            leader.tick(100);
            assert_eq!((leader.node.role(), leader.node.transferring()), (Role::Leader, None));
        }
    }
}

#[test]
fn stalled_leader_transfers_as_soon_as_its_callers_wait() {
    let after = |event| transfer_after_ms(Options::new(NodeId(1)), event);
    assert_eq!(after(|leader| leader.node.set_early_apply(false)), Some(1100));
    assert_eq!(after(|leader| leader.applies_at_once = false), Some(1200));

    let mut short_tail = Options::new(NodeId(1));
    short_tail.limits.tail_bytes_max = 4 * 7 * (raft_core::Entry::OVERHEAD_BYTES + 1);
    assert_eq!(transfer_after_ms(short_tail, |_| {}), Some(800));
}
