//! Starts and stops one replica on a host.
//!
//! A [`Replica`] is the host's handle for an ordinary [`Raft`] node, and hides the type of its state machine.
//! The handle exists before the node has started and after it has stopped, so the host can report why a
//! replica is not running. The node's storage, transport, connector and runtime are all backed by the host's
//! shared [`Parts`].

use std::any::type_name;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use raft_core::{EntryId, LogIndex, Member, NodeId};

use crate::host::client::connector::Hosts;
use crate::host::groups::events::{self, Listener, ReplicaEvent};
use crate::host::groups::record::Stored;
use crate::host::lanes::Lanes;
use crate::host::log::SharedLog;
use crate::host::server::routes::Routes;
use crate::host::sleep::driver::OnHost;
use crate::host::sleep::link::{HostLink, HostParts};
use crate::host::status::health::{self, Health, Warning};
use crate::host::{GroupError, GroupId, GroupStatus, Probe};
use crate::panics::{catch, describe};
use crate::replica::backups::Backups;
use crate::replica::driver;
use crate::replica::machine::Machine;
use crate::replica::raft::database::last_in;
use crate::replica::raft::{AnyRaft, Starting};
use crate::runtime::{Job, within};
use crate::start::restart::{await_source, other_nodes};
use crate::storage::StorageError;
use crate::storage::backup::OpenSource;
use crate::storage::fs::FileSystem;
use crate::storage::group::SharedStorage;
use crate::sync::{OnDrop, Permit, Permits, Watch, Watcher, lock};
use crate::{
    Identity, Incarnation, Options, Raft, Runtime, ServeError, StateMachine, Status, Storage,
    with_causes,
};

/// The delay before the host retries a failed start. A start fails, for example, if the disk is full, or if
/// the replica's data is damaged and no other voter can send it again.
const START_AGAIN: Duration = Duration::from_secs(5);

const NO_SOURCE: &str = "no other voter that answers has the data; start the other hosts of the group, \
                         or restore a backup under a new id";

/// The components that a host shares among its replicas.
pub(crate) struct Parts {
    pub(crate) identity: Identity,
    pub(crate) address: String,
    pub(crate) log: Arc<SharedLog>,
    /// A semaphore that limits how many replicas start concurrently. A replica holds one permit while it
    /// starts.
    pub(crate) starting: Arc<Permits>,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) lanes: Lanes,
    pub(crate) routes: Arc<Routes>,
    pub(crate) hosts: Arc<Hosts>,
    pub(crate) machines: BTreeMap<&'static str, Factory>,
    pub(crate) options: GroupOptions,
    pub(crate) listener: Option<Listener>,
    pub(crate) probe: Option<Arc<dyn Probe>>,
}

pub(crate) type GroupOptions = Arc<dyn Fn(GroupId) -> Options + Send + Sync>;

/// A function that creates the state machine of a group. There is one for each registered type.
pub(crate) type Factory = Arc<dyn Fn(GroupId) -> Box<dyn Machine> + Send + Sync>;

impl Parts {
    pub(crate) fn lane(&self, group: GroupId) -> &Arc<dyn Runtime> {
        self.lanes.runtime_of(group)
    }

    pub(crate) async fn tell(&self, group: GroupId, event: ReplicaEvent) -> Result<(), GroupError> {
        events::tell(self.listener.as_ref(), &**self.lane(group), group, event).await
    }

    pub(crate) fn member(&self, incarnation: Incarnation) -> Member {
        Member::of_incarnation(self.identity.node, incarnation, &self.address)
    }
}

pub(crate) struct Replica {
    pub(crate) group: GroupId,
    pub(crate) stored: Stored,
    /// A random number that changes each time the host starts this replica.
    pub(crate) run: u64,
    age: Age,
    state: Mutex<State>,
    progress: Arc<Watch<Progress>>,
    host: Arc<HostParts>,
}

/// Whether a replica's data might come from an old copy of the host's directory.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Age {
    /// This process has created the replica with a new incarnation. So the replica cannot have forgotten
    /// anything, and needs no [`Options::verify_start`].
    New,
    /// The replica has run, or may have run, in an earlier process.
    Stored,
}

/// Whether running replicas on other hosts count this replica as a voter, and so may need its vote for a
/// majority. If they do, this host reports that it is ready only once this replica is healthy and has caught
/// up. The order of the variants matters: see [`Replica::raise_need`].
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// The host has just started, and the other hosts have not answered yet.
    Unknown,
    /// No running replica on another host needs this replica's vote.
    None,
    /// Other replicas need this replica's vote. This replica has caught up once it has the entry at this
    /// index.
    UpTo(LogIndex),
}

struct State {
    /// The node, once it has started. It stays here after it has stopped, so that its last status can be read.
    raft: Option<AnyRaft>,
    /// Why the replica is not running, or `None` while it is running.
    problem: Option<String>,
    need: Need,
    /// Set if this replica is the only voter in its own configuration, while another host leads the same
    /// group without this replica. The value is that host's id.
    other_leader: Option<NodeId>,
    /// The time of the latest `Change::Join` for this replica. A client sends that request before it adds the
    /// replica to the group.
    joined_at: Option<Duration>,
    /// Serves backup requests while the replica is not running.
    backups: Option<Arc<Backups>>,
}

#[derive(Copy, Clone, Default)]
struct Progress {
    /// Whether the first attempt to start has ended.
    is_tried: bool,
    /// Whether an attempt to start has failed because the replica's data was damaged and no other voter could
    /// send that data again.
    lacked_source: bool,
    must_stop: bool,
    has_ended: bool,
}

impl Replica {
    /// Starts the replica from its stored data, in the background.
    pub(crate) fn start(
        parts: &Arc<Parts>,
        group: GroupId,
        stored: Stored,
        need: Need,
        age: Age,
    ) -> Arc<Replica> {
        let problem = Some("it is starting".to_owned());
        let replica = Arc::new(Replica {
            group,
            stored,
            run: parts.lane(group).random(),
            age,
            state: Mutex::new(State {
                raft: None,
                problem,
                need,
                other_leader: None,
                joined_at: None,
                backups: None,
            }),
            progress: Arc::default(),
            host: Arc::clone(&parts.routes.host),
        });
        if let Some(make) = parts.machines.get(&*replica.stored.machine) {
            let ending = Arc::clone(&replica);
            let end = OnDrop(move || ending.reach(|it| it.has_ended = true));
            let task = start(Arc::clone(make), Arc::clone(parts), Arc::clone(&replica), end);
            parts.lane(group).spawn("replica", task.boxed());
        } else {
            replica.cannot_start("this program does not have its machine".to_owned());
            replica.reach(|it| it.has_ended = true);
        }
        replica
    }

    /// Completes when the first attempt to start has ended.
    pub(crate) fn tried(&self) -> impl Future<Output = ()> + use<> {
        self.until(|it| it.is_tried || it.has_ended)
    }

    /// Initiates the replica's shutdown, even if the returned future is never polled. The future completes
    /// when the replica has stopped.
    pub(crate) fn stop(&self) -> impl Future<Output = ()> + use<> {
        self.reach(|it| it.must_stop = true);
        if let Some(AnyRaft { raft, .. }) = &lock(&self.state).raft {
            raft.begin_shutdown();
        }
        self.until(|it| it.has_ended)
    }

    /// Lets the replica look for its leader without waiting for a turn, because an operation on the group is
    /// waiting for a leader.
    pub(crate) fn mark_awaited(&self) {
        if let Some(AnyRaft { raft, .. }) = &lock(&self.state).raft {
            raft.mark_awaited();
        }
    }

    pub(crate) fn mark_joined(&self, now: Duration) {
        lock(&self.state).joined_at = Some(now);
    }

    pub(crate) fn joined_at(&self) -> Option<Duration> {
        lock(&self.state).joined_at
    }

    /// Raises the replica's [`Need`] to at least `need`. Other hosts report their commit indexes as
    /// `Need::UpTo`, and the replica must catch up to the highest one.
    pub(crate) fn raise_need(&self, need: Need) {
        let mut state = lock(&self.state);
        state.need = state.need.max(need);
    }

    /// Records whether an examination has found that other replicas need this one. Unlike `raise_need`, this
    /// method may also lower the [`Need`], because an examination has asked all hosts and not just one.
    /// `Need::Unknown` stays as it is, because only the surveys that the host runs at startup are allowed to
    /// replace that value.
    pub(crate) fn set_needed(&self, is_needed: bool) {
        let mut state = lock(&self.state);
        state.need = match state.need {
            Need::Unknown => Need::Unknown,
            Need::None | Need::UpTo(_) if !is_needed => Need::None,
            Need::None | Need::UpTo(_) => state.need.max(Need::UpTo(LogIndex::ZERO)),
        };
    }

    pub(crate) fn other_leader(&self) -> Option<NodeId> {
        lock(&self.state).other_leader
    }

    pub(crate) fn set_other_leader(&self, host: Option<NodeId>) {
        lock(&self.state).other_leader = host;
    }

    pub(crate) fn runs(&self) -> bool {
        lock(&self.state).problem.is_none()
    }

    /// Returns whether the replica has an empty log and is waiting for other nodes. A running replica is
    /// waiting if its `Status::waits_for` is set. A replica that is not running is waiting if it cannot start
    /// until another voter replaces its damaged data.
    pub(crate) fn waits_without_data(&self, log: &SharedLog) -> bool {
        if !self.runs() && self.progress.read(|it| it.lacked_source) {
            return log.end_of(self.group).is_some_and(|(last, _)| last == EntryId::ZERO);
        }
        let mut waits = false;
        self.look(&mut |it, _| waits = it.waits_for.is_some() && it.last == EntryId::ZERO);
        waits
    }

    /// Returns the handler that serves backup requests while the replica is not running.
    pub(crate) fn backups(&self, parts: &Parts) -> Result<Arc<Backups>, GroupError> {
        let group = self.group;
        let log = Arc::downgrade(&parts.log);
        let options = catch("the function for the options", || (parts.options)(group));
        let options = options.map_err(GroupError::Refused)?;
        let export =
            move || log.upgrade().ok_or(StorageError::Stopped)?.storage(group)?.export_stopped();
        let new = || Arc::new(Backups::of_source(Some(Arc::new(export) as OpenSource), &options));
        Ok(Arc::clone(lock(&self.state).backups.get_or_insert_with(new)))
    }

    /// Updates `progress`, and wakes the tasks waiting in [`Replica::until`].
    fn reach(&self, change: fn(&mut Progress)) {
        self.progress.change(|progress| {
            change(progress);
            true
        });
    }

    fn until(&self, is_reached: fn(&Progress) -> bool) -> BoxFuture<'static, ()> {
        Watcher::new(&self.progress).until(is_reached).map(drop).boxed()
    }

    pub(crate) fn raft<M: StateMachine>(&self) -> Result<Raft<M>, GroupError> {
        let found = lock(&self.state).raft.as_ref().map(AnyRaft::downcast);
        let other =
            || GroupError::other_machine(self.group, &self.stored.machine, type_name::<M>());
        found.ok_or_else(|| self.not_running())?.ok_or_else(other)
    }

    pub(crate) fn not_running(&self) -> GroupError {
        let group = self.group;
        let host = self.stored.identity.node;
        let state = lock(&self.state);
        let problem = state.problem.as_deref().unwrap_or("it is stopping");
        GroupError::Unavailable(format!("group {group} does not run on host {host}: {problem}"))
    }

    pub(crate) fn status(&self) -> GroupStatus {
        let state = lock(&self.state);
        let mut status = GroupStatus {
            id: self.group,
            machine: self.stored.machine.clone(),
            leader: None,
            configuration: Default::default(),
            asleep: state.raft.is_some() && self.host.is_asleep(self.group),
            problem: state.problem.clone(),
            warning: None,
            is_voter: false,
            origin: self.stored.origin,
            first: self.stored.first.clone(),
            run: self.run,
            term: Default::default(),
            last: Default::default(),
            commit: Default::default(),
        };
        let mut copy = |it: &Status| {
            status.leader = it.leader.filter(|_| it.running);
            status.configuration.clone_from(&it.configuration);
            let waits_for = it.waits_for.as_ref().map(|text| format!("it waits for {text}"));
            let stops = (!it.running).then(|| "it is stopping".to_owned());
            status.problem = status.problem.take().or(stops).or(waits_for);
            status.warning = self.judge(it, &state).warning.map(|warning| warning.describe(it));
            status.is_voter = health::is_voter(it);
            status.term = it.term;
            status.last = it.last;
            status.commit = it.commit;
        };
        if let Some(AnyRaft { raft, .. }) = &state.raft {
            raft.read_status(&mut copy);
        }
        status
    }

    /// Like [`Replica::status`]. If the replica has not started, reads its configuration and its last entry
    /// from the shared log.
    pub(crate) fn status_or_stored(&self, log: &SharedLog) -> GroupStatus {
        let status = self.status();
        let is_blank = status.problem.is_some() && status.configuration.members().is_empty();
        match is_blank.then(|| log.end_of(self.group)).flatten() {
            Some((last, configuration)) => GroupStatus { last, configuration, ..status },
            None => status,
        }
    }

    fn judge(&self, status: &Status, state: &State) -> Health {
        let health = Health::of(status, state.need, |it| self.host.contacts.session(it).is_open);
        match state.other_leader.map(Warning::OtherLeader) {
            None => health,
            warning => Health { warning, is_suspect: true, ..health },
        }
    }

    /// Returns the health of the replica. If the replica has ever started, also calls `read` with the
    /// replica's status, and a flag that tells whether the replica is asleep.
    pub(crate) fn look(&self, read: &mut dyn FnMut(&Status, bool)) -> Health {
        let state = lock(&self.state);
        let mut health = Health::of_stopped(state.need);
        if let Some(AnyRaft { raft, .. }) = &state.raft {
            let is_asleep = self.host.is_asleep(self.group);
            raft.read_status(&mut |status| {
                read(status, is_asleep);
                if state.problem.is_none() {
                    health = self.judge(status, &state);
                }
            });
        }
        health
    }

    fn cannot_start(&self, problem: String) {
        let mut state = lock(&self.state);
        if state.problem.as_ref() != Some(&problem) {
            tracing::error!(group = %self.group, problem, "cannot start a replica");
        }
        state.problem = Some(problem);
        drop(state);
        self.reach(|it| it.is_tried = true);
    }
}

/// Keeps trying to start the replica until a start succeeds or the replica is told to stop. A replica that
/// later stops by itself is not started again, because its disk or its state machine has failed. The guard
/// `end` marks the replica as ended when it is dropped. That happens when the started replica stops, or when
/// this function returns without having started it.
async fn start(make: Factory, parts: Arc<Parts>, replica: Arc<Replica>, end: impl Send + 'static) {
    let group = replica.group;
    let stop = || replica.until(|it| it.must_stop);
    let started = loop {
        let Either::Right((permit, _)) = select(stop(), parts.starting.acquire()).await else {
            return;
        };
        // The future of `launch` is large, so it is boxed. Otherwise it would be part of this function's
        // future, and would take memory even while the replica waits for a permit above. When a host starts,
        // all its replicas wait there at once.
        let launched = launch(Arc::clone(&make), &parts, &replica, permit.ok()).boxed();
        match AssertUnwindSafe(launched).catch_unwind().await {
            Ok(Ok(started)) => break started,
            Ok(Err(problem)) => replica.cannot_start(problem),
            Err(panic) => replica.cannot_start(describe("its machine", &panic)),
        }
        if within(&**parts.lane(group), START_AGAIN, stop()).await.is_some() {
            return;
        }
    };
    let raft = started.raft.clone();
    if let Some(probe) = &parts.probe {
        let raft = raft.clone();
        probe.started(group, Box::new(move |read| raft.read_status(read)));
    }
    {
        let mut state = lock(&replica.state);
        state.raft = Some(started);
        state.problem = None;
    }
    replica.reach(|it| it.is_tried = true);
    // If `Replica::stop` was called during the start, `state.raft` was still `None`, so that call could not
    // shut the node down. Do it here instead.
    if replica.progress.read(|it| it.must_stop) {
        raft.begin_shutdown();
    }
    // The replica keeps running even if the application's listener panics.
    let _ = parts.tell(group, ReplicaEvent::Started).await;
    raft.on_stop(move |reason| {
        let lane = Arc::clone(parts.lane(group));
        let clean_up = async move {
            if let Some(probe) = &parts.probe {
                probe.stopped(group, &reason);
            }
            lock(&replica.state).problem = Some(reason.to_string());
            // Normally the driver calls `Transport::shutdown`, which removes the group from the host's
            // routing table. Remove the group here too, because a driver that has panicked never makes that
            // call.
            parts.routes.remove(group);
            drop(end);
        };
        // This callback runs while the driver is being dropped, possibly during a panic, so the cleanup runs
        // in a new task.
        lane.spawn("replica", clean_up.boxed());
    });
}

/// Makes one attempt to start the replica: opens and verifies its data, repairs the data if necessary, and
/// starts the node. `permit` comes from the semaphore [`Parts::starting`].
async fn launch(
    make: Factory,
    parts: &Parts,
    replica: &Replica,
    mut permit: Option<Permit>,
) -> Result<AnyRaft, String> {
    let group = replica.group;
    let identity = replica.stored.identity;
    let runtime = Arc::clone(parts.lane(group));
    let connector = parts.hosts.of_group(group);
    let log = Arc::clone(&parts.log);
    let options = Arc::clone(&parts.options);
    let open = move || {
        let storage = log.storage(group)?;
        let mut machine = make(group);
        machine.share_process();
        let database = machine.commits().then(|| last_in(&mut *machine, &storage.state_folder()));
        let damage = storage.verify(database.transpose()?)?;
        Ok::<_, StorageError>((storage, damage, machine, options(group)))
    };
    let opened = Job::OpenStorage.run(&*runtime, open).await;
    let opened = opened.map_err(|_| "the function for its machine or its options has panicked")?;
    let started = async {
        let (storage, damage, machine, mut options) = opened?;
        options.verify_start &= replica.age == Age::Stored;
        if let Some(damage) = damage {
            // Release the permit, so that another replica can start. The search for a voter that can send the
            // damaged data again may take seconds.
            permit = None;
            let wanted = (identity, damage.last, &damage.error);
            let found = match other_nodes(identity, &damage.members, &*connector) {
                Ok(others) => await_source(&others, wanted, &*connector, &*runtime).await.is_ok(),
                Err(_) => false,
            };
            if !found {
                replica.reach(|it| it.lacked_source = true);
                return Err(damage.error.with_advice(NO_SOURCE).into());
            }
            storage.repair(damage).await?;
        }
        let storage: Arc<dyn Storage> = Arc::new(storage);
        let storage = match &parts.probe {
            Some(probe) => probe.storage(group, identity.incarnation, storage),
            None => storage,
        };
        let link = HostLink::new(group, Arc::clone(&parts.routes.host));
        let transport = parts.routes.transport_of(Arc::clone(&link));
        let worker = parts.lanes.next_worker();
        let mut starting =
            Starting::on_worker(options, &*machine, &runtime, worker, Some(OnHost::new(link)))?;
        let parts = driver::Parts { storage, transport, connector: Some(connector), runtime };
        starting.launch(machine, parts).await?;
        Ok(starting.replica)
    };
    started.await.map_err(|error: ServeError| with_causes(&error))
}
