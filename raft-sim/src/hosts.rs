//! Runs real hosts on the simulator's network and disks. This module is for the tests of this workspace.
//!
//! A test provides a *story*: an async function that plays the clients and the operators, and injects faults.
//! A *machine* is a state machine. The environment variable `HOST_SEEDS` sets the seeds of a test, for
//! example `0..100`, and `HOST_TRACE` prints the events.
//!
//! | file | job |
//! |---|---|
//! | this file | starts and crashes the hosts of a [`World`], and gives out clients |
//! | `seeds.rs` | draws the settings, and runs ranges of seeds |
//! | `faults.rs` | injects and ends the faults |
//! | `losses.rs` | the faults that destroy data |
//! | `watch.rs`, `ports.rs` | check the safety of Raft in each group |
//! | `liveness.rs` | checks that groups recover without requests |
//! | `story.rs`, `chain.rs` | the clients, the operators and the machine of `raft-sim hosts` |
//! | `story/departure.rs` | checks that a planned departure fails no read, and leaves no command in doubt |
//! | `story/ordered.rs` | checks the order of ordered sessions |
//! | `story/starts.rs` | checks the first stale read of a restarted replica |
//! | `story/operations.rs`, `story/space.rs` | check that the procedures of the manual do what they promise |
//! | `story/mishaps.rs` | the same with second operators, used ids, returning machines and hidden damage |
//! | `story/rollout.rs` | checks that a replica with a changed machine answers nothing |
//! | `story/overload.rs` | checks that an overloaded group makes progress, and recovers |
//! | `ballast.rs` | the machine of the many further groups |
//! | `shrink.rs` | looks for a smaller run that fails in the same way |
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod ballast;
mod chain;
mod faults;
mod liveness;
mod losses;
mod ports;
mod seeds;
mod shrink;
mod story;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use raft_rsm::host::{GroupId, GroupStatus, Host, HostClient, HostOptions};
use raft_rsm::raft_core::Lease;
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::transport::Packet;
use raft_rsm::{ClientOptions, ClusterId, NodeId, Runtime, with_causes};

use self::ports::{Dialer, Directory, HostPorts};
#[cfg(feature = "cli")]
pub(crate) use self::seeds::sweep;
pub use self::seeds::{Setup, run_seeds};
pub use self::shrink::shrink;
pub use self::story::run_groups;
use self::watch::{HostProbe, Watch};
use crate::Random;
use crate::disk::{Disk, Image};
use crate::event::{Crash, Event, Listener};
use crate::executor::{Executor, ProcessId, Step, WORLD};
use crate::expected_errors::{is_damage_of_rows, is_planned_panic};
use crate::names::{START_TASK, TaskKind, WorkKind};
use crate::network::Network;
use crate::runtime::{Clock, ProcessRuntime, WorkTime};
use crate::sync::lock;

/// The group id in the packets that concern two hosts and not one group: beats, promises and withdrawal
/// notices.
pub const BEATS: GroupId = GroupId(u64::MAX);

/// The message of a panic that a test deliberately causes in a state machine. Any other panic is a violation.
pub const PLANNED_PANIC: &str = "a planned panic";

/// The simulated network treats a host that calls another host as a client. The number of this client is this
/// constant plus the id of the calling host.
const HOST_CLIENT: u64 = 1000;

const CLUSTER: ClusterId = ClusterId(1);

/// A run that has not ended after this much virtual time fails, because it hangs.
const RUN_MAX: Duration = Duration::from_mins(15);

/// Registers the state machines in the options of a host. It is called at each start of the host.
pub type AddMachines = Box<dyn Fn(HostOptions, &World, NodeId) -> HostOptions + Send + Sync>;
/// How often each kind of event has happened, by the name of the kind.
pub type Counts = BTreeMap<&'static str, u64>;

/// The hosts of one run, with their network, their disks and the state of the faults.
pub struct World {
    pub ids: Vec<NodeId>,
    pub network: Network,
    pub disks: BTreeMap<NodeId, Disk>,
    setup: Setup,
    add_machines: AddMachines,
    executor: Executor,
    random: Random,
    watch: Arc<Watch>,
    /// The file system that stores the backups. No fault affects it.
    backups: Arc<dyn FileSystem>,
    /// The current process of each host. A host that has crashed has no entry.
    lives: Mutex<BTreeMap<NodeId, Life>>,
    /// Whether a starting host can be chosen at random to run the old program, which offers only version 1 of
    /// its state machines.
    allows_old_versions: AtomicBool,
    /// The hosts that need a restart when the current faults end.
    restarts: Mutex<BTreeSet<NodeId>>,
    /// The hosts that have the option `verify_start`, unless they are in `copied`.
    verifying: Mutex<BTreeSet<NodeId>>,
    /// The hosts whose latest old copy is one of single files, which they must notice by themselves.
    copied: Mutex<BTreeSet<NodeId>>,
    /// The hosts in `verifying` that no longer need `verify_start`. For each of these hosts, [`World::check`]
    /// has succeeded since the host started from its old copy.
    verified: Mutex<BTreeSet<NodeId>>,
    /// The hosts that have lost data while healing was turned off. The checks accept that these hosts lack
    /// replicas, because only an operator can bring the replicas back, by placing the groups again.
    lost_replicas: Mutex<BTreeSet<NodeId>>,
    /// The hosts that have lost data at some time.
    victims: Mutex<BTreeSet<NodeId>>,
    /// The only host that is currently allowed to lose data: see `losses.rs`.
    unreliable: Mutex<Option<NodeId>>,
    /// The limits on disk capacity, in bytes, that stay in effect after [`World::heal`].
    capacities: Mutex<BTreeMap<NodeId, u64>>,
    /// The host that starts with a wrong cluster id.
    mistyped: Mutex<Option<NodeId>>,
    directory: Arc<Mutex<Directory>>,
    /// The number of faults drawn so far, including those that [`Setup::keep`] has skipped.
    drawn_faults: AtomicUsize,
    /// The old copy of a disk that [`World::roll_back`] restores.
    copy: Mutex<Option<Image>>,
    /// The time at which all stuck disks and hanging state machines work again.
    stuck_until: Mutex<Duration>,
}

/// One process of a host, from its start to its end.
#[derive(Clone)]
struct Life {
    process: ProcessId,
    ports: HostPorts,
    /// Whether the process offers only version 1 of its machines.
    is_old: bool,
    /// `None` until the start has succeeded.
    host: Arc<Mutex<Option<Host>>>,
    /// The error of a failed start, if an injected fault explains it. Any other failed start is a violation.
    refusal: Arc<Mutex<Option<String>>>,
    /// Until this time, the host's state machines hang and complete no command. State machines that declare
    /// `never_blocks` are not affected.
    machines_hang_until: Arc<Mutex<Duration>>,
}

/// Ignores the events of the network. The checkers get the packets from `ports.rs` instead, with their
/// groups.
struct Deaf;

impl Listener for Deaf {
    fn event(&self, _: Duration, _: Event) {}
}

impl World {
    /// Runs `story` on new hosts. Returns how often each kind of event has happened, or the first violation.
    pub fn run<F: Future<Output = ()> + Send + 'static>(
        setup: Setup,
        add_machines: AddMachines,
        story: impl FnOnce(Arc<World>) -> F,
    ) -> Result<Counts, String> {
        let world = Arc::new(World::new(setup, add_machines));
        let mut random = Random::new(world.setup.seed).fork("destroyed sectors");
        world.disks.values().for_each(|disk| disk.draw_destroyed_sectors(&mut random));
        let result = world.drive(story(Arc::clone(&world)).boxed());
        if let Err(problem) = &result {
            world.watch.end_timeline(problem);
        }
        world.executor.clear();
        world.network.clear();
        world.watch.clear();
        result.map_err(|problem| format!("at {:.3?}: {problem}", world.now()))
    }

    fn new(setup: Setup, add_machines: AddMachines) -> World {
        let random = Random::new(setup.seed);
        let executor = Executor::new(random.fork("executor"));
        let ids: Vec<_> = (1..=setup.hosts).map(NodeId).collect();
        let mut directory = Directory::default();
        directory.addresses.extend(ids.iter().map(|id| (*id, format!("host{id}:1"))));
        World {
            network: Network::new(executor.clone(), random.fork("network"), Arc::new(Deaf)),
            disks: ids
                .iter()
                .map(|id| (*id, Disk::new(random.fork(&format!("disk {id}")))))
                .collect(),
            watch: Arc::new(Watch::new(executor.clone(), &setup)),
            backups: Disk::new(random.fork("backups")).mount(),
            allows_old_versions: setup.upgrades.into(),
            unreliable: Mutex::new(setup.unreliable),
            directory: Arc::new(Mutex::new(directory)),
            ids,
            setup,
            add_machines,
            executor,
            random,
            lives: Mutex::default(),
            restarts: Mutex::default(),
            verifying: Mutex::default(),
            copied: Mutex::default(),
            verified: Mutex::default(),
            lost_replicas: Mutex::default(),
            victims: Mutex::default(),
            mistyped: Mutex::default(),
            capacities: Mutex::default(),
            drawn_faults: AtomicUsize::new(0),
            copy: Mutex::default(),
            stuck_until: Mutex::default(),
        }
    }

    fn drive(&self, story: BoxFuture<'static, ()>) -> Result<Counts, String> {
        self.trace(format_args!("{:?}", self.setup));
        self.ids.iter().for_each(|id| self.start(*id));
        let (done, mut is_done) = futures::channel::oneshot::channel();
        self.executor.spawn(WORLD, "story", story.map(|()| _ = done.send(())).boxed());
        while is_done.try_recv() != Ok(Some(())) {
            match self.executor.step() {
                Step::Time if self.now() < RUN_MAX => continue,
                Step::Ran { name, .. }
                    if matches!(TaskKind::of(&name), TaskKind::Delivery | TaskKind::Beats) =>
                {
                    continue;
                }
                Step::Ran { process, .. } => self.after_step(process),
                Step::Panicked { message, .. }
                    if is_planned_panic(&message) || is_damage_of_rows(&message) => {}
                Step::Panicked { message, .. } => return Err(message),
                Step::Time | Step::Idle | Step::Livelock => return Err("the run hangs".to_owned()),
            }
            lock(&self.watch.violation).take().map_or(Ok(()), Err)?;
        }
        // If the first segment of a shared log is gone, the run has tested the freeing of segments.
        let first = format!("/shared/log/{:020}", 1);
        for disk in self.disks.values() {
            if !disk.files().iter().any(|it| it.to_string_lossy().starts_with(&first)) {
                self.count("logs with freed segments");
            }
        }
        let mut counts = lock(&self.watch.counts).clone();
        counts.extend([
            ("steps", self.executor.steps()),
            ("seconds of virtual time", self.now().as_secs()),
        ]);
        Ok(counts)
    }

    /// Reports the status changes of the host that has just run. Then crashes this host, if a planned crash
    /// has interrupted one of its disk operations.
    fn after_step(&self, process: ProcessId) {
        let found = lock(&self.lives).iter().find(|it| it.1.process == process).map(|it| *it.0);
        let Some(id) = found else { return };
        self.watch.look(id);
        self.disks[&id].was_cut().into_iter().for_each(|crash| self.crash(id, crash));
    }

    /// Starts a host that does not run.
    pub fn start(&self, id: NodeId) {
        let process = self.executor.process();
        let disk = self.disks[&id].clone();
        let fs = disk.mount();
        let executor = self.executor.clone();
        let name = format!("{process:?}");
        let machines_hang_until = Arc::<Mutex<Duration>>::default();
        let until = Arc::clone(&machines_hang_until);
        let work_time = move |name: &str| match WorkKind::of(name) {
            WorkKind::Apply => lock(&until).saturating_sub(executor.now()),
            WorkKind::Disk | WorkKind::Packing => disk.access_time(executor.now()),
            WorkKind::Query | WorkKind::Other => Duration::ZERO,
        };
        let runtime = self.runtime(process, &name, Arc::new(work_time));
        let is_old = self.allows_old_versions.load(Ordering::Relaxed)
            && self.random(&name).fork("version").chance(if self.now().is_zero() {
                0.7
            } else {
                0.2
            });
        let options = (self.add_machines)(self.options(id, is_old), self, id);
        let listed = lock(&self.directory).addresses.clone();
        let connector = self.network.connector_to(HOST_CLIENT + id.0, &self.ids);
        let ports = HostPorts {
            transport: self.network.transport(id, process),
            connector: Dialer::new(connector, &self.directory, Some(listed), self.cluster_of(id)),
            directory: Arc::clone(&self.directory),
            watch: Arc::clone(&self.watch),
            inbox: Arc::default(),
            id,
        };
        let life = Life {
            process,
            ports,
            is_old,
            host: Arc::default(),
            refusal: Arc::default(),
            machines_hang_until,
        };
        lock(&self.lives).insert(id, life.clone());
        let serve = async move {
            let watch = &life.ports.watch;
            match options.serve_on(fs, &life.ports, runtime).await {
                Ok(host) => *lock(&life.host) = Some(host),
                Err(error) if lock(&watch.failing).contains(&id) => {
                    watch.trace(format_args!("host {id}: {error}"));
                    *lock(&life.refusal) = Some(with_causes(&error));
                }
                Err(error) => {
                    watch.violate(format!("host {id} does not start: {}", with_causes(&error)))
                }
            }
        };
        self.executor.spawn(process, START_TASK, serve.boxed());
    }

    fn options(&self, id: NodeId, is_old: bool) -> HostOptions {
        let addresses = lock(&self.directory).addresses.clone();
        let list = Vec::from_iter(addresses.iter().map(|(id, address)| format!("{id}={address}")));
        let Setup {
            seed,
            snapshot_log_bytes: log_bytes,
            batch_delay_max,
            divergence_check_entries,
            ..
        } = self.setup;
        let verifies = lock(&self.verifying).contains(&id) && !lock(&self.copied).contains(&id);
        let options =
            HostOptions::new(self.cluster_of(id), &list.join(",").parse().unwrap(), id, "/");
        // Without healing at some hosts, the seeds also reach `group repair`.
        (if is_old || !self.setup.heals { options.without_healing() } else { options })
            .scale_down(self.setup.segment_bytes, self.setup.turns_max)
            .tail_bytes_max(self.setup.tail_bytes_max)
            .probe(Arc::new(self.probe(id)))
            .options(move |group, options| {
                options.snapshot_log_bytes = log_bytes;
                options.snapshot_chunk_bytes = 256;
                options.core.limits.kept_entries_max = 2;
                options.core.lease = (group.0 >= 2).then_some(Lease { clock_drift_ppm: 1000 });
                options.version_max = if is_old { 1 } else { u32::MAX };
                options.verify_start = verifies;
                options.batch_delay_max = batch_delay_max;
                options.divergence_check_entries = divergence_check_entries;
                story::ordered::draw_options(seed, group, options);
            })
    }

    fn cluster_of(&self, id: NodeId) -> ClusterId {
        if *lock(&self.mistyped) == Some(id) { ClusterId(2) } else { CLUSTER }
    }

    fn probe(&self, host: NodeId) -> HostProbe {
        let watch = Arc::clone(&self.watch);
        let backups = Arc::clone(&self.backups);
        HostProbe { watch, host, disk: self.disks[&host].clone(), backups }
    }

    pub fn crash(&self, id: NodeId, crash: Crash) {
        let Some(life) = lock(&self.lives).remove(&id) else { return };
        lock(&self.directory).end_process(id);
        self.disks[&id].end_life(crash);
        self.network.end_life(id, crash);
        self.executor.kill(life.process);
        self.watch.crashed(id, crash);
    }

    fn restart(&self, id: NodeId, crash: Crash) {
        self.crash(id, crash);
        self.start(id);
    }

    /// Sets a filter for all further packets. `passes` can modify a packet, and returns false to drop it.
    pub fn filter_packets(
        &self,
        passes: impl FnMut(GroupId, &mut Packet) -> bool + Send + 'static,
    ) {
        *lock(&self.watch.filter) = Some(Box::new(passes));
    }

    /// Returns whether the clients, the operators and [`World::faults`] must continue.
    pub fn is_busy(&self) -> bool {
        self.now() < self.setup.busy_for
    }

    fn life(&self, id: NodeId) -> Option<Life> {
        lock(&self.lives).get(&id).cloned()
    }

    pub fn host(&self, id: NodeId) -> Option<Host> {
        lock(&self.life(id)?.host).clone()
    }

    pub fn replicas(&self, group: GroupId) -> BTreeMap<NodeId, GroupStatus> {
        let of = |id| Some((id, self.host(id)?.status_of(group)?));
        self.ids.iter().copied().filter_map(of).collect()
    }

    /// Checks which hosts have a replica of the group, and that no other host has files of it.
    pub fn assert_only_on(&self, group: GroupId, hosts: &[NodeId]) {
        self.is_only_on(group, hosts).unwrap_or_else(|problem| panic!("{problem}"));
    }

    pub fn is_only_on(&self, group: GroupId, hosts: &[NodeId]) -> Result<(), String> {
        let found = Vec::from_iter(self.replicas(group).into_keys());
        if found != hosts {
            return Err(format!(
                "group {group} is on {found:?}, not on {hosts:?}{}",
                self.describe(group)
            ));
        }
        let has_files = |id: &NodeId| {
            self.disks[id].files().iter().any(|it| it.starts_with(format!("/groups/{group}")))
        };
        let other = self.ids.iter().find(|id| !hosts.contains(id) && has_files(id));
        other.map_or(Ok(()), |host| Err(format!("host {host} has files of group {group}")))
    }

    /// Returns a client that gives up on a request after one second.
    pub fn client(&self, number: u64) -> HostClient {
        self.client_with(number, Duration::from_secs(1))
    }

    /// Returns a client that gives up on a request only after 90 seconds.
    pub fn patient_client(&self) -> HostClient {
        self.client_with(HOST_CLIENT, Duration::from_secs(90))
    }

    fn client_with(&self, number: u64, deadline: Duration) -> HostClient {
        self.client_of(&self.ids, number, deadline)
    }

    /// Returns a client whose list has only these hosts.
    pub fn client_of(&self, hosts: &[NodeId], number: u64, deadline: Duration) -> HostClient {
        let mut options = ClientOptions::default();
        options.deadline = deadline;
        options.call_timeout = Duration::from_millis(300);
        let runtime = self.client_runtime(&format!("client {number}"));
        let connector = self.network.connector_to(number, hosts);
        HostClient::new(Dialer::new(connector, &self.directory, None, CLUSTER), runtime, options)
    }

    pub fn client_runtime(&self, name: &str) -> Arc<dyn Runtime> {
        self.runtime(WORLD, name, Arc::new(|_| Duration::ZERO))
    }

    fn runtime(&self, process: ProcessId, name: &str, work_time: WorkTime) -> Arc<dyn Runtime> {
        let mut random = self.random(name);
        let clock = Clock { origin: Duration::ZERO, drift_ppm: *random.choose(&[-1000, 0, 1000]) };
        Arc::new(ProcessRuntime::new(self.executor.clone(), process, clock, random, work_time))
    }

    pub fn random(&self, name: &str) -> Random {
        self.random.fork(name)
    }

    pub fn now(&self) -> Duration {
        self.executor.now()
    }

    pub async fn sleep(&self, time: Duration) {
        self.executor.sleep(time).await;
    }

    /// Sleeps for a random time below `millis_max` milliseconds.
    pub async fn pause(&self, random: &mut Random, millis_max: u64) {
        self.sleep(random.duration(&(Duration::ZERO..Duration::from_millis(millis_max)))).await;
    }

    /// Runs `work`, but drops it after a random time, as a crash of its caller would. Returns `None` if
    /// `work` has not completed by then.
    pub async fn briefly<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut random = self.random_now();
        let millis_max = *random.choose(&[40, 3000, 3000]);
        match select(pin!(work), pin!(self.pause(&mut random, millis_max))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    /// Returns a generator that depends on the seed and on the number of the executor's current step.
    fn random_now(&self) -> Random {
        self.random(&self.executor.steps().to_string())
    }

    pub fn count(&self, kind: &'static str) {
        self.watch.count(kind);
    }

    fn trace(&self, line: std::fmt::Arguments<'_>) {
        self.watch.trace(line);
    }
}
