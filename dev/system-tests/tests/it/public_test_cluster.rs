//! The cluster that `raft_rsm::testing` offers to the tests of users.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use raft_rsm::testing::TestCluster;
use raft_rsm::{Context, NodeId, StateMachine, block_on};
use test_cluster::{Command, Counter, snapshots_of};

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

/// Each command adds `step`. The response is what another thread reads from the context.
struct Stepper {
    step: u64,
    sum: u64,
}

impl StateMachine for Stepper {
    type Command = ();
    type Response = (u32, Option<SystemTime>);
    type Query = ();
    type Answer = ();

    fn apply(&mut self, &context: &Context, (): ()) -> Self::Response {
        self.sum += self.step;
        thread::spawn(move || (context.version(), context.date())).join().unwrap()
    }

    fn query(&self, (): ()) {}

    snapshots_of!(self.sum);
}

#[test]
fn another_thread_reads_the_same_context() {
    let before = SystemTime::now() - Duration::from_hours(1);
    let cluster = TestCluster::start(1, || Stepper { step: 1, sum: 0 });
    let (version, date) = block_on(cluster.client().propose_once(b"name", &())).unwrap();
    assert!(version == 1 && date > Some(before), "{version}, {date:?}");
}

#[test]
#[should_panic = "so the state machine is not deterministic"]
fn test_cluster_fails_if_all_states_differ() {
    let steps = AtomicU64::new(1);
    let machine = move || Stepper { step: steps.fetch_add(1, Ordering::Relaxed), sum: 0 };
    let cluster = TestCluster::start(3, machine);
    block_on(cluster.client().propose_once(b"name", &())).unwrap();
}
