//! A cluster in one process, for the tests of a state machine or a service.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use raft_core::{Configuration, NodeId, Role};

use super::rules::{PATIENCE, holds_within};
use super::steady::SteadyRuntime;
use crate::storage::MemoryStorage;
use crate::transport::memory::{MemoryNetwork, MemoryOptions};
use crate::{
    Client, ClientOptions, Divergence, Options, Raft, Runtime, StateMachine, Status, with_causes,
};

/// A fault that the test has injected into the network may prevent a comparison.
const COMPARISON_WAIT_MAX: Duration = Duration::from_secs(5);

/// A cluster in one process, with an in-memory network and in-memory disks.
///
/// ```
/// # use raft_rsm::testing::Counter;
/// use raft_rsm::{block_on, testing::TestCluster};
///
/// let mut cluster = TestCluster::start(3, Counter::default);
/// let client = cluster.client();
/// block_on(client.propose_once(b"first", &5))?;
///
/// cluster.stop(cluster.wait_for_leader());
/// assert_eq!(block_on(client.query(&()))?, 5);
/// # Ok::<(), raft_rsm::ClientError>(())
/// ```
///
/// The nodes run on their own threads and in real time. The methods block the calling thread, and also work
/// inside an async test on any executor. A method that waits too long panics, and reports the state of each
/// node. Dropping the cluster stops its nodes. For random faults in simulated time, use `raft-sim`.
///
/// The clock of the nodes, the clients and the waits leaves out the time in which the process stands still, as on a
/// busy machine or in a debugger. So such a stall causes neither a timeout nor an election.
///
/// Once a node has [refused a snapshot](crate::guide::types#a-refused-snapshot), or the responses or states of two
/// nodes differ, the next method that waits or returns a node panics, and so does the drop. If all nodes run, the drop
/// first waits until they have compared their last commands. Call [`Raft::snapshot`] in a test to check your state's types.
pub struct TestCluster<M: StateMachine> {
    runtime: Arc<dyn Runtime>,
    network: MemoryNetwork,
    machine: Box<dyn Fn() -> M + Send + Sync>,
    nodes: BTreeMap<NodeId, Node<M>>,
    cut_off: BTreeSet<NodeId>,
    wait_max: Duration,
}

struct Node<M: StateMachine> {
    options: Options,
    storage: Arc<MemoryStorage>,
    /// `None` from the time the test stops the node until the test restarts it.
    raft: Option<Raft<M>>,
}

impl<M: StateMachine> TestCluster<M> {
    /// Starts `count` voters with the ids 1 to `count`, and waits for a leader. `machine` is called each time
    /// a node starts, and returns a state machine in its initial state.
    ///
    /// # Panics
    /// `count` is 0, or a node does not start.
    #[track_caller]
    pub fn start(count: u64, machine: impl Fn() -> M + Send + Sync + 'static) -> TestCluster<M> {
        TestCluster::start_with(count, machine, |_| ())
    }

    /// Does the same as [`TestCluster::start`], after `change` has adjusted the options of each node.
    /// The id of the node is `options.core.id`. The election timeout is 300 ms unless it is changed, and the nodes
    /// compare their results after each command.
    ///
    /// # Panics
    /// `count` is 0, or a node does not start.
    #[track_caller]
    pub fn start_with(
        count: u64,
        machine: impl Fn() -> M + Send + Sync + 'static,
        mut change: impl FnMut(&mut Options),
    ) -> TestCluster<M> {
        assert!(count > 0, "a cluster needs at least one node");
        let runtime: Arc<dyn Runtime> = Arc::new(SteadyRuntime::default());
        let network = MemoryNetwork::new(Arc::clone(&runtime), MemoryOptions::default());
        let ids = (1..=count).map(NodeId);
        let node = |id| {
            let mut options = Options::new(id);
            options.core.election_timeout = Duration::from_millis(300);
            options.core.heartbeat_interval = Duration::from_millis(50);
            options.divergence_check_entries = 1;
            change(&mut options);
            options.core.id = id;
            let storage = Arc::new(MemoryStorage::new(Configuration::new(ids.clone(), [])));
            (id, Node { options, storage, raft: None })
        };
        let mut cluster = TestCluster {
            nodes: ids.clone().map(node).collect(),
            runtime,
            network,
            machine: Box::new(machine),
            cut_off: BTreeSet::new(),
            wait_max: PATIENCE,
        };
        for id in ids {
            cluster.restart(id);
        }
        cluster.wait_for_leader();
        cluster
    }

    /// Sets the time after which a wait panics. Default: 30 s.
    pub fn set_wait_max(&mut self, wait_max: Duration) {
        self.wait_max = wait_max;
    }

    /// Returns the ids of all nodes, including the stopped ones.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the handle of a running node. After a restart, the node has a new handle.
    ///
    /// # Panics
    /// The node does not exist, or the test has stopped it.
    #[must_use]
    #[track_caller]
    pub fn node(&self, id: NodeId) -> Raft<M> {
        self.check_faults();
        let Some(raft) = self.existing(id).raft.clone() else { panic!("node {id} is stopped") };
        raft
    }

    /// Returns a new client with the default options. The client can reach even the nodes that are cut off.
    #[must_use]
    pub fn client(&self) -> Client<M> {
        Client::new(self.network.connector(), Arc::clone(&self.runtime), ClientOptions::default())
    }

    /// Returns the network, through which a test can inject further faults, such as lost or delayed packets.
    #[must_use]
    pub fn network(&self) -> &MemoryNetwork {
        &self.network
    }

    /// Stops a node as a crash does: the node keeps only its durable data, and a leader does not transfer its
    /// leadership first. Does nothing if the node is stopped.
    ///
    /// # Panics
    /// The node does not exist, or does not stop.
    #[track_caller]
    pub fn stop(&mut self, id: NodeId) {
        let Some(raft) = self.existing(id).raft.clone() else { return };
        raft.erased().abort();
        self.wait_for(&format!("the stop of node {id}"), raft.stopped());
        self.nodes.entry(id).and_modify(|node| {
            node.raft = None;
            node.storage = Arc::new(node.storage.reopen());
        });
    }

    /// Starts a node from its data, with a new state machine. Stops the node first if it runs.
    ///
    /// # Panics
    /// The node does not exist, or does not start.
    #[track_caller]
    pub fn restart(&mut self, id: NodeId) {
        self.stop(id);
        let Node { options, storage, .. } = self.existing(id);
        let start = Raft::start(
            options.clone(),
            (self.machine)(),
            Arc::clone(storage) as _,
            self.network.transport(id),
            Arc::clone(&self.runtime),
        );
        match self.wait_for(&format!("the start of node {id}"), start) {
            Ok(raft) => drop(self.nodes.entry(id).and_modify(|node| node.raft = Some(raft))),
            Err(error) => panic!("node {id} does not start: {}", with_causes(&error)),
        }
    }

    /// Cuts a node off from all other nodes until [`TestCluster::heal`], also across restarts.
    ///
    /// # Panics
    /// The node does not exist.
    #[track_caller]
    pub fn cut_off(&mut self, id: NodeId) {
        self.existing(id);
        self.cut_off.insert(id);
        self.network.isolate(id);
    }

    /// Connects all nodes again.
    pub fn heal(&mut self) {
        self.cut_off.clear();
        self.network.heal();
    }

    /// Waits for a leader that has applied all earlier entries, and returns its id. Also waits until every
    /// member that is running and not cut off knows this leader.
    ///
    /// # Panics
    /// There is no such leader in time, for example because a majority is stopped.
    #[track_caller]
    pub fn wait_for_leader(&self) -> NodeId {
        self.wait("a leader", || self.leader())
    }

    fn leader(&self) -> Option<NodeId> {
        let connected = self.nodes.iter().filter(|(id, _)| !self.cut_off.contains(id));
        let statuses = connected.filter_map(|(_, node)| Some(node.raft.as_ref()?.status()));
        let statuses: Vec<Status> = statuses.filter(|status| status.running).collect();
        let leader = statuses.iter().find(|status| status.role == Role::Leader)?;
        let runs = |id| statuses.iter().any(|status| status.id == id);
        let voters = leader.configuration.voters();
        let has_majority = voters.iter().filter(|voter| runs(voter.id)).count() * 2 > voters.len();
        let is_known = statuses
            .iter()
            .filter(|status| leader.configuration.member(status.id).is_some())
            .all(|status| (status.term, status.leader) == (leader.term, Some(leader.id)));
        let has_applied = self.nodes.get(&leader.id)?.raft.as_ref()?.leadership().is_some();
        (has_majority && is_known && has_applied).then_some(leader.id)
    }

    /// Waits until `is_done` returns `true`. `what` names the awaited event in the message of the panic.
    ///
    /// # Panics
    /// The condition does not hold in time.
    #[track_caller]
    pub fn wait_until(&self, what: &str, mut is_done: impl FnMut() -> bool) {
        self.wait(what, || is_done().then_some(()));
    }

    /// Runs `future` on the calling thread, and returns its output. `what` names the awaited event in the
    /// message of the panic.
    ///
    /// # Panics
    /// The future does not complete in time.
    #[track_caller]
    pub fn wait_for<F: Future>(&self, what: &str, future: F) -> F::Output {
        // The future is polled by hand, because `block_on` has no time limit. `block_on` would also panic if
        // the test itself runs inside a `block_on`.
        let mut future = pin!(future);
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        self.wait(what, || match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        })
    }

    #[track_caller]
    fn wait<T>(&self, what: &str, mut check: impl FnMut() -> Option<T>) -> T {
        let wait_max = self.wait_max;
        let mut result = None;
        holds_within(wait_max, || {
            result = check();
            result.is_some() || self.fault().is_some()
        });
        self.check_faults();
        let Some(result) = result else {
            panic!("waited {wait_max:?} in vain for {what}: {self:#?}")
        };
        result
    }

    fn statuses(&self) -> impl Iterator<Item = Status> {
        self.nodes.values().filter_map(|node| Some(node.raft.as_ref()?.status()))
    }

    /// Describes a fault of the state machine that a node has found.
    fn fault(&self) -> Option<String> {
        self.statuses().find_map(|Status { id, snapshot_refusal, diverged, .. }| {
            let refusal = snapshot_refusal.map(|it| format!("node {id} has refused a snapshot: {it}"));
            refusal.or(diverged.map(|Divergence { peer, index }| {
                format!(
                    "the responses or states of nodes {id} and {peer} differ at or before entry {index}, so the state \
                     machine is not deterministic; see docs/state-machine.md"
                )
            }))
        })
    }

    /// Returns whether the nodes are about to compare the results of their last commands.
    fn awaits_comparison(&self) -> bool {
        let statuses = Vec::from_iter(self.statuses().filter(|status| status.running));
        let commit = statuses.iter().map(|status| status.commit).max();
        let is_whole = statuses.len() == self.nodes.len() && self.cut_off.is_empty();
        is_whole
            && statuses.iter().any(|it| it.responses_compared.is_some_and(|at| Some(at) < commit))
    }

    #[track_caller]
    fn check_faults(&self) {
        if let Some(fault) = self.fault() {
            panic!("{fault}");
        }
    }

    #[track_caller]
    fn existing(&self, id: NodeId) -> &Node<M> {
        let count = self.nodes.len();
        let Some(node) = self.nodes.get(&id) else {
            panic!("there is no node {id}; the ids are 1 to {count}")
        };
        node
    }

    fn describe(&self, id: NodeId, raft: Option<&Raft<M>>) -> String {
        let Some(raft) = raft else { return "stopped by the test".to_owned() };
        if let Some(reason) = futures::FutureExt::now_or_never(raft.stopped()) {
            return format!("has stopped: {reason}");
        }
        let Status { role, term, leader, commit, applied, .. } = raft.status();
        let leader = leader.map_or("no leader".to_owned(), |leader| format!("leader {leader}"));
        let cut_off = if self.cut_off.contains(&id) { ", cut off" } else { "" };
        format!("{role:?} in term {term}, {leader}, commit {commit}, applied {applied}{cut_off}")
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<M: StateMachine> fmt::Debug for TestCluster<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut nodes = f.debug_struct("TestCluster");
        for (id, node) in &self.nodes {
            let state = self.describe(*id, node.raft.as_ref());
            nodes.field(&format!("node {id}"), &format_args!("{state}"));
        }
        nodes.finish()
    }
}

impl<M: StateMachine> Drop for TestCluster<M> {
    fn drop(&mut self) {
        if !thread::panicking() {
            holds_within(COMPARISON_WAIT_MAX, || !self.awaits_comparison());
        }
        let running = || self.nodes.values().filter_map(|node| node.raft.as_ref());
        running().for_each(|raft| raft.erased().abort());
        // Do not wait during a panic: the wait could panic too, which would abort the process.
        if !thread::panicking() {
            self.wait_for(
                "the stop of all nodes",
                futures::future::join_all(running().map(Raft::stopped)),
            );
        }
    }
}
