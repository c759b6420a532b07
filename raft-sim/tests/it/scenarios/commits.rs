//! Tests when a database commits, and what the node does while it cannot.

use std::future::Future;

use raft_rsm::raft_core::NodeId;
use raft_rsm::{Consistency, ProposeError};
use raft_sim::NodeSetup;
use raft_sim::disk::Speed;

use super::harness::{Harness, MS, SECOND, run};
use crate::planted::databases::List;

fn list<F: Future<Output = ()> + Send + 'static>(
    snapshot_log_bytes: u64,
    scenario: impl Fn(Harness<List>, NodeId) -> F + Copy + Send + 'static,
) {
    let set_up = |_, setup: &mut NodeSetup| {
        setup.options.snapshot_log_bytes = snapshot_log_bytes;
        setup.options.snapshot_chunk_bytes = 64;
        setup.options.snapshot_bytes_per_second_max = Some(1000);
        setup.options.core.limits.kept_entries_max = 2;
    };
    run(3, 0..2, List::default, set_up, move |harness| async move {
        harness.sleep(SECOND * 2).await;
        let leader = harness.one_leader().await;
        scenario(harness, leader).await;
    });
}

impl Harness<List> {
    async fn add(&self, leader: NodeId, count: usize) {
        for _ in 0..count {
            self.cluster.propose(leader, 1 << 28).await.unwrap();
        }
    }

    fn committed(&self, id: NodeId) -> usize {
        self.cluster.inspect(id, |list| list.committed.lock().unwrap().len()).unwrap()
    }

    async fn count(&self, id: NodeId, consistency: Consistency) -> u64 {
        self.cluster.replica(id).unwrap().query_with((), consistency).await.unwrap() >> 28
    }
}

#[test]
fn commit_waits_for_a_stuck_disk_but_callers_do_not() {
    list(1 << 20, |harness, leader| async move {
        harness.cluster.disk(leader).set_stuck_until(Some(harness.now() + MS * 450));
        harness.add(leader, 10).await;
        assert_eq!(harness.count(leader, Consistency::Stale).await, 10);
        assert_eq!(harness.committed(leader), 0);
        harness.sleep(SECOND / 2).await;
        assert_eq!(harness.committed(leader), 10);
    });
}

#[test]
fn leader_with_a_slow_disk_commits_under_steady_load() {
    list(1 << 20, |harness, leader| async move {
        harness.cluster.disk(leader).set_speed(Speed { latency: MS * 20..MS * 25, factor: 1 });
        let began = harness.now();
        harness.add(leader, 500).await;
        assert!(harness.now() - began < MS * 10 * 500, "the commands wait for the disk");
        assert!(harness.committed(leader) > 400, "{}", harness.committed(leader));
    });
}

/// The log grows by several times its limit during the transfer, but less than the size of the image.
#[test]
fn follower_catches_up_from_one_stream_under_load() {
    list(2000, |harness, leader| async move {
        let follower = harness.after(leader, 1);
        harness.crash(follower);
        harness.add(leader, 3000).await;
        harness.start(follower);
        for _ in 0..130 {
            harness.add(leader, 1).await;
            harness.sleep(MS * 150).await;
            assert_eq!(harness.cluster.status(leader).unwrap().snapshot_bytes, 1);
        }
        assert!(harness.committed(follower) > 3120, "{}", harness.committed(follower));
    });
}

#[test]
fn full_disks_refuse_commands_and_answer_queries() {
    list(1 << 20, |harness, leader| async move {
        harness.add(leader, 5).await;
        harness.ids().into_iter().for_each(|id| harness.cluster.disk(id).set_full(true));
        // The log has prepared room for this command, and the databases have none.
        harness.add(leader, 1).await;
        // The leader hands over unless it hears first that the other disks are full too.
        harness.sleep(SECOND * 2).await;
        let leader = harness.one_leader().await;
        assert_eq!(harness.cluster.propose(leader, 1).await, Err(ProposeError::DiskFull));
        assert_eq!(harness.count(leader, Consistency::Linearizable).await, 6);
        harness.ids().into_iter().for_each(|id| harness.cluster.disk(id).set_full(false));
        harness.sleep(SECOND * 2).await;
        harness.add(harness.one_leader().await, 1).await;
    });
}
