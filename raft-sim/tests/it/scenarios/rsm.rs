//! A replicated counter as its clients see it.

use std::time::Duration;

use raft_rsm::raft_core::NodeId;
use raft_sim::disk::Speed;

use super::counter::Command::{Dec, Inc, Null};
use super::counter::{Counter, Submitted, rsm, rsm_with};
use super::stand::{MS, SECOND, Stand};

/// The time within which each client must get an answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(11);

const NOTHING: [u64; 0] = [];

#[test]
fn rsm_basic_counts_to_ten_on_all_nodes() {
    rsm(0..20, |stand| async move {
        for count in 1..=10 {
            assert_eq!(stand.submit(Inc).await, count);
            stand.check_counters(count, 3).await;
        }
        assert_eq!(stand.submit(Null).await, 10);
    });
}

#[test]
fn rsm_concurrent_executes_each_command_once() {
    rsm(0..20, |stand| async move {
        let leader = stand.one_leader().await;
        let submitted = stand.submit_many(leader, Inc, 50);
        stand.check_counters(50, 3).await;
        stand.sleep(MS).await;
        assert_eq!(submitted.counts(), (1..=50).collect::<Vec<u64>>());
    });
}

#[test]
fn rsm_leader_failure_is_followed_by_agreement() {
    rsm(0..20, |stand| async move {
        let count = stand.submit(Inc).await;
        stand.check_counters(count, 3).await;
        let leader = stand.one_leader().await;
        stand.cut(leader);
        let count = stand.submit(Inc).await;
        assert_eq!(count, 2);
        stand.check_counters(count, 2).await;
        stand.connect(leader);
        stand.check_counters(count, 3).await;
    });
}

#[test]
fn rsm_leader_partition_never_executes_minority_commands() {
    rsm(0..20, |stand| async move {
        let count = stand.submit(Inc).await;
        stand.check_counters(count, 3).await;
        let leader = stand.one_leader().await;
        stand.cut(leader);
        let submitted = stand.submit_many(leader, Dec, 100);
        stand.sleep(MS * 10).await;

        let count = stand.submit(Inc).await;
        stand.check_counters(count, 2).await;
        stand.sleep(SECOND).await;
        assert!(submitted.answered() < 100, "the minority answered all commands");
        assert_eq!(submitted.counts(), NOTHING);

        stand.connect(leader);
        stand.sleep(SECOND).await;
        assert_eq!(submitted.answered(), 100);
        assert_eq!(submitted.counts(), NOTHING);
        assert_eq!(submitted.maybes(), 0, "every command should be refused for certain");
        assert_eq!(stand.submit(Inc).await, count + 1);
        stand.check_counters(count + 1, 3).await;
    });
}

/// Stops all nodes, either by an orderly shutdown or by a crash.
async fn stop_all(stand: &Stand<Counter>) {
    if stand.draw(|random| random.chance(0.5)) {
        stand.crash_all(&stand.ids());
        return;
    }
    futures::future::join_all(stand.ids().into_iter().map(|id| stand.cluster.stop(id))).await;
    stand.sleep(MS).await;
    assert_eq!(stand.cluster.running(), []);
}

async fn stop_and_start_all(stand: &Stand<Counter>) {
    stop_all(stand).await;
    stand.sleep(SECOND).await;
    stand.cluster.start_all();
}

/// Proposes a hundred commands to the leader, stops all nodes after 20 ms, and waits for the
/// answers. The disks are slow, so that some commands are still undecided when the nodes stop.
async fn submit_and_stop(stand: &Stand<Counter>) -> Submitted {
    let leader: NodeId = stand.one_leader().await;
    let slow = Speed { latency: MS * 5..MS * 25, factor: 1 };
    stand.ids().into_iter().for_each(|id| stand.cluster.disk(id).set_speed(slow.clone()));
    let mut submitted = Submitted(Vec::new());
    for _ in 0..10 {
        submitted.0.extend(stand.submit_many(leader, Inc, 10).0);
        stand.sleep(MS * 2).await;
    }
    stop_all(stand).await;
    stand.ids().into_iter().for_each(|id| stand.cluster.disk(id).set_speed(Speed::default()));
    let until = stand.now() + ANSWER_WITHIN;
    while submitted.answered() < 100 {
        assert!(stand.now() < until, "only {} of 100 are answered", submitted.answered());
        stand.sleep(MS * 10).await;
    }
    submitted
}

/// Restarts all nodes. The count must include each acknowledged command and no refused one.
async fn check_count_after(stand: &Stand<Counter>, before: u64, submitted: &Submitted) {
    let (done, maybes) = (submitted.counts().len() as u64, submitted.maybes() as u64);
    assert!(done < 100, "all commands were decided before the nodes stopped");
    stand.cluster.start_all();
    let count = stand.submit(Inc).await;
    let before = before + done + 1;
    assert!((before..=before + maybes).contains(&count), "{count} after {done} and {maybes}");
    stand.check_counters(count, 3).await;
}

#[test]
fn rsm_restart_replay_restores_count() {
    rsm(0..10, |stand| async move {
        stand.count_up(100).await;
        stop_and_start_all(&stand).await;
        assert_eq!(stand.submit(Inc).await, 101);
        stand.check_counters(101, 3).await;
    });
}

#[test]
fn rsm_shutdown_answers_every_client() {
    rsm(0..20, |stand| async move {
        check_count_after(&stand, 0, &submit_and_stop(&stand).await).await;
    });
}

#[test]
fn rsm_restart_submit_answers_every_client() {
    rsm(0..10, |stand| async move {
        stand.count_up(100).await;
        stop_and_start_all(&stand).await;
        assert_eq!(stand.submit(Inc).await, 101);
        stand.check_counters(101, 3).await;
        check_count_after(&stand, 101, &submit_and_stop(&stand).await).await;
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
        |stand| async move {
            for _ in 0..100 {
                stand.submit(Inc).await;
                for id in stand.ids() {
                    let bytes = stand.cluster.status(id).unwrap().log_bytes;
                    assert!(bytes <= 2000, "the log of node {id} has {bytes} bytes");
                }
            }
            stand.check_counters(100, 3).await;
            stop_and_start_all(&stand).await;
            assert_eq!(stand.submit(Inc).await, 101);
            stand.check_counters(101, 3).await;
        },
    );
    for report in reports {
        assert!(report.counts.snapshots_stored >= 3, "no snapshots were taken");
        assert!(report.counts.restores >= 3, "no snapshot was read");
    }
}

/// A node with a command must be able to tell its cluster from a second founding.
#[test]
fn first_leader_names_the_members_before_any_command() {
    rsm(0..20, |stand| async move {
        let cluster = &stand.cluster;
        while cluster.leader().is_none() {
            stand.sleep(MS / 100).await;
        }
        let leader = cluster.leader().unwrap();
        assert_eq!(cluster.status(leader).unwrap().last.index.0, 1);
        assert_eq!(cluster.propose(leader, Inc).await, Ok(1));
        let command = cluster.told().into_iter().find(|told| told.command.is_some()).unwrap();
        assert!(command.context.index.0 > 2, "entry 2 must name the members");
    });
}
