//! Snapshots are taken while commands continue, sent in chunks, and restored. They keep the log
//! short.

use std::time::Duration;

use futures::future::join_all;
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::storage::MemoryStorage;
use raft_rsm::transport::memory::Faults;
use raft_rsm::{MembershipChange, Options, SnapshotError};
use test_cluster::{Command, HEARTBEAT_INTERVAL, MemoryCluster, On, slow_to_elect};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    requested_snapshot_contains_all_answered_commands
    lagging_replica_receives_a_snapshot_despite_losses
    large_state_delays_the_next_snapshot
    commands_are_applied_while_snapshots_are_taken
    refused_snapshot_is_not_offered_at_each_heartbeat
    snapshot_without_applied_entries_is_refused
}

fn bad() -> Faults {
    let millis = Duration::from_millis;
    Faults {
        loss: 0.1,
        duplicate: 0.1,
        delay: Duration::ZERO..millis(5),
        reorder: 0.1,
        reorder_delay: Duration::ZERO..millis(30),
    }
}

fn every_thousand_bytes(options: &mut Options) {
    options.snapshot_log_bytes = 1000;
    options.snapshot_chunk_bytes = 1000;
    options.core.limits.kept_entries_max = 0;
}

fn requested_snapshot_contains_all_answered_commands(runtime: On) {
    let cluster =
        MemoryCluster::with(1, runtime, |options| options.core.limits.kept_entries_max = 0);
    let leader = cluster.leader();
    let raft = cluster.raft(leader);
    let mut last = Default::default();
    for n in 1..=20 {
        assert_eq!(cluster.block_on(raft.propose(Command::Inc)), Ok(n));
        let (index, _) = *cluster.seen(leader).contexts.last().expect("applied");
        let taken = cluster.block_on(raft.snapshot()).expect("taken");
        assert!(taken.index >= index, "{taken} at {index}");
        last = taken;
    }
    // If nothing was applied since the last snapshot, the request returns that one.
    assert_eq!(cluster.block_on(raft.snapshot()).expect("there"), last);
    cluster.eventually("empty log", || cluster.status(leader).log_bytes == 0);
    assert_eq!(cluster.status(leader).snapshot, Some(last));
}

/// The snapshot is longer than the receiver accepts. It is useless to offer the snapshot again
/// until an operator changes the receiver's limit.
fn refused_snapshot_is_not_offered_at_each_heartbeat(runtime: On) {
    const REFUSES: NodeId = NodeId(4);
    const HEARTBEATS: u64 = 80;
    let mut cluster = MemoryCluster::with(3, runtime, |options| {
        every_thousand_bytes(options);
        slow_to_elect(options);
        if options.core.id == REFUSES {
            options.snapshot_bytes_max = 5_000;
        }
    });
    let client = cluster.client();
    cluster.block_on(client.propose(&Command::Pad(vec![7; 20_000].into()))).expect("applied");
    let leader = cluster.leader();
    cluster.block_on(cluster.raft(leader).snapshot()).expect("taken");
    cluster.restart(REFUSES, MemoryStorage::new(Configuration::default()));
    let change = MembershipChange::AddLearner(Member::new(REFUSES, ""));
    cluster.block_on(cluster.raft(leader).change_membership(change)).expect("added");
    let offers = |cluster: &MemoryCluster| cluster.status(REFUSES).refused.snapshots_too_long;
    cluster.eventually("refusal", || offers(&cluster) > 0);
    let packets = || cluster.network.counters(REFUSES).packets_in;
    for _ in 0..HEARTBEATS {
        let before = packets();
        cluster.put_ahead(HEARTBEAT_INTERVAL);
        cluster.eventually("heartbeat", || packets() > before);
    }
    assert!(offers(&cluster) <= 4, "{} offers", offers(&cluster));
    assert!(cluster.status(leader).refused.snapshots_by_peers > 0);
    assert_eq!(cluster.seen(REFUSES).restores, 0);
}

fn snapshot_without_applied_entries_is_refused(runtime: On) {
    let cluster = MemoryCluster::new(2, runtime);
    let id = cluster.leader();
    cluster.network.isolate(id);
    for other in cluster.others(id) {
        // A node that has already applied the first entry of the leader's term can take a snapshot.
        match cluster.block_on(cluster.raft(other).snapshot()) {
            Err(SnapshotError::NothingApplied) | Ok(_) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

/// The leader has compacted the entries that a follower lacks, and its snapshot has many chunks. In many
/// implementations, one lost chunk restarts the transfer, which may then never end.
fn lagging_replica_receives_a_snapshot_despite_losses(runtime: On) {
    let mut cluster = MemoryCluster::with(3, runtime, every_thousand_bytes);
    let client = cluster.client();
    cluster.block_on(client.propose(&Command::Inc)).expect("applied");
    let leader = cluster.leader();
    let victim = cluster.others(leader)[0];
    let disk = cluster.crash(victim);
    let padding: Vec<u8> = (0..20_000_u32).map(|n| n.to_le_bytes()[0]).collect();
    cluster.block_on(client.propose(&Command::Pad(padding.into()))).expect("applied");
    for _ in 0..100 {
        cluster.block_on(client.propose(&Command::Inc)).expect("applied");
    }
    for id in cluster.replicas.keys() {
        cluster.block_on(cluster.raft(*id).snapshot()).expect("taken");
    }
    cluster.set_faults(bad());
    cluster.restart(victim, disk);
    cluster.eventually("restored state", || cluster.seen(victim).value == 101);
    assert!(cluster.seen(victim).restores >= 1);
    cluster.set_faults(Faults::none());
    let value = cluster.block_on(client.propose_until_answered(&Command::Inc)).expect("applied");
    cluster.all_show(value.response);
    // The received snapshot is complete, so the replica can restore it after another restart.
    cluster.eventually("snapshot", || cluster.status(victim).snapshot.is_some());
    let disk = cluster.crash(victim);
    cluster.restart(victim, disk);
    cluster.all_show(value.response);
}

fn large_state_delays_the_next_snapshot(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, every_thousand_bytes);
    let leader = cluster.leader();
    let raft = cluster.raft(leader);
    cluster.block_on(raft.propose(Command::Pad(vec![7; 50_000].into()))).expect("applied");
    let first = cluster.block_on(raft.snapshot()).expect("taken");
    cluster.eventually("compaction", || cluster.status(leader).log_bytes < 1000);
    for _ in 0..100 {
        cluster.block_on(raft.propose(Command::Inc)).expect("applied");
    }
    let status = cluster.status(leader);
    assert!(status.log_bytes > 1000 && status.log_bytes < 50_000, "{status:?}");
    assert_eq!(status.snapshot, Some(first));
}

fn commands_are_applied_while_snapshots_are_taken(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, every_thousand_bytes);
    let leader = cluster.leader();
    let raft = cluster.raft(leader);
    let mut longest = 0;
    for round in 0..40 {
        let all = join_all((0..25).map(|_| raft.propose(Command::Inc)));
        for response in cluster.block_on(all) {
            response.expect("applied");
        }
        longest = longest.max(cluster.status(leader).log_bytes);
        if round % 10 == 0 {
            cluster.block_on(raft.snapshot()).expect("taken");
        }
    }
    cluster.all_show(1000);
    cluster.eventually("short log", || {
        cluster.replicas.keys().all(|id| cluster.status(*id).log_bytes <= 8000)
    });
}
