//! The status of followers that catch up, and of followers that answer but gain nothing.

use std::time::Duration;

use raft_rsm::{CatchUp, NodeId};
use raft_sim::NodeSetup;

use super::harness::{Harness, SECOND};
use super::ledger::{Ledger, raft_with};

/// A snapshot of 1,000 commands takes about 20 seconds.
fn slow_snapshots(_: u64, setup: &mut NodeSetup) {
    setup.options.snapshot_log_bytes = u64::MAX;
    setup.options.core.limits.kept_entries_max = 0;
    setup.options.snapshot_chunk_bytes = 100;
    setup.options.snapshot_bytes_per_second_max = Some(100);
}

/// A leader, and a follower that needs its snapshot.
struct Pair {
    harness: Harness<Ledger>,
    leader: NodeId,
    follower: NodeId,
}

impl Pair {
    async fn new(harness: Harness<Ledger>) -> Pair {
        harness.commit(3).await;
        let leader = harness.one_leader().await;
        let pair = Pair { leader, follower: harness.after(leader, 1), harness };
        pair.harness.crash(pair.follower);
        pair.harness.propose_many(leader, 1000).await;
        pair.compact().await;
        pair.harness.sleep(30 * SECOND).await;
        assert_eq!(pair.shown_by(leader), None, "a dead follower is listed");
        pair.harness.start(pair.follower);
        pair
    }

    async fn compact(&self) {
        self.harness.commit(2).await;
        self.harness.cluster.replica(self.leader).unwrap().snapshot().await.unwrap();
    }

    fn shown_by(&self, id: NodeId) -> Option<CatchUp> {
        let mut listed = self.harness.cluster.status(id).unwrap().catching_up;
        assert!(listed.iter().all(|it| it.id == self.follower), "{listed:?}");
        listed.pop()
    }

    fn warning(&self) -> Option<String> {
        self.shown_by(self.leader)?.stalled
    }

    async fn assert_warning_after(&self, time: Duration, words: &str) {
        self.harness.sleep(time).await;
        let warning = self.warning();
        assert!(warning.as_ref().is_some_and(|text| text.contains(words)), "{warning:?}");
    }

    async fn assert_caught_up_after(&self, time: Duration) {
        self.harness.sleep(time).await;
        assert_eq!([self.shown_by(self.leader), self.shown_by(self.follower)], [None, None]);
        self.harness.commit(3).await;
    }
}

#[test]
fn slow_snapshot_shows_progress_at_both_ends() {
    raft_with(3, 0..2, slow_snapshots, |harness| async move {
        let pair = Pair::new(harness).await;
        let image_bytes = pair.harness.cluster.status(pair.leader).unwrap().snapshot_bytes;
        pair.harness.sleep(5 * SECOND).await;
        let mut before = [Some(0); 2];
        for _ in 0..4 {
            pair.harness.sleep(3 * SECOND).await;
            for (id, before) in [pair.leader, pair.follower].into_iter().zip(&mut before) {
                let shown = pair.shown_by(id).unwrap();
                assert!(shown.snapshot_received_bytes > *before, "{shown:?}");
                assert!(shown.entries_behind > 1000, "{shown:?}");
                assert_eq!((shown.snapshot_bytes, shown.stalled), (Some(image_bytes), None));
                *before = shown.snapshot_received_bytes;
            }
        }
        pair.assert_caught_up_after(20 * SECOND).await;
    });
}

#[test]
fn snapshot_after_snapshot_causes_a_warning() {
    raft_with(3, 0..1, slow_snapshots, |harness| async move {
        let pair = Pair::new(harness).await;
        for _ in 0..12 {
            pair.harness.sleep(5 * SECOND).await;
            pair.compact().await;
        }
        pair.assert_warning_after(Duration::ZERO, "one snapshot after another").await;
        pair.assert_caught_up_after(60 * SECOND).await;
    });
}

#[test]
fn transfers_that_restart_cause_a_warning() {
    raft_with(3, 0..1, slow_snapshots, |harness| async move {
        let pair = Pair::new(harness).await;
        for seconds in [12, 8, 8, 8] {
            pair.harness.sleep(seconds * SECOND).await;
            pair.harness.crash(pair.follower);
            pair.harness.start(pair.follower);
        }
        pair.assert_warning_after(3 * SECOND, "fail again and again").await;
        pair.assert_caught_up_after(40 * SECOND).await;
    });
}

#[test]
fn snapshot_beyond_the_limit_causes_a_warning() {
    let set_up = |seed, setup: &mut NodeSetup| {
        slow_snapshots(seed, setup);
        setup.options.snapshot_bytes_max = 1000;
    };
    raft_with(3, 0..1, set_up, |harness| async move {
        let pair = Pair::new(harness).await;
        pair.assert_warning_after(20 * SECOND, "snapshot_bytes_max").await;
        pair.harness.crash(pair.follower);
        pair.harness.sleep(12 * SECOND).await;
        assert_eq!(pair.warning(), None, "a dead follower is listed");
    });
}

#[test]
fn follower_with_hanging_disk_causes_a_warning() {
    raft_with(3, 0..1, slow_snapshots, |harness| async move {
        harness.commit(3).await;
        let leader = harness.one_leader().await;
        let pair = Pair { leader, follower: harness.after(leader, 1), harness };
        let until = pair.harness.now() + 20 * SECOND;
        pair.harness.cluster.disk(pair.follower).set_stuck_until(Some(until));
        pair.harness.propose_many(leader, 7).await;
        pair.harness.sleep(5 * SECOND).await;
        let shown = pair.shown_by(leader).unwrap();
        // Two checks follow the commands.
        assert_eq!((shown.entries_behind, shown.snapshot_received_bytes), (7 + 2, None));
        assert_eq!(shown.stalled, None);
        pair.assert_warning_after(10 * SECOND, "does not store them").await;
        pair.assert_caught_up_after(10 * SECOND).await;
    });
}
