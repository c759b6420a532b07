//! Makes the existing files of a starting node private. Releases up to 0.1.6 created them with the modes of
//! the umask, and a copy or the `fsGroup` of Kubernetes may open them again.
//!
//! Only the node's own files change, and the data directory, which was empty when the node got it. A user who could
//! write to that directory could replace the node's files.
//!
//! A private folder protects all its contents, whose own modes then matter only if they are moved. So a start
//! does not read a folder that is private already, and limits its work in the others.

use std::io;
use std::path::{Path, PathBuf};

use super::baseline::{self, BASELINE};
use super::birth_time::BIRTH_TIME;
use super::data_dir::{
    DAMAGED, GROUP_LABEL, IDENTITY, IDENTITY_TEMPORARY, LOCK, LOG, SNAPSHOTS, STATE, SYNC_MARKER,
};
use super::fs::FileSystem;
use super::fs::modes::OpenToAll;
use super::service_name::{self, SERVICE};
use super::{StorageError, reserve, state_folder};

/// How many files and subfolders a start examines below one folder. Without a limit, a host with 100,000 groups
/// would need many seconds.
const VISITS_MAX: usize = 10_000;

/// The files and folders that a node may have with any storage.
const OF_ANY_NODE: [&str; 8] = [
    BIRTH_TIME,
    LOCK,
    STATE,
    state_folder::USED,
    SERVICE,
    service_name::TEMPORARY,
    BASELINE,
    baseline::TEMPORARY,
];

pub(super) const OF_FILE_STORAGE: [&str; 8] = [
    GROUP_LABEL,
    IDENTITY,
    IDENTITY_TEMPORARY,
    LOG,
    SNAPSHOTS,
    SYNC_MARKER,
    reserve::NAME,
    DAMAGED,
];

/// Protects the data directory `dir` of a node, whose storage has the files and folders `of_storage`.
pub(super) fn protect_node(
    fs: &dyn FileSystem,
    dir: &Path,
    of_storage: &[&str],
) -> Result<(), StorageError> {
    protect(fs, dir, &[of_storage, &OF_ANY_NODE].concat())
}

/// Makes `dir` private, and the files and folders `names` in it with their contents. A failure is only logged,
/// because a healthy node may use files of another owner, or a file system without modes. Only a directory in which
/// any user could replace the files is refused.
pub(crate) fn protect(fs: &dyn FileSystem, dir: &Path, names: &[&str]) -> Result<(), StorageError> {
    // The dot leads through a symbolic link. A mount point often belongs to root, so other errors are no sign of trouble.
    if let Err(Ok(open)) = fs.make_private(&dir.join(".")).map_err(io::Error::downcast::<OpenToAll>)
    {
        return Err(StorageError::refused(dir, open.to_string()));
    }
    let mut first_failure = None;
    for name in names {
        let path = dir.join(name);
        match fs.make_private(&path) {
            Ok(false) => {}
            Ok(true) => protect_contents(fs, &path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                // The folder may be a mount point of another owner, while its files belong to this user.
                protect_contents(fs, &path);
                first_failure.get_or_insert((path, error));
            }
        }
    }
    if let Some((path, error)) = first_failure {
        tracing::warn!(path = %path.display(), %error, "cannot take the rights of other users from the node's files; let the node's user own them");
    }
    Ok(())
}

/// Does nothing if `path` is a file.
fn protect_contents(fs: &dyn FileSystem, path: &Path) {
    let contents = |dir: PathBuf| {
        let names = fs.list(&dir).unwrap_or_default();
        names.into_iter().take(VISITS_MAX).map(move |name| dir.join(name))
    };
    let mut unvisited = Vec::from_iter(contents(path.to_owned()));
    for _ in 0..VISITS_MAX {
        let Some(inner) = unvisited.pop() else { return };
        if fs.make_private(&inner).is_ok_and(|was_open| was_open) {
            unvisited.extend(contents(inner));
        }
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests;
