//! Helpers for [`Storage::check`](super::Storage::check) that apply to every kind of file.
//!
//! An open file still accepts writes after it has been unlinked. If an operator removes or replaces the file,
//! the node would go on acknowledging entries that its next start cannot find. The writes themselves keep
//! succeeding, so the check looks up each file by its path again.

use crate::error::Cause;
use std::io::{self, ErrorKind};
use std::path::Path;

use super::StorageError;
use super::advice::JOIN_AGAIN;
use super::data_dir::{DataDir, IDENTITY, LOCK, read_identity};
use super::fs::{File, FileSystem, read_up_to};

/// Checks the directory itself, and its `identity` and `lock` files. If `lock` were removed, a second process
/// could create a new one, and use the directory at the same time.
pub(crate) fn data_dir(
    fs: &dyn FileSystem,
    dir: &DataDir,
    lock_file: Option<&dyn File>,
) -> Result<(), StorageError> {
    unchanged(&dir.path, fs.list(&dir.path).map(|_| true))?;
    let identity = dir.path.join(IDENTITY);
    let lock = dir.path.join(LOCK);
    let is_own = read_identity(fs, &identity)
        .map(|found| found.identity == dir.owner.identity && !found.is_unfinished);
    readable(&identity, is_own)?;
    lock_file.map_or(Ok(()), |file| unchanged(&lock, file.is_at(&lock)))
}

/// Describes how a file was changed. `is_same` says whether the file is still as the node wrote it.
///
/// Returns `None` if the file is unchanged. Also returns `None` for most errors in `is_same`, because they
/// prove nothing about the file. For example, the process may have too many open files for a moment. The next
/// check tries again.
pub(crate) fn change(is_same: io::Result<bool>) -> Option<&'static str> {
    match is_same.map_err(|error| error.kind()) {
        Ok(false) | Err(ErrorKind::NotADirectory | ErrorKind::IsADirectory) => {
            Some("it was replaced or cut short while the node ran")
        }
        Err(ErrorKind::NotFound) => Some("it was removed or renamed while the node ran"),
        Err(ErrorKind::StaleNetworkFileHandle) => {
            Some("it was removed while the node ran, or its network file system has lost it")
        }
        Ok(true) | Err(_) => None,
    }
}

/// Returns an error if `is_same` shows a [`change`] of the file `path` in a data directory.
pub(super) fn unchanged(path: &Path, is_same: io::Result<bool>) -> Result<(), StorageError> {
    let Some(change) = change(is_same) else { return Ok(()) };
    let problem = format!(
        "{change}; move renamed files back, and restart the node; if the \
         directory is gone or comes from a copy, {JOIN_AGAIN}"
    );
    Err(StorageError::unsuitable(path, Cause::LostData, problem))
}

/// Like [`unchanged`], for a check that parses the file to compute `is_same`. Any error other than an I/O
/// error counts as a change.
pub(crate) fn readable(
    path: &Path,
    is_same: Result<bool, StorageError>,
) -> Result<(), StorageError> {
    let is_same = match is_same {
        Err(StorageError::Io { source, .. }) => Err(source),
        read => Ok(read.unwrap_or(false)),
    };
    unchanged(path, is_same)
}

/// Returns whether `file` has the bytes `expected` at its start.
pub(super) fn starts_with(file: &dyn File, expected: &[u8]) -> io::Result<bool> {
    let mut found = vec![0; expected.len()];
    Ok(read_up_to(file, &mut found, 0)? == expected.len() && found == expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_that_may_pass_is_no_change() {
        for kind in [ErrorKind::OutOfMemory, ErrorKind::TimedOut, ErrorKind::Other] {
            assert_eq!(change(Err(kind.into())), None);
        }
        assert!(change(Err(ErrorKind::NotFound.into())).is_some());
    }
}
