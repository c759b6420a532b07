//! A cluster of replicas in this process, on a network in memory.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::executor::block_on;
use futures::future::{Either, join_all, select};
use raft_rsm::raft_core::{
    Configuration, Entry, Incarnation, LogIndex, NodeId, Restored, Role, SnapshotMeta, Write,
};
use raft_rsm::storage::{MemoryStorage, SnapshotReader, SnapshotWriter, StorageError};
use raft_rsm::transport::memory::{Faults, MemoryNetwork, MemoryOptions};
use raft_rsm::{
    Client, ClientOptions, Context, Options, Raft, Runtime, SnapshotView, StateMachine, Status,
    Storage,
};
use serde::{Deserialize, Serialize};

use crate::runtime_ahead::Ahead;

/// A test that hangs fails after this much real time. No test depends on its value.
const HANG_GUARD: Duration = Duration::from_secs(60);

/// The pause between two checks of a condition.
const STEP: Duration = Duration::from_millis(1);

/// The default election timeout of the tests.
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
/// An election timeout that is much longer than a test, also on a busy machine.
pub(crate) const LONG_ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

/// With these options, a new leader must be the result of a transfer, and not of a timeout.
pub(crate) fn slow_to_elect(options: &mut Options) {
    options.core.election_timeout = LONG_ELECTION_TIMEOUT;
    options.core.write_stall_max = LONG_ELECTION_TIMEOUT;
    options.request_timeout = 2 * LONG_ELECTION_TIMEOUT;
}

/// Turns each function into two tests, one for each runtime.
macro_rules! on_both_runtimes {
    ($($(#[$attribute:meta])* $name:ident)*) => {
        mod on_threads {
            $(#[test] $(#[$attribute])* fn $name() {
                super::$name(std::sync::Arc::new(raft_rsm::runtime::ThreadRuntime::new()));
            })*
        }
        #[cfg(feature = "tokio")]
        mod on_tokio {
            $(#[test] $(#[$attribute])* fn $name() {
                let tokio = tokio::runtime::Builder::new_multi_thread()
                    .worker_threads(2)
                    .enable_all()
                    .build()
                    .expect("a tokio runtime");
                let handle = tokio.handle().clone();
                super::$name(std::sync::Arc::new(raft_rsm::runtime::TokioRuntime::new(handle)));
                tokio.shutdown_background();
            })*
        }
    };
}
pub(crate) use on_both_runtimes;

/// A state machine that counts. Its state includes padding, to make logs and snapshots longer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counter {
    value: u64,
    padding: Vec<u8>,
    never_blocks: bool,
    probe: Arc<Probe>,
}

impl Counter {
    pub(crate) fn with(probe: Arc<Probe>) -> Counter {
        Counter { probe, ..Counter::default() }
    }
}

/// Lets a test observe and control a state machine.
#[derive(Debug, Default)]
pub(crate) struct Probe {
    pub(crate) seen: Mutex<Seen>,
    gate: (Mutex<Held>, Condvar),
    /// Whether the machine returns wrong responses. Its state stays correct.
    pub(crate) lies: AtomicBool,
}

/// The operations that the machine delays.
#[derive(Debug, Default)]
struct Held {
    commands: bool,
    queries: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) value: u64,
    pub(crate) decs: u64,
    pub(crate) restores: u64,
    /// The name of the thread that has applied the latest command.
    pub(crate) thread: Option<String>,
    pub(crate) contexts: Vec<(LogIndex, Duration)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Inc,
    Dec,
    /// Replaces the padding.
    Pad(Bytes),
    /// Panics in the state machine.
    Panic,
    /// A command that cannot be deserialized, because postcard does not support skipped fields.
    Unreadable {
        #[serde(skip_serializing_if = "Option::is_none")]
        left_out: Option<u8>,
    },
}

impl Probe {
    /// Delays all commands until [`Probe::release`].
    pub(crate) fn hold(&self) {
        self.gate.0.lock().unwrap().commands = true;
    }

    /// Delays all queries until [`Probe::release`].
    pub(crate) fn hold_queries(&self) {
        self.gate.0.lock().unwrap().queries = true;
    }

    pub(crate) fn release(&self) {
        *self.gate.0.lock().unwrap() = Held::default();
        self.gate.1.notify_all();
    }

    fn pass(&self, is_held: impl Fn(&Held) -> bool) {
        let held = self.gate.0.lock().unwrap();
        drop(self.gate.1.wait_while(held, |held| is_held(held)).unwrap());
    }
}

impl StateMachine for Counter {
    type Command = Command;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn never_blocks(&self) -> bool {
        self.never_blocks
    }

    fn apply(&mut self, context: &Context, command: Command) -> u64 {
        self.probe.pass(|held| held.commands);
        let mut seen = self.probe.seen.lock().unwrap();
        seen.thread = std::thread::current().name().map(str::to_owned);
        seen.contexts.push((context.index, context.time));
        match command {
            Command::Inc => self.value += 1,
            Command::Dec => {
                seen.decs += 1;
                self.value -= 1;
            }
            Command::Pad(padding) => self.padding = padding.into(),
            Command::Unreadable { .. } => panic!("it cannot be read"),
            Command::Panic => {
                drop(seen);
                panic!("the machine was told to");
            }
        }
        seen.value = self.value;
        self.value + u64::from(self.probe.lies.load(Ordering::SeqCst))
    }

    fn query(&self, (): ()) -> u64 {
        self.probe.pass(|held| held.queries);
        self.value
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(Image(self.value, self.padding.clone()))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut value = [0; 8];
        image.read_exact(&mut value)?;
        self.value = u64::from_le_bytes(value);
        self.padding.clear();
        image.read_to_end(&mut self.padding)?;
        let mut seen = self.probe.seen.lock().unwrap();
        seen.value = self.value;
        seen.restores += 1;
        Ok(())
    }
}

struct Image(u64, Vec<u8>);

impl SnapshotView for Image {
    fn write_to(&self, image: &mut dyn io::Write) -> io::Result<()> {
        image.write_all(&self.0.to_le_bytes())?;
        image.write_all(&self.1)
    }
}

/// A storage with faults. `fails` makes writes fail, and `forgets` hides the log from reads.
/// `writes` and `reads` can make these operations hang.
pub(crate) struct Flaky {
    inner: MemoryStorage,
    pub(crate) fails: AtomicBool,
    pub(crate) forgets: AtomicBool,
    pub(crate) writes: Hang,
    pub(crate) reads: Hang,
}

/// Lets the operations of a storage pass, or holds them from [`Hang::hold`] to [`Hang::release`].
#[derive(Default)]
pub(crate) struct Hang(Mutex<HangState>);

#[derive(Default)]
struct HangState {
    holds: bool,
    waiting: Vec<Waker>,
}

impl Hang {
    pub(crate) fn hold(&self) {
        self.0.lock().unwrap().holds = true;
    }

    pub(crate) fn release(&self) {
        let waiting = {
            let mut state = self.0.lock().unwrap();
            state.holds = false;
            std::mem::take(&mut state.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// The number of operations that are being held.
    pub(crate) fn waiting(&self) -> usize {
        self.0.lock().unwrap().waiting.len()
    }

    async fn pass(&self) {
        poll_fn(|cx| {
            let mut state = self.0.lock().unwrap();
            if !state.holds {
                return Poll::Ready(());
            }
            if !state.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                state.waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

#[async_trait]
impl Storage for Flaky {
    async fn load(&self) -> Result<Restored, StorageError> {
        self.inner.load().await
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        self.writes.pass().await;
        if self.fails.load(Ordering::SeqCst) {
            return Err(StorageError::Io {
                action: "sync",
                path: "wal/7".into(),
                source: io::Error::other("the disk is gone"),
            });
        }
        self.inner.write(write).await
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.reads.pass().await;
        if self.forgets.load(Ordering::SeqCst) {
            return Ok(None);
        }
        self.inner.read(first, last, bytes_max).await
    }

    fn log_bytes(&self) -> u64 {
        self.inner.log_bytes()
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        self.inner.create_snapshot(meta)
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.inner.open_snapshot()
    }
}

/// A running replica.
pub(crate) struct Replica {
    pub(crate) raft: Raft<Counter>,
    pub(crate) storage: Arc<Flaky>,
    pub(crate) probe: Arc<Probe>,
}

impl Replica {
    /// Releases all operations that a test holds.
    fn release(&self) {
        self.probe.release();
        self.storage.writes.release();
        self.storage.reads.release();
    }
}

pub(crate) struct Cluster {
    pub(crate) runtime: Arc<dyn Runtime>,
    clock: Arc<Ahead>,
    /// The election timeout of the node that was started last.
    election_timeout: Duration,
    pub(crate) network: MemoryNetwork,
    pub(crate) replicas: BTreeMap<NodeId, Replica>,
    change: fn(&mut Options),
    /// Whether the machines that start from now on declare that they never block.
    pub(crate) never_blocks: bool,
}

impl Cluster {
    /// Starts a cluster of `count` voters.
    pub(crate) fn new(count: u64, runtime: Arc<dyn Runtime>) -> Cluster {
        Cluster::with(count, runtime, |_| ())
    }

    /// Starts a cluster of `count` voters, after `change` has adjusted the options of each.
    pub(crate) fn with(count: u64, runtime: Arc<dyn Runtime>, change: fn(&mut Options)) -> Cluster {
        let clock = Arc::new(Ahead::new(runtime));
        let runtime = Arc::clone(&clock) as Arc<dyn Runtime>;
        let options = MemoryOptions { seed: 7, ..MemoryOptions::default() };
        let network = MemoryNetwork::new(Arc::clone(&runtime), options);
        let mut cluster = Cluster {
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
        (self.change)(&mut options);
        self.election_timeout = options.core.election_timeout;
        let fails = AtomicBool::new(false);
        let forgets = AtomicBool::new(false);
        let writes = Hang::default();
        let reads = Hang::default();
        let storage = Arc::new(Flaky { inner: storage, fails, forgets, writes, reads });
        let probe = Arc::new(Probe::default());
        let machine =
            Counter { never_blocks: self.never_blocks, ..Counter::with(Arc::clone(&probe)) };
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
    pub(crate) fn crash(&mut self, id: NodeId) -> MemoryStorage {
        let replica = self.replicas.remove(&id).expect("it runs");
        let storage = replica.storage.inner.reopen();
        replica.release();
        self.block_on(replica.raft.shutdown());
        storage
    }

    pub(crate) fn restart(&mut self, id: NodeId, storage: MemoryStorage) {
        self.start(id, storage);
    }

    /// Starts a node with an empty configuration and this incarnation. The other nodes do not know
    /// this node yet.
    pub(crate) fn start_empty(&mut self, id: NodeId, incarnation: u64) {
        let incarnation = Incarnation(incarnation);
        self.start(id, MemoryStorage::of_incarnation(incarnation, Configuration::default()));
    }

    /// Runs `work` in its own task. The receiver gets the result.
    pub(crate) fn in_background<T: Send + 'static>(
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

    /// Crashes and restarts all replicas. Commands that are proposed during the call fail, because
    /// the disks of the crashed replicas refuse all writes.
    pub(crate) fn crash_and_restart_all(&mut self) {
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

    pub(crate) fn raft(&self, id: NodeId) -> &Raft<Counter> {
        &self.replicas[&id].raft
    }

    pub(crate) fn status(&self, id: NodeId) -> Status {
        self.raft(id).status()
    }

    pub(crate) fn seen(&self, id: NodeId) -> Seen {
        self.replicas[&id].probe.seen.lock().unwrap().clone()
    }

    pub(crate) fn client(&self) -> Client<Counter> {
        self.patient_client(HANG_GUARD)
    }

    /// Returns a client with this deadline for each operation.
    pub(crate) fn patient_client(&self, deadline: Duration) -> Client<Counter> {
        let mut options = ClientOptions::default();
        options.deadline = deadline;
        Client::new(self.network.connector(), Arc::clone(&self.runtime), options)
    }

    pub(crate) fn set_faults(&self, faults: Faults) {
        self.network.set_faults(faults);
    }

    /// Waits until all nodes in `ids` agree on a leader among them, and returns this leader.
    pub(crate) fn leader_of(&self, ids: &[NodeId]) -> NodeId {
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

    /// Like [`Cluster::leader_of`], but never puts the clock ahead, which could cause an election.
    pub(crate) fn successor_among(&self, ids: &[NodeId]) -> NodeId {
        self.eventually("a successor", || {
            ids.iter().any(|id| self.status(*id).role == Role::Leader)
        });
        self.leader_of(ids)
    }

    pub(crate) fn leader(&self) -> NodeId {
        let ids: Vec<NodeId> = self.replicas.keys().copied().collect();
        self.leader_of(&ids)
    }

    pub(crate) fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.replicas.keys().copied().filter(|other| *other != id).collect()
    }

    /// Waits until every running replica has this value.
    pub(crate) fn all_show(&self, value: u64) {
        for id in self.replicas.keys() {
            self.eventually("the value", || self.seen(*id).value == value);
        }
    }

    /// Waits until `done` returns true. A test that would hang fails after [`HANG_GUARD`].
    pub(crate) fn eventually(&self, what: &str, mut done: impl FnMut() -> bool) {
        let began = self.clock.real().now();
        while !done() {
            let statuses: Vec<Status> = self.replicas.values().map(|r| r.raft.status()).collect();
            let late = self.clock.real().now().saturating_sub(began) > HANG_GUARD;
            assert!(!late, "no {what} in time: {statuses:#?}");
            self.pause(STEP);
        }
    }

    /// Waits for `future`. A test that would hang fails after [`HANG_GUARD`].
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let guard = self.clock.real().sleep(HANG_GUARD);
        let future = std::pin::pin!(future);
        match block_on(select(future, guard)) {
            Either::Left((value, _)) => value,
            Either::Right(_) => panic!("no answer in time"),
        }
    }

    /// Waits for `future`, and puts the clock ahead by one heartbeat interval every few
    /// milliseconds.
    pub(crate) fn as_time_flies<T>(&self, future: impl Future<Output = T>) -> T {
        self.clock.in_steps_of(HEARTBEAT_INTERVAL, future)
    }

    /// Waits until node `id` knows no leader. A leader without a quorum steps down and reaches this
    /// state, too.
    pub(crate) fn loses_its_leader(&self, id: NodeId) {
        self.as_time_flies(async {
            while self.status(id).leader.is_some() {
                self.runtime.sleep(STEP).await;
            }
        });
    }

    /// Puts the clock of all replicas ahead.
    pub(crate) fn put_ahead(&self, by: Duration) {
        self.clock.put_ahead(by);
    }

    pub(crate) fn pause(&self, duration: Duration) {
        block_on(self.runtime.sleep(duration));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.replicas.values().for_each(Replica::release);
        if !std::thread::panicking() {
            self.stop_all();
        }
    }
}
