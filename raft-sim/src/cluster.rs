//! A [`Cluster`] contains the real nodes of a run, on simulated disks, clocks and network. It
//! starts, crashes, pauses and stops them.
//!
//! - `api.rs`: the public methods. Most other code does not know the type of the state machine, so that
//!   it is compiled only once.
//! - `program.rs`, `handles.rs`: the operations that need this type, behind trait objects.
//! - `start.rs`, `attempt.rs`: how a node starts on its disk.
//! - `changes.rs`: reports the changes in the status of a node.
//! - `founding.rs`: how the nodes get their first data directories.
//! - `operator.rs`: wipes the disk of a node, and records whether the operator requested a
//!   leadership transfer.
//! - `rot.rs`: flips bits on the disks of nodes that start again.
//! - `upgrades.rs`: chooses the version of the program at each start of a node.
//! - `databases.rs`: decides whether the state of a node is in a database.
//! - `own_storage.rs`: decides whether a node uses a user-defined storage (`minimal_storage.rs`).
//! - `priorities.rs`: draws priorities, and checks that the leadership follows them.
//! - `witness.rs`: tells the witness from the full nodes.
//! - `node_tasks.rs`: tasks of the service in the process of each node.
//! - `controls.rs`: starts the tasks of a scenario, and makes the nodes refuse their snapshots.
//! - `ports.rs`: the transport and the connector of a node.
//! - `foreign.rs`: nodes of other clusters, and nodes that run on a copy of a disk. `choice.rs`
//!   checks that clients are not misled by them.
//! - `respondents.rs`: watches a node that starts from an old copy of its disk.
//! - `own_process.rs`: proposals and reads without the network, made by a service that runs in the
//!   same process as the node.

mod api;
mod attempt;
pub(crate) mod changes;
mod choice;
mod controls;
mod databases;
mod foreign;
mod founding;
mod handles;
mod minimal_storage;
mod node_tasks;
mod operator;
mod own_process;
mod own_storage;
mod ports;
mod priorities;
mod program;
mod respondents;
mod rot;
mod start;
mod upgrades;
pub(crate) mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;
use raft_rsm::raft_core::{Configuration, Incarnation, NodeId, Role};
use raft_rsm::{ClientOptions, Options, Raft, Runtime, Status, StopReason};

pub use self::api::Cluster;
use self::changes::Seen;
use self::databases::Databases;
pub(crate) use self::founding::FirstStart;
use self::founding::Foundings;
pub(crate) use self::handles::{AnyClient, AnyReplica, Items};
use self::node_tasks::NodeTask;
use self::operator::Lost;
pub(crate) use self::own_process::Deduplication;
use self::ports::Ports;
use self::priorities::Priorities;
pub(crate) use self::program::Program;
use self::rot::Rot;
use self::start::Start;
use self::upgrades::Versions;
use crate::disk::Disk;
use crate::event::{Crash, Event, Listener};
use crate::executor::{Executor, ProcessId, Sleep, WORLD};
use crate::model::machine::AnyMachine;
use crate::names::{START_TASK, TaskKind, WorkKind};
use crate::network::Network;
use crate::observed::{Ledger, ObservedMachine, RowLayout, Told};
use crate::random::Random;
use crate::runtime::{Clock, ProcessRuntime, WorkTime};

/// The settings of one simulated node.
#[derive(Clone, Debug)]
pub struct NodeSetup {
    /// The options that the node is started with.
    pub options: Options,
    /// See [`raft_rsm::storage::FileStorageOptions::segment_bytes`].
    pub segment_bytes: u64,
    /// See [`raft_rsm::storage::FileStorageOptions::preallocate_bytes`].
    pub preallocate_bytes: u64,
    /// The node's clock.
    pub clock: Clock,
    /// How long the state machine takes to apply one batch of commands. Each time is drawn from
    /// this range. The times are virtual times, so the drift of the node's clock does not change
    /// them.
    ///
    /// A state machine can declare that it [never blocks](raft_rsm::StateMachine::never_blocks), which lets
    /// the node apply commands in the node's own task. Such commands take no virtual time. The simulator
    /// honours the declaration only if this range ends at 1 ms or less, and then only at half of the node's
    /// starts.
    pub apply_time: Range<Duration>,
    /// Whether the node is a spare one: it starts without a configuration and waits to be added as
    /// a member.
    pub is_spare: bool,
}

impl NodeSetup {
    /// Returns the default options of `raft-rsm`, with small log files and a clock without drift.
    #[must_use]
    pub fn new(id: NodeId) -> NodeSetup {
        NodeSetup {
            options: Options::new(id),
            segment_bytes: 64 * 1024,
            preallocate_bytes: 32 * 1024,
            clock: Clock::TRUE,
            apply_time: Duration::ZERO..Duration::from_micros(100),
            is_spare: false,
        }
    }
}

/// The handle of a running node, whose state machine is observed.
pub type Replica<M> = Raft<ObservedMachine<M>>;

/// A [`Cluster`] without the type of its state machine. Methods that both have are documented there.
#[derive(Clone)]
pub(crate) struct AnyCluster {
    shared: Arc<Shared>,
}

struct Shared {
    executor: Executor,
    network: Network,
    listener: Arc<dyn Listener>,
    program: Arc<dyn Program>,
    random: Random,
    ledger: Arc<Ledger>,
    /// Whether all nodes refuse their snapshots, as an injected fault.
    refuses_snapshots: Arc<AtomicBool>,
    real_refusal: OnceLock<String>,
    /// The ids under which the nodes of a second founding have run, until the real nodes are back.
    founded_again: Mutex<BTreeSet<NodeId>>,
    liveness_problem: OnceLock<String>,
    /// The greatest version of the state machine that a node has reported as being in force.
    in_force: AtomicU32,
    /// The first version that a node has reported as being in force.
    first_version: OnceLock<u32>,
    bits_rot: AtomicBool,
    databases: OnceLock<Databases>,
    rows: OnceLock<RowLayout>,
    has_own_storages: AtomicBool,
    /// The virtual time, in seconds, by which the nodes have released the snapshots that operators requested.
    /// [`AnyCluster::requested_snapshots_end`] waits until then.
    snapshot_kept_until_seconds: AtomicU64,
    foundings: Mutex<Foundings>,
    ports: Mutex<Ports>,
    priorities: Mutex<Priorities>,
    node_tasks: Mutex<Vec<NodeTask>>,
    nodes: Mutex<BTreeMap<NodeId, Node>>,
}

struct Node {
    setup: NodeSetup,
    disk: Disk,
    /// See [`AnyCluster::stall_applier`].
    applier_stalls_until: Arc<Mutex<Duration>>,
    /// Whether a replica has run on the node's disk, so that the checkers know its log.
    has_data: bool,
    /// How the node starts on an empty disk after it has lost its old one. `None`: the node has
    /// never lost its disk.
    lost: Option<Lost>,
    /// Whether the node has lost its disk, and has not regained its role since.
    awaits_readmission: bool,
    /// The incarnation, which identifies the node's data directory. `None` until the node has
    /// opened that directory.
    incarnation: Option<Incarnation>,
    lives: u64,
    rot: Rot,
    versions: Versions,
    /// If set, the node runs this program instead of the cluster's.
    program: Option<Arc<dyn Program>>,
    life: Option<Life>,
}

/// One life of a node: its process, from the start until it stops or crashes.
struct Life {
    process: ProcessId,
    ready: Option<Ready>,
    /// The handles of a node whose start waits, and the sender of [`AnyCluster::await_launch`].
    waiting: Option<(Ready, oneshot::Sender<()>)>,
    seen: Seen,
    /// The configuration that was last reported to the listener.
    configuration: Configuration,
    /// Whether the operator has asked the node to transfer its leadership or to shut down.
    is_to_hand_over: bool,
    /// A planned crash: the number of steps that the node's process may still take, and the kind of
    /// crash.
    dies_after: Option<(u32, Crash)>,
    /// Why the start of the node failed, if it did.
    failed: Option<String>,
}

/// The handles of a node that has started.
pub(crate) struct Ready {
    replica: Arc<AnyReplica>,
    machine: Arc<Mutex<dyn AnyMachine>>,
}

impl AnyCluster {
    pub(crate) fn new(
        executor: Executor,
        network: Network,
        listener: Arc<dyn Listener>,
        program: Arc<dyn Program>,
        random: Random,
        setups: Vec<NodeSetup>,
    ) -> AnyCluster {
        let nodes = setups.into_iter().map(|setup| {
            let id = setup.options.core.id;
            let disk = Disk::new(random.fork(&format!("disk {id}")));
            let node = Node {
                setup,
                disk,
                applier_stalls_until: Arc::default(),
                has_data: false,
                lost: None,
                awaits_readmission: false,
                incarnation: None,
                lives: 0,
                rot: Rot::default(),
                versions: Versions::default(),
                program: None,
                life: None,
            };
            (id, node)
        });
        let nodes = Mutex::new(nodes.collect());
        network.identify_commands(program.command_digest());
        let ledger = Arc::default();
        let in_force = AtomicU32::new(0);
        let bits_rot = AtomicBool::new(false);
        let shared = Shared {
            refuses_snapshots: Arc::default(),
            liveness_problem: OnceLock::new(),
            real_refusal: OnceLock::new(),
            founded_again: Mutex::default(),
            executor,
            network,
            listener,
            program,
            random,
            ledger,
            in_force,
            first_version: OnceLock::new(),
            bits_rot,
            databases: OnceLock::new(),
            rows: OnceLock::new(),
            has_own_storages: AtomicBool::new(false),
            snapshot_kept_until_seconds: AtomicU64::new(0),
            foundings: Mutex::default(),
            ports: Mutex::default(),
            priorities: Mutex::default(),
            node_tasks: Mutex::default(),
            nodes,
        };
        AnyCluster { shared: Arc::new(shared) }
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.nodes().keys().copied().collect()
    }

    pub(crate) fn running(&self) -> Vec<NodeId> {
        let nodes = self.nodes();
        nodes.iter().filter(|(_, node)| node.life.is_some()).map(|(id, _)| *id).collect()
    }

    pub(crate) fn program(&self) -> &Arc<dyn Program> {
        &self.shared.program
    }

    /// Gives a node its own program, whose state machine must have the type of the cluster's.
    pub(crate) fn set_program(&self, id: NodeId, program: Arc<dyn Program>) {
        self.nodes().entry(id).and_modify(|node| node.program = Some(program));
    }

    pub(crate) fn network(&self) -> &Network {
        &self.shared.network
    }

    pub(crate) fn executor(&self) -> &Executor {
        &self.shared.executor
    }

    pub(crate) fn sleep(&self, duration: Duration) -> Sleep {
        self.shared.executor.sleep(duration)
    }

    pub(crate) fn now(&self) -> Duration {
        self.shared.executor.now()
    }

    pub(crate) fn disk(&self, id: NodeId) -> Disk {
        self.nodes()[&id].disk.clone()
    }

    pub(crate) fn replica(&self, id: NodeId) -> Option<Arc<AnyReplica>> {
        let nodes = self.nodes();
        let ready = nodes.get(&id)?.life.as_ref()?.ready.as_ref()?;
        Some(Arc::clone(&ready.replica))
    }

    pub(crate) fn status(&self, id: NodeId) -> Option<Status> {
        self.replica(id).map(|replica| replica.status())
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        let statuses = self.running().into_iter().filter_map(|id| self.status(id));
        let leaders = statuses.filter(|status| status.role == Role::Leader);
        leaders.max_by_key(|status| status.term).map(|status| status.id)
    }

    /// Like [`Cluster::told`], but with serialized commands, and with the version of the state
    /// machine that was in force at each entry.
    pub(crate) fn log(&self) -> Vec<(u32, Told<Bytes>)> {
        self.shared.ledger.log()
    }

    pub(crate) fn machine_counts(&self) -> Vec<(String, u64)> {
        let mut counts = self.shared.ledger.counts();
        counts
            .extend(self.shared.databases.get().map(|databases| (databases.name().to_owned(), 1)));
        if self.ids().into_iter().any(|id| self.has_own_storage(id)) {
            counts.push((own_storage::COUNTED_AS.to_owned(), 1));
        }
        counts
    }

    pub(crate) fn told_differently(&self) -> Option<String> {
        self.shared.ledger.difference()
    }

    pub(crate) fn client(&self, number: u64, options: ClientOptions) -> Box<dyn AnyClient> {
        self.program().client(self, number, options)
    }

    pub(crate) fn world_runtime(&self, number: u64) -> Arc<dyn Runtime> {
        let random = self.shared.random.fork(&format!("client {number}"));
        let executor = self.shared.executor.clone();
        let work_time = Arc::new(|_: &str| Duration::ZERO);
        Arc::new(ProcessRuntime::new(executor, WORLD, Clock::TRUE, random, work_time))
    }

    pub(crate) fn all_allow(&self, is_allowed: &dyn Fn(&Options) -> bool) -> bool {
        self.nodes().values().all(|node| is_allowed(&node.setup.options))
    }

    pub(crate) fn set_up(&self, id: NodeId, change: impl FnOnce(&mut NodeSetup)) {
        if let Some(node) = self.nodes().get_mut(&id) {
            change(&mut node.setup);
        }
    }

    pub(crate) fn start_all(&self) {
        self.ids().into_iter().for_each(|id| self.start(id));
    }

    pub(crate) fn start(&self, id: NodeId) {
        let shared = &self.shared;
        self.draw_priority(id);
        let first_start = self.first_start();
        let is_id_known = self.cluster_id().is_some();
        let mut nodes = self.nodes();
        let Some(node) = nodes.get_mut(&id).filter(|node| node.life.is_none()) else { return };
        node.lives += 1;
        let process = shared.executor.process();
        let random = shared.random.fork(&format!("node {id} life {}", node.lives));
        let work_time = work_time(&shared.executor, node, random.fork("work"));
        let in_force = shared.in_force.load(Ordering::Relaxed);
        let is_faulty = self.has_database_commits() && random.fork("migration").chance(0.3);
        node.install(&mut random.fork("program"), in_force, shared.program.version(), is_faulty);
        let runtime: Arc<dyn Runtime> = Arc::new(ProcessRuntime::new(
            shared.executor.clone(),
            process,
            node.setup.clock,
            random,
            work_time,
        ));
        node.life = Some(Life {
            process,
            ready: None,
            waiting: None,
            seen: Seen::default(),
            configuration: Configuration::default(),
            is_to_hand_over: false,
            dies_after: None,
            failed: None,
        });
        let joins = node.setup.is_spare || matches!(node.lost, Some(Lost::Noticed));
        let has_cluster_id = match first_start {
            FirstStart::Prepared | FirstStart::Automatic => is_id_known,
            FirstStart::Explicit { .. } if !is_id_known => false,
            FirstStart::Explicit { .. } if joins => {
                shared.random.fork(&format!("cluster id {id} {}", node.lives)).chance(0.3)
            }
            FirstStart::Explicit { has_id } => has_id,
        };
        let start = Start {
            id,
            setup: node.setup.clone(),
            has_data: node.has_data,
            program: Arc::clone(node.program.as_ref().unwrap_or(&shared.program)),
            joins,
            has_cluster_id,
            incarnation: match node.lost {
                Some(Lost::Unnoticed(incarnation)) => Some(incarnation),
                Some(Lost::Noticed) | None => None,
            },
            disk: node.disk.clone(),
            fs: node.disk.mount(),
            process,
            runtime,
        };
        drop(nodes);
        let cluster = self.clone();
        let task = async move {
            if let Err(reason) = Arc::new(start).run(&cluster).await {
                cluster.with_life(id, process, |life| life.failed = Some(reason));
            }
        };
        shared.executor.spawn(process, START_TASK, task.boxed());
    }

    /// Makes `ready` the handles of the node as soon as its replica runs. The result completes then.
    fn await_launch(&self, id: NodeId, process: ProcessId, ready: Ready) -> oneshot::Receiver<()> {
        let (sender, launched) = oneshot::channel();
        let earlier = self.with_life(id, process, |life| life.waiting.replace((ready, sender)));
        drop(earlier);
        if self.listening(id).is_some() {
            self.launched(id, process);
        }
        launched
    }

    /// Called when a replica starts its transport. That precedes the replica's first step, so the checkers see
    /// all changes of its status.
    fn launched(&self, id: NodeId, process: ProcessId) {
        let launched = self.with_life(id, process, |life| {
            let (ready, sender) = life.waiting.take()?;
            life.ready = Some(ready);
            Some(sender)
        });
        if let Some(sender) = launched.flatten() {
            self.nodes().entry(id).and_modify(|node| node.has_data = true);
            let _ = sender.send(());
            self.start_node_tasks(id);
        }
    }

    /// Calls `change` if the node still runs in `process`.
    fn with_life<T>(
        &self,
        id: NodeId,
        process: ProcessId,
        change: impl FnOnce(&mut Life) -> T,
    ) -> Option<T> {
        self.nodes().get_mut(&id)?.life.as_mut().filter(|life| life.process == process).map(change)
    }

    pub(crate) fn crash(&self, id: NodeId, crash: Crash) {
        if self.end(id, crash) {
            self.emit(Event::Crashed { node: id, crash });
        }
    }

    pub(crate) fn crash_after_steps(&self, id: NodeId, steps: u32, crash: Crash) {
        if let Some(life) = self.nodes().get_mut(&id).and_then(|node| node.life.as_mut()) {
            life.dies_after = Some((steps, crash));
        }
    }

    pub(crate) fn pause(&self, id: NodeId) {
        if self.process(id).is_some_and(|process| self.shared.executor.pause(process)) {
            self.emit(Event::Paused { node: id });
        }
    }

    pub(crate) fn resume(&self, id: NodeId) {
        if self.process(id).is_some_and(|process| self.shared.executor.resume(process)) {
            self.emit(Event::Resumed { node: id });
        }
    }

    pub(crate) async fn stop(&self, id: NodeId) {
        if let Some(replica) = self.replica(id) {
            self.mark_transfer_requested(id);
            replica.shutdown().await;
        }
    }

    /// Reports to the listener what changed at a node in the last step of the executor, and crashes
    /// the node if a planned crash is due. It must be called after each step, with the process that
    /// ran and the kind of its task.
    pub(crate) fn after_step(&self, process: ProcessId, task: TaskKind) {
        if process == WORLD {
            return;
        }
        let mut nodes = self.nodes();
        let found = nodes.iter_mut().find_map(|(id, node)| {
            let life = node.life.as_mut().filter(|life| life.process == process)?;
            Some((*id, &node.disk, life))
        });
        let Some((id, disk, life)) = found else { return };
        if let Some(crash) = disk.was_cut() {
            drop(nodes);
            return self.crash(id, crash);
        }
        if let Some((steps, crash)) = &mut life.dies_after {
            let crash = *crash;
            if *steps == 0 {
                drop(nodes);
                return self.crash(id, crash);
            }
            *steps -= 1;
        }
        if let Some(reason) = life.failed.take() {
            drop(nodes);
            self.emit(Event::NotStarted { node: id, reason });
            self.end(id, Crash::Killed);
            return;
        }
        if task == TaskKind::Service {
            drop(nodes);
            return self.node_task_ran(id);
        }
        // Only the task that starts the node and the node's driver change its status.
        if !matches!(task, TaskKind::Start | TaskKind::Driver) {
            return;
        }
        drop(nodes);
        let Some((replica, is_running)) = self.look(id, process) else { return };
        // When a replica stops, its status first says that it is not running. The reason is only
        // available some steps later.
        if !is_running && let Some(reason) = replica.stopped().now_or_never() {
            let was_asked = reason == StopReason::Shutdown
                || self.is_expected_version_stop(id, &reason)
                || self.is_stop_for_damage(id, &reason);
            self.emit(Event::Stopped { node: id, reason, was_asked });
            self.end(id, Crash::Killed);
        }
    }

    /// Ends the life of a node; returns false if the node was not running. The node is first cut
    /// off from the network and the disk, so that its tasks cannot send or write anything while
    /// they are dropped.
    fn end(&self, id: NodeId, crash: Crash) -> bool {
        let mut nodes = self.nodes();
        let Some(node) = nodes.get_mut(&id) else { return false };
        let Some(life) = node.life.take() else { return false };
        node.rot.end_life(&node.disk, crash);
        drop(nodes);
        self.shared.network.end_life(id, crash);
        self.shared.executor.kill(life.process);
        true
    }

    /// Returns the node that runs in this process.
    pub(crate) fn node_of(&self, process: ProcessId) -> Option<NodeId> {
        self.ids().into_iter().find(|id| self.process(*id) == Some(process))
    }

    fn process(&self, id: NodeId) -> Option<ProcessId> {
        Some(self.nodes().get(&id)?.life.as_ref()?.process)
    }

    pub(crate) fn emit(&self, event: Event) {
        self.shared.listener.event(self.shared.executor.now(), event);
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Node>> {
        self.shared.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a function that gets the name of a piece of blocking work and returns how long it takes. Work
/// named `apply` or `query` calls the state machine, so its duration is drawn from [`NodeSetup::apply_time`].
/// The duration of disk work depends on the disk, and any other work takes no time.
fn work_time(executor: &Executor, node: &Node, random: Random) -> WorkTime {
    let disk = node.disk.clone();
    let now = executor.clone();
    let apply_time = node.setup.apply_time.clone();
    let random = Mutex::new(random);
    let drawn = move || random.lock().unwrap_or_else(PoisonError::into_inner).duration(&apply_time);
    let stalls_until = Arc::clone(&node.applier_stalls_until);
    Arc::new(move |name| match WorkKind::of(name) {
        WorkKind::Apply => {
            let until = *stalls_until.lock().unwrap_or_else(PoisonError::into_inner);
            drawn() + until.saturating_sub(now.now())
        }
        WorkKind::Query => drawn(),
        WorkKind::Disk | WorkKind::Packing => disk.work_time(now.now(), name),
        WorkKind::Other => Duration::ZERO,
    })
}
