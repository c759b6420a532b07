//! The directory into which a backup is restored.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::StorageError;
use super::super::data_dir::LOCK;
use super::super::fs::{FileSystem, Lock, ReadOnly, StdFileSystem};
use super::super::incomplete;
use super::{Source, Target, holds_data, private_like, resolve_outside};

/// A new data directory into which a backup is about to be restored. All methods block.
///
/// Call [`Restore::begin`], fetch the backup if necessary, call [`Restore::copy`], and pass the directory to
/// [`Recovery`](crate::storage::Recovery). From the first step until the recovery ends, no node can start on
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
        resolve_outside(dir)?;
        Restore::begin_within(&StdFileSystem, dir)
    }

    /// Like [`Restore::begin`], but on the given file system. For tests.
    #[doc(hidden)]
    pub fn begin_within(fs: &dyn FileSystem, dir: &Path) -> Result<Restore, StorageError> {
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
        let target = private_like(backup, &self.dir)?;
        self.copy_between(Arc::new(ReadOnly), backup, target)
    }

    /// Like [`Restore::copy`], but between the given file systems. For tests.
    #[doc(hidden)]
    pub fn copy_between(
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
