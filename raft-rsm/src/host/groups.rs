//! Adds and removes the replicas of a host. One change of a group runs at a time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use raft_core::{Configuration, EntryId, Member, NodeId};

use super::events::ReplicaEvent;
use super::healing::Healing;
use super::protocol::{Answer, Change, Outcome, Reservation};
use super::record::{Record, Stored};
use super::replica::{Age, Need, Parts, Replica};
use super::reservations::Reservations;
use super::{GroupError, GroupId, GroupLabel, GroupStatus, check_machine, hash};
use crate::host::log::{ReplicaStorage, SharedLog};
use crate::panics::catch;
use crate::replica::raft::start::check_options;
use crate::runtime::{Job, blocking, within};
use crate::storage::export::EXPORT;
use crate::storage::fs::ReadOnly;
use crate::storage::{Recovery, Restore, StorageError};
use crate::sync::{OnDrop, lock};
use crate::{ClusterId, Identity, Incarnation, Quoted, with_causes};

/// For this time after a reservation or a `Join`, the healing leaves the group to the caller's next step.
const CALLER_RETURNS_WITHIN: Duration = Duration::from_secs(10);

/// The longest wait for the start or the stop of replicas.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// The first pause before the host tries again to remove the files of a deleted replica.
const REMOVE_AGAIN: Duration = Duration::from_millis(10);

/// The most replicas that hand over their leadership at the same time in a shutdown.
const STOPPING_MAX: usize = 1000;

pub(super) struct Groups {
    pub(super) parts: Arc<Parts>,
    pub(super) groups_max: usize,
    pub(super) latest_count: super::status::LatestCount,
    pub(super) healing: Healing,
    slots: Mutex<BTreeMap<GroupId, Slot>>,
    /// A lock for each group that is being changed.
    turns: Mutex<BTreeMap<GroupId, Weak<futures::lock::Mutex<()>>>>,
    /// It changes only while `slots` is locked, so no replica starts afterwards.
    is_stopping: AtomicBool,
    reservations: Mutex<Reservations>,
}

#[derive(Clone)]
enum Slot {
    Replica(Arc<Replica>),
    Moved,
    Destroyed,
}

impl Groups {
    pub(super) fn new(parts: Parts, groups_max: usize) -> Groups {
        Groups {
            parts: Arc::new(parts),
            groups_max,
            latest_count: Default::default(),
            healing: Healing::default(),
            slots: Mutex::default(),
            turns: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            reservations: Mutex::default(),
        }
    }

    pub(super) fn records(
        log: &SharedLog,
        dir: &Path,
    ) -> Result<Vec<(GroupId, Record)>, StorageError> {
        let unknown = "it has an unknown record; start the version that wrote it";
        let decode = |(group, label): (_, Box<[u8]>)| {
            Ok((group, Record::decode(&label).ok_or_else(|| StorageError::refused(dir, unknown))?))
        };
        log.labels().into_iter().map(decode).collect()
    }

    /// Begins to start the stored replicas, and completes the deletions that a crash has interrupted.
    pub(super) async fn resume(&self, records: Vec<(GroupId, Record)>, need: Need) {
        let fs = Arc::clone(&self.parts.fs);
        let dir = self.parts.log.groups_dir();
        let deleted = records.iter().filter(|(_, record)| !matches!(record, Record::Replica(_)));
        let deleted: Vec<GroupId> = deleted.map(|(group, _)| *group).collect();
        let clean = move || {
            let is_deleted = |name: &str| {
                name.parse().is_ok_and(|id| deleted.binary_search(&GroupId(id)).is_ok())
            };
            for name in fs.list(&dir).unwrap_or_default() {
                if (name.starts_with(EXPORT) || is_deleted(&name))
                    && let Err(error) = fs.remove_all(&dir.join(&name))
                {
                    tracing::warn!(path = %dir.join(name).display(), %error, "cannot remove unused files");
                }
            }
        };
        let _ = Job::OpenStorage.run(&**self.parts.lane(GroupId(0)), clean).await;
        records
            .into_iter()
            .for_each(|(group, record)| self.follow_with(group, record, need, Age::Stored));
    }

    /// Waits until the replica of the group has started, or has failed to start once.
    pub(super) async fn tried(&self, group: GroupId) {
        if let Ok(replica) = self.replica(group) {
            within(&**self.parts.lane(group), WAIT_MAX, replica.tried()).await;
        }
    }

    /// Like [`Groups::tried`], for all replicas.
    pub(super) async fn all_tried(&self) {
        let all = stream::iter(self.replicas(GroupId(0), usize::MAX));
        let tried = all.for_each(|replica| replica.tried());
        within(&**self.parts.lane(GroupId(0)), WAIT_MAX, tried).await;
    }

    pub(super) async fn shutdown(&self) {
        self.stop_replicas().await;
        self.parts.routes.stop().await;
        let closed = async {
            self.parts.log.close().await;
            let turns = Vec::from_iter(lock(&self.turns).values().filter_map(Weak::upgrade));
            for turn in turns {
                turn.lock().await;
            }
        };
        within(&**self.parts.lane(GroupId(0)), WAIT_MAX, closed).await;
    }

    pub(super) async fn stop_replicas(&self) {
        {
            let _slots = lock(&self.slots);
            self.is_stopping.store(true, Ordering::Relaxed);
        }
        let replicas = self.replicas(GroupId(0), usize::MAX);
        let lane = self.parts.lane(GroupId(0));
        let all = || stream::iter(replicas.clone());
        let gently = all().for_each_concurrent(STOPPING_MAX, |it| it.stop()).boxed();
        if within(&**lane, WAIT_MAX, gently).await.is_none() {
            let at_once = all().for_each_concurrent(None, |it| it.stop()).boxed();
            within(&**lane, WAIT_MAX, at_once).await;
        }
    }

    async fn stop(&self, group: GroupId) -> Result<(), GroupError> {
        let Ok(replica) = self.replica(group) else { return Ok(()) };
        let stopped = within(&**self.parts.lane(group), WAIT_MAX, replica.stop()).await;
        stopped
            .ok_or_else(|| self.unavailable(&format!("the replica of group {group} does not stop")))
    }

    pub(super) fn describe(&self, group: GroupId) -> Outcome {
        if self.has_left(group) {
            return Ok(Answer::Moved);
        }
        Ok(Answer::Statuses(vec![self.replica(group)?.status_or_stored(&self.parts.log)]))
    }

    pub(super) fn replica(&self, group: GroupId) -> Result<Arc<Replica>, GroupError> {
        match self.slot(group) {
            Some(Slot::Replica(replica)) => Ok(replica),
            Some(Slot::Destroyed) => Err(GroupError::Destroyed(group)),
            Some(Slot::Moved) | None => Err(GroupError::Unknown(group)),
        }
    }

    pub(super) fn list(&self, from: GroupId, count: usize) -> Vec<GroupStatus> {
        let replicas = self.replicas(from, count);
        replicas.iter().map(|replica| replica.status_or_stored(&self.parts.log)).collect()
    }

    pub(super) fn replicas(&self, from: GroupId, count: usize) -> Vec<Arc<Replica>> {
        let replica = |(_, slot): (_, &Slot)| match slot {
            Slot::Replica(replica) => Some(Arc::clone(replica)),
            Slot::Moved | Slot::Destroyed => None,
        };
        lock(&self.slots).range(from..).filter_map(replica).take(count).collect()
    }

    /// Returns whether this host has deleted its replica because the group has moved.
    pub(super) fn has_left(&self, group: GroupId) -> bool {
        matches!(self.slot(group), Some(Slot::Moved))
    }

    fn slot(&self, group: GroupId) -> Option<Slot> {
        lock(&self.slots).get(&group).cloned()
    }

    pub(super) async fn change(self: &Arc<Self>, group: GroupId, change: Change) -> Outcome {
        let turn = self.turn(group).await?;
        let done = |()| Answer::Done;
        let outcome = match change {
            Change::Reserve { machine, hosts } => return self.reserve(group, &machine, &hosts),
            Change::Bootstrap { machine, first, token } => {
                self.bootstrap(group, machine, first, token).await.map(done)
            }
            Change::Join { machine, origin } => {
                self.join(group, machine, origin).await.map(|replica| {
                    replica.mark_joined(self.parts.lane(group).now());
                    Answer::Joined(self.parts.member(replica.stored.identity.incarnation))
                })
            }
            Change::Delete { run, at } => self.delete(group, run, at).await.map(done),
            Change::Destroy => self.destroy(group).await.map(done),
        };
        drop(turn);
        self.tried(group).await;
        outcome
    }

    async fn join(
        &self,
        group: GroupId,
        machine: String,
        origin: u64,
    ) -> Result<Arc<Replica>, GroupError> {
        if self.admit(group, &machine)?.is_none() {
            if self.parts.log.usage().room_bytes == 0 {
                return Err(
                    self.unavailable("its disk is full; free some space, or choose another host")
                );
            }
            let incarnation = Incarnation(self.parts.lane(group).random());
            self.add(group, machine, origin, incarnation, None).await?;
        }
        let replica = self.replica(group)?;
        if replica.stored.origin == origin { Ok(replica) } else { Err(GroupError::same_id(group)) }
    }

    /// Starts an empty replica of the leader's group, unless this host has one.
    pub(super) async fn bring_back(
        &self,
        group: GroupId,
        leader: &GroupStatus,
    ) -> Result<Arc<Replica>, GroupError> {
        let turn = self.turn(group).await?;
        let replica = self.join(group, leader.machine.clone(), leader.origin).await?;
        drop(turn);
        self.tried(group).await;
        Ok(replica)
    }

    /// Deletes a replica that is no member at the committed entry `at`, unless a caller is about to add it.
    pub(super) async fn delete_left_over(
        self: &Arc<Self>,
        replica: &Replica,
        at: EntryId,
    ) -> Result<(), GroupError> {
        let group = replica.group;
        let _turn = self.turn(group).await?;
        // A replica that has not started shows no entries in its status.
        let is_newer = self.parts.log.end_of(group).is_some_and(|(last, _)| last > at);
        if is_newer || self.is_recent(group, replica.joined_at()) {
            return Err(self.unavailable("another operation may add its replica again"));
        }
        self.delete(group, replica.run, at).await
    }

    /// Returns whether a creation in progress is about to start this host's founder among `voters`.
    pub(super) fn awaits_creation(&self, group: GroupId, voters: &[Member]) -> bool {
        let founder = self.founder(group, &Vec::from_iter(voters.iter().map(|voter| voter.id)));
        let reserved_at = lock(&self.reservations).made_at(group);
        self.is_recent(group, reserved_at)
            && voters.iter().any(|voter| voter.is(self.parts.identity.node, founder))
    }

    fn is_recent(&self, group: GroupId, time: Option<Duration>) -> bool {
        let now = self.parts.lane(group).now();
        time.is_some_and(|time| now < time.saturating_add(CALLER_RETURNS_WITHIN))
    }

    async fn destroy(self: &Arc<Self>, group: GroupId) -> Result<(), GroupError> {
        self.stop(group).await?;
        self.remove(group, Record::Destroyed).await
    }

    /// Returns the right to change the group.
    async fn turn(&self, group: GroupId) -> Result<impl Sized, GroupError> {
        let turn = {
            let mut turns = lock(&self.turns);
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(&group).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(group, Arc::downgrade(&turn));
            turn
        };
        let turn = turn.lock_owned().await;
        match self.is_stopping.load(Ordering::Relaxed) {
            true => Err(self.unavailable("it is shut down, or its log has failed; restart it")),
            false => Ok(turn),
        }
    }

    /// Returns the replica of the group, or checks that this host can take one.
    pub(super) fn admit(
        &self,
        group: GroupId,
        machine: &str,
    ) -> Result<Option<Arc<Replica>>, GroupError> {
        let host = self.parts.identity.node;
        match self.replica(group) {
            Ok(replica) if replica.stored.machine == machine => Ok(Some(replica)),
            Ok(replica) => Err(GroupError::other_machine(group, &replica.stored.machine, machine)),
            Err(destroyed @ GroupError::Destroyed(_)) => Err(destroyed),
            Err(_) if group == GroupId::HOST => {
                Err(GroupError::Refused(format!("the id {group} is reserved; choose another one")))
            }
            Err(_) if !self.parts.machines.contains_key(machine) => {
                Err(GroupError::Refused(format!(
                    "host {host} does not have the machine {}; add it with `HostOptions::machine`",
                    Quoted(machine)
                )))
            }
            Err(_) if self.count().load(Ordering::Relaxed) >= self.groups_max => {
                Err(self.at_limit())
            }
            Err(_) => {
                let packet_bytes_max = self.parts.routes.transport.packet_bytes_max();
                let options = catch("the function for the options", || (self.parts.options)(group));
                check_options(&options.map_err(GroupError::Refused)?, packet_bytes_max)
                    .map(|()| None)
                    .map_err(|error| {
                        GroupError::Refused(format!(
                            "host {host}, group {group}: {}",
                            with_causes(&error)
                        ))
                    })
            }
        }
    }

    /// Answers with [`Answer::Moved`] if the group has changed its hosts, so that it must not be founded.
    fn reserve(&self, group: GroupId, machine: &str, hosts: &[NodeId]) -> Outcome {
        if self.has_left(group) {
            return Ok(Answer::Moved);
        }
        let first = match self.admit(group, machine)?.map(|replica| replica.stored.first.clone()) {
            Some(None) => return Ok(Answer::Moved),
            Some(Some(first)) if ids(&first) != hosts => {
                let problem =
                    format!("group {group} was created on other hosts; move it with `place`");
                return Err(GroupError::Refused(problem));
            }
            first => first.flatten(),
        };
        let lane = self.parts.lane(group);
        let token = lane.random();
        // A founder that exists needs no token.
        if first.is_none() {
            lock(&self.reservations).insert(group, token, lane.now());
        }
        let member = self.parts.member(self.founder(group, hosts));
        Ok(Answer::Reserved(Reservation { member, token, first }))
    }

    /// Returns the incarnation of this host's founding replica. It survives a restart without a write.
    fn founder(&self, group: GroupId, hosts: &[NodeId]) -> Incarnation {
        let own = [self.parts.identity.incarnation.0, group.0];
        Incarnation(hash(own.into_iter().chain(hosts.iter().map(|host| host.0))))
    }

    async fn bootstrap(
        &self,
        group: GroupId,
        machine: String,
        first: Configuration,
        token: u64,
    ) -> Result<(), GroupError> {
        if self.admit(group, &machine)?.is_some_and(|it| it.stored.first.as_ref() == Some(&first)) {
            return Ok(());
        }
        if self.slot(group).is_some() || lock(&self.reservations).token(group) != Some(token) {
            return Err(self.unavailable(
                "it has restarted, or another operation on the group has interfered",
            ));
        }
        let incarnation = self.founder(group, &ids(&first));
        // If the configuration names another incarnation, this host has lost its disk since.
        if first.is_voter_as(self.parts.identity.node, incarnation) {
            let origin = hash(first.voters().iter().filter_map(|voter| Some(voter.incarnation?.0)));
            self.add(group, machine, origin, incarnation, Some(first)).await?;
        }
        Ok(())
    }

    async fn add(
        &self,
        group: GroupId,
        machine: String,
        origin: u64,
        incarnation: Incarnation,
        first: Option<Configuration>,
    ) -> Result<(), GroupError> {
        let _place = self.take_place()?;
        let storage = self.without_files(group).await?;
        self.parts.tell(group, ReplicaEvent::Creating).await?;
        // With this cluster id, the replica refuses any database but that of its group on this host.
        let node = self.parts.identity.node;
        let cluster = ClusterId(hash([origin, group.0, node.0]));
        let identity = Identity { cluster, node, incarnation };
        let members = first.clone().unwrap_or_default();
        let record = Record::Replica(Stored { machine, origin, identity, first });
        let created = async { storage.create(&record.encode(), identity, members)?.await }.await;
        created.map_err(|error| self.failed(&error))?;
        drop(storage);
        self.follow(group, record);
        Ok(())
    }

    /// Counts a replica that is being added, so that concurrent changes keep the limit.
    fn take_place(&self) -> Result<impl Sized, GroupError> {
        let before = self.count().fetch_add(1, Ordering::Relaxed);
        let place = OnDrop(|| _ = self.count().fetch_sub(1, Ordering::Relaxed));
        if before < self.groups_max { Ok(place) } else { Err(self.at_limit()) }
    }

    fn count(&self) -> &AtomicUsize {
        &self.parts.routes.host.replicas
    }

    fn at_limit(&self) -> GroupError {
        let host = self.parts.identity.node;
        let max = self.groups_max;
        GroupError::Refused(format!(
            "host {host} has reached its limit of {max} groups; choose another host, or raise \
             `HostOptions::groups_max`"
        ))
    }

    pub(super) async fn restore(
        &self,
        group: GroupId,
        machine: &str,
        backup: PathBuf,
    ) -> Result<(), GroupError> {
        let _turn = self.turn(group).await?;
        let host = self.parts.identity.node;
        self.admit(group, machine)?;
        if self.slot(group).is_some() {
            return Err(GroupError::Refused(format!(
                "group {group} exists already; choose a new id"
            )));
        }
        let _place = self.take_place()?;
        let storage = self.without_files(group).await?;
        self.parts.tell(group, ReplicaEvent::Creating).await?;
        let refused = |error: &dyn std::error::Error| GroupError::Refused(with_causes(error));
        let members =
            crate::Cluster::new([(host, &self.parts.address)]).map_err(|it| refused(&it))?;
        let fs = &self.parts.fs;
        let lane = self.parts.lane(group);
        let dir = self.parts.log.dir_of(group);
        let source = self.parts.probe.as_ref().map_or(Arc::new(ReadOnly) as _, |it| it.backups());
        let reader = Arc::clone(&source);
        let path = backup.clone();
        let label = self.backup_work(group, move || GroupLabel::read(&*reader, &path));
        check_machine(label.await.map_err(|error| refused(&error))?.as_ref(), machine)?;
        let restored = async {
            let target = Arc::clone(fs);
            let to = dir.clone();
            let copy =
                move || Restore::begin_within(&*target, &to)?.copy_between(source, &backup, target);
            self.backup_work(group, copy).await?;
            let recovery = Recovery::open(dir, Arc::clone(fs), Arc::clone(lane)).await?;
            let identity = recovery.begin_cluster_as(host, &members).await?.identity;
            let machine = machine.to_owned();
            let origin = identity.incarnation.0;
            let record = Record::Replica(Stored { machine, origin, identity, first: None });
            self.backup_work(group, move || storage.import(&record.encode()).map(|()| record)).await
        };
        let restored = restored.await;
        // After a failure of the log, only a restart shows whether the replica exists.
        if restored.is_err() && self.parts.log.problem().is_none() {
            let _ = self.without_files(group).await;
        }
        self.follow(group, restored.map_err(|error| refused(&error))?);
        Ok(())
    }

    /// Another operation may have added the replica again since the entry `at`. But a leader makes it a
    /// voter only after it has stored a later entry. The status shows this, unless the replica has restarted.
    async fn delete(
        self: &Arc<Self>,
        group: GroupId,
        run: u64,
        at: EntryId,
    ) -> Result<(), GroupError> {
        let Ok(replica) = self.replica(group) else { return Ok(()) };
        // A later committed entry of an earlier term shows that `at` belongs to another history.
        let is_older = |it: GroupStatus| it.last <= at && it.commit <= at.index;
        if replica.run == run && is_older(replica.status()) {
            self.stop(group).await?;
            if is_older(replica.status()) {
                return self.remove(group, Record::Moved).await;
            }
            let record = Record::Replica(replica.stored.clone());
            self.follow_with(group, record, Need::None, Age::Stored);
        }
        Err(self.unavailable("it has restarted, or another operation has added its replica again"))
    }

    /// Replaces the data of a stopped replica by `record`.
    async fn remove(self: &Arc<Self>, group: GroupId, record: Record) -> Result<(), GroupError> {
        let had_replica = self.replica(group).is_ok();
        if !matches!(self.slot(group), Some(Slot::Destroyed)) {
            let deleted = self.parts.log.delete(group, &record.encode()).await;
            deleted.map_err(|error| self.failed(&error))?;
            self.follow(group, record);
        }
        if !had_replica {
            return self.without_files(group).await.map(drop);
        }
        let removed = self.end_deletion(group).await;
        if removed.is_err() {
            let later = Arc::clone(self).remove_files_later(group);
            self.parts.lane(group).spawn("change", later.boxed());
        }
        removed
    }

    async fn end_deletion(&self, group: GroupId) -> Result<(), GroupError> {
        self.without_files(group).await?;
        // The replica is gone even if the function panics.
        let _ = self.parts.tell(group, ReplicaEvent::Deleted).await;
        Ok(())
    }

    /// Work that hangs can outlast its replica, and keeps the files in use. A repeated move would not come
    /// back to this host, because it has no replica any more.
    async fn remove_files_later(self: Arc<Self>, group: GroupId) {
        let mut pause = REMOVE_AGAIN;
        while within(&**self.parts.lane(group), pause, self.parts.routes.stopped()).await.is_none()
            && let Ok(_turn) = self.turn(group).await
            && self.replica(group).is_err()
            && self.end_deletion(group).await.is_err()
        {
            pause = (pause * 2).min(WAIT_MAX);
        }
    }

    /// Takes a durable record into account, and begins to start its replica.
    fn follow(&self, group: GroupId, record: Record) {
        // A founder may have existed before, if the directory is an old copy.
        let is_new = matches!(&record, Record::Replica(stored) if stored.first.is_none());
        self.follow_with(group, record, Need::None, if is_new { Age::New } else { Age::Stored });
    }

    fn follow_with(&self, group: GroupId, record: Record, need: Need, age: Age) {
        lock(&self.reservations).remove(group);
        let mut slots = lock(&self.slots);
        let slot = match record {
            Record::Replica(_) if self.is_stopping.load(Ordering::Relaxed) => return,
            Record::Replica(stored) => {
                self.count().fetch_add(1, Ordering::Relaxed);
                Slot::Replica(Replica::start(&self.parts, group, stored, need, age))
            }
            Record::Moved => Slot::Moved,
            Record::Destroyed => Slot::Destroyed,
        };
        if let Some(Slot::Replica(_)) = slots.insert(group, slot) {
            self.count().fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Removes the folder of a group that has no replica, and returns its storage.
    async fn without_files(&self, group: GroupId) -> Result<ReplicaStorage, GroupError> {
        let log = Arc::clone(&self.parts.log);
        let remove = move || log.storage(group).and_then(|it| it.remove_files().map(|()| it));
        let removed = blocking(&**self.parts.lane(group), "remove segments", remove).await;
        removed.unwrap_or(Err(StorageError::Stopped)).map_err(|error| self.failed(&error))
    }

    async fn backup_work<T: Send + 'static>(
        &self,
        group: GroupId,
        work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        Job::Backup.run(&**self.parts.lane(group), work).await.map_err(|_| StorageError::Stopped)?
    }

    fn failed(&self, error: &StorageError) -> GroupError {
        self.unavailable(&with_causes(error))
    }

    pub(super) fn unavailable(&self, problem: &str) -> GroupError {
        GroupError::Unavailable(format!("host {}: {problem}", self.parts.identity.node))
    }
}

/// Returns the voters, in ascending order.
pub(super) fn ids(configuration: &Configuration) -> Vec<NodeId> {
    configuration.voters().iter().map(|voter| voter.id).collect()
}
