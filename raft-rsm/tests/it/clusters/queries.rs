//! Linearizable queries on leaders and followers, lease queries and stale queries.

use std::assert_matches;
use std::time::Duration;

use futures::future::join_all;
use raft_rsm::raft_core::{Lease, NodeId};
use raft_rsm::transport::memory::Faults;
use raft_rsm::{Consistency, Options, QueryError};
use test_cluster::{Command, MemoryCluster, On, slow_to_elect};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    linearizable_query_on_any_node_sees_answered_commands
    isolated_leader_answers_no_linearizable_query
    isolated_follower_answers_no_linearizable_query
    pending_queries_fail_when_the_leader_steps_down
    pending_follower_queries_end_after_a_leader_crash
    queries_at_all_nodes_outlast_a_transfer
    many_queries_share_few_rounds_of_heartbeats
    a_query_appends_nothing_to_the_log
    lease_query_needs_no_round_until_the_lease_ends
    lease_query_without_a_lease_is_linearizable
    isolated_node_answers_stale_queries
    #[needs_threads]
    hung_machine_does_not_delay_heartbeats
    #[needs_threads]
    hung_query_does_not_delay_others_past_the_deadline
}

const ALL: [Consistency; 3] = [Consistency::Linearizable, Consistency::Lease, Consistency::Stale];

/// A fault in tikv (#7971): several reads share one read index, which is older than some of them,
/// so these reads are stale.
fn linearizable_query_on_any_node_sees_answered_commands(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    for n in 1..=20 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(n));
        let everywhere = cluster.replicas.values().map(|replica| replica.raft.query(()));
        for answer in cluster.block_on(join_all(everywhere)) {
            assert_eq!(answer, Ok(n));
        }
    }
}

/// A fault in etcd (#12704) and many others: an old leader answers a query from an old state. A
/// query must see all answered commands, or fail.
fn isolated_leader_answers_no_linearizable_query(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let old = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(old).propose(Command::Inc)), Ok(1));
    cluster.network.isolate(old);
    let raft = cluster.raft(old).clone();
    let early = cluster.in_background(async move { raft.query(()).await });
    let new = cluster.leader_of(&cluster.others(old));
    assert_eq!(cluster.block_on(cluster.raft(new).propose(Command::Inc)), Ok(2));
    let late = cluster.block_on(cluster.raft(old).query(()));
    for answer in [cluster.block_on(early).expect("answered"), late] {
        assert_matches!(
            answer,
            Err(QueryError::Superseded | QueryError::NotLeader { .. } | QueryError::TimedOut)
        );
    }
    cluster.network.heal();
    cluster.leader();
    cluster.eventually("the value", || {
        cluster.block_on(cluster.raft(old).query(())).is_ok_and(|value| value == 2)
    });
}

fn isolated_follower_answers_no_linearizable_query(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(1));
    let follower = cluster.others(leader)[0];
    cluster.network.isolate(follower);
    // The first query is asked while the follower still knows the leader, and the second one after
    // it has lost the leader.
    let early = cluster.as_time_flies_at(follower, cluster.raft(follower).query(()));
    assert_matches!(early, Err(QueryError::TimedOut | QueryError::Superseded));
    cluster.loses_its_leader(follower);
    let late = cluster.block_on(cluster.raft(follower).query(()));
    assert_eq!(late, Err(QueryError::NotLeader { leader: None }));
}

/// Faults in raft-rs (#167 and #332): reads get no answer.
fn pending_queries_fail_when_the_leader_steps_down(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        // This timeout is longer than the test, so it cannot end the queries.
        options.request_timeout = Duration::from_mins(1);
    });
    let old = cluster.leader();
    cluster.network.isolate(old);
    let asked = (0..100).map(|n| {
        let consistency = ALL[n % 2];
        cluster.raft(old).query_with((), consistency)
    });
    for answer in cluster.as_time_flies_at(old, join_all(asked)) {
        assert_eq!(answer, Err(QueryError::Superseded));
    }
}

fn pending_follower_queries_end_after_a_leader_crash(runtime: On) {
    let mut cluster = MemoryCluster::with(3, runtime, |options| {
        options.request_timeout = Duration::from_mins(1);
    });
    let leader = cluster.leader();
    let [follower, other] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.network.cut(follower, leader);
    // The remaining node cannot vote while its disk hangs. So there is no new leader that could
    // answer the queries.
    cluster.replicas[&other].storage.writes.hold();
    let raft = cluster.raft(follower).clone();
    let asked =
        cluster.in_background(async move { join_all((0..20).map(|_| raft.query(()))).await });
    let _disk = cluster.crash(leader);
    for answer in cluster.block_on(asked).expect("answered") {
        assert_matches!(
            answer,
            Err(QueryError::Superseded | QueryError::TimedOut | QueryError::NotLeader { .. })
        );
    }
}

fn queries_at_all_nodes_outlast_a_transfer(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let old = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(old).propose(Command::Inc)), Ok(1));
    cluster.all_show(1);
    let new = cluster.others(old)[0];
    cluster.eventually("the last write", || {
        let status = cluster.status(old);
        status.version > 0 && cluster.status(new).durable == status.last.index
    });
    // The election lasts until the two other nodes can store their votes.
    let disks =
        Vec::from_iter(cluster.others(new).iter().map(|id| &cluster.replicas[id].storage.writes));
    disks.iter().for_each(|disk| disk.hold());
    let raft = cluster.raft(old).clone();
    let _transfer = cluster.in_background(async move { raft.transfer_leadership(Some(new)).await });
    let asked = Vec::from_iter(cluster.replicas.keys().map(|id| {
        cluster.eventually("the election", || cluster.status(*id).leader.is_none());
        let raft = cluster.raft(*id).clone();
        let asked = cluster.in_background(async move { raft.query(()).await });
        cluster.eventually("the query", || cluster.raft(*id).metrics().queries > 0);
        asked
    }));
    disks.iter().for_each(|disk| disk.release());
    assert_eq!(cluster.block_on(join_all(asked)), vec![Ok(Ok(1)); 3]);
}

fn many_queries_share_few_rounds_of_heartbeats(runtime: On) {
    const QUERIES: usize = 5000;
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let leader = cluster.leader();
    // At most 32 rounds overlap, and each has two packets. So this link carries less than one packet in a
    // millisecond, however slowly the queries arrive.
    let delay = Duration::from_millis(50);
    cluster.network.set_faults(Faults { delay: delay..2 * delay, ..Faults::none() });
    let began = cluster.runtime.now();
    let before = cluster.network.counters(leader).packets_out;
    let raft = cluster.raft(leader).clone();
    let asked = cluster.in_background(async move {
        // Some queries are asked while a round of heartbeats is already in progress.
        join_all((0..QUERIES).map(|_| raft.query(()))).await
    });
    let answers = cluster.block_on(asked).expect("answered");
    assert!(answers.iter().all(|answer| *answer == Ok(0)));
    let packets = cluster.network.counters(leader).packets_out - before;
    let millis = (cluster.runtime.now() - began).as_millis();
    assert!(u128::from(packets) <= millis + 64, "{packets} packets in {millis} ms");
}

fn a_query_appends_nothing_to_the_log(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(1));
    let last = cluster.status(leader).last;
    for id in cluster.replicas.keys() {
        for consistency in ALL {
            let asked = join_all((0..10).map(|_| cluster.raft(*id).query_with((), consistency)));
            for answer in cluster.block_on(asked) {
                let value = answer.expect("answered");
                assert!(value == 1 || consistency == Consistency::Stale);
            }
        }
    }
    assert_eq!(cluster.status(leader).last, last);
}

fn with_a_lease(options: &mut Options) {
    options.core.lease = Some(Lease { clock_drift_ppm: 1000 });
}

/// Several heartbeat intervals, in which a new leader gets its lease.
const HEARTBEATS: Duration = Duration::from_millis(300);

fn lease_query_needs_no_round_until_the_lease_ends(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, with_a_lease);
    let mut leader = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(1));
    // An isolated leader keeps its lease for a while. It can answer only by this lease, because a
    // round of heartbeats gets no response. If this process is paused for too long, the lease ends,
    // and the loop tries again with the next leader.
    cluster.eventually("answer by lease", || {
        cluster.network.heal();
        leader = cluster.leader();
        // A new leader has a lease only after its first round of heartbeats.
        cluster.pause(HEARTBEATS);
        cluster.network.isolate(leader);
        cluster.block_on(cluster.raft(leader).query_with((), Consistency::Lease)) == Ok(1)
    });
    let new = cluster.leader_of(&cluster.others(leader));
    assert_eq!(cluster.block_on(cluster.raft(new).propose(Command::Inc)), Ok(2));
    let late = cluster.block_on(cluster.raft(leader).query_with((), Consistency::Lease));
    assert!(late.is_err(), "{late:?}");
}

fn lease_query_without_a_lease_is_linearizable(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    for n in 1..=5 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(n));
        for id in cluster.replicas.keys() {
            let raft = cluster.raft(*id);
            assert_eq!(cluster.block_on(raft.query_with((), Consistency::Lease)), Ok(n));
        }
    }
    cluster.network.isolate(leader);
    let query = cluster.raft(leader).query_with((), Consistency::Lease);
    assert_eq!(cluster.as_time_flies_at(leader, query), Err(QueryError::Superseded));
}

fn isolated_node_answers_stale_queries(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(1));
    cluster.all_show(1);
    let ids: Vec<NodeId> = cluster.replicas.keys().copied().collect();
    for id in &ids {
        cluster.network.isolate(*id);
    }
    for id in &ids {
        cluster.loses_its_leader(*id);
        let raft = cluster.raft(*id);
        assert_eq!(cluster.block_on(raft.query_with((), Consistency::Stale)), Ok(1));
    }
}

fn hung_machine_does_not_delay_heartbeats(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, |options| {
        options.request_timeout = Duration::from_millis(400);
        options.core.heartbeat_interval = Duration::from_millis(20);
    });
    let leader = cluster.leader();
    let term = cluster.status(leader).term;
    let last = cluster.status(leader).last.index;
    for replica in cluster.replicas.values() {
        replica.probe.hold();
    }
    let hung = cluster.propose_in_background(leader, Command::Inc);
    cluster.eventually("commitment", || {
        cluster.replicas.keys().all(|id| cluster.status(*id).commit > last)
    });
    let before = cluster.network.counters(leader).packets_out;
    let asked = cluster
        .replicas
        .values()
        .flat_map(|replica| ALL.map(|consistency| replica.raft.query_with((), consistency)));
    for answer in cluster.block_on(join_all(asked)) {
        assert_eq!(answer, Err(QueryError::TimedOut));
    }
    assert!(cluster.block_on(hung).expect("answered").is_err());
    cluster.eventually("heartbeats", || cluster.network.counters(leader).packets_out > before + 40);
    assert_eq!((cluster.status(leader).term, cluster.leader()), (term, leader));
    for replica in cluster.replicas.values() {
        replica.probe.release();
    }
    assert_eq!(cluster.block_on(cluster.raft(leader).query(())), Ok(1));
}

fn hung_query_does_not_delay_others_past_the_deadline(runtime: On) {
    let cluster = MemoryCluster::with(1, runtime, |options| {
        options.request_timeout = Duration::from_millis(200);
    });
    let leader = cluster.leader();
    let probe = &cluster.replicas[&leader].probe;
    probe.hold_queries();
    let asked = join_all((0..10).map(|n| cluster.raft(leader).query_with((), ALL[n % 3])));
    for answer in cluster.block_on(asked) {
        assert_eq!(answer, Err(QueryError::TimedOut));
    }
    probe.release();
    assert_eq!(cluster.block_on(cluster.raft(leader).query(())), Ok(0));
}
