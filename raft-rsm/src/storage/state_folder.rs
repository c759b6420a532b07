//! The folder of a data directory in which a [`crate::Database`] keeps its files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::data_dir::{
    DataDir, IDENTITY, STATE, clear_dir, create_dirs, is_clutter, read_identity,
};
use super::fs::{FileSystem, empty_if_missing};
use super::{Env, Storage, StorageError, reserve};
use crate::ClusterId;

/// All methods block.
pub(crate) struct StateFolder {
    fs: Arc<dyn FileSystem>,
    pub(crate) path: PathBuf,
    /// The result of [`StateFolder::clusters`] on a host, where a replica has no file `identity`.
    clusters: Option<Vec<ClusterId>>,
}

impl StateFolder {
    /// Names the folder in the data directory `dir`. The folder need not exist.
    pub(crate) fn new(fs: Arc<dyn FileSystem>, dir: &Path) -> StateFolder {
        StateFolder { fs, path: dir.join(STATE), clusters: None }
    }

    /// Returns the folder that `storage` offers to a database.
    pub(crate) fn of(storage: &dyn Storage) -> Option<StateFolder> {
        let on_host = storage.on_host().map(|group| group.state_folder());
        on_host.or_else(|| storage.data_dir().map(|(fs, dir)| StateFolder::new(fs, &dir)))
    }

    pub(super) fn with_clusters(self, clusters: Vec<ClusterId>) -> StateFolder {
        StateFolder { clusters: Some(clusters), ..self }
    }

    /// Checks and locks the data directory of a node that restarts, and calls `work` meanwhile.
    pub(crate) fn while_locked<T>(
        env: &Env,
        mut work: impl FnMut(&StateFolder) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let dir = DataDir::open(env)?;
        reserve::at_start(env, || work(&StateFolder::new(Arc::clone(&env.fs), &dir.path)))
    }

    pub(crate) fn create(&self) -> Result<(), StorageError> {
        create_dirs(&*self.fs, &self.path)
    }

    /// Removes all files, if there are any.
    pub(crate) fn clear(&self) -> Result<(), StorageError> {
        if self.is_empty()? { Ok(()) } else { clear_dir(&*self.fs, &self.path) }
    }

    /// Returns whether the folder is missing or has no files.
    pub(crate) fn is_empty(&self) -> Result<bool, StorageError> {
        Ok(self.files().map_err(StorageError::io("list", &self.path))?.is_empty())
    }

    /// Returns whether the folder exists without files. A start leaves it so if the database is lost.
    pub(super) fn is_emptied(&self) -> Result<bool, StorageError> {
        Ok(self.fs.list(&self.path).is_ok() && self.is_empty()?)
    }

    /// Returns the paths of all files, except hidden ones.
    pub(super) fn files(&self) -> io::Result<Vec<PathBuf>> {
        let names = empty_if_missing(self.fs.list(&self.path))?;
        Ok(names.iter().filter(|name| !is_clutter(name)).map(|name| self.path.join(name)).collect())
    }

    /// Returns the cluster id of the data directory, and then its ids before its recoveries. The list is
    /// empty if the identity cannot be read.
    pub(crate) fn clusters(&self) -> Vec<ClusterId> {
        if let Some(clusters) = &self.clusters {
            return clusters.clone();
        }
        let owner = read_identity(&*self.fs, &self.path.with_file_name(IDENTITY));
        let identities =
            owner.into_iter().flat_map(|it| [it.identity].into_iter().chain(it.former));
        identities.map(|identity| identity.cluster).collect()
    }
}
