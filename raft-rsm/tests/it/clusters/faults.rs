//! Crashes, partitions, failing disks and slow machines. Every caller gets a correct answer.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use raft_rsm::raft_core::Role;
use raft_rsm::{Options, ProposeError, SnapshotError, StopReason, Uncertain};
use test_cluster::{Command, MemoryCluster, On};

use crate::fakes::Hooked;
use crate::runtimes::on_each_runtime;

on_each_runtime! {
    rsm_leader_partition_minority_commands_fail
    proposal_replaced_by_a_snapshot_is_answered_maybe
    rsm_restart_replay_restores_the_state
    rsm_shutdown_answers_all_pending_proposals
    uncommitted_proposal_ends_at_the_request_timeout
    proposal_ends_early_if_no_leader_is_found
    #[needs_threads]
    slow_command_ends_at_the_request_timeout
    #[needs_threads]
    slow_machine_does_not_delay_commits_or_heartbeats
    disk_failure_stops_the_replica_and_answers_callers
    missing_committed_entry_stops_the_replica
    dropped_task_stops_the_replica_and_answers_callers
    machine_panic_stops_the_replica_and_answers_callers
    stopped_replica_refuses_requests_and_keeps_its_reason
    status_shows_no_leader_during_a_long_shutdown
    acknowledged_commands_survive_replica_crashes
}

/// Makes a deposed leader wait for the next leader for longer than a test takes. The callers of the
/// old leader then learn the outcome of their commands. The clusters in these tests put their
/// clocks ahead, so they do not wait for the long election timeout.
fn waits_for_the_next_leader(options: &mut Options) {
    options.core.election_timeout = Duration::from_secs(2);
    options.request_timeout = Duration::from_mins(1);
}

/// TiDB 2.1.7: a command was reported as failed, but could still take effect. Here the old leader
/// reports a failure only after the new leader's entries have replaced the command.
fn rsm_leader_partition_minority_commands_fail(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, waits_for_the_next_leader);
    let old = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(old).propose(Command::Inc)), Ok(1));
    cluster.network.isolate(old);
    let before = cluster.status(old).last;
    let callers: Vec<_> =
        (0..100).map(|_| cluster.propose_in_background(old, Command::Dec)).collect();
    cluster.eventually("an entry", || cluster.status(old).last > before);
    let new = cluster.leader_of(&cluster.others(old));
    assert_eq!(cluster.block_on(cluster.raft(new).propose(Command::Inc)), Ok(2));
    cluster.network.heal();
    let mut superseded = 0;
    for answer in cluster.block_on(join_all(callers)) {
        let error = answer.expect("answered").expect_err("a Dec took effect");
        superseded += usize::from(error == ProposeError::Superseded);
        assert!(!error.may_take_effect(), "the new leader's entries decide, but: {error}");
    }
    assert!(superseded > 0, "the old leader had taken up some of them");
    cluster.all_show(2);
    assert!(cluster.replicas.keys().all(|id| cluster.seen(*id).decs == 0));
}

/// openraft #1761: a snapshot replaced log entries, and the callers of these entries waited for
/// ever.
fn proposal_replaced_by_a_snapshot_is_answered_maybe(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.core.limits.kept_entries_max = 0;
        waits_for_the_next_leader(options);
    });
    let old = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(old).propose(Command::Inc)), Ok(1));
    cluster.network.isolate(old);
    let before = cluster.status(old).last;
    let caller = cluster.propose_in_background(old, Command::Dec);
    cluster.eventually("its entry", || cluster.status(old).last > before);
    let others = cluster.others(old);
    let new = cluster.leader_of(&others);
    assert_eq!(cluster.block_on(cluster.raft(new).propose(Command::Inc)), Ok(2));
    for id in others {
        cluster.eventually("the value", || cluster.seen(id).value == 2);
        cluster.block_on(cluster.raft(id).snapshot()).expect("taken");
        cluster.eventually("compaction", || cluster.status(id).log_bytes == 0);
    }
    cluster.network.heal();
    let answer = cluster.block_on(caller).expect("answered");
    assert_eq!(answer, Err(ProposeError::Maybe(Uncertain::SnapshotPassed)));
    cluster.all_show(2);
}

fn rsm_restart_replay_restores_the_state(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    let client = cluster.client();
    for n in 1..=100 {
        assert_eq!(cluster.block_on(client.propose(&Command::Inc)), Ok(n));
    }
    cluster.crash_and_restart_all();
    assert_eq!(cluster.block_on(client.propose(&Command::Inc)), Ok(101));
    cluster.all_show(101);
}

/// Callers must not wait for ever when all replicas shut down.
fn rsm_shutdown_answers_all_pending_proposals(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    cluster.network.isolate(leader);
    let callers: Vec<_> =
        (0..100).map(|_| cluster.propose_in_background(leader, Command::Inc)).collect();
    for replica in cluster.replicas.values() {
        cluster.as_time_flies(replica.raft.shutdown());
    }
    for answer in cluster.block_on(join_all(callers)) {
        let error = answer.expect("answered").expect_err("nothing can be committed");
        assert_matches!(
            error,
            ProposeError::Maybe(Uncertain::Stopped | Uncertain::LostLead)
                | ProposeError::Stopped
                | ProposeError::NotLeader { .. }
        );
    }
}

/// Callers must not wait for ever when a command is neither committed nor replaced. The answer must
/// be "maybe", because the command can still take effect (TiDB 2.1.7).
fn uncommitted_proposal_ends_at_the_request_timeout(runtime: On) {
    let cluster = MemoryCluster::with(2, runtime, |options| {
        options.request_timeout = Duration::from_millis(100);
        // The leader does not step down, so only the timeout can end the wait.
        options.core.check_quorum = false;
        options.core.election_timeout = Duration::from_secs(2);
    });
    let leader = cluster.leader();
    cluster.network.isolate(leader);
    let error = cluster.block_on(cluster.raft(leader).propose(Command::Inc)).unwrap_err();
    assert_eq!(error, ProposeError::Maybe(Uncertain::TimedOut));
    assert!(error.may_take_effect());
    // The command takes effect after its caller has received the error.
    cluster.network.heal();
    cluster.all_show(1);
}

/// The old leader knows soon that it does not lead any more. If it also finds no other leader, its
/// callers must not wait until the request timeout.
fn proposal_ends_early_if_no_leader_is_found(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        // This timeout is longer than the test, so it cannot end the wait.
        options.request_timeout = Duration::from_hours(1);
    });
    let leader = cluster.leader();
    cluster.network.isolate(leader);
    let before = cluster.status(leader).last;
    let caller = cluster.propose_in_background(leader, Command::Inc);
    cluster.eventually("its entry", || cluster.status(leader).last > before);
    let answer = cluster.as_time_flies(caller).expect("answered");
    assert_eq!(answer, Err(ProposeError::Maybe(Uncertain::LostLead)));
}

fn slow_command_ends_at_the_request_timeout(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| {
        options.request_timeout = Duration::from_millis(100)
    });
    let leader = cluster.leader();
    cluster.replicas[&leader].probe.hold();
    let error = cluster.block_on(cluster.raft(leader).propose(Command::Inc)).unwrap_err();
    assert_eq!(error, ProposeError::Maybe(Uncertain::TimedOut));
    cluster.replicas[&leader].probe.release();
    cluster.all_show(1);
}

fn slow_machine_does_not_delay_commits_or_heartbeats(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.core.heartbeat_interval = Duration::from_millis(20);
        // This timeout is longer than the test, so the leader keeps its leadership.
        options.apply_stall_max = Duration::from_hours(1);
    });
    let leader = cluster.leader();
    let term = cluster.status(leader).term;
    for replica in cluster.replicas.values() {
        replica.probe.hold();
    }
    let commit = cluster.status(leader).commit;
    let first = cluster.propose_in_background(leader, Command::Inc);
    let before = cluster.network.counters(leader).packets_out;
    // The first command is committed before the others are proposed.
    cluster.eventually("commitment", || cluster.status(leader).commit > commit);
    for _ in 1..5 {
        let commit = cluster.status(leader).commit;
        drop(cluster.propose_in_background(leader, Command::Inc));
        cluster.eventually("commitment", || cluster.status(leader).commit > commit);
    }
    // The leader keeps sending heartbeats long after the last command.
    cluster.eventually("heartbeats", || cluster.network.counters(leader).packets_out > before + 40);
    assert_eq!(cluster.seen(leader).value, 0);
    assert_eq!(cluster.status(leader).term, term);
    for replica in cluster.replicas.values() {
        replica.probe.release();
    }
    assert_eq!(cluster.block_on(first), Ok(Ok(1)));
    cluster.all_show(5);
}

/// Rebello et al., ATC '20: after one failed sync, the node stops and acknowledges nothing more.
fn disk_failure_stops_the_replica_and_answers_callers(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let old = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(old).propose(Command::Inc)), Ok(1));
    cluster.replicas[&old].storage.fails.store(true, Ordering::SeqCst);
    let error = cluster.block_on(cluster.raft(old).propose(Command::Inc)).unwrap_err();
    assert_eq!(error, ProposeError::Maybe(Uncertain::Stopped));
    let reason = cluster.block_on(cluster.raft(old).stopped());
    assert_eq!(
        reason.to_string(),
        "storage failed: cannot sync wal/7: the disk is gone",
        "{reason:?}"
    );
    let status = cluster.status(old);
    assert!(!status.running && status.leader.is_none());
    // The other nodes continue without this one.
    let new = cluster.leader_of(&cluster.others(old));
    cluster.block_on(cluster.raft(new).propose(Command::Inc)).expect("applied");
}

fn missing_committed_entry_stops_the_replica(runtime: On) {
    // No entry stays in memory, so the replica reads each entry from storage before it applies it.
    let cluster = MemoryCluster::with(1, runtime, |options| options.core.limits.tail_bytes_max = 0);
    let leader = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(1));
    cluster.replicas[&leader].storage.forgets.store(true, Ordering::SeqCst);
    let error = cluster.block_on(cluster.raft(leader).propose(Command::Inc)).unwrap_err();
    assert_eq!(error, ProposeError::Maybe(Uncertain::Stopped));
    assert_matches!(cluster.block_on(cluster.raft(leader).stopped()), StopReason::Storage { .. });
}

fn dropped_task_stops_the_replica_and_answers_callers(runtime: On) {
    let without_snapshots =
        Hooked::new(runtime).on_task(|name, task| (name != "snapshot").then_some(task));
    let cluster = MemoryCluster::new(1, Arc::new(without_snapshots));
    let raft = cluster.raft(cluster.leader());
    assert_eq!(cluster.block_on(raft.propose(Command::Inc)), Ok(1));
    assert_eq!(cluster.block_on(raft.snapshot()), Err(SnapshotError::Stopped));
    assert_eq!(cluster.block_on(raft.stopped()), StopReason::Dropped);
}

fn machine_panic_stops_the_replica_and_answers_callers(runtime: On) {
    let cluster = MemoryCluster::new(1, runtime);
    let leader = cluster.leader();
    let error = cluster.block_on(cluster.raft(leader).propose(Command::Panic)).unwrap_err();
    assert_eq!(error, ProposeError::Maybe(Uncertain::Stopped));
    let reason = cluster.block_on(cluster.raft(leader).stopped());
    assert_matches!(reason, StopReason::Machine { .. });
    let text = reason.to_string();
    assert!(text.contains("at entry ") && text.contains("the machine was told to"), "{text}");
}

fn stopped_replica_refuses_requests_and_keeps_its_reason(runtime: On) {
    let cluster = MemoryCluster::new(1, runtime);
    let raft = cluster.raft(cluster.leader());
    cluster.block_on(raft.shutdown());
    cluster.block_on(raft.shutdown());
    assert_eq!(cluster.block_on(raft.stopped()), StopReason::Shutdown);
    let error = cluster.block_on(raft.propose(Command::Inc)).unwrap_err();
    assert_eq!(error, ProposeError::Stopped);
    assert!(!error.may_take_effect());
    assert!(cluster.block_on(raft.query(())).is_err());
    assert!(cluster.block_on(raft.snapshot()).is_err());
}

/// openraft #1467: the status of a stopped node still showed a leader. Here the shutdown waits for
/// a slow write, and the status must show no leader even during this wait.
fn status_shows_no_leader_during_a_long_shutdown(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| {
        // This timeout is longer than the test, so the shutdown cannot end before the write.
        options.shutdown_timeout = Duration::from_hours(1);
        // The only voter stays until its caller has an answer.
        options.request_timeout = Duration::from_secs(1);
    });
    let leader = cluster.leader();
    let raft = cluster.raft(leader).clone();
    let disk = &cluster.replicas[&leader].storage;
    disk.writes.hold();
    let caller = cluster.propose_in_background(leader, Command::Inc);
    cluster.eventually("a write on its way", || disk.writes.waiting() > 0);
    let mut ended = cluster.in_background({
        let raft = raft.clone();
        async move { raft.shutdown().await }
    });
    cluster.block_on(caller).expect("answered").expect_err("it is not durable");
    cluster.eventually("the end of the driver", || !raft.status().running);
    let status = raft.status();
    assert_eq!((status.role, status.leader), (Role::Follower, None));
    assert_eq!(ended.try_recv(), Ok(None), "the shutdown waits for the write");
    disk.writes.release();
    cluster.block_on(ended).expect("it ends");
}

fn acknowledged_commands_survive_replica_crashes(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    let client = cluster.client();
    let mut value = 0;
    for round in 0..6 {
        for _ in 0..10 {
            value = cluster.block_on(client.propose(&Command::Inc)).expect("applied");
        }
        let leader = cluster.leader();
        let victim = if round % 3 == 0 { leader } else { cluster.others(leader)[0] };
        let disk = cluster.crash(victim);
        value += 1;
        let answered =
            cluster.block_on(client.propose_until_answered(&Command::Inc)).expect("applied");
        assert!(answered.response >= value, "{answered:?} after {value}");
        value = answered.response;
        cluster.restart(victim, disk);
        cluster.all_show(value);
    }
}
