//! Gives the files that root writes for a node to the node's user, who could not read them otherwise.

use std::io;
use std::path::Path;

use rustix::fd::OwnedFd;
use rustix::fs::{Dir, FileType, Gid, Mode, OFlags, Stat, Uid, fchown, fstat, open, openat};

/// Gives root's files in `dir` to the owner of `existing`, which is the part of that path that was there before the
/// command. Does nothing unless this process runs as root.
pub(super) fn hand_over(dir: &Path, existing: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let folder = open(Path::new(".").join(existing), OFlags::CLOEXEC, Mode::empty())?;
    let owner = fstat(&folder)?;
    let created = dir.strip_prefix(existing).ok().and_then(|rest| rest.iter().next());
    match owner.st_uid {
        0 => Ok(()),
        _ => change(&folder, created.unwrap_or(".".as_ref()), &owner),
    }
}

/// The user can change the folder meanwhile. So this follows no link, which might lead to another file of root.
fn change(folder: &OwnedFd, name: impl rustix::path::Arg, owner: &Stat) -> io::Result<()> {
    let flags = OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = openat(folder, name, flags, Mode::empty())?;
    let found = fstat(&file)?;
    let is_dir = FileType::from_raw_mode(found.st_mode).is_dir();
    if found.st_uid == 0 && (is_dir || found.st_nlink == 1) {
        fchown(&file, Some(Uid::from_raw(owner.st_uid)), Some(Gid::from_raw(owner.st_gid)))?;
    }
    for entry in is_dir.then(|| Dir::read_from(&file)).transpose()?.into_iter().flatten() {
        let entry = entry?;
        let is_own = ![c".", c"..", c"lost+found"].contains(&entry.file_name());
        if is_own && !entry.file_type().is_symlink() {
            change(&file, entry.file_name(), owner)?;
        }
    }
    Ok(())
}
