//! Adds and removes the replicas of a host. One change runs at a time.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use raft_core::{Configuration, EntryId, NodeId};

use super::catalog::{Catalog, GROUPS, Record, Stored};
use super::protocol::{Answer, Change, Outcome, Reservation};
use super::replica::{Parts, Replica};
use super::{GroupError, GroupId, GroupStatus, hash};
use crate::runtime::within;
use crate::storage::fs::ReadOnly;
use crate::storage::{Env, FileStorage, Recovery, Restore, StorageError, remove_data_dir};
use crate::sync::lock;
use crate::{ClusterId, Incarnation, Quoted, with_causes};

/// Beyond this number, a host forgets a reservation, whose creation must then be repeated.
const RESERVATIONS_MAX: usize = 4096;

/// The longest wait for the start or the stop of a replica, and for a write of the catalog.
const WAIT_MAX: Duration = Duration::from_secs(30);

pub(super) struct Groups {
    pub(super) parts: Arc<Parts>,
    groups_max: usize,
    slots: Mutex<BTreeMap<GroupId, Slot>>,
    /// `None` after a shutdown.
    changes: futures::lock::Mutex<Option<Catalog>>,
    /// The token of the latest reservation of each group.
    tokens: Mutex<BTreeMap<GroupId, u64>>,
}

#[derive(Clone)]
enum Slot {
    Replica(Arc<Replica>),
    Moved,
    Destroyed,
}

/// The right to change the replicas.
type Turn<'g> = futures::lock::MutexGuard<'g, Option<Catalog>>;

impl Groups {
    pub(super) fn new(parts: Parts, catalog: Catalog, groups_max: usize) -> Groups {
        let (parts, changes) = (Arc::new(parts), Some(catalog).into());
        Groups { parts, groups_max, slots: Mutex::default(), changes, tokens: Mutex::default() }
    }

    /// Begins to start the stored replicas, and completes the deletions that a crash has interrupted.
    pub(super) async fn resume(&self, records: BTreeMap<GroupId, Record>) {
        let dir = self.parts.dir.join(GROUPS);
        let list = move |env: &Env| Ok(env.fs.list(&dir).unwrap_or_default());
        let names = self.parts.env(GroupId(0), None).blocking("open storage", list).await;
        for group in names.iter().flatten().filter_map(|name| name.parse().ok()).map(GroupId) {
            if let Some(Record::Moved | Record::Destroyed) = records.get(&group)
                && let Err(error) = self.remove_files(group).await
            {
                tracing::warn!(%group, %error, "cannot remove the files of a deleted replica");
            }
        }
        records.into_iter().for_each(|(group, record)| self.follow(group, record));
    }

    /// Waits until the replica of the group has started, or has failed to start once.
    pub(super) async fn tried(&self, group: GroupId) {
        if let Ok(replica) = self.replica(group) {
            within(&**self.parts.lane(group), WAIT_MAX, replica.tried.clone()).await;
        }
    }

    pub(super) async fn shutdown(&self) {
        let mut turn = self.changes.lock().await;
        join_all(self.list(GroupId(0), usize::MAX).iter().map(|it| self.stop(it.id))).await;
        self.parts.routes.stop().await;
        *turn = None;
    }

    async fn stop(&self, group: GroupId) -> Result<(), GroupError> {
        let Ok(replica) = self.replica(group) else { return Ok(()) };
        let stopped = within(&**self.parts.lane(group), WAIT_MAX, replica.stop()).await;
        stopped
            .ok_or_else(|| self.unavailable(&format!("the replica of group {group} does not stop")))
    }

    pub(super) fn describe(&self, group: GroupId) -> Outcome {
        if let Some(Slot::Moved) = self.slot(group) {
            return Ok(Answer::Moved);
        }
        Ok(Answer::Statuses(vec![self.replica(group)?.status()]))
    }

    pub(super) fn replica(&self, group: GroupId) -> Result<Arc<Replica>, GroupError> {
        match self.slot(group) {
            Some(Slot::Replica(replica)) => Ok(replica),
            Some(Slot::Destroyed) => Err(GroupError::Destroyed(group)),
            Some(Slot::Moved) | None => Err(GroupError::Unknown(group)),
        }
    }

    pub(super) fn list(&self, from: GroupId, count: usize) -> Vec<GroupStatus> {
        self.replicas(from, count).iter().map(|replica| replica.status()).collect()
    }

    fn replicas(&self, from: GroupId, count: usize) -> Vec<Arc<Replica>> {
        let replica = |(_, slot): (_, &Slot)| match slot {
            Slot::Replica(replica) => Some(Arc::clone(replica)),
            Slot::Moved | Slot::Destroyed => None,
        };
        lock(&self.slots).range(from..).filter_map(replica).take(count).collect()
    }

    fn slot(&self, group: GroupId) -> Option<Slot> {
        lock(&self.slots).get(&group).cloned()
    }

    pub(super) async fn change(&self, group: GroupId, change: Change) -> Outcome {
        let mut turn = self.turn().await?;
        let done = |()| Answer::Done;
        let outcome = match change {
            Change::Reserve { machine, hosts } => return self.reserve(group, &machine, &hosts),
            Change::Bootstrap { machine, first, token } => {
                self.bootstrap(&mut turn, group, machine, first, token).await.map(done)
            }
            Change::Join { machine, origin } => self.join(&mut turn, group, machine, origin).await,
            Change::Delete { run, at } => self.delete(&mut turn, group, run, at).await.map(done),
            Change::Destroy => self.destroy(&mut turn, group).await.map(done),
        };
        if let Some(catalog) = &*turn {
            catalog.fill_reserve().await;
        }
        drop(turn);
        self.tried(group).await;
        outcome
    }

    async fn join(
        &self,
        turn: &mut Turn<'_>,
        group: GroupId,
        machine: String,
        origin: u64,
    ) -> Outcome {
        if self.admit(group, &machine)?.is_none() {
            let incarnation = Incarnation(self.parts.lane(group).random());
            self.add(turn, group, machine, origin, incarnation, None).await?;
        }
        let replica = self.replica(group)?;
        match replica.stored.origin == origin {
            true => Ok(Answer::Joined(self.parts.member(replica.stored.identity.incarnation))),
            false => Err(GroupError::same_id(group)),
        }
    }

    async fn destroy(&self, turn: &mut Turn<'_>, group: GroupId) -> Result<(), GroupError> {
        self.stop(group).await?;
        if !matches!(self.slot(group), Some(Slot::Destroyed)) {
            self.record(turn, group, Record::Destroyed).await?;
        }
        self.remove_files(group).await
    }

    async fn turn(&self) -> Result<Turn<'_>, GroupError> {
        let turn = self.changes.lock().await;
        let stopped =
            || self.unavailable("it is shut down, or cannot write its catalog; restart it");
        Some(turn)
            .filter(|turn| turn.as_ref().is_some_and(|catalog| !catalog.has_failed))
            .ok_or_else(stopped)
    }

    /// Returns the replica of the group, or checks that this host can take one.
    fn admit(&self, group: GroupId, machine: &str) -> Result<Option<Arc<Replica>>, GroupError> {
        let (host, max) = (self.parts.identity.node, self.groups_max);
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
            Err(_) if self.replicas(GroupId(0), max).len() >= max => {
                Err(GroupError::Refused(format!(
                    "host {host} has reached its limit of {max} groups; choose another host, or raise \
                 `HostOptions::groups_max` and the limit on open files"
                )))
            }
            Err(_) => Ok(None),
        }
    }

    /// Answers with [`Answer::Moved`] if the group has changed its hosts, so that it must not be founded.
    fn reserve(&self, group: GroupId, machine: &str, hosts: &[NodeId]) -> Outcome {
        if let Some(Slot::Moved) = self.slot(group) {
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
        let (token, mut tokens) = (self.parts.lane(group).random(), lock(&self.tokens));
        if tokens.len() >= RESERVATIONS_MAX {
            tokens.pop_first();
        }
        tokens.insert(group, token);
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
        turn: &mut Turn<'_>,
        group: GroupId,
        machine: String,
        first: Configuration,
        token: u64,
    ) -> Result<(), GroupError> {
        if self.admit(group, &machine)?.is_some_and(|it| it.stored.first.as_ref() == Some(&first)) {
            return Ok(());
        }
        if self.slot(group).is_some() || lock(&self.tokens).get(&group) != Some(&token) {
            return Err(self.unavailable(
                "it has restarted, or another operation on the group has interfered",
            ));
        }
        let incarnation = self.founder(group, &ids(&first));
        // If the configuration names another incarnation, this host has lost its disk since.
        if first.is_voter_as(self.parts.identity.node, incarnation) {
            let origin = hash(first.voters().iter().filter_map(|voter| Some(voter.incarnation?.0)));
            self.add(turn, group, machine, origin, incarnation, Some(first)).await?;
        }
        Ok(())
    }

    async fn add(
        &self,
        turn: &mut Turn<'_>,
        group: GroupId,
        machine: String,
        origin: u64,
        incarnation: Incarnation,
        first: Option<Configuration>,
    ) -> Result<(), GroupError> {
        self.remove_files(group).await?;
        // With a cluster id of its own, the replica refuses the files of any other replica.
        let env = self.parts.env(group, Some(ClusterId(self.parts.lane(group).random())));
        let created =
            FileStorage::create_as(&env, Some(incarnation), first.clone().unwrap_or_default());
        let identity = created.await.map_err(|error| self.failed(&error))?.identity();
        self.record(turn, group, Record::Replica(Stored { machine, origin, identity, first })).await
    }

    pub(super) async fn restore(
        &self,
        group: GroupId,
        machine: &str,
        backup: PathBuf,
    ) -> Result<(), GroupError> {
        let (turn, host) = (&mut self.turn().await?, self.parts.identity.node);
        self.admit(group, machine)?;
        if self.slot(group).is_some() {
            return Err(GroupError::Refused(format!(
                "group {group} exists already; choose a new id"
            )));
        }
        self.remove_files(group).await?;
        let refused = |error: &dyn std::error::Error| GroupError::Refused(with_causes(error));
        let members =
            format!("{host}={}", self.parts.address).parse().map_err(|it| refused(&it))?;
        let env = self.parts.env(group, None);
        let source = self.parts.probe.as_ref().map_or(Arc::new(ReadOnly) as _, |it| it.backups());
        let copy = move |env: &Env| {
            let restore = Restore::begin_within(&*env.fs, &env.options.dir)?;
            restore.copy_between(source, &backup, Arc::clone(&env.fs))
        };
        let recovered = async {
            env.blocking("backup", copy).await?;
            Recovery::open(env.options.dir, env.fs, env.runtime)
                .await?
                .begin_cluster_as(host, &members)
                .await
        };
        let identity = recovered.await.map_err(|error| refused(&error))?.identity;
        let stored = Stored {
            machine: machine.to_owned(),
            origin: identity.incarnation.0,
            identity,
            first: None,
        };
        self.record(turn, group, Record::Replica(stored)).await
    }

    /// Another operation may have added the replica again since the entry `at`. But a leader makes it a
    /// voter only after it has stored a later entry. The status shows this, unless the replica has restarted.
    async fn delete(
        &self,
        turn: &mut Turn<'_>,
        group: GroupId,
        run: u64,
        at: EntryId,
    ) -> Result<(), GroupError> {
        let Ok(replica) = self.replica(group) else { return Ok(()) };
        if replica.run == run && replica.status().last <= at {
            self.stop(group).await?;
            if replica.status().last <= at {
                self.record(turn, group, Record::Moved).await?;
                return self.remove_files(group).await;
            }
            self.follow(group, Record::Replica(replica.stored.clone()));
        }
        Err(self.unavailable("it has restarted, or another operation has added its replica again"))
    }

    /// Stores the record, and begins to start its replica.
    async fn record(
        &self,
        turn: &mut Turn<'_>,
        group: GroupId,
        record: Record,
    ) -> Result<(), GroupError> {
        let catalog = turn.as_mut().ok_or_else(|| self.failed(&StorageError::Stopped))?;
        let written =
            within(&**self.parts.lane(group), WAIT_MAX, catalog.append(group, &record)).await;
        let stuck = || self.unavailable("its disk is full or stuck; repair that, and restart it");
        written.ok_or_else(stuck)?.map_err(|error| self.failed(&error))?;
        lock(&self.tokens).remove(&group);
        self.follow(group, record);
        Ok(())
    }

    fn follow(&self, group: GroupId, record: Record) {
        let slot = match record {
            Record::Replica(stored) => Slot::Replica(Replica::start(&self.parts, group, stored)),
            Record::Moved => Slot::Moved,
            Record::Destroyed => Slot::Destroyed,
        };
        lock(&self.slots).insert(group, slot);
    }

    async fn remove_files(&self, group: GroupId) -> Result<(), GroupError> {
        let remove = |env: &Env| remove_data_dir(&*env.fs, &env.options.dir);
        let removed = self.parts.env(group, None).blocking("remove segments", remove).await;
        removed.map_err(|error| self.failed(&error))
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
