//! Opens or creates a user-defined storage. It follows the same rules as `begin.rs`, `auto.rs` and
//! `restart.rs`. The files in the data directory are handled by `storage/own.rs`.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::begin::{cluster_of_others, with_database};
use super::copy::refuse_copy;
use super::restart::{await_source, other_nodes};
use crate::replica::machine::{Lent, Machine, MachineSlot};
use crate::replica::raft::database::last_in;
use crate::storage::fs::FileSystem;
use crate::storage::own::{Found, OwnStorage};
use crate::storage::{Env, FileStorageOptions, StorageError, StorageFactory};
use crate::transport::Connector;
use crate::{Automatic, Begin, Cluster, Identity, Incarnation, Runtime, ServeError, StateMachine};

const NO_SOURCE: &str = "no voter that answers can replace it; start the other nodes, and then this \
                         one; if there are none, or they elect no leader, restore a backup";

/// Opens or creates a user-defined storage when a node starts. This type exists for the simulator, and is not
/// part of the public API. Programs use [`crate::ServeOptions::own_storage`].
///
/// When a method returns, its `machine` argument is still `Some`, unless the state machine has panicked.
pub struct OwnStart<'a> {
    /// The path of the data directory, the node's id, and the other storage options.
    pub options: FileStorageOptions,
    /// The file system that holds the data directory.
    pub fs: Arc<dyn FileSystem>,
    /// The runtime of the node.
    pub runtime: Arc<dyn Runtime>,
    /// Opens and creates the storage.
    pub factory: Arc<dyn StorageFactory>,
    /// The nodes that the user has listed, with their addresses.
    pub cluster: &'a Cluster,
    /// The connector for requests to the listed nodes.
    pub others: &'a dyn Connector,
}

impl OwnStart<'_> {
    /// Runs an automatic start: opens the storage if it has data. Otherwise waits until the node knows its
    /// cluster, and then creates the storage.
    ///
    /// # Errors
    /// The data cannot be used.
    pub async fn automatic<M: StateMachine>(
        &self,
        automatic: &Automatic,
        machine: &mut Option<M>,
        waits_for: &(dyn Fn(String) + Sync),
    ) -> Result<OwnStorage, ServeError> {
        self.open_automatically(automatic, &mut Lent::new(machine).slot, waits_for).await
    }

    pub(super) fn open_automatically<'a>(
        &'a self,
        automatic: &'a Automatic,
        machine: &'a mut MachineSlot,
        waits_for: &'a (dyn Fn(String) + Sync),
    ) -> BoxFuture<'a, Result<OwnStorage, ServeError>> {
        Box::pin(async move {
            let FileStorageOptions { node, cluster: pinned, .. } = self.options;
            match Found::open(&self.env(), Arc::clone(&self.factory), false).await? {
                Found::Data(storage) => self.restart(storage, machine).await,
                Found::Empty(dir) => {
                    let incarnation = dir.keep_incarnation().await?;
                    let chosen = automatic.choose_cluster(node, incarnation, pinned, waits_for);
                    let (cluster, members) = chosen.await?;
                    Ok(dir.create(Identity { cluster, node, incarnation }, members, true).await?)
                }
            }
        })
    }

    /// Opens or creates the storage, as `begin` says.
    ///
    /// # Errors
    /// The data cannot be used, or contradicts `begin`.
    pub async fn begin<M: StateMachine>(
        &self,
        begin: Begin,
        machine: &mut Option<M>,
    ) -> Result<OwnStorage, ServeError> {
        self.open(begin, &mut Lent::new(machine).slot).await
    }

    pub(super) fn open<'a>(
        &'a self,
        begin: Begin,
        machine: &'a mut MachineSlot,
    ) -> BoxFuture<'a, Result<OwnStorage, ServeError>> {
        Box::pin(async move {
            let env = self.env();
            let found = Found::open(&env, Arc::clone(&self.factory), begin != Begin::Again).await?;
            let refuse = |problem| Err(StorageError::refused(&self.options.dir, problem).into());
            match (found, begin) {
                (Found::Data(storage), Begin::Again) => self.restart(storage, machine).await,
                (Found::Data(_), Begin::Anew | Begin::Join) => refuse(
                    "the storage has data already, because the node has run before; restart the node \
                 with this data (`Begin::Again`)",
                ),
                (Found::Empty(_), Begin::Again) => refuse(
                    "the storage has no data; for the first start of a node in a new cluster, create it \
                 (`Begin::Anew`); a node that is new in a running cluster, or has lost its data, \
                 must join (`Begin::Join`)",
                ),
                (Found::Empty(dir), Begin::Anew | Begin::Join) => {
                    let (cluster, members) =
                        begin.first_start(self.cluster, &env, self.others).await?;
                    let incarnation = Incarnation(self.runtime.random());
                    let identity = Identity { cluster, node: self.options.node, incarnation };
                    Ok(dir.create(identity, members, false).await?)
                }
            }
        })
    }

    /// Checks the data of a node that ran before. If the node's database is lost, begins to rebuild the
    /// database.
    async fn restart(
        &self,
        mut storage: OwnStorage,
        machine: &mut MachineSlot,
    ) -> Result<OwnStorage, ServeError> {
        let OwnStart { cluster, others, .. } = *self;
        let own = storage.identity();
        if self.options.cluster.is_none() {
            let expected = cluster_of_others(own.node, own.cluster, cluster, others).await;
            storage.check_cluster(expected)?;
        }
        refuse_copy(own, &storage, cluster, others).await?;
        let folder = storage.state_folder();
        let last = move |machine: &mut dyn Machine, _: &Env| last_in(machine, &folder);
        if let Some(database) = with_database(machine, &self.env(), last).await?
            && let Some(loss) = storage.find_loss(database).await?
        {
            let source = async {
                let nodes = other_nodes(own, &loss.members, others)?;
                await_source(&nodes, (own, loss.last, &loss.error), others, &*self.runtime).await
            };
            // Replace the advice from `await_source`. That advice would tell the operator to run `recover`,
            // which cannot read a user-defined storage.
            if source.await.is_err() {
                return Err(loss.error.with_advice(NO_SOURCE).into());
            }
            storage = storage.discard_log(&loss).await?;
        }
        Ok(storage)
    }

    fn env(&self) -> Env {
        Env::new(self.options.clone(), Arc::clone(&self.fs), Arc::clone(&self.runtime))
    }
}

impl std::fmt::Debug for OwnStart<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OwnStart").field("options", &self.options).finish_non_exhaustive()
    }
}
