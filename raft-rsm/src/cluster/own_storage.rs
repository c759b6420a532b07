//! Opens or creates a storage of the user. The decisions are those of `begin.rs`, `auto.rs` and
//! `restart.rs`; `storage/own.rs` has the files.

use std::sync::Arc;

use super::begin::{cluster_of_others, with_database};
use super::copy::refuse_copy;
use super::restart::{await_source, other_nodes};
use crate::replica::raft::database::last_in;
use crate::storage::own::{Found, OwnStorage};
use crate::storage::{Env, StorageError, StorageFactory};
use crate::transport::Connector;
use crate::{Automatic, Begin, Cluster, Identity, Incarnation, ServeError, StateMachine};

/// `begin` is `None` for an automatic start. The machine is gone afterwards only if it has panicked.
pub(super) async fn open<M: StateMachine>(
    begin: Option<Begin>,
    env: Env,
    factory: Arc<dyn StorageFactory>,
    machine: &mut Option<M>,
    automatic: &Automatic,
    waits_for: &(dyn Fn(String) + Sync),
) -> Result<OwnStorage, ServeError> {
    let is_first_start = matches!(begin, Some(Begin::Anew | Begin::Join));
    let found = Found::open(&env, factory, is_first_start).await?;
    let others = automatic.ports.connector(None);
    let (node, pinned) = (env.options.node, env.options.cluster);
    let refuse = |problem| Err(StorageError::refused(&env.options.dir, problem).into());
    match (found, begin) {
        (Found::Data(storage), None | Some(Begin::Again)) => {
            restart(storage, &env, machine, &automatic.cluster, &*others).await
        }
        (Found::Data(_), Some(Begin::Anew | Begin::Join)) => refuse(
            "the storage has data already, because the node has run before; restart the node with \
             this data (`Begin::Again`)",
        ),
        (Found::Empty(_), Some(Begin::Again)) => refuse(
            "the storage has no data; for the first start of a node in a new cluster, create it \
             (`Begin::Anew`); a node that is new in a running cluster, or has lost its data, must \
             join (`Begin::Join`)",
        ),
        (Found::Empty(dir), Some(first)) => {
            let chosen = first.first_start(&automatic.cluster, &env, &*others);
            let (cluster, members) = chosen.await?;
            let incarnation = Incarnation(env.runtime.random());
            Ok(dir.create(Identity { cluster, node, incarnation }, members, false).await?)
        }
        (Found::Empty(dir), None) => {
            let incarnation = dir.keep_incarnation().await?;
            let chosen = automatic.choose_cluster(node, incarnation, pinned, waits_for);
            let (cluster, members) = chosen.await?;
            Ok(dir.create(Identity { cluster, node, incarnation }, members, true).await?)
        }
    }
}

/// Checks the data of a node that ran before. If its database is lost, begins to rebuild it.
async fn restart<M: StateMachine>(
    mut storage: OwnStorage,
    env: &Env,
    machine: &mut Option<M>,
    cluster: &Cluster,
    others: &dyn Connector,
) -> Result<OwnStorage, ServeError> {
    let own = storage.identity();
    if env.options.cluster.is_none() {
        storage.check_cluster(cluster_of_others(own.node, own.cluster, cluster, others).await)?;
    }
    refuse_copy(own, &storage, cluster, others).await?;
    let folder = storage.state_folder();
    let database = with_database(machine, env, move |machine, _| last_in(machine, &folder)).await?;
    if let Some(database) = database
        && let Some(loss) = storage.find_loss(database).await?
    {
        let source = async {
            let nodes = other_nodes(own, &loss.members, others)?;
            await_source(&nodes, (own, loss.last, &loss.error), others, &*env.runtime).await
        };
        if let Err(advice) = source.await {
            return Err(loss.error.with_advice(&advice).into());
        }
        storage = storage.discard_log(&loss).await?;
    }
    Ok(storage)
}
