//! The marker file that flags a directory as an incomplete copy.
//!
//! Taking a backup and restoring a backup both write a copy into a directory. Without the marker, an
//! interrupted copy would look like a node's interrupted first start, and the next start would replace the
//! copy with an empty data directory. So the marker is durable before the first file of the copy exists, and
//! is removed last. No node starts on a marked directory, and the next copy into that directory replaces its
//! contents.

use std::io;
use std::path::Path;

use super::StorageError;
use super::baseline::{BASELINE, SHAPES};
use super::data_dir::{self, GROUP_LABEL, IDENTITY, STATE};
use super::fs::{FileSystem, Lock, empty_if_missing};
use super::service_name::SERVICE;

/// The name of the marker, an empty file. It is not hidden, so that `rm -r DIR/*` removes it.
pub(crate) const INCOMPLETE: &str = "copy-incomplete";

pub(super) fn is_marked(names: &[String]) -> bool {
    names.iter().any(|name| name == INCOMPLETE)
}

/// The error for an attempt to use `dir` while it is marked as incomplete.
pub(super) fn refusal(dir: &Path) -> StorageError {
    let problem = "the copy is incomplete: a restore or a backup into this directory was \
        interrupted, or still runs; run it again, or empty the directory";
    StorageError::refused(dir, problem)
}

/// Creates and locks the target directory of a copy, makes it private, and marks it as incomplete. The directory
/// must be unused, or already marked.
pub(super) fn mark(fs: &dyn FileSystem, dir: &Path) -> Result<Box<dyn Lock>, StorageError> {
    let lock = data_dir::lock_new(fs, dir, refuse_other_data)?;
    // The dot leads through a symbolic link. If the directory belongs to another user, this fails, and the
    // modes of the new files still protect the data.
    let _ = fs.make_private(&dir.join("."));
    let marker = dir.join(INCOMPLETE);
    match fs.create(&marker) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|file| file.sync()),
    }
    .map_err(StorageError::io("create", &marker))?;
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    Ok(lock)
}

/// Invalidates an earlier copy in the marked and locked directory `dir`, by removing its file `identity`. The
/// presence of `identity` means that all other files are complete, so `identity` must be durably removed
/// before any other file changes.
///
/// Also removes the files that the new copy may lack, such as a baseline that `rm -r DIR/*` has left. They may
/// describe another program than the copy's, and the restored node would then refuse the right one.
pub(super) fn discard_earlier_copy(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    for path in [IDENTITY, BASELINE, GROUP_LABEL, SERVICE, SHAPES].map(|name| dir.join(name)) {
        empty_if_missing(fs.remove(&path)).map_err(StorageError::io("remove", &path))?;
    }
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))
}

/// Removes the marker durably, if there is one.
pub(super) fn unmark(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    let marker = dir.join(INCOMPLETE);
    match fs.remove(&marker) {
        Ok(()) => fs.sync_dir(dir).map_err(StorageError::io("sync", dir)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StorageError::io("remove", &marker)(error)),
    }
}

fn refuse_other_data(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    let mut names = data_dir::names_in(fs, dir)?;
    if !is_marked(&names) {
        return data_dir::refuse_foreign(fs, dir);
    }
    names.retain(|name| ![INCOMPLETE, IDENTITY, STATE].contains(&name.as_str()));
    data_dir::refuse_unknown(dir, &names, true)
}
