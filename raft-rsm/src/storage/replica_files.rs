//! The files that a replica has beside its log: its database, its baseline, and the source of its backups.

use std::path::PathBuf;
use std::sync::Arc;

use raft_core::NodeId;

use super::backup::{OpenSource, Source};
use super::baseline::BaselineFile;
use super::fs::FileSystem;
use super::own::OwnStorage;
use super::room::Claim;
use super::{StateFolder, Storage, StorageError};

/// Where a replica keeps its files. The code that opens the storage chooses the variant, so a wrapper of that
/// storage need not know it.
pub(crate) enum ReplicaFiles {
    /// The replica has only its storage.
    None,
    /// The data directory of a [`super::FileStorage`].
    Directory(Arc<(Arc<dyn FileSystem>, PathBuf)>),
    /// The data directory around a user-defined storage.
    Own(Arc<OwnStorage>),
    /// The folder of a group on a host.
    #[cfg_attr(not(feature = "hosts"), expect(dead_code, reason = "only a host creates it"))]
    Shared(Arc<dyn SharedStorage>),
}

impl ReplicaFiles {
    /// Returns the files in [`Storage::data_dir`].
    pub(crate) fn of(storage: &dyn Storage) -> ReplicaFiles {
        storage.data_dir().map(Arc::new).map_or(ReplicaFiles::None, ReplicaFiles::Directory)
    }

    /// Returns the folder for the state machine's database.
    pub(crate) fn state_folder(&self) -> Option<StateFolder> {
        match self {
            ReplicaFiles::None => None,
            ReplicaFiles::Directory(dir) => Some(StateFolder::new(Arc::clone(&dir.0), &dir.1)),
            ReplicaFiles::Own(storage) => Some(storage.state_folder()),
            ReplicaFiles::Shared(storage) => Some(storage.state_folder()),
        }
    }

    /// Returns `None` unless the replica has a data directory of its own.
    pub(crate) fn baseline(&self) -> Option<BaselineFile> {
        match self {
            ReplicaFiles::None | ReplicaFiles::Shared(_) => None,
            ReplicaFiles::Directory(dir) => {
                Some(BaselineFile::new(Arc::clone(&dir.0), dir.1.clone()))
            }
            ReplicaFiles::Own(storage) => Some(storage.baseline_file()),
        }
    }

    pub(crate) fn backup_source(&self) -> Option<OpenSource> {
        match self {
            ReplicaFiles::None => None,
            ReplicaFiles::Directory(dir) => {
                let dir = Arc::clone(dir);
                Some(Arc::new(move || Source::open(&dir.0, &dir.1)))
            }
            ReplicaFiles::Own(storage) => {
                // A user-defined transport may keep the node's `Service`, and with it this closure, after a
                // shutdown. A strong reference would then keep the data directory locked.
                let storage = Arc::downgrade(storage);
                Some(Arc::new(move || storage.upgrade().ok_or(StorageError::Stopped)?.export()))
            }
            ReplicaFiles::Shared(storage) => Some(storage.backup_source()),
        }
    }

    /// Returns `Some` on a host.
    pub(crate) fn shared(&self) -> Option<&Arc<dyn SharedStorage>> {
        match self {
            ReplicaFiles::None | ReplicaFiles::Directory(_) | ReplicaFiles::Own(_) => None,
            ReplicaFiles::Shared(storage) => Some(storage),
        }
    }
}

/// One group's part of a host's shared log.
pub(crate) trait SharedStorage: Send + Sync {
    /// Returns the node that owns the shared log.
    fn owner(&self) -> NodeId;

    /// Returns whether the group has files of its own, which an operator could remove.
    fn has_files(&self) -> bool;

    /// Returns a new, empty `Claim`, through which the group reserves a part of the free disk space that all
    /// groups share (see `room.rs`).
    fn claim(&self) -> Claim;

    /// Returns the folder in which the group's state machine keeps its database.
    fn state_folder(&self) -> StateFolder;

    /// Reads all data of the group, and returns whether it is damaged. If so, asks the host for a repair. This
    /// function blocks.
    fn find_damage(&self) -> bool;

    /// Returns whether a read has met damage since the latest snapshot. That snapshot may itself be damaged, so it
    /// must be replaced even if the state has not changed.
    fn needs_new_snapshot(&self) -> bool;

    /// Returns a function that exports the group in the format of a single node's data directory.
    fn backup_source(&self) -> OpenSource;
}
