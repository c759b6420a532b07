//! The directory into which a backup is restored.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::LogIndex;

use super::super::baseline::SHAPES;
use super::super::data_dir::LOCK;
use super::super::export::write_copy;
use super::super::fs::{FileSystem, Lock, ReadOnly, StdFileSystem};
use super::super::inspection::changes_too_fast;
use super::super::{
    Env, FileStorageOptions, Recovery, StateFolder, StorageError, incomplete, service_name,
};
use super::until::Until;
use super::{Source, Target, file_list, holds_data, refuse_nested};
use crate::runtime::Runtime;

/// A new data directory into which a backup is about to be restored. All methods block.
///
/// Call [`Restore::begin`], fetch the backup if necessary, call [`Restore::copy`], and pass the directory to
/// [`Recovery`]. From the first step until the recovery ends, no node can start on
/// the directory, even after a crash. If the restore is interrupted, a new restore replaces the directory's
/// contents.
#[derive(Debug)]
pub struct Restore {
    dir: PathBuf,
    /// The names of the files in `dir` before the restore, or `None` if `dir` did not exist.
    found: Option<Vec<String>>,
    lock: Box<dyn Lock>,
}

impl Restore {
    /// Creates the directory `dir` if it is absent, locks it, and marks it as incomplete.
    ///
    /// # Errors
    /// `dir` holds files that do not belong to an incomplete copy, is in use, lies inside a data directory,
    /// or cannot be written.
    pub fn begin(dir: &Path) -> Result<Restore, StorageError> {
        refuse_nested(dir)?;
        Restore::begin_within(&StdFileSystem, dir)
    }

    fn begin_within(fs: &dyn FileSystem, dir: &Path) -> Result<Restore, StorageError> {
        let found = fs.list(dir).ok();
        if found.as_deref().is_some_and(holds_data) {
            let problem = "it holds the data of a node or a backup already; choose a new \
                directory, or empty this one; in both cases, stop all nodes of the old cluster and \
                empty their data directories too, or the old cluster serves beside the restored one";
            return Err(StorageError::refused(dir, problem));
        }
        Ok(Restore { dir: dir.to_owned(), found, lock: incomplete::mark(fs, dir)? })
    }

    /// Verifies the directory `backup`, and copies it into the new data directory.
    ///
    /// # Errors
    /// As for [`Inspection::back_up`](crate::storage::Inspection::back_up).
    pub fn copy(self, backup: &Path) -> Result<(), StorageError> {
        self.copy_between(Arc::new(ReadOnly), backup, Arc::new(StdFileSystem))
    }

    /// Like [`Restore::copy`], but leaves out all entries after `until`, for example to undo a mistaken
    /// command. `until` is a position in the log, as in [`Inspection::entries`](super::Inspection::entries).
    ///
    /// Finish with [`Recovery::begin_cluster_as`] on the result, and do not open the directory anew. Only the
    /// result knows which indexes the omitted entries have used.
    ///
    /// # Errors
    /// Those of [`Restore::copy`]. [`StorageError::Refused`] if `until` is before the backup's snapshot or
    /// after its last entry, or if the backup comes from a host or holds the files of a database. Such a
    /// refusal [cancels](Restore::cancel) the restore.
    pub fn copy_until(
        self,
        backup: &Path,
        until: LogIndex,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Recovery, StorageError> {
        let part = match Until::open(backup, until) {
            Ok(part) => part,
            Err(error) => {
                self.cancel();
                return Err(error);
            }
        };
        let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
        incomplete::discard_earlier_copy(&*fs, &self.dir)?;
        file_list::remove(&*fs, &self.dir)?;
        StateFolder::new(Arc::clone(&fs), &self.dir).clear()?;
        let options = FileStorageOptions::new(&self.dir, None, part.backup.identity.node);
        let env = Env::new(options, Arc::clone(&fs), Arc::clone(&runtime));
        if !write_copy(&part, None, &env, &self.dir)? {
            return Err(changes_too_fast(backup));
        }
        if let Some(name) = &part.backup.service {
            service_name::write(&*fs, &self.dir, name)
                .map_err(StorageError::io("write", &self.dir))?;
        }
        if let Some(shapes) = part.backup.shapes_file() {
            Target { fs, dir: self.dir.clone(), label: None }.write_short_file(SHAPES, &shapes)?;
        }
        drop(self.lock);
        Recovery::of_part(self.dir, until, part.used_index, runtime)
    }

    /// Like [`Restore::begin`] and [`Restore::copy`], but between the given file systems.
    #[doc(hidden)]
    pub fn between(
        source: Arc<dyn FileSystem>,
        backup: &Path,
        target: Arc<dyn FileSystem>,
        dir: &Path,
    ) -> Result<(), StorageError> {
        Restore::begin_within(&*target, dir)?.copy_between(source, backup, target)
    }

    fn copy_between(
        self,
        source: Arc<dyn FileSystem>,
        backup: &Path,
        target: Arc<dyn FileSystem>,
    ) -> Result<(), StorageError> {
        let source = Source::open(&source, backup)?;
        drop(self.lock);
        let fill = &mut |file, offset, piece: &mut [u8]| source.fill(file, offset, piece);
        let target = Target { fs: target, dir: self.dir, label: None };
        target.write_marked(&source.manifest, fill, None).map(drop)
    }

    /// Undoes [`Restore::begin`] as far as possible, for example because the backup is damaged. If the
    /// directory was left by an earlier, interrupted restore, the directory keeps its files and stays marked
    /// as incomplete.
    pub fn cancel(self) {
        if !self.found.as_deref().is_some_and(incomplete::is_marked) {
            let _ = incomplete::unmark(&StdFileSystem, &self.dir);
        }
        if !self.found.iter().flatten().any(|name| name == LOCK) {
            let _ = StdFileSystem.remove(&self.dir.join(LOCK));
        }
        // On Windows, the open lock file may keep the directory from being removed.
        drop(self.lock);
        if self.found.is_none() {
            let _ = std::fs::remove_dir(&self.dir);
        }
    }
}
