//! State machines that hang or take very long for a command.

use std::time::Duration;

use raft_rsm::Options;
use test_cluster::{Command, MemoryCluster, On};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    #[needs_threads]
    leader_with_hanging_machine_transfers_leadership
}

fn quick_to_notice(options: &mut Options) {
    // The effect is that of the election timeout, which is the minimum.
    options.apply_stall_max = Duration::ZERO;
}

fn leader_with_hanging_machine_transfers_leadership(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, quick_to_notice);
    let hanging = cluster.leader();
    cluster.replicas[&hanging].probe.hold();
    let caller = cluster.propose_in_background(hanging, Command::Inc);
    cluster.eventually("another leader", || {
        cluster.status(hanging).leader.is_some_and(|leader| leader != hanging)
    });
    let others = cluster.others(hanging);
    let leader = cluster.leader_of(&others);
    assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(2));
    // The hanging node still votes and acknowledges entries: there is no majority without it.
    let other = others.into_iter().find(|id| *id != leader).expect("a follower");
    cluster.network.isolate(other);
    assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(3));
    cluster.network.heal();
    cluster.replicas[&hanging].probe.release();
    assert_eq!(cluster.block_on(caller), Ok(Ok(1)), "its command was committed before");
    cluster.all_show(3);
}
