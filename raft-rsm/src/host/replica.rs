//! Starts and stops one replica on a host.

use std::any::{Any, type_name};
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use raft_core::Member;

use super::connector::Hosts;
use super::lanes::LANES;
use super::record::Stored;
use super::routes::Routes;
use super::{GroupError, GroupId, GroupStatus, Probe, hash};
use crate::cluster::restart::{await_source, other_nodes};
use crate::panics::describe;
use crate::replica::raft::database::last_in;
use crate::runtime::{blocking, within};
use crate::storage::StorageError;
use crate::storage::fs::FileSystem;
use crate::storage::shared::SharedLog;
use crate::sync::{OnDrop, Permit, Permits, Watch, Watcher, lock};
use crate::{
    Identity, Incarnation, Options, Raft, Runtime, ServeError, StateMachine, Status, Storage,
    with_causes,
};

/// The pause after a start that has failed, for example on a full disk or without a voter for a repair.
const START_AGAIN: Duration = Duration::from_secs(5);

const NO_SOURCE: &str = "no other voter that answers has the data; start the other hosts of the group, \
                         or restore a backup under a new id";

/// The parts of a host that its replicas use.
pub(super) struct Parts {
    pub(super) identity: Identity,
    pub(super) address: String,
    pub(super) log: Arc<SharedLog>,
    /// Limits how many replicas start at the same time.
    pub(super) starting: Arc<Permits>,
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) lanes: [Arc<dyn Runtime>; LANES],
    pub(super) routes: Arc<Routes>,
    pub(super) hosts: Arc<Hosts>,
    pub(super) machines: BTreeMap<&'static str, Factory>,
    pub(super) options: GroupOptions,
    pub(super) probe: Option<Arc<dyn Probe>>,
}

pub(super) type GroupOptions = Arc<dyn Fn(GroupId) -> Options + Send + Sync>;

/// Starts a replica with one type of state machine.
pub(super) type Factory =
    Arc<dyn Fn(Arc<Parts>, Arc<Replica>) -> BoxFuture<'static, ()> + Send + Sync>;

impl Parts {
    pub(super) fn lane(&self, group: GroupId) -> &Arc<dyn Runtime> {
        &self.lanes[usize::from(hash([group.0]).to_le_bytes()[0]) % LANES]
    }

    pub(super) fn member(&self, incarnation: Incarnation) -> Member {
        Member::of_incarnation(self.identity.node, incarnation, &self.address)
    }
}

pub(super) struct Replica {
    pub(super) group: GroupId,
    pub(super) stored: Stored,
    pub(super) run: u64,
    state: Mutex<State>,
    progress: Arc<Watch<Progress>>,
}

struct State {
    /// Stays after the replica has stopped.
    raft: Option<Box<dyn AnyRaft>>,
    problem: Option<String>,
}

#[derive(Copy, Clone, Default)]
struct Progress {
    /// Whether the first attempt to start has ended.
    is_tried: bool,
    must_stop: bool,
    has_ended: bool,
}

trait AnyRaft: Any + Send {
    fn read_status(&self, read: &mut dyn FnMut(&Status));
    fn is_asleep(&self) -> bool;
    fn mark_awaited(&self);
    fn begin_shutdown(&self);
}

impl<M: StateMachine> AnyRaft for Raft<M> {
    fn read_status(&self, read: &mut dyn FnMut(&Status)) {
        Raft::read_status(self, read);
    }

    fn is_asleep(&self) -> bool {
        Raft::is_asleep(self)
    }

    fn mark_awaited(&self) {
        Raft::mark_awaited(self);
    }

    fn begin_shutdown(&self) {
        Raft::begin_shutdown(self);
    }
}

impl Replica {
    /// Begins to start the replica from its stored data.
    pub(super) fn start(parts: &Arc<Parts>, group: GroupId, stored: Stored) -> Arc<Replica> {
        let state = Mutex::new(State { raft: None, problem: Some("it is starting".to_owned()) });
        let (run, progress) = (parts.lane(group).random(), Arc::default());
        let replica = Arc::new(Replica { group, stored, run, state, progress });
        if let Some(start) = parts.machines.get(&*replica.stored.machine) {
            parts.lane(group).spawn("replica", start(Arc::clone(parts), Arc::clone(&replica)));
        } else {
            replica.cannot_start("this program does not have its machine".to_owned());
            replica.reach(|it| it.has_ended = true);
        }
        replica
    }

    /// Completes when the first attempt to start has ended.
    pub(super) fn tried(&self) -> impl Future<Output = ()> + use<> {
        self.until(|it| it.is_tried || it.has_ended)
    }

    /// Begins to stop the replica at once. The future completes when it has stopped.
    pub(super) fn stop(&self) -> impl Future<Output = ()> + use<> {
        self.reach(|it| it.must_stop = true);
        lock(&self.state).raft.iter().for_each(|raft| raft.begin_shutdown());
        self.until(|it| it.has_ended)
    }

    pub(super) fn mark_awaited(&self) {
        lock(&self.state).raft.iter().for_each(|raft| raft.mark_awaited());
    }

    fn reach(&self, change: fn(&mut Progress)) {
        self.progress.change(|progress| {
            change(progress);
            true
        });
    }

    fn until(&self, is_reached: fn(&Progress) -> bool) -> BoxFuture<'static, ()> {
        Watcher::new(&self.progress).until(is_reached).map(drop).boxed()
    }

    pub(super) fn raft<M: StateMachine>(&self) -> Result<Raft<M>, GroupError> {
        let found =
            lock(&self.state).raft.as_deref().map(|it| (it as &dyn Any).downcast_ref().cloned());
        let other =
            || GroupError::other_machine(self.group, &self.stored.machine, type_name::<M>());
        found.ok_or_else(|| self.not_running())?.ok_or_else(other)
    }

    pub(super) fn not_running(&self) -> GroupError {
        let (group, host) = (self.group, self.stored.identity.node);
        let state = lock(&self.state);
        let problem = state.problem.as_deref().unwrap_or("it is stopping");
        GroupError::Unavailable(format!("group {group} does not run on host {host}: {problem}"))
    }

    pub(super) fn status(&self) -> GroupStatus {
        let state = lock(&self.state);
        let mut status = GroupStatus {
            id: self.group,
            machine: self.stored.machine.clone(),
            leader: None,
            configuration: Default::default(),
            asleep: state.raft.as_ref().is_some_and(|raft| raft.is_asleep()),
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
            status.problem = status.problem.take().or(waits_for);
            status.warning = super::status::warning(it).map(str::to_owned);
            status.is_voter = super::status::is_voter(it);
            (status.term, status.last, status.commit) = (it.term, it.last, it.commit);
        };
        state.raft.iter().for_each(|raft| raft.read_status(&mut copy));
        status
    }

    /// Shows `read` the status, if there is one, and whether the replica sleeps. Returns whether it runs.
    pub(super) fn look(&self, read: &mut dyn FnMut(&Status, bool)) -> bool {
        let state = lock(&self.state);
        if let Some(raft) = &state.raft {
            let is_asleep = raft.is_asleep();
            raft.read_status(&mut |status| read(status, is_asleep));
        }
        state.problem.is_none()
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

type Make<M> = Arc<dyn Fn(GroupId) -> M + Send + Sync>;

pub(super) fn factory<M: StateMachine>(make: Make<M>) -> Factory {
    Arc::new(move |parts, replica| {
        let ending = Arc::clone(&replica);
        let end = OnDrop(move || ending.reach(|it| it.has_ended = true));
        start(Arc::clone(&make), parts, replica, end).boxed()
    })
}

/// Tries until the replica runs or must stop. Drops `end` when the replica has stopped. A replica that has
/// stopped by itself is not started again, because its disk or its machine has failed.
async fn start<M: StateMachine>(
    make: Make<M>,
    parts: Arc<Parts>,
    replica: Arc<Replica>,
    end: impl Send + 'static,
) {
    let (group, stop) = (replica.group, || replica.until(|it| it.must_stop));
    let raft = loop {
        let Either::Right((permit, _)) = select(stop(), parts.starting.acquire()).await else {
            return;
        };
        // The future is large, and all replicas of a starting host wait in this task.
        let launched = launch(Arc::clone(&make), &parts, &replica, permit.ok()).boxed();
        match AssertUnwindSafe(launched).catch_unwind().await {
            Ok(Ok(raft)) => break raft,
            Ok(Err(problem)) => replica.cannot_start(problem),
            Err(panic) => replica.cannot_start(describe("its machine", &panic)),
        }
        if within(&**parts.lane(group), START_AGAIN, stop()).await.is_some() {
            return;
        }
    };
    if let Some(probe) = &parts.probe {
        let raft = raft.clone();
        probe.started(group, Box::new(move |read| raft.read_status(read)));
    }
    *lock(&replica.state) = State { raft: Some(Box::new(raft.clone())), problem: None };
    replica.reach(|it| it.is_tried = true);
    if replica.progress.read(|it| it.must_stop) {
        raft.begin_shutdown();
    }
    raft.on_stop(move |reason| {
        let lane = Arc::clone(parts.lane(group));
        let clean_up = async move {
            parts.probe.iter().for_each(|probe| probe.stopped(group, &reason));
            lock(&replica.state).problem = Some(reason.to_string());
            // A driver that has panicked has not shut down its transport.
            parts.routes.remove(group);
            drop(end);
        };
        // The driver is still being dropped, perhaps in a panic.
        lane.spawn("replica", clean_up.boxed());
    });
}

async fn launch<M: StateMachine>(
    make: Make<M>,
    parts: &Parts,
    replica: &Replica,
    mut permit: Option<Permit>,
) -> Result<Raft<M>, String> {
    let (group, identity) = (replica.group, replica.stored.identity);
    let (runtime, connector) = (Arc::clone(parts.lane(group)), parts.hosts.of_group(group));
    let (log, options) = (Arc::clone(&parts.log), Arc::clone(&parts.options));
    let open = move || {
        let (storage, mut machine) = (log.storage(group)?, make(group));
        let has_database = machine.database().map(|it| it.share_process()).is_some();
        let database = has_database.then(|| last_in(&mut machine, &storage.state_folder()));
        let damage = storage.verify(database.transpose()?)?;
        Ok::<_, StorageError>((storage, damage, machine, options(group)))
    };
    let opened = blocking(&*runtime, "open storage", open).await;
    let opened = opened.map_err(|_| "the function for its machine or its options has panicked")?;
    let started = async {
        let (storage, damage, machine, options) = opened?;
        if let Some(damage) = damage {
            // The search can take seconds.
            permit = None;
            let wanted = (identity, damage.last, &damage.error);
            let found = match other_nodes(identity, &damage.members, &*connector) {
                Ok(others) => await_source(&others, wanted, &*connector, &*runtime).await.is_ok(),
                Err(_) => false,
            };
            if !found {
                return Err(damage.error.with_advice(NO_SOURCE).into());
            }
            storage.repair(damage).await?;
        }
        let storage: Arc<dyn Storage> = Arc::new(storage);
        let storage = match &parts.probe {
            Some(probe) => probe.storage(group, identity.incarnation, storage),
            None => storage,
        };
        let transport = parts.routes.of_group(group);
        Ok(Raft::start_with_connector(options, machine, storage, transport, runtime, connector)
            .await?)
    };
    started.await.map_err(|error: ServeError| with_causes(&error))
}
