//! Keeps a private key from other users of the machine, and out of error messages.

use std::fs::File;
use std::io;
use std::path::Path;

/// The length of the shortest private key in Base64.
const SECRET_BYTES_MIN: usize = 64;

/// Returns whether `path`, which cannot be read, may be the text of a key. Many platforms hand out a secret as the
/// value of a variable.
pub(super) fn may_be_secret(path: &Path) -> bool {
    let is_folder = |it: &Path| it.parent().is_some() && it.is_dir();
    path.as_os_str().len() >= SECRET_BYTES_MIN && !path.ancestors().any(is_folder)
}

/// Removes other users' permissions from `file`, which is open at `path`, and fails if they remain. A group other
/// than that of this process may still read, because a node of another user may read the key through it.
#[cfg(unix)]
pub(super) fn keep_private(file: &File, path: &Path) -> io::Result<()> {
    use std::fs::{Metadata, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    let is_open = |found: &Metadata| found.is_file() && found.mode() & 0o006 != 0;
    let is_closed = |dir: &Path| dir.metadata().is_ok_and(|it| it.mode() & 0o001 == 0);
    let is_hidden = || path.canonicalize().is_ok_and(|it| it.ancestors().skip(1).any(is_closed));
    let found = file.metadata()?;
    if !is_open(&found) || is_hidden() || is_mounted_secret(file) {
        return Ok(());
    }
    let mode = found.mode() & 0o777;
    let kept = if found.gid() == rustix::process::getegid().as_raw() { 0o700 } else { 0o750 };
    // Some file systems report a success without any change, so only the new mode counts.
    let _ = file.set_permissions(Permissions::from_mode(mode & kept));
    if is_open(&file.metadata()?) {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "the key has the mode {mode:o}, so all users of this machine can use it; let its owner run \
                 `chmod o-rw` and allow this program's group to read it, or move it into a private folder"
            ),
        ));
    }
    tracing::warn!(
        path = %path.display(),
        "the key had the mode {mode:o}, and is private now; replace it if another user may have read it"
    );
    Ok(())
}

/// A file inherits the access rules of its folder.
#[cfg(not(unix))]
pub(super) fn keep_private(_: &File, _: &Path) -> io::Result<()> {
    Ok(())
}

/// Kubernetes gives a secret the mode 644, on a read-only file system in memory that only its container has.
#[cfg(target_os = "linux")]
fn is_mounted_secret(file: &File) -> bool {
    use rustix::fs::{StatVfsMountFlags, fstatfs, fstatvfs};
    const TMPFS: i128 = 0x0102_1994;
    fstatfs(file).is_ok_and(|it| i128::from(it.f_type) == TMPFS)
        && fstatvfs(file).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY))
}

#[cfg(all(unix, not(target_os = "linux")))]
fn is_mounted_secret(_: &File) -> bool {
    false
}
