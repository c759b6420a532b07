//! The steps of every restart of a node, with the built-in storage or with a user-defined one.
//!
//! The data is locked first, and stays locked. The repair comes last, because it deletes data: see `source.rs`.
//! It may also delete the configuration, without which the node could not notice that it is a copy.

use async_trait::async_trait;
use raft_core::EntryId;

use super::begin::cluster_of_others;
use super::copy::{recorded_address, refuse_copy};
use super::source::{NoSource, await_source};
use crate::replica::raft::database::{Inspected, StartingMachine};
use crate::runtime::Job;
use crate::storage::data_dir::{DataDir, check_belongs};
use crate::storage::repair::{self, Examined, Repair};
use crate::storage::{Env, FileStorage, FileStorageOptions, StateFolder, StorageError, reserve};
use crate::transport::Connector;
use crate::{Cluster, Identity, ServeError, Storage, witness};

/// Holds a machine during the start. It is empty while another thread opens the machine's database.
pub(super) type MachineSlot = Option<StartingMachine>;

/// The settings and the connector with which a node opens or creates its storage.
pub(super) struct Opening<'a> {
    pub(super) env: Env,
    /// The nodes that the user has listed.
    pub(super) cluster: &'a Cluster,
    /// Reaches the listed nodes, whichever cluster they belong to.
    pub(super) others: &'a dyn Connector,
    /// Gets the reason for each wait of [`crate::Begin::Anew`]. `None` if the node cannot learn a random cluster id.
    pub(super) waits_for: Option<&'a (dyn Fn(String) + Sync)>,
}

/// The locked data of a node that has run before.
#[async_trait]
pub(super) trait Locked: Sized + Send + 'static {
    type Storage: Storage;
    type Repair: Send;

    fn identity(&self) -> Identity;

    fn state_folder(&self, env: &Env) -> StateFolder;

    /// Looks for damage. [`Env::database`] says which entries the database has.
    async fn examine(
        self,
        env: &Env,
    ) -> Result<Examined<Self::Storage, Self::Repair>, StorageError>;

    async fn repair(repair: Self::Repair, env: &Env) -> Result<Self::Storage, StorageError>;

    fn cancel(repair: Self::Repair) -> Self;

    /// Says what the operator can do if no voter has the entries up to `last`.
    fn advice(own: Identity, cause: NoSource, last: EntryId) -> String;
}

impl Opening<'_> {
    /// Checks the data, and begins its repair if it is damaged. On return, `machine` is still `Some` if it was
    /// before, unless the runtime has ended.
    pub(super) async fn restart<L: Locked>(
        &self,
        data: L,
        machine: &mut MachineSlot,
    ) -> Result<L::Storage, ServeError> {
        let restarted = self.check_and_repair(data, machine).await;
        // The start may be repeated later. Until then, the directory is not locked.
        if restarted.is_err()
            && let Some(mut open) = machine.take_if(|it| it.machine.commits())
        {
            let close = move |_: &Env| {
                open.close();
                Ok(open)
            };
            *machine = self.env.run(Job::OpenDatabase, close).await.ok();
        }
        restarted
    }

    async fn check_and_repair<L: Locked>(
        &self,
        data: L,
        machine: &mut MachineSlot,
    ) -> Result<L::Storage, ServeError> {
        let Opening { env, cluster, others, .. } = self;
        let own = data.identity();
        witness::check_role(own.incarnation, env.is_witness)
            .map_err(|problem| StorageError::refused(&env.options.dir, problem))?;
        if env.options.cluster.is_none() {
            let expected = cluster_of_others(own.node, own.cluster, cluster, *others).await;
            check_belongs(own, &FileStorageOptions { cluster: expected, ..env.options.clone() })?;
        }
        let (examined, database, repair_env) = self.examine(data, machine, true).await?;
        let storage = match examined {
            Examined::Intact(storage) => storage,
            Examined::Damaged(mut loss, repair) => {
                database.as_ref().inspect(|database| database.explain(&mut loss.error));
                refuse_copy(own, loss.address_of(own.node), cluster, *others).await?;
                let Err(cause) = await_source(own, &mut loss, *others, &*env.runtime).await else {
                    if let Some(machine) = machine {
                        machine.give_up_if_lost(&loss.error);
                    }
                    return Ok(L::repair(repair, &repair_env).await?);
                };
                // The other nodes may have recorded the same failure, although all databases are intact.
                if database.is_some_and(|it| it.has_record)
                    && let (Examined::Intact(storage), ..) =
                        self.examine(L::cancel(repair), machine, false).await?
                {
                    storage
                } else {
                    return Err(loss.error.with_advice(&L::advice(own, cause, loss.last)).into());
                }
            }
        };
        refuse_copy(own, recorded_address(own, &storage).await?, cluster, *others).await?;
        Ok(storage)
    }

    /// Looks for damage in the database and in the storage. Also returns the settings for a repair.
    async fn examine<L: Locked>(
        &self,
        data: L,
        machine: &mut MachineSlot,
        may_rebuild: bool,
    ) -> Result<(Examined<L::Storage, L::Repair>, Option<Inspected>, Env), StorageError> {
        let (data, database) = inspect_database(data, machine, &self.env, may_rebuild).await?;
        let env = Env { database: database.as_ref().map(|it| it.last), ..self.env.clone() };
        Ok((data.examine(&env).await?, database, env))
    }
}

/// Opens the database, and returns `data` again with the result. The work owns `data` meanwhile, so the directory
/// stays locked even if the start is cancelled.
async fn inspect_database<L: Locked>(
    data: L,
    slot: &mut MachineSlot,
    env: &Env,
    may_rebuild: bool,
) -> Result<(L, Option<Inspected>), StorageError> {
    if slot.as_mut().is_some_and(|it| !it.machine.commits()) {
        return Ok((data, None));
    }
    let mut machine = slot.take();
    let work = move |env: &Env| {
        let folder = data.state_folder(env);
        let inspected = reserve::at_start(env, || match &mut machine {
            Some(machine) => machine.inspect(&folder, may_rebuild).map(Some),
            None => Inspected::without_machine(&folder, may_rebuild),
        });
        Ok((data, machine, inspected))
    };
    let (data, machine, inspected) = env.run(Job::OpenDatabase, work).await?;
    *slot = machine;
    Ok((data, inspected.map_err(StorageError::at_start)?))
}

#[async_trait]
impl Locked for DataDir {
    type Storage = FileStorage;
    type Repair = Box<Repair>;

    fn identity(&self) -> Identity {
        self.owner.identity
    }

    fn state_folder(&self, env: &Env) -> StateFolder {
        StateFolder::new(env.fs.clone(), &self.path)
    }

    async fn examine(self, env: &Env) -> Result<Examined<FileStorage, Box<Repair>>, StorageError> {
        let examined = env.run(Job::OpenStorage, |env| repair::examine(env, self)).await;
        examined.map_err(StorageError::at_start)
    }

    async fn repair(repair: Box<Repair>, env: &Env) -> Result<FileStorage, StorageError> {
        env.run(Job::OpenStorage, |env| repair.begin(env)).await.map_err(StorageError::at_start)
    }

    fn cancel(repair: Box<Repair>) -> DataDir {
        repair.dir
    }

    fn advice(own: Identity, cause: NoSource, last: EntryId) -> String {
        match cause {
            NoSource::Alone if own.is_witness() => {
                "no other node is known that could replace the data; list the full nodes".to_owned()
            }
            NoSource::Alone => "no other node is known that could replace the data; list the other \
                members, or restore a backup; if only the log is damaged, you can also recover a new cluster \
                from this directory, and accept the loss"
                .to_owned(),
            NoSource::NotFound => format!(
                "no full voter that answers has entry {} of term {} and knows this node as a member; start \
                 the other nodes, and then this one; if all of them run and elect no leader, recover the \
                 cluster from an intact full node, or restore a backup",
                last.index, last.term
            ),
        }
    }
}
