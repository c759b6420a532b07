//! Hosts on the simulator's network and disks, and their faults. `HOST_SEEDS` sets the seeds of a test, and
//! `HOST_TRACE` prints the faults. This module is for the tests of this workspace.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::Random;
use crate::disk::{Disk, Operation};
use crate::event::{Crash, Event, Listener, Site};
use crate::executor::{Executor, ProcessId, Step, WORLD};
use crate::network::{Conditions, Network};
use crate::runtime::{Clock, ProcessRuntime, WorkTime};
use async_trait::async_trait;
use futures::FutureExt;
use futures::future::{Either, select};
use raft_rsm::host::{GroupId, GroupStatus, Host, HostClient, HostOptions};
use raft_rsm::raft_core::Lease;
use raft_rsm::transport::{BindError, Connector};
use raft_rsm::{ClientOptions, ClusterId, Identity, NodeId, Ports, Runtime, Transport};

pub const FAULTS_END: Duration = Duration::from_secs(15);

const FAULTS: [&str; 11] = [
    "crash",
    "crash of all",
    "crash in a write",
    "pause",
    "isolation",
    "one-way link",
    "closed connection",
    "bad network",
    "stuck disk",
    "full disk",
    "failed sync",
];

/// A host calls other hosts as the client with this number plus its id.
const HOST_CLIENT: u64 = 1000;

pub type AddMachines = Box<dyn Fn(HostOptions) -> HostOptions + Send + Sync>;

pub type Counts = BTreeMap<&'static str, u64>;

pub struct World {
    pub ids: Vec<NodeId>,
    pub loses_a_disk: bool,
    add_machines: AddMachines,
    executor: Executor,
    network: Network,
    random: Random,
    disks: BTreeMap<NodeId, Disk>,
    lives: Mutex<BTreeMap<NodeId, Life>>,
    counts: Mutex<Counts>,
}

#[derive(Clone)]
struct Life {
    process: ProcessId,
    /// `None` until the start has succeeded.
    host: Arc<Mutex<Option<Host>>>,
}

struct Deaf;

impl Listener for Deaf {
    fn event(&self, _: Duration, _: Event) {}
}

struct HostPorts(Arc<dyn Transport>, Arc<dyn Connector>);

#[async_trait]
impl Ports for HostPorts {
    fn connector(&self, _: Option<ClusterId>) -> Arc<dyn Connector> {
        Arc::clone(&self.1)
    }

    async fn listen(&self, _: Identity) -> Result<Arc<dyn Transport>, BindError> {
        Ok(Arc::clone(&self.0))
    }
}

impl World {
    /// Runs `story` on new hosts. Returns how often each kind of event has happened, or the first panic.
    pub fn run<F: Future<Output = ()> + Send + 'static>(
        seed: u64,
        add_machines: AddMachines,
        story: impl FnOnce(Arc<World>) -> F,
    ) -> Result<Counts, String> {
        let mut random = Random::new(seed);
        let executor = Executor::new(random.fork("executor"));
        let ids: Vec<_> = (1..=random.within(3..6)).map(NodeId).collect();
        let world = Arc::new(World {
            network: Network::new(executor.clone(), random.fork("network"), Arc::new(Deaf)),
            disks: ids
                .iter()
                .map(|id| (*id, Disk::new(random.fork(&format!("disk {id}")))))
                .collect(),
            loses_a_disk: random.chance(0.5),
            executor: executor.clone(),
            ids,
            random,
            add_machines,
            lives: Mutex::default(),
            counts: Mutex::default(),
        });
        world.ids.iter().for_each(|id| world.start(*id));
        let (done, mut is_done) = futures::channel::oneshot::channel();
        executor.spawn(
            WORLD,
            "story",
            story(Arc::clone(&world)).map(|()| _ = done.send(())).boxed(),
        );
        let result = loop {
            match executor.step() {
                Step::Panicked { message, .. } => break Err(message),
                _ if is_done.try_recv() == Ok(Some(())) => {
                    break Ok(lock(&world.counts).clone());
                }
                Step::Ran { .. } | Step::Time if executor.now() < 30 * FAULTS_END => {}
                Step::Ran { .. } | Step::Time | Step::Idle | Step::Livelock => {
                    break Err("the run hangs".to_owned());
                }
            }
            for (id, disk) in &world.disks {
                disk.was_cut().into_iter().for_each(|crash| world.crash(*id, crash));
            }
        };
        executor.clear();
        world.network.clear();
        result
    }

    fn start(&self, id: NodeId) {
        let (process, disk) = (self.executor.process(), self.disks[&id].clone());
        let (fs, executor) = (disk.mount(), self.executor.clone());
        let runtime = self.runtime(
            process,
            &format!("{process:?}"),
            Arc::new(move |name| disk.work_time(executor.now(), name)),
        );
        let list: Vec<_> = self.ids.iter().map(|id| format!("{id}=host{id}:1")).collect();
        let options = HostOptions::new(ClusterId(1), &list.join(",").parse().unwrap(), id, "/")
            .options(|group, options| {
                (options.snapshot_log_bytes, options.snapshot_chunk_bytes) = (500, 256);
                options.core.limits.kept_entries_max = 2;
                options.core.lease = (group.0 >= 2).then_some(Lease { clock_drift_ppm: 1000 });
            });
        let options = (self.add_machines)(options);
        let connector = self.network.connector_to(HOST_CLIENT + id.0, &self.ids);
        let ports = HostPorts(self.network.transport(id, process), connector);
        let life = Life { process, host: Arc::default() };
        lock(&self.lives).insert(id, life.clone());
        let serve = async move {
            let started = options.serve_on(fs, &ports, runtime).await;
            *lock(&life.host) = started.ok();
        };
        self.executor.spawn(process, "start", serve.boxed());
    }

    fn crash(&self, id: NodeId, crash: Crash) {
        let Some(life) = lock(&self.lives).remove(&id) else { return };
        self.disks[&id].end_life(crash);
        self.network.end_life(id, crash);
        self.executor.kill(life.process);
    }

    /// Lets up to three faults overlap at a time, and ends all of them.
    pub async fn faults(&self) {
        let mut random = self.random("faults");
        // An early loss hits the creation of the groups.
        let until = *random.choose(&[Duration::from_millis(100), FAULTS_END]);
        let mut loss_at =
            Some(random.duration(&(Duration::ZERO..until))).filter(|_| self.loses_a_disk);
        self.pause(&mut random, 60).await;
        while self.now() < FAULTS_END {
            if loss_at.take_if(|at| *at <= self.now()).is_some() {
                let id = *random.choose(&self.ids);
                self.trace(format_args!("lost disk: host {id}"));
                self.count("lost disk");
                self.crash(id, Crash::PowerLost);
                self.disks[&id].wipe();
                self.start(id);
            }
            let mut restarts = Vec::new();
            for _ in 0..=random.index(3) {
                restarts.extend(self.fault(&mut random));
                self.pause(&mut random, 800).await;
            }
            self.heal(&restarts);
            self.pause(&mut random, 2500).await;
        }
    }

    /// Begins a fault. Returns the host if it needs a restart afterwards.
    fn fault(&self, random: &mut Random) -> Option<NodeId> {
        let (kind, id, other) =
            (*random.choose(&FAULTS), *random.choose(&self.ids), *random.choose(&self.ids));
        let (crash, disk) = (*random.choose(&[Crash::Killed, Crash::PowerLost]), &self.disks[&id]);
        self.trace(format_args!("{kind}: host {id}"));
        self.count(kind);
        match kind {
            "crash" => self.crash(id, crash),
            "crash of all" => self.ids.iter().for_each(|id| self.crash(*id, crash)),
            "crash in a write" => disk.cut_within_work(random.index(60).try_into().unwrap(), crash),
            "pause" => _ = self.life(id).map(|life| self.executor.pause(life.process)),
            "isolation" => [Site::Node(id), Site::Client(HOST_CLIENT + id.0)]
                .into_iter()
                .for_each(|it| self.network.isolate(it)),
            "one-way link" => self.network.cut(Site::Node(id), Site::Node(other)),
            "closed connection" => self.network.close_connection(Site::Node(id), Site::Node(other)),
            "bad network" => {
                self.network.set_conditions(Conditions::unreliable().with_long_reordering())
            }
            "stuck disk" => disk.set_stuck_until(Some(self.now() + Duration::from_secs(2))),
            "full disk" => disk.set_full(true),
            _ => disk.fail_next(Operation::Sync, 1, ErrorKind::Other),
        }
        ["failed sync", "crash in a write"].contains(&kind).then_some(id)
    }

    fn heal(&self, restarts: &[NodeId]) {
        self.trace(format_args!("the faults end"));
        self.network.heal();
        self.network.set_conditions(Conditions::reliable());
        for (id, disk) in &self.disks {
            disk.heal();
            if restarts.contains(id) || self.host(*id).is_none() {
                self.crash(*id, Crash::Killed);
                disk.end_life(Crash::Killed);
            }
            match self.life(*id) {
                Some(life) => _ = self.executor.resume(life.process),
                None => self.start(*id),
            }
        }
    }

    fn life(&self, id: NodeId) -> Option<Life> {
        lock(&self.lives).get(&id).cloned()
    }

    pub fn host(&self, id: NodeId) -> Option<Host> {
        lock(&self.life(id)?.host).clone()
    }

    pub fn replicas(&self, group: GroupId) -> BTreeMap<NodeId, GroupStatus> {
        let of = |id| Some((id, self.host(id)?.groups().into_iter().find(|it| it.id == group)?));
        self.ids.iter().copied().filter_map(of).collect()
    }

    /// Checks which hosts have a replica of the group, and that no other host has files of it.
    pub fn assert_only_on(&self, group: GroupId, hosts: &[NodeId]) {
        assert_eq!(
            Vec::from_iter(self.replicas(group).into_keys()),
            hosts,
            "replicas of group {group}"
        );
        let has_files = |id: &NodeId| {
            self.disks[id].files().iter().any(|it| it.starts_with(format!("/groups/{group}")))
        };
        let other = self.ids.iter().find(|id| !hosts.contains(id) && has_files(id));
        assert_eq!(other, None, "files of group {group}");
    }

    pub fn client(&self, number: u64) -> HostClient {
        self.client_with(number, Duration::from_secs(1))
    }

    pub fn patient_client(&self) -> HostClient {
        self.client_with(HOST_CLIENT, Duration::from_secs(90))
    }

    fn client_with(&self, number: u64, deadline: Duration) -> HostClient {
        let mut options = ClientOptions::default();
        (options.deadline, options.call_timeout) = (deadline, Duration::from_millis(300));
        let runtime = self.client_runtime(&format!("client {number}"));
        HostClient::new(self.network.connector_to(number, &self.ids), runtime, options)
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

    pub async fn pause(&self, random: &mut Random, millis_max: u64) {
        self.sleep(random.duration(&(Duration::ZERO..Duration::from_millis(millis_max)))).await;
    }

    /// Drops `work` after a random time, as the crash of its caller would.
    pub async fn briefly<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut random = self.random(&self.executor.steps().to_string());
        let millis_max = *random.choose(&[40, 3000, 3000]);
        match select(pin!(work), pin!(self.pause(&mut random, millis_max))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    pub async fn until(&self, group: GroupId, what: &str, condition: impl Fn() -> bool) {
        let ends_at = self.now() + Duration::from_secs(15);
        while !condition() {
            assert!(self.now() < ends_at, "group {group} lacks {what}: {:?}", self.replicas(group));
            self.sleep(Duration::from_millis(50)).await;
        }
    }

    pub fn count(&self, kind: &'static str) {
        *lock(&self.counts).entry(kind).or_default() += 1;
    }

    pub fn trace(&self, line: std::fmt::Arguments<'_>) {
        if std::env::var_os("HOST_TRACE").is_some() {
            println!("{:?} {line}", self.now());
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs all seeds. Panics if one fails, or if no run has counted some fault or some kind of `work`.
pub fn run_seeds(work: &[&'static str], run: impl Fn(u64) -> Result<Counts, String>) {
    let seeds = std::env::var("HOST_SEEDS").unwrap_or_else(|_| "0..24".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let (mut counts, mut failed) = (BTreeMap::<_, u64>::new(), Vec::new());
    let seeds = first.parse().unwrap()..end.parse().unwrap();
    for seed in seeds.clone() {
        match run(seed) {
            Ok(run) => run.into_iter().for_each(|(kind, n)| *counts.entry(kind).or_default() += n),
            Err(problem) => failed.push(format!("seed {seed}: {problem}")),
        }
    }
    println!("{counts:?}");
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    for kind in
        FAULTS.iter().chain(&["lost disk"]).chain(work).filter(|_| seeds.end - seeds.start >= 24)
    {
        assert!(counts.contains_key(kind), "no run had: {kind}");
    }
}
