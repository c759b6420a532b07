//! The folder of a data directory in which a [`crate::Database`] keeps its files.

mod damage;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) use self::damage::Evidence;
use super::data_dir::{IDENTITY, LOCK, STATE, create_dirs, is_clutter, read_identity};
use super::fs::{FileSystem, create_empty, empty_if_missing, read_up_to};
use super::{StorageError, file_check};
use crate::ClusterId;
use crate::error::is_full;

/// The name of an empty marker file next to the `state` folder. The marker records that the folder has held a
/// database.
pub(super) const USED: &str = ".database";

/// The name of an empty marker file in the `state` folder, while a database is being deleted or set aside.
const DELETING: &str = ".deleting";

const COPY_BYTES: usize = 1024 * 1024;

/// The `state` folder of a data directory. All methods block.
#[derive(Clone)]
pub(crate) struct StateFolder {
    fs: Arc<dyn FileSystem>,
    pub(crate) path: PathBuf,
    /// The replica's current and former cluster ids. `None` if the replica has an `identity` file, from which
    /// [`StateFolder::clusters`] then reads the ids.
    clusters: Option<Vec<ClusterId>>,
}

impl StateFolder {
    /// Returns a handle to the folder in the data directory `dir`. The folder need not exist.
    pub(crate) fn new(fs: Arc<dyn FileSystem>, dir: &Path) -> StateFolder {
        StateFolder { fs, path: dir.join(STATE), clusters: None }
    }

    pub(crate) fn with_clusters(self, clusters: Vec<ClusterId>) -> StateFolder {
        StateFolder { clusters: Some(clusters), ..self }
    }

    pub(crate) fn create(&self) -> Result<(), StorageError> {
        create_dirs(&*self.fs, &self.path)
    }

    /// Creates the marker file `.database`, which tells [`StateFolder::has_lost_database`] that the node uses
    /// a database. The state machine cannot always be asked, because a single node sometimes opens its data
    /// directory before its state machine exists. A replica without the file `identity`, such as one on a
    /// host, always starts with its state machine, and so gets no marker.
    pub(crate) fn mark_used(&self) -> Result<(), StorageError> {
        let path = self.path.with_file_name(USED);
        if self.clusters.is_some() || self.fs.len_bytes(&path).is_ok() {
            return Ok(());
        }
        match self.fs.create(&path) {
            // A full disk is not an error here, because the node must still be able to start. A later start
            // creates the file.
            Err(error) if is_full(&error) || error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.map(drop).map_err(StorageError::io("create", &path)),
        }
    }

    /// Returns whether the folder used to hold a database, but now has no files. If the file `.database`
    /// exists but the folder is missing, this function first recreates the folder, empty.
    pub(crate) fn has_lost_database(&self) -> Result<bool, StorageError> {
        if self.fs.len_bytes(&self.path.with_file_name(USED)).is_ok() {
            self.create()?;
        }
        self.is_emptied()
    }

    /// Removes all files and subfolders, if there are any.
    pub(crate) fn clear(&self) -> Result<(), StorageError> {
        let paths = self.list(&self.path).map_err(StorageError::io("list", &self.path))?;
        remove_from(&*self.fs, &self.path, &paths)
    }

    /// Runs `empty`, which removes all files, on a node that may crash meanwhile. An engine might open the remaining
    /// files without an error, and then have a wrong state. So a marker stays until all files are gone.
    pub(crate) fn empty_with(
        &self,
        empty: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let marker = self.path.join(DELETING);
        match create_empty(&*self.fs, &marker).and_then(|_| self.fs.sync_dir(&self.path)) {
            // Only the deletion can make room.
            Err(error) if is_full(&error) => {}
            marked => marked.map_err(StorageError::io("create", &marker))?,
        }
        empty()?;
        empty_if_missing(self.fs.remove(&marker)).map_err(StorageError::io("remove", &marker))?;
        self.fs.sync_dir(&self.path).map_err(StorageError::io("sync", &self.path))
    }

    /// Returns whether a crash has interrupted [`StateFolder::empty_with`].
    pub(crate) fn is_partly_deleted(&self) -> Result<bool, StorageError> {
        let names = empty_if_missing(self.fs.list(&self.path));
        Ok(names.map_err(StorageError::io("list", &self.path))?.iter().any(|name| name == DELETING))
    }

    /// Fails if a running node's database files have been deleted. `has_seen_files` remembers whether an
    /// earlier call has found any files.
    pub(crate) fn check(&self, has_seen_files: &AtomicBool) -> Result<(), StorageError> {
        let Ok(is_empty) = self.is_empty() else { return Ok(()) };
        let had_files = has_seen_files.fetch_or(!is_empty, Ordering::Relaxed);
        if had_files && is_empty {
            return file_check::unchanged(&self.path, Err(io::ErrorKind::NotFound.into()));
        }
        Ok(())
    }

    /// Returns whether the folder is missing or empty.
    pub(crate) fn is_empty(&self) -> Result<bool, StorageError> {
        Ok(self.list(&self.path).map_err(StorageError::io("list", &self.path))?.is_empty())
    }

    /// Returns whether the folder exists, but has no files. That is the sign of a lost database. The loss of
    /// the whole folder is detected too, because [`StateFolder::has_lost_database`] recreates the folder,
    /// empty, at startup.
    pub(super) fn is_emptied(&self) -> Result<bool, StorageError> {
        Ok(self.fs.list(&self.path).is_ok() && self.is_empty()?)
    }

    /// Returns the paths of all non-hidden files, including those in subfolders.
    pub(super) fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut unvisited = self.list(&self.path)?;
        let mut files = Vec::new();
        while let Some(path) = unvisited.pop() {
            // A path that cannot be listed counts as a file. If the path is an unreadable folder instead, the
            // caller gets an error when it reads the path.
            match self.fs.list(&path) {
                Ok(names) => unvisited.extend(visible(&path, &names)),
                Err(_) => files.push(path),
            }
        }
        files.sort();
        Ok(files)
    }

    /// Returns the total size of the files in bytes. Files whose size cannot be read are skipped.
    pub(crate) fn len_bytes(&self) -> u64 {
        let files = self.files().unwrap_or_default();
        files.iter().filter_map(|path| self.fs.len_bytes(path).ok()).sum()
    }

    /// Copies all files into the new folder `target`. Does not sync the copies.
    pub(super) fn copy_to(&self, target: &StateFolder) -> Result<(), StorageError> {
        self.check_for_backup()?;
        let mut piece = vec![0; COPY_BYTES];
        for path in self.files().map_err(StorageError::io("list", &self.path))? {
            let to = target.path.join(path.strip_prefix(&self.path).unwrap_or(&path));
            create_dirs(&*target.fs, to.parent().unwrap_or(&target.path))?;
            let original = self.fs.open(&path).map_err(StorageError::io("open", &path))?;
            let copy = target.fs.create(&to).map_err(StorageError::io("create", &to))?;
            for offset in (0..).step_by(COPY_BYTES) {
                let read = read_up_to(&*original, &mut piece, offset);
                let length = read.map_err(StorageError::io("read", &path))?;
                if length == 0 {
                    break;
                }
                copy.write_at(&piece[..length], offset).map_err(StorageError::io("write", &to))?;
            }
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(visible(dir, &empty_if_missing(self.fs.list(dir))?))
    }

    /// Returns the data directory's current cluster id, followed by the cluster ids that it had before any
    /// recoveries. The list is empty if the identity cannot be read.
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

fn visible(dir: &Path, names: &[String]) -> Vec<PathBuf> {
    // A file named `lock` counts as visible, although `is_clutter` treats it as clutter. Some database
    // engines expect their lock file to exist when they open a database, so a backup must contain that file.
    let is_visible = |name: &&String| *name == LOCK || !is_clutter(name);
    names.iter().filter(is_visible).map(|name| dir.join(name)).collect()
}

/// Durably removes `paths`, which are files and subfolders of `dir`.
pub(super) fn remove_from(
    fs: &dyn FileSystem,
    dir: &Path,
    paths: &[PathBuf],
) -> Result<(), StorageError> {
    for path in paths {
        let removed = if fs.list(path).is_ok() { fs.remove_all(path) } else { fs.remove(path) };
        removed.map_err(StorageError::io("remove", path))?;
    }
    if paths.is_empty() {
        return Ok(());
    }
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))
}
