//! Snapshots: compaction of the log, and installation on nodes that need compacted entries.

use std::future::Future;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raft_rsm::raft_core::NodeId;
use raft_sim::disk::Speed;
use raft_sim::event::Crash;
use raft_sim::{NodeSetup, Report};

use super::harness::{Harness, MS, SECOND};
use super::ledger::{Ledger, raft_with, unreliable};

/// How many commands are committed between two snapshots.
const EACH: usize = 10;
/// The limit on a node's log in bytes, without its snapshot.
const LOG_BYTES_MAX: u64 = 2000;

/// The fault that a node has while the others commit commands.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Fault {
    None,
    Cut,
    Crash,
}

/// Lets the nodes take snapshots only when the scenario requests them. After a snapshot, a node
/// removes all entries from its log that the snapshot contains.
fn set_up(_: u64, setup: &mut NodeSetup) {
    setup.options.snapshot_log_bytes = u64::MAX;
    setup.options.core.limits.kept_entries_max = 0;
    setup.segment_bytes = 512;
}

fn snapshots<F: Future<Output = ()> + Send + 'static>(
    seeds: Range<u64>,
    scenario: impl Fn(Harness<Ledger>) -> F,
) -> Vec<Report> {
    let reports = raft_with(3, seeds, set_up, |harness| {
        harness.ids().into_iter().for_each(|id| harness.spawn(take_snapshots(harness.clone(), id)));
        scenario(harness)
    });
    for report in &reports {
        assert!(report.counts.snapshots_stored > 0, "no snapshot was taken");
    }
    reports
}

/// Makes a node take a snapshot after every ten commands.
async fn take_snapshots(harness: Harness<Ledger>, id: NodeId) {
    let mut taken = 0;
    loop {
        harness.sleep(MS).await;
        let tens = harness.cluster.inspect(id, |ledger| ledger.numbers().len() / EACH);
        if tens.is_some_and(|tens| tens > taken)
            && let Some(replica) = harness.cluster.replica(id)
            && replica.snapshot().await.is_ok()
        {
            taken = tens.unwrap_or(taken);
        }
    }
}

fn check_log_bytes(harness: &Harness<Ledger>) {
    for id in harness.ids() {
        if let Some(status) = harness.cluster.status(id) {
            let bytes = status.log_bytes;
            assert!(bytes < LOG_BYTES_MAX, "the log of node {id} has {bytes} bytes");
        }
    }
}

/// Draws how many commands to commit, from 5 to 14.
fn some_commands(harness: &Harness<Ledger>) -> usize {
    EACH / 2 + harness.draw(|random| random.index(EACH))
}

/// In each of thirty rounds, one node has this fault while the others commit commands. The node
/// then recovers and must catch up.
async fn install(harness: Harness<Ledger>, fault: Fault) {
    harness.commit(3).await;
    for round in 0..30 {
        let leader = harness.one_leader().await;
        let victim = if round % 3 == 1 { leader } else { harness.after(leader, 1) };
        match fault {
            Fault::None => {}
            Fault::Cut => harness.cut(victim),
            Fault::Crash => harness.crash(victim),
        }
        harness.commit(2).await;
        let (_, leader) = harness.leaders()[0];
        for _ in 0..some_commands(&harness) {
            harness.propose_new(leader);
        }
        harness.commit(if fault == Fault::None { 3 } else { 2 }).await;
        check_log_bytes(&harness);
        match fault {
            Fault::None => {}
            Fault::Cut => harness.connect(victim),
            Fault::Crash => harness.start(victim),
        }
        harness.commit(3).await;
        check_log_bytes(&harness);
    }
}

async fn install_unreliably(harness: Harness<Ledger>, fault: Fault) {
    harness.set_conditions(unreliable());
    install(harness, fault).await;
}

fn assert_installed(reports: &[Report]) {
    for report in reports {
        assert!(report.counts.snapshots_installed > 0, "no snapshot was installed");
    }
}

#[test]
fn snapshot_basic_keeps_the_log_short() {
    snapshots(0..5, |harness| install(harness, Fault::None));
}

/// The log is short, and a follower with a stuck disk gets no further entries.
fn one_entry_at_a_time(_: u64, setup: &mut NodeSetup) {
    setup.options.snapshot_log_bytes = 2000;
    setup.options.core.limits.kept_entries_max = 0;
    setup.options.core.limits.message_entries_max = 1;
    setup.options.core.limits.inflight_messages_max = 1;
}

/// Lets a follower fall behind for a moment, while the others take snapshots. Then does the same just before a
/// transfer of the leadership, so that the lagging follower depends on the log of another follower.
#[test]
fn follower_that_lags_for_a_moment_needs_no_snapshot() {
    for has_transfer in [false, true] {
        let reports = raft_with(3, 0..2, one_entry_at_a_time, |harness| async move {
            harness.commit(3).await;
            let leader = harness.one_leader().await;
            let successor = harness.after(leader, 1);
            let lagging = harness.after(leader, 2);
            harness.cluster.disk(lagging).set_stuck_until(Some(harness.now() + SECOND / 2));
            let has_snapshot = |id| harness.cluster.status(id).unwrap().snapshot.is_some();
            while !has_snapshot(leader) || !has_snapshot(successor) {
                harness.propose_new(leader);
                harness.sleep(5 * MS).await;
            }
            assert!(harness.numbers(lagging).len() + 2 < harness.numbers(leader).len());
            if has_transfer {
                let replica = harness.cluster.replica(leader).unwrap();
                replica.transfer_leadership(Some(successor)).await.unwrap();
            }
            harness.commit(3).await;
        });
        for report in reports {
            assert_eq!(report.counts.snapshots_installed, 0);
        }
    }
}

#[test]
fn follower_that_lacks_a_few_large_commands_needs_no_snapshot() {
    let reports = raft_with(3, 0..2, one_entry_at_a_time, |harness| async move {
        harness.commit(3).await;
        let leader = harness.one_leader().await;
        let lagging = harness.after(leader, 1);
        harness.cluster.disk(lagging).set_stuck_until(Some(harness.now() + SECOND / 2));
        for _ in 0..5 {
            harness.propose(leader, (harness.fresh(), vec![0; 5000]));
            harness.sleep(20 * MS).await;
        }
        assert!(harness.cluster.status(leader).unwrap().snapshot.is_some());
        harness.commit(3).await;
    });
    for report in reports {
        assert_eq!(report.counts.snapshots_installed, 0);
    }
}

#[test]
fn snapshot_install_restores_partitioned_node() {
    assert_installed(&snapshots(0..5, |harness| install(harness, Fault::Cut)));
}

#[test]
fn snapshot_install_unreliable_restores_partitioned_node() {
    assert_installed(&snapshots(0..5, |harness| install_unreliably(harness, Fault::Cut)));
}

#[test]
fn snapshot_install_crash_restores_crashed_node() {
    assert_installed(&snapshots(0..5, |harness| install(harness, Fault::Crash)));
}

#[test]
fn snapshot_install_unreliable_crash_restores_crashed_node() {
    assert_installed(&snapshots(0..5, |harness| install_unreliably(harness, Fault::Crash)));
}

async fn crash_and_start_all(harness: &Harness<Ledger>) {
    harness.crash_all(&harness.ids());
    harness.sleep(MS).await;
    harness.ids().into_iter().for_each(|id| harness.start(id));
}

#[test]
fn snapshot_all_crash_loses_nothing() {
    snapshots(0..5, |harness| async move {
        harness.set_conditions(unreliable());
        harness.commit(3).await;
        for _ in 0..5 {
            harness.commit_many(some_commands(&harness), 3).await;
            let before = harness.commit(3).await;
            crash_and_start_all(&harness).await;
            let after = harness.commit(3).await;
            assert!(after > before, "{after} after {before}");
        }
    });
}

#[test]
fn snapshot_init_restores_state_after_crash() {
    snapshots(0..5, |harness| async move {
        harness.set_conditions(unreliable());
        harness.commit_many(12, 3).await;
        for commands in [13, 14] {
            crash_and_start_all(&harness).await;
            // If the leader is slow, a command is proposed twice and can be applied twice. The
            // number of applied commands can then be higher.
            assert!(harness.commit(3).await >= commands);
        }
    });
}

#[test]
fn snapshot_finished_after_newer_install_has_no_effect() {
    let late = Arc::new(AtomicUsize::new(0));
    let reports = raft_with(3, 0..20, set_up, |harness| {
        let late = Arc::clone(&late);
        async move { late_snapshot(harness, late).await }
    });
    assert_installed(&reports);
    // Only in some seeds does the node finish its own snapshot after it has received the leader's.
    // Fewer than 20 seeds may contain no such case.
    assert!(reports.len() < 20 || late.load(Ordering::Relaxed) > 0, "no snapshot was late");
}

/// Limits the transfer of snapshots to 8 bytes per second, in chunks of 8 bytes.
fn set_up_slow(seed: u64, setup: &mut NodeSetup) {
    set_up(seed, setup);
    setup.options.snapshot_chunk_bytes = 8;
    setup.options.snapshot_bytes_per_second_max = Some(8);
}

/// Stops a node while the others commit so many commands that the snapshot for this node takes more
/// than a minute to send. Returns the leader and the stopped node.
async fn leave_one_behind(harness: &Harness<Ledger>) -> (NodeId, NodeId) {
    let (leader, victims) = leave_behind(harness, 1).await;
    (leader, victims[0])
}

/// Like `leave_one_behind`, for several nodes.
async fn leave_behind(harness: &Harness<Ledger>, victims: usize) -> (NodeId, Vec<NodeId>) {
    let nodes = harness.ids().len();
    harness.commit(nodes).await;
    let leader = harness.one_leader().await;
    let victims: Vec<NodeId> = (1..=victims).map(|steps| harness.after(leader, steps)).collect();
    harness.crash_all(&victims);
    for _ in 0..4 {
        harness.propose_many(leader, 100).await;
        harness.commit(nodes - victims.len()).await;
    }
    for id in harness.others(&victims) {
        harness.cluster.replica(id).unwrap().snapshot().await.unwrap();
    }
    (leader, victims)
}

/// Waits until `victim` has as many commands as `leader`, and returns the time this took.
async fn caught_up(harness: &Harness<Ledger>, victim: NodeId, leader: NodeId) -> Duration {
    let begin = harness.now();
    while harness.numbers(victim).len() < harness.numbers(leader).len() {
        assert!(harness.now() < begin + 300 * SECOND, "node {victim} does not follow");
        harness.sleep(100 * MS).await;
    }
    harness.now() - begin
}

/// `raft-core` has a similar test, without the transport.
#[test]
fn snapshot_transfer_of_a_minute_causes_no_election() {
    let reports = raft_with(3, 0..5, set_up_slow, |harness| async move {
        let (leader, victim) = leave_one_behind(&harness).await;
        let term = harness.cluster.status(leader).unwrap().term;
        harness.start(victim);
        // The cluster must commit commands during the transfer.
        for _ in 0..20 {
            harness.commit(2).await;
            harness.sleep(2 * SECOND).await;
        }
        let took = 40 * SECOND + caught_up(&harness, victim, leader).await;
        assert!(took > 60 * SECOND, "it took {took:?}");
        assert_eq!((harness.one_leader().await, harness.one_term()), (leader, term));
    });
    assert_installed(&reports);
}

/// The temporary files of unfinished snapshots.
fn unfinished(harness: &Harness<Ledger>, id: NodeId) -> Vec<PathBuf> {
    let is_unfinished = |path: &PathBuf| {
        path.starts_with("/data/snapshots") && path.extension().is_some_and(|end| end == "tmp")
    };
    harness.cluster.disk(id).files().into_iter().filter(is_unfinished).collect()
}

#[test]
fn snapshot_transfer_restarts_after_follower_crash() {
    let reports = raft_with(3, 0..10, set_up_slow, |harness| async move {
        let (leader, victim) = leave_one_behind(&harness).await;
        harness.start(victim);
        harness.sleep(30 * SECOND).await;
        assert_eq!(unfinished(&harness, victim).len(), 1, "the transfer should be in progress");
        let crash = harness.draw(|random| *random.choose(&[Crash::Killed, Crash::PowerLost]));
        harness.cluster.crash(victim, crash);
        let left = unfinished(&harness, victim).len();
        assert!(
            left == 1 || crash == Crash::PowerLost,
            "a killed process should leave its temporary file"
        );
        harness.cut(victim);
        harness.start(victim);
        harness.sleep(SECOND).await;
        assert_eq!(unfinished(&harness, victim), Vec::<PathBuf>::new());
        assert_eq!(harness.cluster.status(victim).unwrap().snapshot, None);
        harness.connect(victim);
        let took = caught_up(&harness, victim, leader).await;
        assert!(took > 60 * SECOND, "the whole snapshot is sent again: {took:?}");
        harness.commit(3).await;
        assert_eq!(unfinished(&harness, victim), Vec::<PathBuf>::new());
    });
    assert_installed(&reports);
}

/// Two nodes need a snapshot at the same time, but the leader is only allowed to send one at a
/// time.
#[test]
fn leader_limits_concurrent_snapshot_transfers() {
    let set_up = |seed, setup: &mut NodeSetup| {
        set_up_slow(seed, setup);
        setup.options.snapshot_bytes_per_second_max = Some(64);
        setup.options.snapshots_sending_max = 1;
    };
    let reports = raft_with(5, 0..5, set_up, |harness| async move {
        let (leader, victims) = leave_behind(&harness, 2).await;
        victims.iter().for_each(|victim| harness.start(*victim));
        let until = harness.now() + 60 * SECOND;
        let all = harness.numbers(leader).len();
        while victims.iter().any(|victim| harness.numbers(*victim).len() < all) {
            assert!(harness.now() < until, "{victims:?} do not follow");
            let under_way = victims.iter().map(|victim| unfinished(&harness, *victim).len());
            assert!(under_way.sum::<usize>() <= 1, "two transfers at the same time");
            harness.sleep(50 * MS).await;
        }
    });
    assert_installed(&reports);
}

async fn late_snapshot(harness: Harness<Ledger>, late: Arc<AtomicUsize>) {
    harness.commit(3).await;
    let leader = harness.one_leader().await;
    let victim = harness.after(leader, 1);
    harness.cut(victim);
    harness.commit_many(20, 2).await;
    for id in harness.others(&[victim]) {
        harness.cluster.replica(id).unwrap().snapshot().await.unwrap();
    }
    // The slow disk makes it random whether the node's own snapshot or the one from the leader is
    // finished first.
    let slow = Speed { latency: MS..MS * 400, factor: 1 };
    harness.cluster.disk(victim).set_speed(slow);
    harness.connect(victim);
    let pause = harness.draw(|random| random.duration(&(Duration::ZERO..SECOND / 2)));
    harness.sleep(pause).await;
    let replica = harness.cluster.replica(victim).unwrap();
    let own = replica.clone();
    harness.spawn(async move {
        let taken = own.snapshot().await.unwrap();
        let is_late = own.status().snapshot > Some(taken);
        late.fetch_add(usize::from(is_late), Ordering::Relaxed);
    });
    let mut newest = None;
    let until = harness.now() + 10 * SECOND;
    while harness.numbers(victim).len() < 21 {
        assert!(harness.now() < until, "node {victim} does not follow");
        let snapshot = replica.status().snapshot;
        assert!(snapshot >= newest, "{snapshot:?} after {newest:?}");
        newest = snapshot;
        harness.sleep(MS).await;
    }
    harness.cluster.disk(victim).set_speed(Speed::default());
    harness.sleep(SECOND).await;
    assert!(replica.status().snapshot >= newest);
    // The node must restart from the newer of the two snapshots.
    harness.crash(victim);
    harness.start(victim);
    harness.commit(3).await;
}
