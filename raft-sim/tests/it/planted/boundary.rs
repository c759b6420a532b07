//! Faults of disks, networks, clocks and node settings.

use futures::FutureExt;
use raft_rsm::StateMachine;
use raft_rsm::raft_core::{Lease, NodeId};
use raft_sim::disk::{self, Speed};
use raft_sim::event::{Crash, Site};
use raft_sim::executor::WORLD;
use raft_sim::network;
use raft_sim::plan::Bounds;
use raft_sim::registers::{ReadsAndWrites, Registers};
use raft_sim::{Cluster, Workload};
use test_support::{seeds, short_or_long};

use super::accounts::{Accounts, requests};
use super::{Planted, SECOND, bounds};

const MINUTE: u32 = 60;

/// The checkers that report a violation when a majority of the nodes has lost acknowledged writes.
const BROKEN_BY_FORGETTING: [&str; 6] = [
    "election safety",
    "log matching",
    "leader completeness",
    "state machine safety",
    "exactly once",
    "linearizability",
];

/// Three nodes with this fault in their disks, on machines that lose power. A majority of the nodes
/// can then lose acknowledged writes.
pub(super) fn disks_that_lie(lie: disk::Lie) -> Planted<Registers, ReadsAndWrites> {
    let bounds = Bounds { nodes: Some(3), ..bounds(15, "kills,power-losses") };
    Planted::new(bounds, Registers::default, ReadsAndWrites::default).with(move |cluster| {
        for id in cluster.ids() {
            cluster.disk(id).lie(Some(lie));
        }
    })
}

#[test]
fn checkers_report_disks_that_acknowledge_too_early() {
    // Only a power loss exposes this fault, so the runs have no other faults.
    let planted = disks_that_lie(disk::Lie::AcknowledgesBeforeDurable);
    Planted { bounds: Bounds { nodes: Some(3), ..bounds(15, "power-losses") }, ..planted }
        .likely_at(4)
        .would_be_fine_without()
        // If the sync markers survive, the nodes find the loss themselves, and refuse to start.
        .is_seen_first_by(&["durability", "liveness"])
        .is_seen_by(&[&["durability"], &BROKEN_BY_FORGETTING[..]].concat());
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn checkers_report_disks_that_lose_synced_writes() {
    disks_that_lie(disk::Lie::ForgetsSynced { syncs: 3 })
        .is_seen_first_by(&["durability"])
        .is_seen_by(&BROKEN_BY_FORGETTING);
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn checkers_report_nodes_that_lose_their_vote() {
    disks_that_lie(disk::Lie::FallsBack { syncs: 5 })
        .is_seen_first_by(&["durability"])
        .is_seen_by(&BROKEN_BY_FORGETTING);
}

pub(super) fn network_that_lies(
    lie: network::Lie,
) -> Planted<Accounts, impl Workload<Machine = Accounts>> {
    /// All kinds of faults except wiped disks, membership changes and leadership transfers. All
    /// nodes then remain voters, so a forged acknowledgement can complete a false majority.
    const FAULTS: &str = "kills,power-losses,pauses,partitions,bad-network,closed-connections,\
                          slow-disks,failing-disks,clock-drift";
    // In a cluster of five nodes, a forged acknowledgement does harm much more often than in
    // others.
    let bounds = Bounds { nodes: Some(5), ..bounds(15, FAULTS) };
    Planted::new(bounds, Accounts::default, requests)
        .with(move |cluster| cluster.network().lie(Some(lie)))
}

#[test]
fn checkers_report_answers_under_wrong_node_name() {
    // A forged answer to a heartbeat confirms a read, and one to an append commits an entry.
    let planted = network_that_lies(network::Lie::AnswersForAnother);
    planted.is_seen_first_by(&["linearizability", "leader completeness", "liveness"]);
    planted.likely_at(4).is_seen_by(&[
        "leader completeness",
        "state machine safety",
        "exactly once",
        "linearizability",
    ]);
}

#[test]
fn checkers_report_repeated_requests() {
    network_that_lies(network::Lie::RepeatsRequests)
        .is_seen_first_by(&["exactly once"])
        .is_seen_by(&["linearizability"]);
}

#[test]
fn checkers_report_answers_to_wrong_call() {
    network_that_lies(network::Lie::AnswersOfAnotherCall).is_seen_by(&["linearizability"]);
}

/// Runs a cluster of three nodes in which the fault `wrong` never ends. After three seconds, the
/// checkers are told that all faults have ended. From then on, the fault hits each of `nodes` again
/// and again.
pub(super) fn for_ever(
    nodes: &'static [u64],
    wrong: fn(&Cluster<Registers>, NodeId),
) -> Planted<Registers, ReadsAndWrites> {
    let bounds = Bounds { nodes: Some(3), ..bounds(3, "none") };
    let duration = bounds.duration;
    Planted::new(bounds, Registers::default, ReadsAndWrites::default).with(move |cluster| {
        let at = cluster.clone();
        let task = async move {
            at.sleep(duration).await;
            loop {
                at.sleep(SECOND / 10).await;
                nodes.iter().for_each(|id| wrong(&at, NodeId(*id)));
            }
        };
        cluster.executor().spawn(WORLD, "fault", task.boxed());
    })
}

fn cut_off<M: StateMachine>(cluster: &Cluster<M>, node: NodeId) {
    for other in cluster.ids().into_iter().filter(|other| *other != node) {
        cluster.network().cut(Site::Node(node), Site::Node(other));
        cluster.network().cut(Site::Node(other), Site::Node(node));
    }
}

#[test]
fn checkers_report_node_that_never_recovers() {
    let stuck = |cluster: &Cluster<Registers>, id| {
        cluster.disk(id).set_stuck_until(Some(cluster.now() + SECOND * MINUTE));
    };
    let slow = |cluster: &Cluster<Registers>, id| {
        cluster.disk(id).set_speed(Speed { factor: 100_000, ..Speed::default() });
    };
    let wiped = |cluster: &Cluster<Registers>, id| {
        cluster.crash(id, Crash::Killed);
        cluster.disk(id).wipe();
        cluster.start(id);
    };
    let faults: [fn(&Cluster<Registers>, NodeId); 5] =
        [stuck, slow, wiped, Cluster::pause, cut_off];
    for fault in faults {
        for_ever(&[2], fault).is_seen_first_by(&["liveness"]);
    }
}

#[test]
fn checkers_report_majority_that_never_recovers() {
    let stuck = |cluster: &Cluster<Registers>, id| {
        cluster.disk(id).set_stuck_until(Some(cluster.now() + SECOND * MINUTE));
    };
    let faults: [fn(&Cluster<Registers>, NodeId); 3] = [stuck, Cluster::pause, cut_off];
    for fault in faults {
        for seed in seeds(0..10) {
            // Without a majority, no node can answer the clients, not even a remaining leader. So
            // the checker must report a violation for every seed.
            let violated = for_ever(&[1, 2], fault).run(seed, None).unwrap_err();
            assert_eq!(violated.violation.checker, "liveness", "{violated}");
        }
    }
}

/// Changes the settings of all nodes. The budgets checker still uses the limits of the old
/// settings, so it must report nodes that exceed them.
fn nodes_that_differ(
    bounds: Bounds,
    workload: fn() -> ReadsAndWrites,
    differ: fn(&mut raft_sim::NodeSetup),
) -> Planted<Registers, ReadsAndWrites> {
    Planted::new(bounds, Registers::default, workload).with(move |cluster| {
        for id in cluster.ids() {
            cluster.set_up(id, differ);
        }
    })
}

#[test]
fn checkers_report_clocks_at_twice_the_speed() {
    let workload = ReadsAndWrites::default;
    nodes_that_differ(Bounds { nodes: Some(3), ..bounds(3, "none") }, workload, |setup| {
        setup.clock.drift_ppm = 1_000_000;
    })
    .would_be_fine_without()
    .is_seen_first_by(&["budgets"]);
}

/// Repeatedly makes node 1 of five the leader, and cuts it off from the other nodes but not from
/// the clients. The clocks of nodes 1 and 2 drift by the first value of `drifts_ppm`, the other
/// clocks by the second value. The leases assume a drift of at most `clock_drift_ppm`.
fn leases(
    seconds: u64,
    drifts_ppm: [i32; 2],
    clock_drift_ppm: u32,
) -> Planted<Registers, ReadsAndWrites> {
    let bounds = Bounds {
        nodes: Some(5),
        clients: Some(5),
        operations: Some(usize::try_from(seconds).unwrap() * 100),
        draws_settings: false,
        ..bounds(seconds, "none")
    };
    let duration = bounds.duration;
    let workload = || ReadsAndWrites { registers: 1, value_bytes_max: 10 };
    Planted::new(bounds, Registers::default, workload).with(move |cluster| {
        for id in cluster.ids() {
            cluster.set_up(id, |setup| {
                setup.options.core.lease = Some(Lease { clock_drift_ppm });
                setup.clock.drift_ppm = drifts_ppm[usize::from(id.0 > 2)];
            });
        }
        let at = cluster.clone();
        let task = async move {
            let first = NodeId(1);
            while at.now() + SECOND * 2 < duration {
                at.sleep(SECOND).await;
                if let Some(leader) = at.leader().and_then(|leader| at.replica(leader)) {
                    let _ = leader.transfer_leadership(Some(first)).await;
                }
                at.sleep(SECOND).await;
                let others = at.ids().into_iter().filter(|id| *id != first).map(Site::Node);
                for other in others.clone() {
                    at.network().cut(Site::Node(first), other);
                    at.network().cut(other, Site::Node(first));
                }
                at.sleep(SECOND * 2).await;
                for other in others {
                    at.network().mend(Site::Node(first), other);
                    at.network().mend(other, Site::Node(first));
                }
            }
        };
        cluster.executor().spawn(WORLD, "fault", task.boxed());
    })
}

/// The clock of node 1 runs at less than a third of the normal speed. So node 1 still relies on its
/// lease after the other nodes have elected a new leader, and answers queries with old values.
pub(super) fn leader_with_slow_clock() -> Planted<Registers, ReadsAndWrites> {
    leases(short_or_long(5, 15), [-700_000, 0], 1000)
}

#[test]
fn checkers_report_clock_drift_beyond_lease_limit() {
    leader_with_slow_clock().is_seen_first_by(&["linearizability"]);
}

#[test]
fn leases_tolerate_clock_drift_within_their_limit() {
    for seed in 0..short_or_long(1, 40) {
        let planted = leases(15, [-200_000, 50_000], 200_000);
        planted.run(seed, None).unwrap_or_else(|violated| panic!("{violated}"));
    }
}

/// Each node keeps its incarnation after its disk is wiped. The other nodes therefore still count
/// the votes and acknowledgements that the node has forgotten.
#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn checkers_report_wiped_nodes_with_old_incarnation() {
    let bounds = Bounds { nodes: Some(3), ..bounds(15, "kills,partitions") };
    let planted = Planted::new(bounds, Registers::default, ReadsAndWrites::default);
    let planted = planted.with(|cluster| {
        let at = cluster.clone();
        let task = async move {
            for id in [1, 2, 3].map(NodeId).into_iter().cycle() {
                at.sleep(SECOND * 2).await;
                at.wipe_unnoticed(id);
                at.start(id);
            }
        };
        cluster.executor().spawn(WORLD, "fault", task.boxed());
    });
    planted.is_seen_first_by(&BROKEN_BY_FORGETTING).is_seen_by(&BROKEN_BY_FORGETTING);
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn checkers_report_messages_above_limit() {
    let bounds = Bounds { nodes: Some(3), draws_settings: false, ..bounds(8, "kills,partitions") };
    let workload = || ReadsAndWrites { registers: 5, value_bytes_max: 300_000 };
    nodes_that_differ(bounds, workload, |setup| {
        setup.options.core.limits.message_bytes_max = usize::MAX;
    })
    .is_seen_first_by(&["budgets"]);
}

#[test]
fn checkers_report_log_memory_above_limit() {
    let workload = || ReadsAndWrites { registers: 5, value_bytes_max: 2000 };
    nodes_that_differ(bounds(10, "none"), workload, |setup| {
        setup.options.core.limits.tail_bytes_max = usize::MAX;
    })
    .likely_at(1)
    .would_be_fine_without()
    .is_seen_first_by(&["budgets"]);
}
