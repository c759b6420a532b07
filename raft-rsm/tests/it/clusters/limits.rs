//! A slow or hung component delays only the requests that need it. Limits and deadlines bound the
//! delay.

use std::assert_matches;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::testing::NumberedCommands;
use raft_rsm::{
    Consistency, MembershipChange, MembershipError, ProposeError, QueryError, Remembered,
    SnapshotError,
};
use test_cluster::{Command, MemoryCluster, On};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    leader_with_a_hung_disk_is_replaced
    follower_with_a_hung_disk_does_not_delay_commits
    #[needs_threads]
    queries_over_the_limit_do_not_block_proposals
    operations_over_the_byte_limit_are_refused
    #[needs_threads]
    snapshot_request_ends_at_its_timeout
    proposals_over_the_uncommitted_limit_are_refused
    leader_changes_do_not_accumulate_hung_reads
    full_session_table_refuses_without_a_log_entry
    expired_session_frees_its_place_without_other_writes
}

/// hashicorp/raft #503 and #666: a leader kept sending heartbeats while its disk was stalled.
fn leader_with_a_hung_disk_is_replaced(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.request_timeout = Duration::from_secs(3);
        // The limit for stalled writes is longer than the test, so it does not make the leader step
        // down.
        options.core.write_stall_max = Duration::from_hours(1);
    });
    let old = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(old).propose(Command::Inc)), Ok(1));
    cluster.replicas[&old].storage.writes.hold();
    let raft = cluster.raft(old).clone();
    let pending = cluster
        .in_background(async move { join_all((0..10).map(|_| raft.propose(Command::Inc))).await });
    let others = cluster.others(old);
    cluster.eventually("another leader", || {
        others.iter().any(|id| cluster.status(*id).leader.is_some_and(|leader| leader != old))
    });
    let new = cluster.leader_of(&others);
    let later = cluster.block_on(cluster.raft(new).propose(Command::Inc)).expect("applied");
    // All callers get an answer while the disk hangs. A command that the followers have committed in
    // time succeeds, and the new leader has it.
    let answers = cluster.as_time_flies(pending).expect("answered");
    let values: Vec<_> = answers.iter().flatten().copied().collect();
    assert!(values.iter().copied().eq((2..later).take(values.len())), "{answers:?} before {later}");
    cluster.replicas[&old].storage.writes.release();
    let value = cluster.seen(new).value;
    cluster.all_show(value);
}

fn follower_with_a_hung_disk_does_not_delay_commits(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    let slow = cluster.others(leader)[0];
    cluster.replicas[&slow].storage.writes.hold();
    for n in 1..=50 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(n));
    }
    assert_eq!(cluster.block_on(cluster.raft(leader).query(())), Ok(50));
    assert_eq!(cluster.leader(), leader);
    cluster.replicas[&slow].storage.writes.release();
    cluster.all_show(50);
}

fn queries_over_the_limit_do_not_block_proposals(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| options.queries_pending_max = 4);
    let leader = cluster.leader();
    let probe = &cluster.replicas[&leader].probe;
    probe.hold_queries();
    let raft = cluster.raft(leader);
    let consistencies = [Consistency::Linearizable, Consistency::Lease, Consistency::Stale];
    let mut asked =
        FuturesUnordered::from_iter((0..20).map(|n| raft.query_with((), consistencies[n % 3])));
    for _ in 0..16 {
        let refused = cluster.block_on(asked.next()).expect("there are more");
        assert_eq!(refused, Err(QueryError::Busy));
    }
    // The state machine is busy with a query, but new entries are still committed.
    let last = cluster.status(leader).last.index;
    let proposed = cluster.propose_in_background(leader, Command::Inc);
    cluster.eventually("commitment", || cluster.status(leader).commit > last);
    probe.release();
    let rest: Vec<_> = cluster.block_on(asked.collect());
    assert!(rest.iter().all(Result::is_ok), "{rest:?}");
    assert_eq!(cluster.block_on(proposed).expect("answered"), Ok(1));
    cluster.eventually("count", || cluster.status(leader).refused.requests == 16);
    cluster.eventually("room again", || cluster.block_on(raft.query(())).is_ok());
}

fn operations_over_the_byte_limit_are_refused(runtime: On) {
    let cluster =
        MemoryCluster::with(1, runtime, |options| options.requests_pending_bytes_max = 1000);
    let leader = cluster.leader();
    let members = (1..=30).map(|id| Member::new(NodeId(id), "x".repeat(100)));
    let large = Configuration::of_members(members, [], []);
    // If the node has already started one of the changes when the next one arrives, it refuses the
    // next one with `InProgress` instead of `Busy`.
    let asked = (0..20)
        .map(|_| cluster.raft(leader).change_membership(MembershipChange::To(large.clone())));
    let mut asked = FuturesUnordered::from_iter(asked.map(Box::pin));
    for _ in 0..19 {
        let refused = cluster.block_on(asked.next()).expect("there are more");
        assert_matches!(refused, Err(MembershipError::Busy | MembershipError::InProgress { .. }));
    }
}

fn snapshot_request_ends_at_its_timeout(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| {
        options.snapshot_timeout = Duration::from_millis(200);
    });
    let leader = cluster.leader();
    let raft = cluster.raft(leader).clone();
    let probe = &cluster.replicas[&leader].probe;
    assert_eq!(cluster.block_on(raft.propose(Command::Inc)), Ok(1));
    probe.hold();
    let last = cluster.status(leader).last;
    let held = cluster.propose_in_background(leader, Command::Inc);
    cluster.eventually("a command", || cluster.status(leader).commit > last.index);
    for answer in cluster.block_on(join_all((0..3).map(|_| raft.snapshot()))) {
        assert_eq!(answer, Err(SnapshotError::TimedOut));
    }
    probe.release();
    assert_eq!(cluster.block_on(held).expect("answered"), Ok(2));
    cluster.block_on(raft.snapshot()).expect("taken");
}

fn proposals_over_the_uncommitted_limit_are_refused(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.core.limits.uncommitted_entries_max = 5;
        options.request_timeout = Duration::from_mins(1);
    });
    let leader = cluster.leader();
    for replica in cluster.replicas.values() {
        replica.storage.writes.hold();
    }
    let raft = cluster.raft(leader);
    let mut proposed = FuturesUnordered::from_iter((0..20).map(|_| raft.propose(Command::Inc)));
    for _ in 0..15 {
        let refused = cluster.block_on(proposed.next()).expect("there are more");
        assert_eq!(refused, Err(ProposeError::Busy));
    }
    for replica in cluster.replicas.values() {
        replica.storage.writes.release();
    }
    let rest: Vec<_> = cluster.block_on(proposed.collect());
    assert!(rest.iter().all(Result::is_ok), "{rest:?}");
    assert!(cluster.block_on(raft.propose(Command::Inc)).is_ok(), "there is room again");
}

/// Leaders change while reads hang, and each leader starts to read old entries for a follower that
/// lags behind. The number of hung reads must stay limited.
fn leader_changes_do_not_accumulate_hung_reads(runtime: On) {
    let mut cluster = MemoryCluster::with(3, runtime, |options| {
        // No entry stays in memory, so the leader must read every entry that a follower lacks.
        options.core.limits.tail_bytes_max = 0;
        options.reads_at_once_max = 2;
        options.request_timeout = Duration::from_millis(500);
    });
    let first = cluster.leader();
    let lags = cluster.others(first)[0];
    let disk = cluster.crash(lags);
    for n in 1..=5 {
        assert_eq!(cluster.block_on(cluster.raft(first).propose(Command::Inc)), Ok(n));
    }
    for replica in cluster.replicas.values() {
        replica.storage.reads.hold();
    }
    cluster.restart(lags, disk);
    cluster.eventually("reads that hang", || {
        cluster.replicas.values().any(|replica| replica.storage.reads.waiting() > 0)
    });
    for _ in 0..6 {
        let ids: Vec<NodeId> = cluster.others(lags);
        let leader = cluster.leader_of(&ids);
        let next = ids.into_iter().find(|id| *id != leader);
        // The result of the transfer does not matter. The reads that hang in the old leader's
        // storage continue to hang.
        let _ = cluster.block_on(cluster.raft(leader).transfer_leadership(next));
        for replica in cluster.replicas.values() {
            assert!(replica.storage.reads.waiting() <= 2, "more than two reads at once");
        }
    }
    for replica in cluster.replicas.values() {
        replica.storage.reads.release();
    }
    cluster.all_show(5);
}

/// Callers repeat their requests for a session while the table is full. If each refused request
/// were a log entry, these requests would fill the log.
fn full_session_table_refuses_without_a_log_entry(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| {
        options.sessions_max = 2;
        options.names_max = 2;
        options.name_bytes_max = 1000;
    });
    let leader = cluster.leader();
    let raft = cluster.raft(leader);
    let open = || cluster.block_on(raft.open_session());
    let named = |name: &str| cluster.block_on(raft.propose_once(name.as_bytes(), Command::Inc));
    let (first, _) = (open().expect("there is room"), open().expect("there is room"));
    cluster.eventually("a full table", || cluster.status(leader).remembered.sessions.count == 2);
    let before = cluster.status(leader).last;
    for _ in 0..10 {
        assert_eq!(open(), Err(ProposeError::SessionsFull));
    }
    assert_eq!(cluster.status(leader).last, before);

    assert_eq!((named("one"), named("two")), (Ok(1), Ok(2)));
    // A repeated command gets its earlier response even when the table of names is full.
    assert_eq!((named("three"), named("one")), (Err(ProposeError::SessionsFull), Ok(1)));
    cluster.eventually("full tables", || {
        let Remembered { sessions, names, oldest_name_ends_in, .. } =
            cluster.status(leader).remembered;
        oldest_name_ends_in > Some(Duration::ZERO)
            && (sessions.count, sessions.count_max, sessions.bytes) == (2, 2, 0)
            && (names.count, names.count_max, names.bytes_max) == (2, 2, 1000)
            && names.bytes > 0
    });
    cluster.block_on(raft.close_session(first)).expect("closed");
    cluster.eventually("room", || open().is_ok());
}

/// Sessions expire by the log time, which advances only with new entries. If a leader with a full
/// table wrote no entries, the table would stay full for ever.
fn expired_session_frees_its_place_without_other_writes(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| {
        options.sessions_max = 1;
        options.session_idle_max = Duration::from_millis(300);
    });
    let leader = cluster.leader();
    let raft = cluster.raft(leader);
    let first = cluster.block_on(raft.open_session()).expect("there is room");
    cluster.eventually("a full table", || cluster.status(leader).remembered.sessions.count == 1);
    cluster.eventually("another session", || {
        cluster.block_on(raft.open_session()).is_ok_and(|second| second != first)
    });
}
