//! Opens or creates a user-defined storage. It follows the same rules as `begin.rs` and `auto.rs`. The files in
//! the data directory are handled by `storage/own.rs`.

use std::sync::Arc;

use async_trait::async_trait;
use raft_core::EntryId;

use super::auto::Automatic;
use super::restart::{Locked, MachineSlot, Opening};
use super::source::NoSource;
use crate::error::Cause;
use crate::storage::advice::FIRST_START;
use crate::storage::own::{Discard, Found, OwnStorage};
use crate::storage::repair::Examined;
use crate::storage::{Env, StateFolder, StorageError, StorageFactory};
use crate::{Begin, Identity, ServeError};

impl Opening<'_> {
    /// Runs an automatic start: opens the storage if it has data. Otherwise waits until the node knows its
    /// cluster, and then creates the storage.
    pub(super) async fn own_storage_automatically(
        &self,
        factory: Arc<dyn StorageFactory>,
        automatic: &Automatic,
        machine: &mut MachineSlot,
        waits_for: &(dyn Fn(String) + Sync),
    ) -> Result<OwnStorage, ServeError> {
        let node = self.env.options.node;
        match Found::open(&self.env, factory, false).await? {
            Found::Data(storage) => self.restart(storage, machine).await,
            Found::Empty(dir) => {
                let incarnation = dir.keep_incarnation().await?;
                let chosen = automatic.choose_cluster(&self.env, incarnation, waits_for);
                let (cluster, members) = chosen.await?;
                Ok(dir.create(Identity { cluster, node, incarnation }, members, true).await?)
            }
        }
    }

    /// Opens or creates the storage, as `begin` says.
    pub(super) async fn own_storage(
        &self,
        factory: Arc<dyn StorageFactory>,
        begin: Begin,
        machine: &mut MachineSlot,
    ) -> Result<OwnStorage, ServeError> {
        let options = &self.env.options;
        let found = Found::open(&self.env, factory, begin != Begin::Again).await?;
        let refuse =
            |cause, problem| Err(StorageError::unsuitable(&options.dir, cause, problem).into());
        match (found, begin) {
            (Found::Data(storage), Begin::Again) => self.restart(storage, machine).await,
            (Found::Data(_), Begin::Anew | Begin::Join) => {
                let problem = "the storage has data already, because the node has run before; restart the node \
                               with this data";
                refuse(Cause::HasData, problem.to_owned())
            }
            (Found::Empty(_), Begin::Again) => {
                refuse(Cause::NoData, format!("the storage has no data; {FIRST_START}"))
            }
            (Found::Empty(dir), Begin::Anew | Begin::Join) => {
                let (cluster, members) = begin.first_start(self).await?;
                let incarnation = self.env.new_incarnation();
                let identity = Identity { cluster, node: options.node, incarnation };
                Ok(dir.create(identity, members, false).await?)
            }
        }
    }
}

#[async_trait]
impl Locked for OwnStorage {
    type Storage = OwnStorage;
    type Repair = Discard;

    fn identity(&self) -> Identity {
        self.identity()
    }

    fn state_folder(&self, _: &Env) -> StateFolder {
        self.state_folder()
    }

    async fn examine(self, env: &Env) -> Result<Examined<OwnStorage, Discard>, StorageError> {
        match env.database {
            Some(database) => self.find_loss(database).await,
            None => Ok(Examined::Intact(self)),
        }
    }

    async fn repair(discard: Discard, _: &Env) -> Result<OwnStorage, StorageError> {
        discard.begin().await
    }

    fn cancel(discard: Discard) -> OwnStorage {
        discard.storage
    }

    // The advice does not name `recover`, which cannot read a user-defined storage.
    fn advice(_: Identity, _: NoSource, _: EntryId) -> String {
        "no full voter that answers can replace it; start the other nodes, and then this one; if there are \
         none, or they elect no leader, restore a backup"
            .to_owned()
    }
}
