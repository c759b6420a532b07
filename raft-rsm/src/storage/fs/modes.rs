//! The Unix modes of new and old files. On Windows, a file inherits the access rules of its folder instead.
//!
//! A new file or directory gets its mode in the call that creates it. A later change would come too late,
//! because another user could open the file in between, and keep it open.

#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::{fs, io};

#[cfg(unix)]
const FILE_MODE: u32 = 0o600;
#[cfg(unix)]
const DIR_MODE: u32 = 0o700;

/// The error for a directory that stays open to all users, who could thus replace the files in it.
#[derive(Debug, thiserror::Error)]
#[error(
    "all users may replace the files in it, and it belongs to another user; give it to this user with `chown`, or use a folder in it"
)]
pub(in super::super) struct OpenToAll;

/// Opens a file with `options` that may create it.
pub(in super::super) fn create_file(
    path: &Path,
    options: &fs::OpenOptions,
) -> io::Result<fs::File> {
    #[cfg(unix)]
    return options.clone().mode(FILE_MODE).open(path).inspect(|_| undo_umask(path, FILE_MODE));
    #[cfg(not(unix))]
    options.open(path)
}

pub(super) fn create_dir(dir: &Path) -> io::Result<()> {
    #[cfg(unix)]
    return fs::DirBuilder::new()
        .mode(DIR_MODE)
        .create(dir)
        .inspect(|()| undo_umask(dir, DIR_MODE));
    #[cfg(not(unix))]
    fs::create_dir(dir)
}

/// Gives the owner the rights that a umask such as 0277 has removed. An error is ignored, because the file is
/// private anyway, and some file systems have no modes.
#[cfg(unix)]
fn undo_umask(path: &Path, mode: u32) {
    if fs::symlink_metadata(path).is_ok_and(|found| found.permissions().mode() & mode != mode) {
        let _ = fs::set_permissions(path, fs::Permissions::from_mode(mode));
    }
}

/// This does not open the file, because closing it would release the POSIX locks of a database in this process.
#[cfg(unix)]
pub(super) fn make_private(path: &Path) -> io::Result<bool> {
    const GROUP_AND_OTHERS: u32 = 0o077;
    const OTHERS_WRITE: u32 = 0o002;
    const STICKY: u32 = 0o1000;
    const SET_GROUP: u32 = 0o2000;
    let found = fs::symlink_metadata(path)?;
    let mode = found.permissions().mode() & 0o7777;
    if found.is_symlink() || mode & GROUP_AND_OTHERS == 0 {
        return Ok(false);
    }
    // The sticky bit protects the files. The `fsGroup` of Kubernetes sets the bit for the group, on a volume that
    // only one pod sees.
    let is_open = found.is_dir() && mode & (STICKY | SET_GROUP | OTHERS_WRITE) == OTHERS_WRITE;
    match fs::set_permissions(path, fs::Permissions::from_mode(mode & !GROUP_AND_OTHERS)) {
        Err(error) if is_open => Err(io::Error::new(error.kind(), OpenToAll)),
        changed => changed.map(|()| true),
    }
}

#[cfg(not(unix))]
pub(super) fn make_private(_: &Path) -> io::Result<bool> {
    Ok(false)
}
