//! A node is not ready while its disk hangs. The probe `/readyz` fails for the first [`Trouble`] with a code.

use raft_rsm::{NodeId, Trouble};
use raft_sim::NodeSetup;

use super::harness::{Harness, MS, SECOND, unchanged};
use super::ledger::{Ledger, raft_with};

fn unready_code(harness: &Harness<Ledger>, id: NodeId) -> Option<&'static str> {
    harness.cluster.status(id).unwrap().troubles().find_map(Trouble::unready_code)
}

fn blames_disk(harness: &Harness<Ledger>, id: NodeId) -> bool {
    let waits_for = harness.cluster.status(id).unwrap().waits_for;
    waits_for.is_some_and(|text| text.contains("check the disk"))
}

/// Blocks the disk of node `id` for this many seconds, and proposes a command.
fn block_write(harness: &Harness<Ledger>, id: NodeId, leader: NodeId, seconds: u32) {
    harness.cluster.disk(id).set_stuck_until(Some(harness.now() + seconds * SECOND));
    harness.propose(leader, (harness.fresh(), Default::default()));
}

#[test]
fn follower_is_unready_from_the_limit_until_its_write_ends() {
    let set_up = |_, setup: &mut NodeSetup| setup.options.core.write_stall_max = 8 * SECOND;
    raft_with(3, 0..3, set_up, |harness| async move {
        harness.commit(3).await;
        let leader = harness.one_leader().await;
        let follower = harness.after(leader, 1);
        harness.sleep(SECOND).await;
        block_write(&harness, follower, leader, 20);
        harness.sleep(7500 * MS).await;
        assert_eq!(unready_code(&harness, follower), None);
        harness.sleep(SECOND).await;
        assert_eq!(unready_code(&harness, follower), Some("waiting"));
        assert!(blames_disk(&harness, follower));
        assert!(harness.others(&[follower]).iter().all(|id| unready_code(&harness, *id).is_none()));
        harness.sleep(11_550 * MS).await;
        assert_eq!(unready_code(&harness, follower), None);
    });
}

#[test]
fn follower_with_a_slow_disk_stays_ready() {
    raft_with(3, 0..1, unchanged, |harness| async move {
        harness.commit(3).await;
        let leader = harness.one_leader().await;
        let follower = harness.after(leader, 1);
        for _ in 0..40 {
            block_write(&harness, follower, leader, 4);
            harness.sleep(SECOND / 2).await;
            assert_eq!(unready_code(&harness, follower), None);
        }
        let status = harness.cluster.status(follower).unwrap();
        assert!(status.durable < status.last.index, "the follower lags");
        harness.sleep(10 * SECOND).await;
    });
}

#[test]
fn leader_with_a_hanging_disk_is_unready_as_a_follower() {
    raft_with(3, 0..3, unchanged, |harness| async move {
        harness.commit(3).await;
        let leader = harness.one_leader().await;
        block_write(&harness, leader, leader, 10);
        harness.sleep(6 * SECOND).await;
        assert!(blames_disk(&harness, leader));
        harness.sleep(6 * SECOND).await;
        assert_eq!(unready_code(&harness, leader), None);
    });
}

#[test]
fn only_voter_with_a_hanging_disk_stays_ready() {
    raft_with(1, 0..1, unchanged, |harness| async move {
        harness.commit(1).await;
        let only = harness.one_leader().await;
        block_write(&harness, only, only, 8);
        harness.sleep(7 * SECOND).await;
        assert_eq!(unready_code(&harness, only), None);
        harness.sleep(2 * SECOND).await;
    });
}

#[test]
fn full_disk_is_not_reported_as_hanging() {
    raft_with(3, 0..1, unchanged, |harness| async move {
        harness.commit(3).await;
        let leader = harness.one_leader().await;
        let follower = harness.after(leader, 1);
        harness.cluster.disk(follower).set_full(true);
        // The log has allocated some room in advance.
        while harness.cluster.status(follower).is_some_and(|it| it.durable == it.last.index) {
            harness.cluster.propose(leader, (harness.fresh(), vec![0; 100_000])).await.unwrap();
            harness.sleep(SECOND / 5).await;
        }
        harness.sleep(10 * SECOND).await;
        assert_eq!(unready_code(&harness, follower), Some("disk-full"));
        harness.cluster.disk(follower).set_full(false);
        harness.sleep(10 * SECOND).await;
    });
}
