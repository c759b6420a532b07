//! Adds and removes groups, and moves their shards.

mod replacement;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use futures::{StreamExt, TryStreamExt, stream};
use raft_rsm::host::{GroupId, HostClient};
use raft_rsm::{Client, ClientError, NodeId};

use crate::Error;
use crate::controller::{CONTROLLER, Change, Controller};
use crate::shards::{Chunk, Command, Query, Reply, Shards, Step};

/// The maximum number of shards that one process moves at a time. A shard is frozen while it moves.
const MOVES_MAX: usize = 8;

/// A connection to the store. Each method can be repeated after an error, in any process.
#[derive(Clone)]
pub struct Store {
    hosts: HostClient,
    /// Group 0, or the group that has replaced it.
    controller: Arc<Mutex<Client<Controller>>>,
    groups: Arc<Mutex<BTreeMap<GroupId, Client<Shards>>>>,
}

impl Store {
    /// Returns the store on these hosts.
    #[must_use]
    pub fn new(hosts: HostClient) -> Store {
        let controller = Arc::new(Mutex::new(hosts.group(CONTROLLER)));
        Store { controller, hosts, groups: Arc::default() }
    }

    /// Creates the controller, which is group 0.
    pub async fn init(&self, hosts: &[NodeId]) -> Result<(), Error> {
        Ok(self.hosts.create::<Controller>(CONTROLLER, hosts).await?)
    }

    /// Creates a group, and moves its share of the shards to it. If `group` was restored from a backup of a
    /// destroyed group, it takes over the destroyed group's shards instead.
    pub async fn join(&self, group: GroupId, hosts: &[NodeId]) -> Result<(), Error> {
        let state = self.state().await?;
        if group == CONTROLLER {
            return Err(Error::Refused("group 0 is the controller; choose another id".to_owned()));
        }
        self.hosts.create::<Shards>(group, hosts).await?;
        let original = self.original_of(group, &state).await?;
        let replace = |old| Change::Replace { old, new: group };
        self.change(original.map_or(Change::Join(group), replace)).await?;
        self.finish_moves().await
    }

    /// Moves all shards away from a group, and destroys it.
    pub async fn leave(&self, group: GroupId) -> Result<(), Error> {
        self.state().await?;
        self.change(Change::Leave(group)).await?;
        self.finish_moves().await?;
        Ok(self.hosts.destroy(group).await?)
    }

    /// Returns the number of shards of each group, and whether some of them are moving.
    pub async fn distribution(&self) -> Result<(BTreeMap<GroupId, usize>, bool), Error> {
        let Controller { current, next, groups, .. } = self.state().await?;
        let mut counts: BTreeMap<_, _> = groups.into_iter().map(|group| (group, 0)).collect();
        current.owners.into_iter().for_each(|owner| *counts.entry(owner).or_default() += 1);
        Ok((counts, next.is_some()))
    }

    async fn finish_moves(&self) -> Result<(), Error> {
        while let Controller { current, next: Some(next), .. } = self.state().await? {
            let old = |shard: usize| current.owners.get(shard).copied();
            let number = next.number;
            let moves = stream::iter(next.owners).enumerate();
            let moves = moves.map(|(shard, to)| self.move_shard(shard, number, old(shard), to));
            moves.buffer_unordered(MOVES_MAX).try_collect::<()>().await?;
            self.change(Change::Publish(number)).await?;
        }
        Ok(())
    }

    /// Moves a shard from `source` to `target` for the assignment `number`, or creates it if there is no
    /// `source`. Several processes may do this at once, because a repeated step has no effect.
    pub(crate) async fn move_shard(
        &self,
        shard: usize,
        number: u64,
        source: Option<GroupId>,
        target: GroupId,
    ) -> Result<(), Error> {
        let send = |group, step| async move {
            let command = Command::Move { shard, number, step };
            Ok(self.group(group).propose_until_answered(&command).await.map(drop)?)
        };
        // A repeated `Publish` changes nothing. But it shows a running backup that the shard moves on to another
        // group, whose copy may be older or newer.
        let announce = || self.change(Change::Publish(number - 1));
        let source = match source {
            None => return send(target, Step::Install(Chunk::default())).await,
            Some(source) if source == target => return Ok(()),
            Some(source) => source,
        };
        send(source, Step::Freeze).await?;
        announce().await?;
        let mut from = None;
        while let Reply::Chunk(chunk) =
            self.group(source).query(&Query::Export { shard, number, from }).await?
        {
            from = chunk.next.clone();
            send(target, Step::Install(chunk)).await?;
            if from.is_none() {
                announce().await?;
                return send(source, Step::Delete).await;
            }
        }
        Ok(())
    }

    pub(crate) async fn state(&self) -> Result<Controller, Error> {
        let reason = match self.controller().query(&()).await {
            Err(ClientError::NotAdmitted { reason }) => reason,
            state => return Ok(state?),
        };
        if !self.is_destroyed(CONTROLLER).await {
            return Err(Error::Refused(format!(
                "the store has no controller, which `init` creates: {reason}"
            )));
        }
        let restored = self.find_controller().await.ok_or_else(|| {
            Error::Refused(
                "the controller is destroyed; restore its backup under one new id".to_owned(),
            )
        })?;
        *self.controller.lock().unwrap_or_else(PoisonError::into_inner) =
            self.hosts.group(restored);
        Ok(self.controller().query(&()).await?)
    }

    fn controller(&self) -> Client<Controller> {
        self.controller.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn change(&self, change: Change) -> Result<(), Error> {
        self.controller().propose_until_answered(&change).await?.response.map_err(Error::Refused)
    }

    pub(crate) fn group(&self, id: GroupId) -> Client<Shards> {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        groups.entry(id).or_insert_with(|| self.hosts.group(id)).clone()
    }
}
