//! Leadership transfers, on request and when a leader shuts down.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raft_rsm::raft_core::NodeId;
use raft_rsm::{ProposeError, TransferError, Uncertain};
use test_cluster::{Command, LONG_ELECTION_TIMEOUT, MemoryCluster, On, slow_to_elect};

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    leadership_moves_to_the_requested_node
    leadership_moves_to_the_most_advanced_follower
    impossible_leadership_transfer_is_refused
    leadership_transfer_to_unreachable_node_times_out
    leader_shutdown_transfers_leadership
    leader_shutdown_answers_pending_proposals
    leader_without_a_successor_shuts_down_at_once
    leader_shutdown_limits_its_wait_for_a_successor
}

/// Runs `work`, and checks that it takes less than an election timeout.
fn without_an_election_timeout<T>(cluster: &MemoryCluster, work: impl FnOnce() -> T) -> T {
    let began = cluster.runtime.now();
    let result = work();
    let took = cluster.runtime.now().saturating_sub(began);
    assert!(took < LONG_ELECTION_TIMEOUT, "it took {took:?}");
    result
}

fn leadership_moves_to_the_requested_node(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let mut leader = cluster.leader();
    without_an_election_timeout(&cluster, || {
        for to in cluster.others(leader).into_iter().chain([leader]) {
            let handed = cluster.block_on(cluster.raft(leader).transfer_leadership(Some(to)));
            assert_eq!(handed, Ok(to));
            assert_eq!(cluster.leader(), to);
            leader = to;
            cluster.block_on(cluster.raft(leader).propose(Command::Inc)).expect("applied");
        }
    });
}

fn leadership_moves_to_the_most_advanced_follower(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let old = cluster.leader();
    cluster.block_on(cluster.raft(old).propose(Command::Inc)).expect("applied");
    // One of the two followers cannot write to its disk, so it lags behind.
    let [behind, best] = cluster.others(old)[..] else { panic!("three nodes") };
    cluster.replicas[&behind].storage.writes.hold();
    for n in 2..=5 {
        assert_eq!(cluster.block_on(cluster.raft(old).propose(Command::Inc)), Ok(n));
    }
    let handed = cluster.block_on(cluster.raft(old).transfer_leadership(None));
    assert_eq!(handed, Ok(best));
    assert_eq!(cluster.leader_of(&[old, best]), best);
}

fn impossible_leadership_transfer_is_refused(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let leader = cluster.leader();
    let transfer = |at: NodeId, to: Option<NodeId>| {
        cluster.block_on(cluster.raft(at).transfer_leadership(to)).unwrap_err()
    };
    let follower = cluster.others(leader)[0];
    let elsewhere = TransferError::NotLeader { leader: Some(leader) };
    assert_eq!(transfer(follower, None), elsewhere);
    assert_eq!(transfer(leader, Some(leader)), TransferError::LeadsAlready);
    assert_eq!(transfer(leader, Some(NodeId(9))), TransferError::NoCandidate);
    assert_eq!(cluster.leader(), leader);
    cluster.block_on(cluster.raft(leader).shutdown());
    assert_eq!(transfer(leader, None), TransferError::Stopped);
}

fn leadership_transfer_to_unreachable_node_times_out(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let leader = cluster.leader();
    let to = cluster.others(leader)[0];
    cluster.network.isolate(to);
    let raft = cluster.raft(leader).clone();
    let first = cluster.in_background({
        let raft = raft.clone();
        async move { raft.transfer_leadership(Some(to)).await }
    });
    cluster.eventually("its begin", || cluster.status(leader).transferring == Some(to));
    let second = cluster.block_on(raft.transfer_leadership(None));
    assert_eq!(second, Err(TransferError::InProgress { to }));
    // During the transfer, the leader refuses proposals and names its successor.
    let refused = cluster.block_on(raft.propose(Command::Dec));
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(to) }));
    assert_eq!(
        cluster.as_time_flies(first).expect("answered"),
        Err(TransferError::TimedOut { to })
    );
    assert_eq!(cluster.block_on(raft.propose(Command::Inc)), Ok(1));
    assert_eq!(cluster.status(leader).transferring, None);
}

fn leader_shutdown_transfers_leadership(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let old = cluster.leader();
    cluster.block_on(cluster.raft(old).propose(Command::Inc)).expect("applied");
    without_an_election_timeout(&cluster, || {
        cluster.block_on(cluster.raft(old).shutdown());
        let new = cluster.successor_among(&cluster.others(old));
        cluster.block_on(cluster.raft(new).propose(Command::Inc)).expect("applied");
    });
    // A follower has no leadership to transfer, so it shuts down without waiting.
    let next = cluster.leader_of(&cluster.others(old));
    let follower = cluster.others(old).into_iter().find(|id| *id != next).expect("a follower");
    without_an_election_timeout(&cluster, || {
        cluster.block_on(cluster.raft(follower).shutdown());
    });
}

/// Before a leader shuts down, it answers the proposals in progress. If it stopped at once, their
/// callers would get `ProposeError::Maybe`, and would not know whether their commands take effect.
fn leader_shutdown_answers_pending_proposals(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let old = cluster.leader();
    let raft = cluster.raft(old).clone();
    let first = cluster.status(old).last;
    let pending = cluster.in_background({
        let raft = raft.clone();
        async move { join_all((0..200).map(|_| raft.propose(Command::Inc))).await }
    });
    cluster.eventually("their begin", || cluster.status(old).last > first);
    cluster.block_on(raft.shutdown());
    let answers = cluster.block_on(pending).expect("answered");
    let applied = answers.iter().filter(|answer| answer.is_ok()).count();
    assert!(applied > 0);
    for answer in answers {
        assert!(!answer.is_err_and(|error| error.may_take_effect()), "it was for it to wait");
    }
    let new = cluster.leader_of(&cluster.others(old));
    let value = cluster.block_on(cluster.raft(new).query(())).expect("answered");
    assert_eq!(value, applied as u64);
}

fn leader_without_a_successor_shuts_down_at_once(runtime: On) {
    // Either the leader is the only node, or it has lost its quorum because the other nodes have
    // crashed.
    for count in [1, 3] {
        let mut cluster = MemoryCluster::with(count, Arc::clone(&runtime), |options| {
            options.core.check_quorum = false;
            slow_to_elect(options);
        });
        let leader = cluster.leader();
        cluster.block_on(cluster.raft(leader).propose(Command::Inc)).expect("applied");
        for id in cluster.others(leader) {
            let _disk = cluster.crash(id);
        }
        // Their last packets must not arrive after the jump of the clock.
        cluster.network.isolate(leader);
        cluster.drain_inputs(leader);
        // After this time, the leader considers the crashed nodes dead.
        cluster.put_ahead(LONG_ELECTION_TIMEOUT + Duration::from_secs(1));
        without_an_election_timeout(&cluster, || cluster.block_on(cluster.raft(leader).shutdown()));
    }
}

fn leader_shutdown_limits_its_wait_for_a_successor(runtime: On) {
    let cluster = MemoryCluster::with(3, runtime, slow_to_elect);
    let leader = cluster.leader();
    cluster.block_on(cluster.raft(leader).propose(Command::Inc)).expect("applied");
    // For a while, the leader still considers the other nodes alive, and waits for one of them to
    // take over.
    cluster.network.isolate(leader);
    let last = cluster.status(leader).last;
    let pending = cluster.propose_in_background(leader, Command::Dec);
    cluster.eventually("its entry", || cluster.status(leader).last > last);
    let began = cluster.runtime.now();
    cluster.as_time_flies(cluster.raft(leader).shutdown());
    let took = cluster.runtime.now().saturating_sub(began);
    assert!(took < 2 * LONG_ELECTION_TIMEOUT, "it waited for {took:?}");
    let answer = cluster.block_on(pending).expect("answered");
    assert_eq!(answer, Err(ProposeError::Maybe(Uncertain::Stopped)));
}
