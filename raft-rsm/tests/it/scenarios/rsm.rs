//! A replicated counter as its clients see it.

use std::time::Duration;

use raft_rsm::raft_core::NodeId;
use raft_sim::disk::Speed;

use super::counter::Command::{Dec, Inc, Null};
use super::counter::{Counter, Submitted, rsm, rsm_with};
use super::harness::{Harness, MS, SECOND};

/// The time within which each client must get an answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(11);

const NOTHING: [u64; 0] = [];

#[test]
fn rsm_basic_counts_to_ten_on_all_nodes() {
    rsm(0..20, |harness| async move {
        for count in 1..=10 {
            assert_eq!(harness.submit(Inc).await, count);
            harness.check_counters(count, 3).await;
        }
        assert_eq!(harness.submit(Null).await, 10);
    });
}

#[test]
fn rsm_concurrent_executes_each_command_once() {
    rsm(0..20, |harness| async move {
        let leader = harness.one_leader().await;
        let submitted = harness.submit_many(leader, Inc, 50);
        harness.check_counters(50, 3).await;
        harness.sleep(MS).await;
        assert_eq!(submitted.counts(), (1..=50).collect::<Vec<u64>>());
    });
}

#[test]
fn rsm_leader_failure_is_followed_by_agreement() {
    rsm(0..20, |harness| async move {
        let count = harness.submit(Inc).await;
        harness.check_counters(count, 3).await;
        let leader = harness.one_leader().await;
        harness.cut(leader);
        let count = harness.submit(Inc).await;
        assert_eq!(count, 2);
        harness.check_counters(count, 2).await;
        harness.connect(leader);
        harness.check_counters(count, 3).await;
    });
}

#[test]
fn rsm_leader_partition_never_executes_minority_commands() {
    rsm(0..20, |harness| async move {
        let count = harness.submit(Inc).await;
        harness.check_counters(count, 3).await;
        let leader = harness.one_leader().await;
        harness.cut(leader);
        let submitted = harness.submit_many(leader, Dec, 100);
        harness.sleep(MS * 10).await;

        let count = harness.submit(Inc).await;
        harness.check_counters(count, 2).await;
        harness.sleep(SECOND).await;
        assert!(submitted.answered() < 100, "the minority answered all commands");
        assert_eq!(submitted.counts(), NOTHING);

        harness.connect(leader);
        harness.sleep(SECOND).await;
        assert_eq!(submitted.answered(), 100);
        assert_eq!(submitted.counts(), NOTHING);
        assert_eq!(submitted.maybes(), 0, "every command should be refused for certain");
        assert_eq!(harness.submit(Inc).await, count + 1);
        harness.check_counters(count + 1, 3).await;
    });
}

/// Stops all nodes, either by an orderly shutdown or by a crash.
async fn stop_all(harness: &Harness<Counter>) {
    if harness.draw(|random| random.chance(0.5)) {
        harness.crash_all(&harness.ids());
        return;
    }
    futures::future::join_all(harness.ids().into_iter().map(|id| harness.cluster.stop(id))).await;
    harness.sleep(MS).await;
    assert_eq!(harness.cluster.running(), []);
}

async fn stop_and_start_all(harness: &Harness<Counter>) {
    stop_all(harness).await;
    harness.sleep(SECOND).await;
    harness.cluster.start_all();
}

/// Proposes a hundred commands to the leader, stops all nodes after 20 ms, and waits for the
/// answers. The disks are slow, so that some commands are still undecided when the nodes stop.
async fn submit_and_stop(harness: &Harness<Counter>) -> Submitted {
    let leader: NodeId = harness.one_leader().await;
    let slow = Speed { latency: MS * 5..MS * 25, factor: 1 };
    harness.ids().into_iter().for_each(|id| harness.cluster.disk(id).set_speed(slow.clone()));
    let mut submitted = Submitted(Vec::new());
    for _ in 0..10 {
        submitted.0.extend(harness.submit_many(leader, Inc, 10).0);
        harness.sleep(MS * 2).await;
    }
    stop_all(harness).await;
    harness.ids().into_iter().for_each(|id| harness.cluster.disk(id).set_speed(Speed::default()));
    let until = harness.now() + ANSWER_WITHIN;
    while submitted.answered() < 100 {
        assert!(harness.now() < until, "only {} of 100 are answered", submitted.answered());
        harness.sleep(MS * 10).await;
    }
    submitted
}

/// Restarts all nodes. The count must include each acknowledged command and no refused one.
async fn check_count_after(harness: &Harness<Counter>, before: u64, submitted: &Submitted) {
    let done = submitted.counts().len() as u64;
    let maybes = submitted.maybes() as u64;
    assert!(done < 100, "all commands were decided before the nodes stopped");
    harness.cluster.start_all();
    let count = harness.submit(Inc).await;
    let before = before + done + 1;
    assert!((before..=before + maybes).contains(&count), "{count} after {done} and {maybes}");
    harness.check_counters(count, 3).await;
}

#[test]
fn rsm_shutdown_answers_every_client() {
    rsm(0..20, |harness| async move {
        check_count_after(&harness, 0, &submit_and_stop(&harness).await).await;
    });
}

#[test]
fn rsm_restart_submit_answers_every_client() {
    rsm(0..10, |harness| async move {
        harness.count_up(100).await;
        stop_and_start_all(&harness).await;
        assert_eq!(harness.submit(Inc).await, 101);
        harness.check_counters(101, 3).await;
        check_count_after(&harness, 101, &submit_and_stop(&harness).await).await;
    });
}

#[test]
fn rsm_snapshot_limits_log_and_survives_restart() {
    let reports = rsm_with(
        0..10,
        |_, setup| {
            setup.options.snapshot_log_bytes = 1000;
            setup.options.core.limits.kept_bytes_max = 0;
            setup.segment_bytes = 512;
        },
        |harness| async move {
            for _ in 0..100 {
                harness.submit(Inc).await;
                for id in harness.ids() {
                    let bytes = harness.cluster.status(id).unwrap().log_bytes;
                    assert!(bytes <= 2000, "the log of node {id} has {bytes} bytes");
                }
            }
            harness.check_counters(100, 3).await;
            stop_and_start_all(&harness).await;
            assert_eq!(harness.submit(Inc).await, 101);
            harness.check_counters(101, 3).await;
        },
    );
    for report in reports {
        assert!(report.counts.snapshots_stored >= 3, "no snapshots were taken");
        assert!(report.counts.restores >= 3, "no snapshot was read");
    }
}

/// Once a node has a command, it must be able to tell its cluster from a second one with the same
/// id. For that, its configuration must name the incarnations of the members.
#[test]
fn first_leader_names_the_members_before_any_command() {
    rsm(0..20, |harness| async move {
        let cluster = &harness.cluster;
        while cluster.leader().is_none() {
            harness.sleep(MS / 100).await;
        }
        let leader = cluster.leader().unwrap();
        assert_eq!(cluster.status(leader).unwrap().last.index.0, 1);
        assert_eq!(cluster.propose(leader, Inc).await, Ok(1));
        let command = cluster.told().into_iter().find(|told| told.command.is_some()).unwrap();
        assert!(command.context.index.0 > 2, "entry 2 must name the members");
    });
}
