//! A cluster of replicas in this process, on a network in memory. It runs on any runtime, also on the
//! simulated one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, join_all, select};
use raft_rsm::raft_core::{Configuration, Incarnation, NodeId, Role};
use raft_rsm::storage::MemoryStorage;
use raft_rsm::transport::memory::{Faults, MemoryNetwork, MemoryOptions};
use raft_rsm::{Client, ClientOptions, Consistency, Options, ProposeError, Raft, Runtime, Status};
use test_support::TIME_LIMIT;

use crate::simulated::block_on;
use crate::{Ahead, Command, Counter, Flaky, Hang, Probe, Seen};

/// The runtime on which a test runs its cluster.
pub type On = Arc<dyn Runtime>;

/// The pause between two checks of a condition.
const STEP: Duration = Duration::from_millis(1);

/// The default election timeout of the tests.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
/// An election timeout that is much longer than a test, also on a busy machine.
pub const LONG_ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

/// With these options, a new leader must be the result of a transfer, and not of a timeout.
pub fn slow_to_elect(options: &mut Options) {
    options.core.election_timeout = LONG_ELECTION_TIMEOUT;
    options.core.write_stall_max = LONG_ELECTION_TIMEOUT;
    options.request_timeout = 2 * LONG_ELECTION_TIMEOUT;
}

/// A running replica.
pub struct Replica {
    pub raft: Raft<Counter>,
    pub storage: Arc<Flaky>,
    pub probe: Arc<Probe>,
}

impl Replica {
    /// Releases all operations that a test holds.
    fn release(&self) {
        self.probe.release();
        self.storage.writes.release();
        self.storage.reads.release();
    }
}

/// Replicas of [`Counter`], each on a [`Flaky`] storage. Dropping this stops them.
pub struct MemoryCluster {
    pub runtime: Arc<dyn Runtime>,
    clock: Arc<Ahead>,
    /// The election timeout of the node that was started last.
    election_timeout: Duration,
    pub network: MemoryNetwork,
    pub replicas: BTreeMap<NodeId, Replica>,
    change: fn(&mut Options),
    /// Whether the machines that start from now on declare that they never block.
    pub never_blocks: bool,
}

impl MemoryCluster {
    /// Starts a cluster of `count` voters.
    pub fn new(count: u64, runtime: Arc<dyn Runtime>) -> MemoryCluster {
        MemoryCluster::with(count, runtime, |_| ())
    }

    /// Starts a cluster of `count` voters, after `change` has adjusted the options of each.
    pub fn with(count: u64, runtime: Arc<dyn Runtime>, change: fn(&mut Options)) -> MemoryCluster {
        let clock = Arc::new(Ahead::new(runtime));
        let runtime = Arc::clone(&clock) as Arc<dyn Runtime>;
        let options = MemoryOptions { seed: 7, ..MemoryOptions::default() };
        let network = MemoryNetwork::new(Arc::clone(&runtime), options);
        let mut cluster = MemoryCluster {
            runtime,
            clock,
            election_timeout: ELECTION_TIMEOUT,
            network,
            replicas: BTreeMap::new(),
            change,
            never_blocks: false,
        };
        let ids = (1..=count).map(NodeId);
        let configuration = Configuration::new(ids.clone(), []);
        for id in ids {
            cluster.start(id, MemoryStorage::new(configuration.clone()));
        }
        let leader = cluster.leader();
        // With this entry, the leader has added everything to its log that it adds by itself.
        cluster.eventually("version in force", || cluster.status(leader).version > 0);
        cluster
    }

    fn start(&mut self, id: NodeId, storage: MemoryStorage) {
        let mut options = Options::new(id);
        options.core.election_timeout = ELECTION_TIMEOUT;
        options.core.heartbeat_interval = HEARTBEAT_INTERVAL;
        // Many tests wait for the next entry, and must not take a check for it.
        options.divergence_check_entries = 0;
        (self.change)(&mut options);
        self.election_timeout = options.core.election_timeout;
        let fails = AtomicBool::new(false);
        let forgets = AtomicBool::new(false);
        let writes = Hang::default();
        let reads = Hang::default();
        let storage = Arc::new(Flaky { inner: storage, fails, forgets, writes, reads });
        let probe = Arc::new(Probe::default());
        let mut machine = Counter::with(Arc::clone(&probe));
        machine.never_blocks = self.never_blocks;
        let transport = self.network.transport(id);
        let started = Raft::start(
            options,
            machine,
            Arc::clone(&storage) as _,
            transport,
            Arc::clone(&self.runtime),
        );
        let raft = self.block_on(started).expect("the replica starts");
        self.replicas.insert(id, Replica { raft, storage, probe });
    }

    /// Crashes a replica, and returns its storage. Data that was not written is lost.
    pub fn crash(&mut self, id: NodeId) -> MemoryStorage {
        let replica = self.replicas.remove(&id).expect("it runs");
        let storage = replica.storage.inner.reopen();
        replica.release();
        self.block_on(replica.raft.shutdown());
        storage
    }

    pub fn restart(&mut self, id: NodeId, storage: MemoryStorage) {
        self.start(id, storage);
    }

    /// Starts a node with an empty configuration and this incarnation. The other nodes do not know
    /// this node yet.
    pub fn start_empty(&mut self, id: NodeId, incarnation: u64) {
        let incarnation = Incarnation(incarnation);
        self.start(id, MemoryStorage::of_incarnation(incarnation, Configuration::default()));
    }

    /// Runs `work` in its own task. The receiver gets the result.
    pub fn in_background<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        let task = async move {
            let _ = sender.send(work.await);
        };
        self.runtime.spawn("caller", Box::pin(task));
        receiver
    }

    /// Proposes a command at node `id`, in its own task. The receiver gets the answer.
    pub fn propose_in_background(
        &self,
        id: NodeId,
        command: Command,
    ) -> oneshot::Receiver<Result<u64, ProposeError>> {
        let raft = self.raft(id).clone();
        self.in_background(async move { raft.propose(command).await })
    }

    /// Crashes and restarts all replicas. Commands that are proposed during the call fail, because
    /// the disks of the crashed replicas refuse all writes.
    pub fn crash_and_restart_all(&mut self) {
        let disks: Vec<_> = self
            .replicas
            .iter()
            .map(|(id, replica)| (*id, replica.storage.inner.reopen()))
            .collect();
        self.stop_all();
        for (id, disk) in disks {
            self.restart(id, disk);
        }
        self.leader();
    }

    /// Stops all replicas at once. A leader that shuts down waits for a successor, but none is
    /// left. The clock is put ahead so that this wait ends soon.
    fn stop_all(&mut self) {
        let replicas = std::mem::take(&mut self.replicas);
        replicas.values().for_each(Replica::release);
        let stopped = join_all(replicas.values().map(|replica| replica.raft.shutdown()));
        self.clock.in_steps_of(HEARTBEAT_INTERVAL.max(self.election_timeout / 40), stopped);
    }

    pub fn raft(&self, id: NodeId) -> &Raft<Counter> {
        &self.replicas[&id].raft
    }

    pub fn status(&self, id: NodeId) -> Status {
        self.raft(id).status()
    }

    pub fn seen(&self, id: NodeId) -> Seen {
        self.replicas[&id].probe.seen.lock().unwrap().clone()
    }

    pub fn client(&self) -> Client<Counter> {
        self.patient_client(TIME_LIMIT)
    }

    /// Returns a client with this deadline for each operation.
    pub fn patient_client(&self, deadline: Duration) -> Client<Counter> {
        let mut options = ClientOptions::default();
        options.deadline = deadline;
        Client::new(self.network.connector(), Arc::clone(&self.runtime), options)
    }

    pub fn set_faults(&self, faults: Faults) {
        self.network.set_faults(faults);
    }

    /// Waits until all nodes in `ids` agree on a leader among them, and returns this leader.
    pub fn leader_of(&self, ids: &[NodeId]) -> NodeId {
        let mut leader = None;
        self.eventually("a leader", || {
            let statuses: Vec<Status> = ids.iter().map(|id| self.status(*id)).collect();
            let first = &statuses[0];
            let agreed = statuses.iter().all(|s| (s.term, s.leader) == (first.term, first.leader));
            leader = first.leader.filter(|leader| agreed && ids.contains(leader));
            if statuses.iter().all(|status| status.role == Role::Follower) {
                // Followers campaign only after an election timeout, so the clock is put ahead.
                self.put_ahead(self.election_timeout / 8);
            }
            leader.is_some()
        });
        leader.expect("just seen")
    }

    /// Like [`MemoryCluster::leader_of`], but never puts the clock ahead, which could cause an election.
    pub fn successor_among(&self, ids: &[NodeId]) -> NodeId {
        self.eventually("a successor", || {
            ids.iter().any(|id| self.status(*id).role == Role::Leader)
        });
        self.leader_of(ids)
    }

    pub fn leader(&self) -> NodeId {
        let ids: Vec<NodeId> = self.replicas.keys().copied().collect();
        self.leader_of(&ids)
    }

    pub fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.replicas.keys().copied().filter(|other| *other != id).collect()
    }

    /// Waits until every running replica has this value, and its status counts the commands that its machine has applied.
    pub fn all_show(&self, value: u64) {
        for id in self.replicas.keys() {
            self.eventually("the value", || {
                let seen = self.seen(*id);
                let applied = self.status(*id).applied;
                seen.value == value
                    && seen.contexts.last().is_none_or(|(index, _)| *index <= applied)
            });
        }
    }

    /// Waits until `done` returns true. A test that would hang fails after [`TIME_LIMIT`].
    pub fn eventually(&self, what: &str, mut done: impl FnMut() -> bool) {
        let began = self.clock.real().now();
        while !done() {
            let statuses = || Vec::from_iter(self.replicas.values().map(|it| it.raft.status()));
            let late = self.clock.real().now().saturating_sub(began) > TIME_LIMIT;
            assert!(!late, "no {what} in time: {:#?}", statuses());
            self.pause(STEP);
        }
    }

    /// Waits for `future`. A test that would hang fails after [`TIME_LIMIT`].
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let guard = self.clock.real().sleep(TIME_LIMIT);
        let future = std::pin::pin!(future);
        match block_on(select(future, guard)) {
            Either::Left((value, _)) => value,
            Either::Right(_) => panic!("no answer in time"),
        }
    }

    /// Waits for `future`, and puts the clock ahead by one heartbeat interval every few
    /// milliseconds.
    pub fn as_time_flies<T>(&self, future: impl Future<Output = T>) -> T {
        self.clock.in_steps_of(HEARTBEAT_INTERVAL, future)
    }

    /// Like [`MemoryCluster::as_time_flies`], for requests at node `id`. The clock is put ahead only after the node has
    /// taken them. Otherwise the node could lose its leader or its leadership first.
    pub fn as_time_flies_at<T>(&self, id: NodeId, requests: impl Future<Output = T>) -> T {
        let mut requests = std::pin::pin!(requests);
        requests.as_mut().now_or_never().unwrap_or_else(|| {
            self.drain_inputs(id);
            self.as_time_flies(requests)
        })
    }

    /// Waits until node `id` has taken all requests and packets that have reached it so far.
    pub fn drain_inputs(&self, id: NodeId) {
        self.block_on(self.raft(id).query_with((), Consistency::Stale)).expect("answered");
    }

    /// Waits until node `id` knows no leader. A leader without a quorum steps down and reaches this
    /// state, too.
    pub fn loses_its_leader(&self, id: NodeId) {
        self.as_time_flies(async {
            while self.status(id).leader.is_some() {
                self.runtime.sleep(STEP).await;
            }
        });
    }

    /// Puts the clock of all replicas ahead.
    pub fn put_ahead(&self, by: Duration) {
        self.clock.put_ahead(by);
    }

    pub fn pause(&self, duration: Duration) {
        block_on(self.runtime.sleep(duration));
    }
}

impl Drop for MemoryCluster {
    fn drop(&mut self) {
        self.replicas.values().for_each(Replica::release);
        if !std::thread::panicking() {
            self.stop_all();
        }
    }
}
