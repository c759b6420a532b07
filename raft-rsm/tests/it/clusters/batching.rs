//! Work that a node delays, or does in its own task.

use std::assert_matches;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, join_all};
use raft_rsm::{Consistency, Options, StopReason};
use test_cluster::{Command, MemoryCluster, On};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    commands_wait_for_the_write_in_progress
    follower_applies_delayed_entries_for_a_query
    responses_before_a_panic_reach_their_callers
    #[needs_threads]
    panic_in_the_drivers_task_stops_the_node
    #[needs_threads]
    only_machine_that_never_blocks_runs_inline
}

const HOUR: Duration = Duration::from_hours(1);

fn long_delays(options: &mut Options) {
    options.batch_delay_max = HOUR;
}

fn commands_wait_for_the_write_in_progress(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, long_delays);
    let replica = &cluster.replicas[&cluster.leader()];
    let raft = &replica.raft;
    let writes = &replica.storage.writes;
    cluster.eventually("the last entry of the start", || raft.status().version == 1);
    let before = raft.status().last.index;
    writes.hold();
    let mut commands = Vec::new();
    for _ in 0..5 {
        let mut command = Box::pin(raft.propose(Command::Inc));
        assert_eq!((&mut command).now_or_never(), None);
        commands.push(command);
        // The answer shows that the driver has taken the command.
        assert_eq!(cluster.block_on(raft.query_with((), Consistency::Stale)), Ok(0));
    }
    assert_eq!(raft.status().last.index, before.next());
    writes.release();
    assert_eq!(cluster.block_on(join_all(commands)), [1, 2, 3, 4, 5].map(Ok));
}

fn follower_applies_delayed_entries_for_a_query(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, long_delays);
    let leader = cluster.leader();
    let follower = cluster.raft(cluster.others(leader)[0]);
    for value in 1..=5 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(value));
        assert_eq!(cluster.block_on(follower.query(())), Ok(value));
    }
}

fn responses_before_a_panic_reach_their_callers(runtime: On) {
    let cluster = MemoryCluster::new(1, runtime);
    let raft = cluster.raft(cluster.leader());
    cluster.block_on(join_all((0..1000).map(|_| raft.propose(Command::Inc))));
    let (first, second) =
        cluster.block_on(join(raft.propose(Command::Inc), raft.propose(Command::Panic)));
    assert_eq!((first, second.is_err()), (Ok(1001), true));
}

fn panic_in_the_drivers_task_stops_the_node(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| options.apply_inline_max = HOUR);
    let raft = cluster.raft(cluster.leader());
    cluster.eventually("a command in the driver's task", || {
        cluster.block_on(raft.propose(Command::Inc)).expect("applied");
        cluster.seen(raft.status().id).thread.as_deref() != Some("raft-blocking")
    });
    assert!(cluster.block_on(raft.propose(Command::Panic)).unwrap_err().may_take_effect());
    let reason = cluster.block_on(raft.stopped());
    assert_matches!(&reason, StopReason::Machine { problem } if problem.contains("told to"));
}

fn only_machine_that_never_blocks_runs_inline(runtime: On) {
    let applies_inline = |cluster: &MemoryCluster| {
        let leader = cluster.leader();
        cluster.block_on(cluster.raft(leader).propose(Command::Inc)).expect("applied");
        cluster.seen(leader).thread.as_deref() != Some("raft-blocking")
    };
    let mut cluster = MemoryCluster::new(1, runtime);
    assert!(!(0..20).any(|_| applies_inline(&cluster)));
    cluster.never_blocks = true;
    cluster.crash_and_restart_all();
    cluster.eventually("a command in the driver's task", || applies_inline(&cluster));
}
