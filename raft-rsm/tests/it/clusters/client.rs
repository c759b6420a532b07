//! The client finds the leader, and reports `Maybe` only if a command may have taken effect.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use raft_rsm::raft_core::{Configuration, Incarnation, Member, NodeId};
use raft_rsm::transport::Connector;
use raft_rsm::{
    Client, ClientError, ClientOptions, Consistency, MembershipChange, MembershipError,
    TransferError,
};
use test_cluster::{Command, Counter, Loses, Lossy, MemoryCluster, On};
use test_support::eventually;

use crate::runtimes::on_each_runtime;

on_each_runtime! {
    client_finds_each_new_leader
    client_operations_survive_a_leader_crash
    client_without_a_leader_fails_at_its_deadline
    client_reports_maybe_after_a_lost_answer
    propose_until_answered_reports_that_it_resent
    a_client_sees_the_status_of_each_node
    replica_refuses_malformed_requests
    client_limits_its_retries_without_a_leader
    lease_query_is_redirected_to_the_leader
    client_runs_all_operator_requests
    client_receives_refusals_of_operator_requests
}

fn lossy(
    cluster: &MemoryCluster,
    lose: usize,
    deadline: Duration,
) -> (Client<Counter>, Arc<Lossy>) {
    let connector = Lossy::new(cluster.network.connector(), Loses::Responses);
    connector.answers_to_lose.store(lose, Ordering::SeqCst);
    let mut options = ClientOptions::default();
    options.deadline = deadline;
    let client = Client::new(Arc::clone(&connector) as _, Arc::clone(&cluster.runtime), options);
    (client, connector)
}

/// openraft #158, #1716: each user of the library had to write leader discovery and retries.
fn client_finds_each_new_leader(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    // One client serves all iterations. Each iteration ends with a new leader, which the client
    // must find in the next one.
    let client = cluster.client();
    let mut value = 0;
    for _ in 0..3 {
        let leader = cluster.leader();
        value += 1;
        assert_eq!(cluster.block_on(client.propose(&Command::Inc)), Ok(value));
        assert_eq!(cluster.block_on(client.query(&())), Ok(value));
        cluster.network.isolate(leader);
        cluster.leader_of(&cluster.others(leader));
        cluster.network.heal();
    }
}

fn client_operations_survive_a_leader_crash(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    let client = cluster.client();
    assert_eq!(cluster.block_on(client.propose(&Command::Inc)), Ok(1));
    let leader = cluster.leader();
    let others: Vec<_> = (0..20)
        .map(|_| {
            let client = client.clone();
            async move { client.propose_until_answered(&Command::Inc).await }
        })
        .collect();
    let disk = cluster.crash(leader);
    for answered in cluster.block_on(join_all(others)) {
        answered.expect("applied");
    }
    cluster.restart(leader, disk);
    let value = cluster.block_on(client.query(&())).expect("answered");
    assert!(value >= 21, "{value}");
    cluster.all_show(value);
}

fn client_without_a_leader_fails_at_its_deadline(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    let disks: Vec<_> =
        cluster.others(leader).into_iter().map(|id| (id, cluster.crash(id))).collect();
    cluster.loses_its_leader(leader);
    let (client, _) = lossy(&cluster, 0, Duration::from_millis(300));
    // If the deadline passes during an attempt, the client cannot know that this attempt has failed.
    let error = eventually("a deadline between two attempts", || {
        let error = cluster.as_time_flies(client.propose(&Command::Dec)).unwrap_err();
        (!error.may_take_effect()).then_some(error)
    });
    assert_matches!(error, ClientError::Unavailable { .. });
    assert!(cluster.as_time_flies(client.query(&())).is_err());
    for (id, disk) in disks {
        cluster.restart(id, disk);
    }
    cluster.leader();
    assert_eq!(cluster.block_on(cluster.client().query(&())), Ok(0));
}

/// TiDB 2.1.7: a command that may have taken effect was sent again.
fn client_reports_maybe_after_a_lost_answer(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let (client, _) = lossy(&cluster, 1, Duration::from_secs(30));
    let error = cluster.block_on(client.propose(&Command::Inc)).unwrap_err();
    assert_matches!(error, ClientError::Maybe { .. });
    assert!(error.may_take_effect());
    assert_eq!(cluster.block_on(client.query(&())), Ok(1));
}

fn propose_until_answered_reports_that_it_resent(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    let (client, connector) = lossy(&cluster, 2, Duration::from_secs(30));
    let answered =
        cluster.block_on(client.propose_until_answered(&Command::Inc)).expect("answered");
    assert!(answered.resent);
    assert_eq!(answered.response, 3);
    connector.answers_to_lose.store(0, Ordering::SeqCst);
    let answered =
        cluster.block_on(client.propose_until_answered(&Command::Inc)).expect("answered");
    assert!(!answered.resent);
    assert_eq!(answered.response, 4);
}

fn a_client_sees_the_status_of_each_node(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    let client = cluster.client();
    for id in client.nodes() {
        let status = cluster.block_on(client.status(id)).expect("it answers");
        assert_eq!((status.id, status.leader), (id, Some(leader)));
    }
    let victim = cluster.others(leader)[0];
    let _disk = cluster.crash(victim);
    let error = cluster.block_on(client.status(victim)).unwrap_err();
    assert_matches!(error, ClientError::Unavailable { .. });
}

fn replica_refuses_malformed_requests(runtime: On) {
    let cluster = MemoryCluster::new(1, runtime);
    let leader = cluster.leader();
    let connector = cluster.network.connector();
    let requests: [&[u8]; 15] = [
        &[],
        &[1],
        &[9, 1, 0],
        &[1, 77],
        // Commands and queries that are too short, unknown or too long.
        &[1, 1],
        &[1, 1, 200, 1],
        &[1, 1, 0, 0],
        &[1, 2, 0],
        &[1, 4, 0],
        &[1, 5, 0],
        // Membership changes: no change at all, an unknown kind of change, and a configuration that
        // announces a hundred voters but contains none.
        &[1, 6],
        &[1, 6, 77],
        &[1, 6, 0, 100],
        // Leadership transfers: an invalid option, and an incomplete node id.
        &[1, 7, 2],
        &[1, 7, 1, 200],
    ];
    for request in requests {
        let call = connector.call(leader, Bytes::from_static(request), Duration::from_secs(30));
        let answer = cluster.block_on(call).expect("an answer");
        assert_eq!(answer[..2], [1, 2], "a failure, for {request:?}");
    }
    assert_eq!(cluster.block_on(cluster.client().propose(&Command::Inc)), Ok(1));
}

fn client_limits_its_retries_without_a_leader(runtime: On) {
    let mut cluster = MemoryCluster::new(3, runtime);
    let leader = cluster.leader();
    for id in cluster.others(leader) {
        let _disk = cluster.crash(id);
    }
    cluster.loses_its_leader(leader);
    let (client, connector) = lossy(&cluster, 0, Duration::from_secs(1));
    cluster.as_time_flies(client.propose(&Command::Inc)).expect_err("there is no leader");
    let calls = connector.calls.load(Ordering::SeqCst);
    // The client calls each of the three nodes about ten times in a second.
    assert!(calls <= 60, "{calls} calls in a second");
}

/// If a node answers a lease query, the client assumes that this node is the leader, and sends its
/// next commands there. A follower must therefore redirect the client instead of answering.
fn lease_query_is_redirected_to_the_leader(runtime: On) {
    let cluster = MemoryCluster::new(3, runtime);
    if cluster.leader() == NodeId(1) {
        let to = Some(NodeId(2));
        cluster.block_on(cluster.raft(NodeId(1)).transfer_leadership(to)).expect("it leads");
        cluster.eventually("another leader", || cluster.leader() != NodeId(1));
    }
    // The client asks node 1 first, which is a follower.
    let (client, connector) = lossy(&cluster, 0, Duration::from_secs(20));
    let calls = || connector.calls.load(Ordering::SeqCst);
    assert_eq!(cluster.block_on(client.query_with(&(), Consistency::Lease)), Ok(0));
    assert_eq!(calls(), 2, "the follower, then the leader");
    assert_eq!(cluster.block_on(client.propose(&Command::Inc)), Ok(1));
    assert_eq!(calls(), 3, "the leader");
    // A caller in the same process can ask only its own replica, so this replica answers although
    // it is a follower.
    assert_eq!(cluster.block_on(cluster.raft(NodeId(1)).query_with((), Consistency::Lease)), Ok(1));
}

fn client_runs_all_operator_requests(runtime: On) {
    let patience = Duration::from_secs(9);
    let mut cluster = MemoryCluster::new(3, runtime);
    let client = cluster.client();
    assert_eq!(cluster.block_on(client.propose(&Command::Inc)), Ok(1));
    let follower = cluster.others(cluster.leader())[0];
    for consistency in [Consistency::Linearizable, Consistency::Lease] {
        assert_eq!(cluster.block_on(client.query_with(&(), consistency)), Ok(1));
    }
    let led = cluster.block_on(client.transfer_leadership(Some(follower)));
    assert_eq!(led, Ok(follower));
    assert_eq!(cluster.leader(), follower);

    cluster.all_show(1);
    let stale = cluster.block_on(client.query_with(&(), Consistency::Stale));
    assert_eq!(stale, Ok(1));
    let at = cluster.others(follower)[0];
    let taken = cluster.block_on(client.snapshot(at, patience)).expect("taken");
    cluster.eventually("the snapshot", || cluster.status(at).snapshot == Some(taken));

    cluster.start_empty(NodeId(4), 4);
    let joins = Member::of_incarnation(NodeId(4), Incarnation(4), "");
    let joins = MembershipChange::AddVoter(joins);
    let joined = cluster.block_on(client.change_membership(&joins, patience)).expect("joined");
    assert!(joined.is_voter(NodeId(4)));
    let leaves = MembershipChange::Remove(NodeId(4));
    let left = cluster.block_on(client.change_membership(&leaves, patience)).expect("left");
    assert!(!left.contains(NodeId(4)));
}

fn client_receives_refusals_of_operator_requests(runtime: On) {
    let patience = Duration::from_secs(9);
    let mut cluster = MemoryCluster::with(3, runtime, |options| {
        options.core.catch_up_max = Duration::from_millis(200);
    });
    let leader = cluster.leader();
    let client = cluster.client();
    let change = |change: MembershipChange| {
        cluster.block_on(client.change_membership(&change, patience)).unwrap_err()
    };
    let nobody = change(MembershipChange::To(Configuration::default()));
    assert_matches!(nobody, ClientError::Membership(MembershipError::Invalid { .. }));
    assert!(!nobody.may_take_effect());
    let absent = change(MembershipChange::AddVoter(Member::new(NodeId(4), "")));
    let ClientError::Membership(MembershipError::NotCaughtUp { id, .. }) = absent else {
        panic!("{absent}")
    };
    assert_eq!(id, NodeId(4));
    let transfer = |to| cluster.block_on(client.transfer_leadership(Some(to))).unwrap_err();
    assert_eq!(transfer(leader), ClientError::Transfer(TransferError::LeadsAlready));
    assert_eq!(transfer(NodeId(9)), ClientError::Transfer(TransferError::NoCandidate));
    let follower = cluster.others(leader)[0];
    cluster.network.isolate(follower);
    let gone = TransferError::TimedOut { to: follower };
    assert_eq!(transfer(follower), ClientError::Transfer(gone));
    let _disk = cluster.crash(follower);
    let error = cluster.block_on(cluster.client().snapshot(follower, patience)).unwrap_err();
    assert_matches!(error, ClientError::Unavailable { .. });
}
