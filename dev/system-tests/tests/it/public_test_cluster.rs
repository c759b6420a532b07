//! The cluster that `raft_rsm::testing` offers to the tests of users.

use std::time::Duration;

use raft_rsm::testing::TestCluster;
use raft_rsm::{NodeId, block_on};
use test_cluster::{Command, Counter};

async fn survives_faults() {
    let mut cluster = TestCluster::start(3, Counter::default);
    let session = cluster.client().session();
    assert_eq!(session.propose(&Command::Inc).await, Ok(1));
    let first = cluster.wait_for_leader();
    cluster.cut_off(first);
    cluster.restart(first);
    assert_ne!(cluster.wait_for_leader(), first);
    assert_eq!(session.propose(&Command::Inc).await, Ok(2));
    assert_eq!(cluster.node(first).status().leader, None);
    cluster.heal();
    cluster.ids().into_iter().for_each(|id| cluster.stop(id));
    cluster.ids().into_iter().for_each(|id| cluster.restart(id));
    assert_eq!(session.client().query(&()).await, Ok(2));
    let node = cluster.node(first);
    drop(cluster);
    assert!(!node.status().running);
}

#[test]
fn test_cluster_works_inside_block_on() {
    block_on(survives_faults());
}

#[tokio::test]
async fn test_cluster_works_inside_tokio() {
    survives_faults().await;
}

#[test]
#[should_panic = "in vain for a leader: TestCluster {\n    node 1: stopped by the test,\n    node 2: "]
fn wait_without_majority_ends_with_state_of_nodes() {
    let mut cluster = TestCluster::start(2, Counter::default);
    cluster.stop(NodeId(1));
    cluster.set_wait_max(Duration::from_millis(50));
    cluster.wait_for_leader();
}
