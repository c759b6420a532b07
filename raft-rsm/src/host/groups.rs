//! The host's table of groups, and the operations that add replicas to it and remove them.
//!
//! Requests to change the table come from clients (`client.rs`) and from the host's own healing. Any of them
//! may arrive late or twice, so the host checks for itself that each change is safe. These invariants hold:
//!
//! - **Only one change of a group runs at a time**, and it runs to completion. Otherwise a deletion could
//!   remove the files of a replica that another change has just added.
//! - **The group label is durable before the table changes.** So a replica never runs without a stored label
//!   from which the host can restart it. After a crash during a deletion, the next start removes the
//!   remaining files.
//! - **A replica that joins a group gets a new incarnation.** Suppose that a host has lost its disk, and that its
//!   empty replica took the old incarnation. That replica could vote a second time in the same term.
//! - **A move deletes no replica that may be a voter again.** Suppose that one move removes a replica, a
//!   second move adds it again, and only then does the first move's `Delete` request arrive. Carrying it out
//!   would destroy entries that the replica has acknowledged as a voter. [`Groups::delete`] has the check.

mod destruction;
mod drained;
pub(super) mod events;
mod founders;
pub(super) mod record;
pub(super) mod replica;
mod reservations;
mod restore;
pub(super) mod upload;

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use raft_core::{Configuration, EntryId, NodeId};

use self::events::ReplicaEvent;
use self::record::{KnownVoter, Record, Stored, Tombstone};
use self::replica::{Age, Need, Parts, Replica};
use self::reservations::Reservations;
use super::healing::Healing;
use super::protocol::{Answer, Change, Outcome, Terms};
use super::{GroupError, GroupId, GroupStatus, hash};
use crate::host::log::{ReplicaStorage, SharedLog};
use crate::panics::catch;
use crate::replica::raft::start::check_options;
use crate::runtime::{Job, blocking, within};
use crate::storage::StorageError;
use crate::storage::export::EXPORT;
use crate::sync::lock;
use crate::{ClusterId, Identity, Incarnation, Quoted, with_causes};

/// How long healing waits for a client's next step, so as not to interfere with the client's operation. After
/// a `Reserve`, the client is about to start this host's voter of a new group, so healing does not treat that
/// voter as lost. After a `Join`, the client is about to add the new replica to its group, so healing does
/// not delete that replica.
const CALLER_RETURNS_WITHIN: Duration = Duration::from_secs(10);

/// The maximum time to wait for replicas to start or stop.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// The initial delay before the host retries removing a deleted replica's files.
const REMOVE_AGAIN: Duration = Duration::from_millis(10);

/// The maximum number of replicas that transfer their leadership concurrently during a shutdown.
const STOPPING_MAX: usize = 1000;

pub(super) struct Groups {
    pub(super) parts: Arc<Parts>,
    pub(super) groups_max: usize,
    pub(super) latest_count: super::status::LatestCount,
    pub(super) healing: Healing,
    slots: Mutex<BTreeMap<GroupId, Slot>>,
    /// A lock for each group that is being changed: see [`Groups::lock_group`].
    change_locks: Mutex<BTreeMap<GroupId, Weak<futures::lock::Mutex<()>>>>,
    /// Whether the host has begun to stop its replicas. `stop_replicas` sets the flag while `slots` is
    /// locked, and `follow_with` reads it under the same lock before it starts a replica. So no replica
    /// starts after `stop_replicas` has listed the replicas to stop.
    is_stopping: AtomicBool,
    /// Mirrors the durable mark of `drained.rs`.
    is_drained: AtomicBool,
    reservations: Mutex<Reservations>,
}

/// The state of one group on this host, which mirrors its [`Record`].
#[derive(Clone)]
enum Slot {
    Replica(Arc<Replica>),
    Moved,
    Destroyed(Tombstone),
}

impl Groups {
    pub(super) fn new(parts: Parts, groups_max: usize) -> Groups {
        Groups {
            is_drained: drained::is_marked(&parts.log).into(),
            parts: Arc::new(parts),
            groups_max,
            latest_count: Default::default(),
            healing: Healing::default(),
            slots: Mutex::default(),
            change_locks: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            reservations: Mutex::default(),
        }
    }

    /// Decodes all group labels in the shared log. `dir` is only used in the error message.
    pub(super) fn records(
        log: &SharedLog,
        dir: &Path,
    ) -> Result<Vec<(GroupId, Record)>, StorageError> {
        let unknown = "it has an unknown record; start the version that wrote it";
        let decode = |(group, label): (_, Box<[u8]>)| {
            Ok((group, Record::decode(&label).ok_or_else(|| StorageError::refused(dir, unknown))?))
        };
        log.labels().into_iter().filter(|(group, _)| *group != GroupId::HOST).map(decode).collect()
    }

    /// Completes any deletions that a crash interrupted, and starts the stored replicas in the background.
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
                    tracing::warn!(path = %dir.join(name).display(), error = %with_causes(&error), "cannot remove unused files");
                }
            }
        };
        let _ = Job::OpenStorage.run(&**self.parts.lane(GroupId(0)), clean).await;
        for (group, record) in records {
            self.follow_with(group, record, need, Age::Stored);
        }
    }

    /// Waits until the group's replica has started, or its first attempt to start has failed.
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

    pub(super) fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.stop_replicas().await;
            self.parts.routes.stop().await;
            let closed = async {
                self.parts.log.close().await;
                // Wait for the changes in progress, which may still use the directory.
                let change_locks =
                    Vec::from_iter(lock(&self.change_locks).values().filter_map(Weak::upgrade));
                for change_lock in change_locks {
                    change_lock.lock().await;
                }
            };
            within(&**self.parts.lane(GroupId(0)), WAIT_MAX, closed).await;
        })
    }

    /// Stops all replicas, at first only [`STOPPING_MAX`] at a time. If that takes too long, stops all
    /// remaining ones concurrently.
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
            Some(Slot::Destroyed(_)) => Err(GroupError::Destroyed(group)),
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
            Slot::Moved | Slot::Destroyed(_) => None,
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

    /// Carries out one step of creating, moving or destroying a group. If the host then has a replica of the
    /// group, also waits until that replica's first attempt to start has finished.
    pub(super) async fn change(
        self: &Arc<Self>,
        group: GroupId,
        change: Change,
        terms: Terms,
    ) -> Outcome {
        let guard = self.lock_group(group).await?;
        let done = |()| Answer::Done;
        let outcome = match change {
            Change::Reserve { machine, hosts } => {
                return self.reserve(group, &machine, &hosts);
            }
            Change::Bootstrap { machine, first, token } => {
                self.bootstrap(group, machine, first, token).await.map(done)
            }
            Change::Join { machine, origin } => {
                self.join_on(terms, group, machine, origin).await.map(|replica| {
                    replica.mark_joined(self.parts.lane(group).now());
                    Answer::Joined(self.parts.member(replica.stored.identity.incarnation))
                })
            }
            Change::Delete { run, at } => self.delete(group, run, at).await.map(done),
            Change::Destroy => self.destroy(group, terms).await.map(done),
        };
        drop(guard);
        self.tried(group).await;
        outcome
    }

    /// Returns the replica of the group. If the host has none, first adds an empty one with a new incarnation.
    async fn join(
        &self,
        group: GroupId,
        machine: String,
        origin: u64,
        known_voter: Option<KnownVoter>,
    ) -> Result<Arc<Replica>, GroupError> {
        if self.admit(group, &machine)?.is_none() {
            if self.parts.log.room_for(1).await == 0 {
                return Err(
                    self.unavailable("its disk is full; free some space, or choose another host")
                );
            }
            let incarnation = Incarnation(self.parts.lane(group).random());
            let identity = self.identity_of(group, origin, incarnation);
            self.add(group, Stored { machine, origin, identity, first: None, known_voter }).await?;
        }
        let replica = self.replica(group)?;
        if replica.stored.origin == origin { Ok(replica) } else { Err(GroupError::same_id(group)) }
    }

    /// Starts an empty replica of the group, unless this host already has one. `leader` is the status of
    /// the group's leader.
    pub(super) async fn bring_back(
        &self,
        group: GroupId,
        leader: &GroupStatus,
    ) -> Result<Arc<Replica>, GroupError> {
        let guard = self.lock_group(group).await?;
        let replica =
            self.join(group, leader.machine.clone(), leader.origin, leader.known_voter()).await?;
        drop(guard);
        self.tried(group).await;
        Ok(replica)
    }

    /// Deletes a replica that was not a member of its group as of the committed entry `at`. Refuses if the
    /// replica has an entry later than `at`. Also refuses if a client has recently sent `Join` for the
    /// replica, because that client may be about to add the replica to the group again.
    pub(super) async fn delete_left_over(
        self: &Arc<Self>,
        replica: &Replica,
        at: EntryId,
    ) -> Result<(), GroupError> {
        let group = replica.group;
        let _guard = self.lock_group(group).await?;
        // `delete` looks for later entries in the replica's status. But the status of a replica that has not
        // started shows no entries, so check the shared log too.
        let is_newer = self.parts.log.end_of(group).is_some_and(|(last, _)| last > at);
        if is_newer || self.is_recent(group, replica.joined_at()) {
            return Err(self.unavailable("another operation may add its replica again"));
        }
        self.delete(group, replica.run, at).await
    }

    fn is_recent(&self, group: GroupId, time: Option<Duration>) -> bool {
        let now = self.parts.lane(group).now();
        time.is_some_and(|time| now < time.saturating_add(CALLER_RETURNS_WITHIN))
    }

    /// Stops a replica, and starts it again, so that it verifies and repairs its data.
    pub(super) async fn restart(&self, replica: &Replica) -> Result<(), GroupError> {
        let group = replica.group;
        let _guard = self.lock_group(group).await?;
        if self.replica(group)?.run == replica.run {
            self.stop(group).await?;
            let record = Record::Replica(replica.stored.clone());
            // With `verify_start`, the replica would wait for a lost voter, whose return needs this replica's vote.
            let age =
                if replica.with_notes(|it| it.has_caught_up) { Age::Current } else { replica.age };
            self.follow_with(group, record, replica.need(), age);
        }
        Ok(())
    }

    /// Waits until no other change to the group is in progress. The caller may change the group while it
    /// holds the returned guard.
    async fn lock_group(&self, group: GroupId) -> Result<impl Sized, GroupError> {
        let change_lock = {
            let mut locks = lock(&self.change_locks);
            locks.retain(|_, it| it.strong_count() > 0);
            let change_lock = locks.get(&group).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(group, Arc::downgrade(&change_lock));
            change_lock
        };
        let guard = change_lock.lock_owned().await;
        match self.is_stopping.load(Ordering::Relaxed) {
            true => Err(self.unavailable("it is shut down, or its log has failed; restart it")),
            false => Ok(guard),
        }
    }

    /// Returns the replica of the group if this host has one, and `None` if the host could add one. Fails if
    /// the replica runs a different state machine, or if the host has no replica and cannot add one.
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
                let options = options.map_err(GroupError::Refused)?;
                super::check_for_host(&options).map_err(|it| GroupError::Refused(it.to_owned()))?;
                check_options(&options, packet_bytes_max).map(|()| None).map_err(|error| {
                    GroupError::Refused(format!(
                        "host {host}, group {group}: {}",
                        with_causes(&error)
                    ))
                })
            }
        }
    }

    /// Returns the identity of a new replica. A replica refuses a database with another cluster id. So each replica
    /// gets its own cluster id, and cannot open another replica's database by mistake.
    fn identity_of(&self, group: GroupId, origin: u64, incarnation: Incarnation) -> Identity {
        let node = self.parts.identity.node;
        Identity { cluster: ClusterId(hash([origin, group.0, node.0])), node, incarnation }
    }

    /// Stores a new replica, and starts it in the background.
    async fn add(&self, group: GroupId, stored: Stored) -> Result<(), GroupError> {
        let _place = self.take_place()?;
        let storage = self.without_files(group).await?;
        self.parts.tell(group, ReplicaEvent::Creating).await?;
        let identity = stored.identity;
        let members = stored.first.clone().unwrap_or_default();
        let record = Record::Replica(stored);
        let created = async { storage.create(&record.encode(), identity, members)?.await }.await;
        created.map_err(|error| self.failed(&error))?;
        drop(storage);
        self.follow(group, record);
        Ok(())
    }

    /// Reserves one of the host's `groups_max` places for a new replica, until the returned guard is dropped.
    /// This keeps concurrent additions to different groups from exceeding the limit together.
    fn take_place(&self) -> Result<impl Sized, GroupError> {
        let before = self.count().fetch_add(1, Ordering::Relaxed);
        let place = DropGuard::new((), |()| _ = self.count().fetch_sub(1, Ordering::Relaxed));
        if before < self.groups_max { Ok(place) } else { Err(self.at_limit()) }
    }

    fn count(&self) -> &AtomicUsize {
        &self.parts.routes.host.replicas
    }

    fn at_limit(&self) -> GroupError {
        let host = self.parts.identity.node;
        let max = self.groups_max;
        GroupError::Refused(format!(
            "host {host} has reached its limit of {max} groups; choose another host, or raise its option \
             `groups_max` (--groups-max)"
        ))
    }

    /// Deletes a replica that was not a member of its group as of the committed entry `at`.
    ///
    /// Another operation may have added the replica again since `at`. But a leader makes a replica a voter
    /// only after the replica has stored an entry later than `at`. So this method refuses if the replica's
    /// status shows such an entry. After a restart, the status may not show the replica's entries yet. So the
    /// method also refuses if the replica has restarted since the caller read `run`, a number that changes at
    /// each start.
    async fn delete(
        self: &Arc<Self>,
        group: GroupId,
        run: u64,
        at: EntryId,
    ) -> Result<(), GroupError> {
        let Ok(replica) = self.replica(group) else { return Ok(()) };
        // Neither the replica's last entry nor its commit index may be past `at`. The first condition does
        // not imply the second: entry ids compare by term first, so `last <= at` also holds for a longer log
        // whose last entry has an earlier term. If the replica has committed such a log beyond the index of
        // `at`, then `at` is not part of the replica's history, and does not prove its removal.
        let is_older = |it: GroupStatus| it.last <= at && it.commit <= at.index;
        if replica.run == run && is_older(replica.status()) {
            self.stop(group).await?;
            // The replica may have stored a later entry while it stopped. If so, restart it instead of
            // deleting it.
            if is_older(replica.status()) {
                return self.remove(group, Record::Moved).await;
            }
            let record = Record::Replica(replica.stored.clone());
            self.follow_with(group, record, Need::None, Age::Stored);
        }
        Err(self.unavailable("it has restarted, or another operation has added its replica again"))
    }

    /// Deletes a stopped replica's data, and stores `record` as the group label.
    async fn remove(self: &Arc<Self>, group: GroupId, record: Record) -> Result<(), GroupError> {
        let had_replica = self.replica(group).is_ok();
        let is_stored =
            matches!(record, Record::Destroyed(it) if self.tombstone(group) == Some(it));
        if !is_stored {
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

    /// Removes a deleted replica's files, and reports `ReplicaEvent::Deleted` to the application.
    async fn end_deletion(&self, group: GroupId) -> Result<(), GroupError> {
        self.without_files(group).await?;
        // Ignore a panic in the application's listener, because the replica has already been deleted.
        let _ = self.parts.tell(group, ReplicaEvent::Deleted).await;
        Ok(())
    }

    /// Repeats [`Groups::end_deletion`] until it succeeds, the group has a replica here again, or the host
    /// stops.
    ///
    /// The first attempt can fail because one of the deleted replica's blocking jobs still hangs, and keeps
    /// the files in use. The host must retry by itself, because no client will: a client that repeats its
    /// move of the group finds no replica on this host, and so sends no second `Delete`.
    async fn remove_files_later(self: Arc<Self>, group: GroupId) {
        let mut pause = REMOVE_AGAIN;
        while within(&**self.parts.lane(group), pause, self.parts.routes.stopped()).await.is_none()
        {
            let Ok(_guard) = self.lock_group(group).await else { return };
            let has_new_replica = self.replica(group).is_ok();
            if has_new_replica {
                return;
            }
            let removed = self.end_deletion(group).await;
            if removed.is_ok() {
                return;
            }
            pause = (pause * 2).min(WAIT_MAX);
        }
    }

    /// Updates the table to match `record`, a group label that has just become durable. If the label
    /// describes a replica, starts that replica in the background.
    fn follow(&self, group: GroupId, record: Record) {
        // `Age::Current` skips `verify_start`. Skipping is safe only for an incarnation that has never run, so a
        // founder does not get `Age::Current`. A repeated creation gives a founder the same incarnation. So if the
        // host runs on an old copy of its directory, that founder may have run and voted before.
        let is_new = matches!(&record, Record::Replica(stored) if stored.first.is_none());
        self.follow_with(
            group,
            record,
            Need::None,
            if is_new { Age::Current } else { Age::Stored },
        );
    }

    fn follow_with(&self, group: GroupId, record: Record, need: Need, age: Age) {
        lock(&self.reservations).remove(group);
        // The data that was suspect is gone, or has caught up.
        if (age == Age::Current || !matches!(record, Record::Replica(_)))
            && self.parts.birth_time.set_suspect(group, false)
        {
            let file = Arc::clone(&self.parts.birth_time);
            self.parts.lane(group).spawn_job(Job::Baseline, Box::new(move || file.store()));
        }
        let mut slots = lock(&self.slots);
        let slot = match record {
            Record::Replica(_) if self.is_stopping.load(Ordering::Relaxed) => return,
            Record::Replica(stored) => {
                self.count().fetch_add(1, Ordering::Relaxed);
                Slot::Replica(Replica::start(&self.parts, group, stored, need, age))
            }
            Record::Moved => Slot::Moved,
            Record::Destroyed(tombstone) => Slot::Destroyed(tombstone),
        };
        let replaced = slots.insert(group, slot);
        if let Some(Slot::Replica(_)) = replaced {
            self.count().fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Removes the folder of a group that has no replica here, and returns the group's empty storage.
    async fn without_files(&self, group: GroupId) -> Result<ReplicaStorage, GroupError> {
        let log = Arc::clone(&self.parts.log);
        let remove = move || log.storage(group).and_then(|it| it.remove_files().map(|()| it));
        let removed = blocking(&**self.parts.lane(group), "remove segments", remove).await;
        removed.unwrap_or(Err(StorageError::Stopped)).map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &StorageError) -> GroupError {
        self.unavailable(&with_causes(error))
    }

    pub(super) fn unavailable(&self, problem: &str) -> GroupError {
        GroupError::unavailable(format!("host {}: {problem}", self.parts.identity.node))
    }
}

/// Returns the ids of the voters, in ascending order.
pub(super) fn ids(configuration: &Configuration) -> Vec<NodeId> {
    configuration.voters().iter().map(|voter| voter.id).collect()
}
