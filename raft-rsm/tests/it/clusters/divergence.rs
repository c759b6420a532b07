//! Replicas that apply the same commands, but return different responses.

use std::sync::atomic::Ordering;

use raft_rsm::raft_core::NodeId;
use raft_rsm::{Consistency, Options};
use test_cluster::{Command, MemoryCluster, On};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    equal_replicas_keep_running
    follower_that_diverges_from_the_majority_is_outvoted
    leader_that_diverges_from_the_majority_is_outvoted
    two_diverged_replicas_report_and_keep_running
    divergence_is_found_after_snapshot_and_restart
    divergence_report_ends_when_replicas_are_equal
    disabled_divergence_check_compares_nothing
}

const CHECK_ENTRIES: u64 = 10;

fn often(options: &mut Options) {
    options.divergence_check_entries = CHECK_ENTRIES;
    options.snapshot_log_bytes = u64::MAX;
}

/// Lets the state machine of this node return wrong responses.
fn corrupt(cluster: &MemoryCluster, id: NodeId) {
    cluster.replicas[&id].probe.lies.store(true, Ordering::SeqCst);
}

fn inc(cluster: &MemoryCluster, at: NodeId, times: u64) {
    for _ in 0..times {
        cluster.block_on(cluster.raft(at).propose(Command::Inc)).expect("applied");
    }
}

/// Waits until all replicas list this one as outvoted, and checks that it answers nothing.
fn diverges(cluster: &MemoryCluster, id: NodeId) {
    let lists = |at: &NodeId| cluster.status(*at).outvoted == [id];
    cluster.eventually("the verdict", || cluster.replicas.keys().all(lists));
    assert!(cluster.block_on(cluster.raft(id).query_with((), Consistency::Stale)).is_err());
    assert!(cluster.status(id).running);
}

fn equal_replicas_keep_running(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, often);
    let leader = cluster.leader();
    inc(&cluster, leader, 100);
    cluster.all_show(100);
    for id in cluster.replicas.keys() {
        let status = cluster.status(*id);
        assert!(status.running && status.diverged.is_none(), "{status:?}");
    }
}

fn follower_that_diverges_from_the_majority_is_outvoted(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, often);
    let leader = cluster.leader();
    let victim = cluster.others(leader)[0];
    inc(&cluster, leader, 25);
    cluster.all_show(25);
    corrupt(&cluster, victim);
    inc(&cluster, leader, 25);

    diverges(&cluster, victim);
    for id in [leader, cluster.others(leader)[1]] {
        cluster.eventually("report", || cluster.status(id).diverged.is_some());
        assert_eq!(cluster.status(id).diverged.map(|found| found.peer), Some(victim));
    }
    inc(&cluster, leader, 10);
}

fn leader_that_diverges_from_the_majority_is_outvoted(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, often);
    let client = cluster.client();
    let victim = cluster.leader();
    corrupt(&cluster, victim);
    cluster.block_on(client.propose_until_answered(&Command::Inc)).expect("applied");
    diverges(&cluster, victim);
    let leader = cluster.leader_of(&cluster.others(victim));
    inc(&cluster, leader, 10);
}

fn two_diverged_replicas_report_and_keep_running(runtime: On) {
    let cluster = MemoryCluster::with(2, runtime, often);
    let leader = cluster.leader();
    let other = cluster.others(leader)[0];
    corrupt(&cluster, other);
    inc(&cluster, leader, 25);
    for (id, peer) in [(leader, other), (other, leader)] {
        cluster.eventually("report", || cluster.status(id).diverged.is_some());
        assert_eq!(cluster.status(id).diverged.map(|found| found.peer), Some(peer));
    }
    inc(&cluster, leader, 25);
    cluster.all_show(50);
    assert!(cluster.status(leader).running && cluster.status(other).running);
}

/// The snapshot contains the checksum of the wrong responses. The divergence is therefore found
/// even though the machine responds correctly after the restart.
fn divergence_is_found_after_snapshot_and_restart(runtime: On) {
    let mut cluster = MemoryCluster::with(3, runtime, often);
    let leader = cluster.leader();
    let victim = cluster.others(leader)[0];
    // Without the third replica, no majority can outvote this one before its snapshot.
    let third = cluster.others(leader)[1];
    let third_disk = cluster.crash(third);
    corrupt(&cluster, victim);
    inc(&cluster, leader, 3);
    cluster.eventually("commands", || cluster.seen(victim).value == 3);
    cluster.block_on(cluster.raft(victim).snapshot()).expect("taken");
    let disk = cluster.crash(victim);
    cluster.restart(victim, disk);
    cluster.eventually("restored state", || cluster.seen(victim).restores == 1);
    cluster.restart(third, third_disk);
    diverges(&cluster, victim);
}

fn divergence_report_ends_when_replicas_are_equal(runtime: On) {
    let mut cluster = MemoryCluster::with(3, runtime, often);
    let leader = cluster.leader();
    let victim = cluster.others(leader)[0];
    corrupt(&cluster, victim);
    inc(&cluster, leader, 20);
    diverges(&cluster, victim);
    cluster.eventually("report", || cluster.status(leader).diverged.is_some());
    // The log of this replica is correct, and it has no snapshot with a wrong checksum. After the
    // restart, it applies the whole log again with a machine that responds correctly.
    let disk = cluster.crash(victim);
    cluster.restart(victim, disk);
    inc(&cluster, leader, 20);
    cluster.all_show(40);
    cluster.eventually("no report", || {
        cluster.replicas.keys().all(|id| cluster.status(*id).diverged.is_none())
    });
    assert!(cluster.status(victim).running);
}

fn disabled_divergence_check_compares_nothing(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| options.divergence_check_entries = 0);
    let leader = cluster.leader();
    let victim = cluster.others(leader)[0];
    corrupt(&cluster, victim);
    inc(&cluster, leader, 50);
    cluster.all_show(50);
    assert!(cluster.status(victim).running && cluster.status(leader).diverged.is_none());
}
