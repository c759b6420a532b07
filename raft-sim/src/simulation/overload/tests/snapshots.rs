//! A slow machine with a tiny log gets snapshots by the time of its work.

use std::ops::Range;

use raft_rsm::{Consistency, NodeId};

use super::*;

const ONLY: NodeId = NodeId(1);

/// Runs `story` on nodes that have a leader, and whose commands take a second each.
fn slow<F: Future<Output = ()> + Send + 'static>(
    nodes: usize,
    change: fn(&mut Options),
    story: impl FnOnce(Cluster<Tally>) -> F,
) -> Report {
    let story = |cluster: Cluster<Tally>| {
        let story = story(cluster.clone()).boxed();
        with_leader(cluster, Costs { command: SECOND, ..Costs::default() }, story)
    };
    let simulation = Simulation::new(1).nodes(nodes).machine(Tally::default);
    simulation.scenario(|setup| change(&mut setup.options), story).unwrap()
}

fn set_cost(cluster: &Cluster<Tally>, command: Duration) {
    cluster.executor().set_costs(Some(Costs { command, ..Costs::default() }));
}

async fn work(cluster: &Cluster<Tally>, commands: Range<u64>) {
    for command in commands {
        assert_eq!(cluster.propose_at_leader(command).await, Ok(command + 1));
    }
}

/// Starts a node, and returns its first answer.
async fn restart(cluster: &Cluster<Tally>, id: NodeId, consistency: Consistency) -> u64 {
    cluster.start(id);
    let ends_at = cluster.now() + 100 * SECOND;
    loop {
        cluster.sleep(SECOND / 50).await;
        assert!(cluster.now() < ends_at, "node {id} does not answer");
        let Some(replica) = cluster.replica(id) else { continue };
        cluster.any.report_own_read(id);
        if let Ok(count) = replica.query_with((), consistency).await {
            return count;
        }
    }
}

#[test]
fn restart_after_long_work_is_short() {
    for crash in [None, Some(Crash::Killed), Some(Crash::PowerLost)] {
        let story = |cluster| async move {
            work(&cluster, 0..58).await;
            match crash {
                Some(crash) => cluster.crash(ONLY, crash),
                None => cluster.stop(ONLY).await,
            }
            cluster.sleep(SECOND).await;
            let since = cluster.now();
            assert_eq!(restart(&cluster, ONLY, Consistency::Linearizable).await, 58);
            let took = cluster.now() - since;
            assert!(took < 12 * SECOND, "{crash:?}: {took:?}");
        };
        let report = slow(1, |_| (), story);
        assert_eq!((report.counts.starts, report.counts.snapshots_stored), (2, 5));
    }
}

#[test]
fn long_work_causes_no_snapshot_with_raised_thresholds() {
    let changes: [fn(&mut Options); 2] =
        [|options| options.snapshot_log_bytes += 1, |options| options.snapshot_log_ratio += 1];
    for change in changes {
        let report = slow(1, change, |cluster| async move { work(&cluster, 0..25).await });
        assert_eq!(report.counts.snapshots_stored, 0);
    }
}

#[test]
fn long_work_causes_snapshots_with_lowered_thresholds() {
    let changes: [fn(&mut Options); 2] =
        [|options| options.snapshot_log_bytes /= 16, |options| options.snapshot_log_ratio = 1];
    for change in changes {
        let report = slow(1, change, |cluster| async move { work(&cluster, 0..25).await });
        assert_eq!(report.counts.snapshots_stored, 2);
    }
}

#[test]
fn replayed_entries_do_not_count_for_a_snapshot() {
    let story = |cluster| async move {
        set_cost(&cluster, Duration::ZERO);
        work(&cluster, 0..25).await;
        cluster.crash(ONLY, Crash::Killed);
        set_cost(&cluster, SECOND);
        assert_eq!(restart(&cluster, ONLY, Consistency::Linearizable).await, 25);
        work(&cluster, 25..33).await;
        assert_eq!(cluster.status(ONLY).unwrap().snapshot, None);
        work(&cluster, 33..38).await;
    };
    assert_eq!(slow(1, |_| (), story).counts.snapshots_stored, 1);
}

#[test]
fn follower_that_misses_long_work_needs_no_snapshot() {
    let story = |cluster: Cluster<Tally>| async move {
        let follower = cluster.ids().into_iter().find(|id| Some(*id) != cluster.leader()).unwrap();
        cluster.crash(follower, Crash::Killed);
        work(&cluster, 0..30).await;
        assert!(cluster.leader_status().unwrap().snapshot.is_some());
        set_cost(&cluster, Duration::ZERO);
        assert_eq!(restart(&cluster, follower, Consistency::Linearizable).await, 30);
    };
    // By default, even a compaction would keep these few entries.
    let report = slow(3, |options| options.core.limits.kept_entries_max = 0, story);
    assert_eq!(report.counts.snapshots_installed, 0);
}

#[test]
fn stale_query_waits_for_the_replay_but_for_no_leader() {
    let story = |cluster: Cluster<Tally>| async move {
        work(&cluster, 0..14).await;
        let leader = cluster.leader().unwrap();
        cluster.ids().into_iter().for_each(|id| cluster.crash(id, Crash::Killed));
        // A commit index reaches the disk only with the next entry.
        let count = restart(&cluster, leader, Consistency::Stale).await;
        assert!(count >= 13, "{count}");
    };
    slow(3, |options| options.core.limits.applying_entries_max = 1, story);
}
