//! Commands and queries in a cluster without faults.

use std::assert_matches;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use raft_rsm::ProposeError;
use raft_rsm::raft_core::Role;
use test_cluster::{Command, MemoryCluster, On};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    follower_redirects_commands_and_answers_queries
    query_sees_all_commands_answered_before_it
    command_over_the_size_limit_is_refused
    command_that_cannot_be_deserialized_is_refused
    message_longer_than_the_packet_queue_is_sent
    #[needs_threads]
    requests_over_the_limit_are_refused_as_busy
    status_shows_applied_commands
    status_changes_end_when_the_replica_stops
    log_time_continues_after_a_leader_change
}

fn follower_redirects_commands_and_answers_queries(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    let follower = cluster.raft(cluster.others(leader)[0]);
    let error = cluster.block_on(follower.propose(Command::Inc)).unwrap_err();
    assert_eq!(error, ProposeError::NotLeader { leader: Some(leader) });
    assert!(!error.may_take_effect());
    for n in 1..=20 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(n));
        assert_eq!(cluster.block_on(follower.query(())), Ok(n), "what was answered before is seen");
    }
}

/// tikv #7971: several reads shared one read index, which was older than the last of these reads.
fn query_sees_all_commands_answered_before_it(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.raft(cluster.leader());
    for n in 1..=20 {
        assert_eq!(cluster.block_on(leader.propose(Command::Inc)), Ok(n));
        let answers = cluster.block_on(join_all((0..3).map(|_| leader.query(()))));
        assert_eq!(answers, [Ok(n), Ok(n), Ok(n)]);
    }
}

fn command_over_the_size_limit_is_refused(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| {
        options.core.limits.command_bytes_max = 1000;
        // The command below is also larger than this limit, which is otherwise a reason for the
        // answer `Busy`. But `Busy` invites the caller to try again later, and this command would
        // never succeed. So the answer must be `TooLarge`.
        options.requests_pending_bytes_max = 1000;
    });
    let raft = cluster.raft(cluster.leader());
    let error = cluster.block_on(raft.propose(Command::Pad(vec![0; 2000].into()))).unwrap_err();
    // The encoded command has one more byte for the variant, and two for the length. The maximum is
    // below 1000 because the header of the command counts as well.
    assert_eq!(error, ProposeError::TooLarge { len: 2003, max: 991 });
    assert!(!error.may_take_effect());
    assert_eq!(cluster.block_on(raft.propose(Command::Inc)), Ok(1));
}

fn command_that_cannot_be_deserialized_is_refused(runtime: On) {
    // If a command that cannot be deserialized were committed, every replica would stop, and would
    // stop again after each restart.
    let cluster = MemoryCluster::new(1, runtime);
    let raft = cluster.raft(cluster.leader());
    let unreadable = Command::Unreadable { left_out: None };
    let error = cluster.block_on(raft.propose(unreadable)).unwrap_err();
    assert_matches!(error, ProposeError::Serialize { .. });
    assert!(!error.may_take_effect());
    assert_eq!(cluster.block_on(raft.propose(Command::Inc)), Ok(1));
}

fn message_longer_than_the_packet_queue_is_sent(runtime: On) {
    let cluster =
        MemoryCluster::with(3, runtime, |options| options.packets_pending_bytes_max = 1000);
    let raft = cluster.raft(cluster.leader());
    cluster.block_on(raft.propose(Command::Pad(vec![7; 2000].into()))).expect("applied");
}

fn requests_over_the_limit_are_refused_as_busy(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| options.requests_pending_max = 4);
    let leader = cluster.leader();
    let probe = &cluster.replicas[&leader].probe;
    probe.hold();
    let mut requests = futures::stream::FuturesUnordered::from_iter((0..20).map(|_| {
        let raft = cluster.raft(leader).clone();
        async move { raft.propose(Command::Inc).await }
    }));
    for _ in 0..16 {
        let refused = cluster.block_on(requests.next()).expect("there are more");
        assert_eq!(refused, Err(ProposeError::Busy));
    }
    probe.release();
    let rest: Vec<_> = cluster.block_on(requests.collect());
    assert!(rest.iter().all(Result::is_ok), "{rest:?}");
    cluster.eventually("count", || cluster.status(leader).refused.requests == 16);
}

fn status_shows_applied_commands(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    cluster.block_on(cluster.raft(leader).propose(Command::Inc)).expect("applied");
    cluster.eventually("applied entry", || {
        let status = cluster.status(leader);
        status.applied == status.commit && status.applied == status.last.index
    });
    let status = cluster.status(leader);
    assert_eq!((status.id, status.role, status.leader), (leader, Role::Leader, Some(leader)));
    assert!(status.running && status.term.0 > 0 && status.log_bytes > 0);
    assert_eq!(status.configuration.voters().len(), 3);
    assert_eq!(status.counters, Default::default());
}

/// openraft #1467: the status of a stopped node still showed a leader.
fn status_changes_end_when_the_replica_stops(runtime: On) {
    let cluster = MemoryCluster::new(1, runtime);
    let leader = cluster.leader();
    let mut changes = cluster.raft(leader).status_changes();
    let first = cluster.block_on(changes.next()).expect("the present status");
    assert_eq!(first.role, Role::Leader);
    cluster.block_on(cluster.raft(leader).shutdown());
    let last = cluster.block_on(changes.next()).expect("the stop");
    assert!(!last.running);
    assert_eq!((last.role, last.leader), (Role::Follower, None));
    assert!(cluster.block_on(changes.next()).is_none());
    // A stopped replica shows no leader, even when it is asked again.
    assert_eq!(cluster.status(leader).leader, None);
}

fn log_time_continues_after_a_leader_change(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    let raft = cluster.raft(leader).clone();
    cluster.block_on(raft.propose(Command::Inc)).expect("applied");
    cluster.pause(Duration::from_millis(50));
    cluster.block_on(raft.propose(Command::Inc)).expect("applied");
    let (_, before) = *cluster.seen(leader).contexts.last().expect("two commands");
    assert!(before >= Duration::from_millis(50), "the leader's clock runs: {before:?}");
    assert!(before < Duration::from_mins(1), "and it is not a date: {before:?}");

    let disk = cluster.crash(leader);
    let next = cluster.leader();
    let raft = cluster.raft(next).clone();
    cluster.block_on(raft.propose(Command::Inc)).expect("applied");
    cluster.restart(leader, disk);
    cluster.all_show(3);
    let contexts = cluster.seen(next).contexts;
    assert!(contexts.is_sorted_by_key(|(_, time)| *time), "{contexts:?}");
    assert!(contexts.last().expect("three commands").1 >= before);
    for id in cluster.others(next) {
        assert_eq!(cluster.seen(id).contexts, contexts);
    }
}
