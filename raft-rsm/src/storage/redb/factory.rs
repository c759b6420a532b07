//! Lets [`crate::ServeOptions`] start a node on a [`RedbStorage`].

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use raft_core::{Configuration, NodeId};

use super::RedbStorage;
use crate::storage::{Storage, StorageError, StorageFactory};
use crate::{Identity, Runtime};

const FILE: &str = "raft.redb";

struct Factory;

impl RedbStorage {
    /// Returns a factory to pass to [`crate::ServeOptions::own_storage`].
    ///
    /// The database is the file `storage/raft.redb` in the data directory. To keep using a database that was
    /// created with [`RedbStorage::create`], stop its node, and move the file there.
    #[must_use]
    pub fn factory() -> impl StorageFactory {
        Factory
    }
}

#[async_trait]
impl StorageFactory for Factory {
    async fn open(
        &self,
        folder: &Path,
        node: NodeId,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Option<(Identity, Arc<dyn Storage>)>, StorageError> {
        let path = folder.join(FILE);
        if !path.try_exists().map_err(StorageError::io("open", &path))? {
            return Ok(None);
        }
        let storage = RedbStorage::open(path, node, runtime).await?;
        Ok(Some((storage.identity(), Arc::new(storage))))
    }

    async fn create(
        &self,
        folder: &Path,
        identity: Identity,
        configuration: Configuration,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Arc<dyn Storage>, StorageError> {
        let created = RedbStorage::create_as(folder.join(FILE), identity, configuration, runtime);
        Ok(Arc::new(created.await?))
    }
}
