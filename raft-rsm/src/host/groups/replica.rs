//! Starts and stops one replica on a host.
//!
//! A [`Replica`] is the host's handle for an ordinary [`Raft`] node, and hides the type of its state machine.
//! The handle exists before the node has started and after it has stopped, so the host can report why a
//! replica is not running. The node's storage, transport, connector and runtime are all backed by the host's
//! shared [`Parts`].

mod launch;

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use raft_core::{EntryId, LogIndex, Member, NodeId};

use crate::host::client::connector::Hosts;
use crate::host::groups::events::{self, Listener, ReplicaEvent};
use crate::host::groups::record::Stored;
use crate::host::lanes::Lanes;
use crate::host::log::SharedLog;
use crate::host::options::Commands;
use crate::host::server::routes::Routes;
use crate::host::sleep::link::HostParts;
use crate::host::status::details::Concern;
use crate::host::status::health::{self, Health, Warning};
use crate::host::{GroupError, GroupId, GroupStatus, Probe};
use crate::panics::catch;
use crate::replica::backups::Backups;
use crate::replica::machine::Machine;
use crate::replica::raft::AnyRaft;
use crate::storage::StorageError;
use crate::storage::backup::OpenSource;
use crate::storage::birth_time::BirthTime;
use crate::storage::fs::FileSystem;
use crate::sync::{Permits, Watch, Watcher, lock};
use crate::{Identity, Incarnation, Options, Raft, Runtime, StateMachine, Status, StopReason};

/// The components that a host shares among its replicas.
pub(crate) struct Parts {
    pub(crate) identity: Identity,
    pub(crate) address: String,
    pub(crate) log: Arc<SharedLog>,
    pub(crate) birth_time: Arc<BirthTime>,
    /// A semaphore that limits how many replicas start concurrently. A replica holds one permit while it
    /// starts.
    pub(crate) starting: Arc<Permits>,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) lanes: Lanes,
    pub(crate) routes: Arc<Routes>,
    pub(crate) hosts: Arc<Hosts>,
    pub(crate) machines: BTreeMap<&'static str, Factory>,
    pub(crate) coordinators: Vec<&'static str>,
    pub(crate) commands: Commands,
    pub(crate) options: GroupOptions,
    /// The problems of `options` that the host has warned of.
    pub(crate) warned: Mutex<BTreeSet<&'static str>>,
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
    pub(crate) age: Age,
    state: Mutex<State>,
    progress: Arc<Watch<Progress>>,
    host: Arc<HostParts>,
}

/// Whether a replica's data might come from an old copy of the host's directory.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Age {
    /// This process has created the replica with a new incarnation, or has seen it catch up. So the replica has
    /// forgotten nothing, and needs no [`Options::verify_start`].
    Current,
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
    /// The kind of `problem`.
    concern: Concern,
    notes: Notes,
    /// The time of the latest `Change::Join` for this replica. A client sends that request before it adds the
    /// replica to the group.
    joined_at: Option<Duration>,
    /// Serves backup requests while the replica is not running.
    backups: Option<Arc<Backups>>,
}

/// The facts about a replica that its own status does not show. The healing task keeps them up to date.
#[derive(Copy, Clone, Default)]
pub(crate) struct Notes {
    /// Set if this replica is the only voter in its own configuration, while another host leads the same
    /// group without this replica. The value is that host's id.
    pub(crate) other_leader: Option<NodeId>,
    /// A [`Warning::SameId`] or a [`Warning::Tombstone`].
    pub(crate) conflict: Option<Warning>,
    pub(crate) damage: Option<DamageSign>,
    /// Whether an examination has found that the replica has all entries of its leader.
    pub(crate) has_caught_up: bool,
    /// Since when the replica has been no voter, although the host is not healing it.
    pub(crate) without_vote_since: Option<Duration>,
    /// Whether `without_vote_since` is longer ago than a move usually takes.
    pub(crate) is_left_over: bool,
}

/// Why the stored data of a replica that has started needs to be verified again.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum DamageSign {
    /// A read has met damage, or the replica has stopped because of its storage.
    Found,
    /// The replica has stopped for a reason that a damaged snapshot or database would explain.
    Possible,
    /// A read has met damage, and the replica has since tried to take a snapshot.
    Prepared,
    /// A read has met damage, but the replica keeps running, because no other voter could repair it.
    Endured,
}

#[derive(Copy, Clone, Default)]
struct Progress {
    /// Whether the first attempt to start has ended.
    is_tried: bool,
    /// Whether an attempt to start has failed because the replica's data was damaged and no other voter could
    /// send that data again.
    lacked_source: bool,
    has_database: bool,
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
                concern: Concern::Waiting,
                notes: Notes::default(),
                joined_at: None,
                backups: None,
            }),
            progress: Arc::default(),
            host: Arc::clone(&parts.routes.host),
        });
        if let Some(make) = parts.machines.get(&*replica.stored.machine) {
            let ending = Arc::clone(&replica);
            let end = DropGuard::new((), move |()| ending.reach(|it| it.has_ended = true));
            let task =
                launch::start(Arc::clone(make), Arc::clone(parts), Arc::clone(&replica), end);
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

    pub(crate) fn need(&self) -> Need {
        lock(&self.state).need
    }

    pub(crate) fn with_notes<T>(&self, work: impl FnOnce(&mut Notes) -> T) -> T {
        work(&mut lock(&self.state).notes)
    }

    /// Returns whether a start has succeeded. The replica may have stopped since.
    pub(crate) fn has_started(&self) -> bool {
        lock(&self.state).raft.is_some()
    }

    /// Asks the replica for a snapshot, and waits for the end of the attempt.
    pub(crate) async fn try_snapshot(&self) {
        let raft = lock(&self.state).raft.as_ref().map(|it| it.raft.clone());
        if let Some(raft) = raft
            && let Err(error) = raft.snapshot().await
        {
            tracing::warn!(group = %self.group, %error, "cannot take a snapshot");
        }
    }

    /// Asks the replica to transfer its leadership, if it leads, and waits for the end of the attempt.
    pub(crate) async fn try_hand_over(&self) {
        let raft = lock(&self.state).raft.as_ref().map(|it| it.raft.clone());
        if let Some(raft) = raft {
            let _ = raft.transfer_leadership(None).await;
        }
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
        GroupError::unavailable(format!("group {group} does not run on host {host}: {problem}"))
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
        let mut health =
            Health::of(status, state.need, |it| self.host.contacts.session(it).is_open);
        let Notes { other_leader, conflict, damage, without_vote_since, is_left_over, .. } =
            state.notes;
        health.is_suspect |= damage.is_some() || without_vote_since.is_some();
        let damaged = (damage == Some(DamageSign::Endured)).then_some(Warning::Damaged);
        let left_over =
            (is_left_over && health.warning == Some(Warning::NoVoter)).then_some(Warning::LeftOver);
        match conflict.or(other_leader.map(Warning::OtherLeader)).or(damaged).or(left_over) {
            None => health,
            warning => Health { warning, is_suspect: true, ..health },
        }
    }

    /// Returns the health of the replica. If the replica has ever started, also calls `read` with the
    /// replica's status, and a flag that tells whether the replica is asleep.
    pub(crate) fn look(&self, read: &mut dyn FnMut(&Status, bool)) -> Health {
        let state = lock(&self.state);
        let mut health = Health::of_stopped(state.need, state.concern);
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

    fn note_stop(&self, reason: &StopReason, log: &SharedLog) {
        let has_database = self.progress.read(|it| it.has_database);
        let sign = match reason {
            StopReason::Storage { .. } => Some(DamageSign::Found),
            StopReason::Unreadable { .. } => Some(DamageSign::Possible),
            StopReason::Machine { .. } => has_database.then_some(DamageSign::Possible),
            StopReason::Shutdown
            | StopReason::Contradicted { .. }
            | StopReason::Dropped
            | StopReason::NotStarted { .. }
            | StopReason::Internal { .. } => None,
        };
        let mut state = lock(&self.state);
        state.problem = Some(reason.to_string());
        state.concern =
            if *reason == StopReason::Shutdown { Concern::Waiting } else { Concern::Stopped };
        state.notes.damage = sign.or(state.notes.damage);
        drop(state);
        if sign == Some(DamageSign::Found) {
            log.report_damage(self.group);
        }
    }

    fn cannot_start(&self, problem: String) {
        let lacks_source = self.progress.read(|it| it.lacked_source);
        let mut state = lock(&self.state);
        if state.problem.as_ref() != Some(&problem) {
            tracing::error!(group = %self.group, %problem, "cannot start a replica");
        }
        state.problem = Some(problem);
        state.concern = if lacks_source { Concern::Damaged } else { Concern::Stopped };
        drop(state);
        self.reach(|it| it.is_tried = true);
    }
}
