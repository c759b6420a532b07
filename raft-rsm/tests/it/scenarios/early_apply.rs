//! A leader whose disk is slower than those of its followers. It answers a command as soon as the
//! followers have committed it.

use std::future::Future;
use std::path::Path;
use std::time::Duration;

use raft_rsm::raft_core::{LogIndex, NodeId};
use raft_rsm::{ClientOptions, Status};
use raft_sim::disk::{Disk, Speed};
use raft_sim::event::Crash;
use raft_sim::registers::{Registers, Write};
use raft_sim::{NodeSetup, Random, Report};

use super::harness::{Harness, MS, SECOND, run};

/// How much longer each write takes at the leader.
const DELAY: Duration = Duration::from_millis(20);
const LOG_BYTES: u64 = 8000;

fn with_slow_leader<F: Future<Output = ()> + Send + 'static>(
    scenario: fn(Harness<Registers>, NodeId) -> F,
) -> Vec<Report> {
    let set_up = |_, setup: &mut NodeSetup| {
        setup.options.snapshot_log_bytes = LOG_BYTES;
        setup.options.core.limits.kept_entries_max = 2;
    };
    run(3, 0..2, Registers::default, set_up, |harness: Harness<Registers>| async move {
        let leader = harness.one_leader().await;
        let Speed { latency, factor } = Speed::default();
        let latency = latency.start + DELAY..latency.end + DELAY;
        harness.cluster.disk(leader).set_speed(Speed { latency, factor });
        scenario(harness, leader).await;
    })
}

fn status(harness: &Harness<Registers>, id: NodeId) -> Status {
    harness.cluster.status(id).unwrap()
}

/// Returns how long the command took.
async fn put(harness: &Harness<Registers>, leader: NodeId) -> Duration {
    let write = Write { register: 0, version: harness.fresh(), value: vec![0; 50] };
    let began = harness.now();
    harness.cluster.propose(leader, write).await.unwrap();
    harness.now() - began
}

/// Returns the index of the last answered command, which the leader has not begun to write.
async fn get_ahead(harness: &Harness<Registers>, leader: NodeId) -> LogIndex {
    for _ in 0..3 {
        put(harness, leader).await;
    }
    let Status { commit, durable, .. } = status(harness, leader);
    assert!(commit > durable.next());
    commit
}

#[test]
fn slow_leader_answers_within_a_fifth_of_its_delay() {
    with_slow_leader(|harness, leader| async move {
        let mut times = Vec::new();
        for _ in 0..101 {
            times.push(put(&harness, leader).await);
        }
        times.sort_unstable();
        println!("median {:?}, longest {:?}", times[50], times[100]);
        assert!(times[50] <= DELAY / 5, "{times:?}");
    });
}

/// The client never pauses, so the leader's disk is always behind.
#[test]
fn slow_leader_compacts_its_log_under_steady_load() {
    with_slow_leader(|harness, leader| async move {
        for _ in 0..400 {
            put(&harness, leader).await;
            let log_bytes = status(&harness, leader).log_bytes;
            assert!(log_bytes <= 2 * LOG_BYTES, "{log_bytes}");
        }
        assert!(status(&harness, leader).snapshot.is_some_and(|last| last.index.0 > 200));
    });
}

#[test]
fn answered_commands_survive_a_power_loss_of_all_nodes() {
    let reports = with_slow_leader(|harness, leader| async move {
        let answered = get_ahead(&harness, leader).await;
        harness.ids().into_iter().for_each(|id| harness.cluster.crash(id, Crash::PowerLost));
        harness.cluster.start_all();
        harness.sleep(SECOND * 3).await;
        assert_ne!(harness.one_leader().await, leader);
        assert!(status(&harness, leader).applied > answered);
    });
    for report in reports {
        assert_eq!(report.counts.workload["crashes after an early apply"], 1);
    }
}

#[test]
fn slow_leader_writes_answered_commands_before_it_stops() {
    with_slow_leader(|harness, leader| async move {
        let answered = get_ahead(&harness, leader).await;
        harness.cluster.stop(leader).await;
        harness.cut(leader);
        harness.start(leader);
        harness.sleep(MS * 500).await;
        assert!(status(&harness, leader).last.index >= answered);
        harness.connect(leader);
    });
}

#[test]
fn backup_of_a_slow_leader_has_all_answered_commands() {
    with_slow_leader(|harness, leader| async move {
        // The next write takes much longer than the backup needs to read the files.
        harness.cluster.disk(leader).set_stuck_until(Some(harness.now() + DELAY * 5));
        let answered = get_ahead(&harness, leader).await;
        harness.cluster.disk(leader).set_stuck_until(None);
        let client = harness.cluster.client(1, ClientOptions::default());
        let target = Disk::new(Random::new(0));
        let backup = client.back_up_through_memory(leader, target.mount(), Path::new("/backup"));
        assert!(backup.await.unwrap().last().index >= answered);
    });
}
