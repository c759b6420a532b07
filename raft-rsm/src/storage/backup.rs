//! Copies a data directory without its lock, so the node may run meanwhile.
//!
//! - `file_list.rs`: the list of files, which shows whether a backup is still whole.
//! - `modes.rs`: keeps a backup as private as its source.

pub(super) mod file_list;
mod modes;

use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use raft_core::LogIndex;

use self::file_list::Listed;
use self::modes::PrivateFileSystem;
use super::data_dir::{self, DataDir, IDENTITY, LOG, Owner, SYNC_MARKER};
use super::fs::{File, FileSystem, ReadOnly};
use super::inspection::{ATTEMPTS_MAX, changes_too_fast};
use super::wal::MarkerFile;
use super::{DataFile, Inspection, SnapshotReader, StorageError, snapshots};
use crate::codec::image::STUB_BYTES;

impl Inspection {
    /// Copies the data directory `dir` to `to`, which must be empty or absent, and returns the
    /// contents of the copy. The node may be running. The copy is durable, and has all entries that
    /// were durable at the node when this call began. To see whether it is current, compare
    /// [`Inspection::last`] with the leader's commit index from before the call.
    ///
    /// The copy lists its files with their lengths and checksums. On Unix, only its owner can read
    /// it, unless all users can read `dir`.
    ///
    /// A node cannot start from the copy, because the copy lacks the node's later votes and entries.
    /// To restore it, copy it again with this function, and pass the new directory to
    /// [`super::Recovery`].
    ///
    /// # Errors
    /// Those of [`Inspection::of`]. The call also fails if `dir` is damaged, is under repair or has
    /// no state to restore, or if `to` lies inside a data directory or cannot be written. A second
    /// call replaces an unfinished copy.
    pub fn back_up(dir: &Path, to: &Path) -> Result<Inspection, StorageError> {
        let resolved = resolve(to).map_err(StorageError::io("find", to))?;
        let is_data_dir =
            |dir: &&Path| data_dir::read_identity(&ReadOnly, &dir.join(IDENTITY)).is_ok();
        if let Some(outer) = resolved.ancestors().skip(1).find(is_data_dir) {
            let problem = format!(
                "it lies inside {}, which holds the data of a node or a backup, and would be lost \
                 with it; choose a place outside",
                outer.display()
            );
            return Err(StorageError::refused(to, problem));
        }
        let target =
            PrivateFileSystem::like(dir, &resolved).map_err(StorageError::io("open", dir))?;
        Inspection::back_up_between(Arc::new(ReadOnly), dir, Arc::new(target), to)
    }

    /// Like [`Inspection::back_up`], from `dir` in the file system `source` to `to` in the file
    /// system `target`. The caller is responsible for the place and the permissions of the copy.
    ///
    /// # Errors
    /// As for [`Inspection::back_up`].
    pub fn back_up_between(
        source: Arc<dyn FileSystem>,
        dir: &Path,
        target: Arc<dyn FileSystem>,
        to: &Path,
    ) -> Result<Inspection, StorageError> {
        if target.list(to).is_ok_and(|names| names.iter().any(|name| name == IDENTITY)) {
            let problem = "it holds the data of a node or a backup already; choose a new directory";
            return Err(StorageError::refused(to, problem));
        }
        for _ in 0..ATTEMPTS_MAX {
            let found = Inspection::within(&source, dir)?.restorable(&*source, dir)?;
            // An open file stays readable if the node removes it.
            let opened = found.files().map(|file| source.open(&file.path));
            let opened: Vec<_> = match opened.collect() {
                Err::<_, io::Error>(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(StorageError::io("open the files of", dir))?,
            };
            if !found.is_member() {
                let (path, node) = (dir.display(), found.identity.node);
                tracing::warn!(%path, %node, "the node is not a member, so its data may be old");
            }
            let mut owner: Owner = found.owner.clone();
            (owner.is_unfinished, owner.has_file_list) = (true, true);
            DataDir::create(&*target, to, owner, |to| found.fill(dir, &opened, &*target, to))?;
            return Inspection::within(&target, to)?.restorable(&*target, to);
        }
        Err(changes_too_fast(dir))
    }

    fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.segments.iter().chain(&self.snapshot)
    }

    /// Fails if a cluster could not be restored from a copy of the directory.
    fn restorable(mut self, fs: &dyn FileSystem, dir: &Path) -> Result<Inspection, StorageError> {
        let is_stub = |file: &DataFile| {
            snapshots::read(fs, file.path.clone(), file.last)
                .is_ok_and(|image| image.len_bytes() == STUB_BYTES)
        };
        let problem = if self.lost.is_some() {
            "its repair is not complete; use the directory of another node"
        } else if let Some(damage) = self.damage.take() {
            return Err(damage);
        } else if self.last().index == LogIndex::ZERO || self.configuration().is_none() {
            "its node has not received the data of a cluster yet; use the directory of the leader"
        } else if self.snapshot.as_ref().is_some_and(is_stub) {
            "its state is in the state machine's own database; ask the node for a snapshot, and \
             then begin the backup within a minute"
        } else {
            return Ok(self);
        };
        Err(StorageError::refused(dir, problem))
    }

    /// Writes all files of the backup except its identity. `opened` are the [`Self::files`], in order.
    fn fill(
        &self,
        dir: &Path,
        opened: &[Arc<dyn File>],
        target: &dyn FileSystem,
        to: &Path,
    ) -> Result<(), StorageError> {
        let mut list = Vec::new();
        for (file, opened) in self.files().zip(opened) {
            let name = file.path.strip_prefix(dir).unwrap_or(&file.path);
            let (path, write) = (to.join(name), |error| StorageError::io("write", to)(error));
            let copy = target.create(&path).map_err(StorageError::io("create", &path))?;
            let each = |data: &[u8], offset| copy.write_at(data, offset).map_err(write);
            list.push(Listed::read(name, &file.path, &**opened, file.bytes, each)?);
            copy.sync().map_err(write)?;
            target.sync_dir(path.parent().unwrap_or(to)).map_err(write)?;
        }
        if let Some(marker) = self.marker {
            MarkerFile::open(target, &to.join(LOG), self.identity.incarnation, marker)?;
            list.push(Listed::of(target, to, Path::new(SYNC_MARKER))?);
        }
        file_list::write(target, to, &list)
    }
}

/// Returns the absolute path without links. The end of the path need not exist.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::new();
    for part in std::path::absolute(path)?.components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    Ok(resolved)
}
