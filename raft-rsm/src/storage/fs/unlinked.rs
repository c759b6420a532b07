//! Keeps a removed segment or snapshot open, so that its space can be freed in steps: see `background.rs`. Also
//! renames such a file for `reuse.rs`.
//!
//! Invariant: a file is shortened or reused only if it has lost all its names, and has no reader. A transfer or a
//! backup, even in another process, goes on reading a file after its removal, and would take a changed file for damage.
//! So each reader in this library takes a shared lock, and then checks the name. In the opposite order, the node removes
//! the name, and then needs an exclusive lock. At least one of the two notices the other.
//!
//! All this happens only on ext4 and XFS. On some network file systems, a shared lock would prevent writes.

use std::path::Path;
use std::{fs, io};

/// A file of at most this size is freed at once, and is not reused.
pub(crate) const STEP_BYTES_MIN: u64 = 1024 * 1024;

/// A file is also freed at once unless the disk has room for this many such files.
const ROOM_FILES_MIN: u64 = 8;

/// A file without a name or a reader. Dropping it frees the rest of its space. The type is `pub` because a hidden
/// method of [`super::FileSystem`] returns it. It is not exported, so users cannot override that method.
#[derive(Debug)]
pub struct Unlinked {
    file: fs::File,
    bytes: u64,
}

impl Unlinked {
    /// Frees up to `bytes` at the end of the file. Returns whether another step should follow.
    pub(crate) fn shorten(&mut self, bytes: u64) -> bool {
        self.bytes = self.bytes.saturating_sub(bytes);
        self.file.set_len(self.bytes).is_ok() && self.bytes > 0
    }
}

/// Removes the file at `path`. `room_bytes` is the free space on its disk.
pub(super) fn unlink(path: &Path, room_bytes: u64) -> io::Result<Option<Unlinked>> {
    let file = fs::File::options().write(true).open(path).ok().filter(has_locks);
    fs::remove_file(path)?;
    let Some(file) = file else { return Ok(None) };
    let bytes = file.metadata().map_or(0, |it| it.len());
    let is_worthwhile = bytes > STEP_BYTES_MIN && bytes <= room_bytes / ROOM_FILES_MIN;
    let may_shorten = is_worthwhile && names(&file) == Some(0) && file.try_lock().is_ok();
    Ok(may_shorten.then_some(Unlinked { file, bytes }))
}

/// See [`super::FileSystem::rename_to_reuse`].
pub(super) fn rename_to_reuse(from: &Path, to: &Path) -> io::Result<bool> {
    let file = fs::File::options().write(true).open(from)?;
    // The node would overwrite the target of a symbolic link, which may have readers under its own name.
    let named = fs::symlink_metadata(from)?;
    if !has_locks(&file) || !named.is_file() || named.len() <= STEP_BYTES_MIN {
        return Ok(false);
    }
    fs::rename(from, to)?;
    // Closing the file would not end the lock if a child process has just inherited the descriptor.
    let is_unused = names(&file) == Some(1) && file.try_lock().is_ok() && file.unlock().is_ok();
    if !is_unused {
        fs::rename(to, from)?;
    }
    Ok(is_unused)
}

/// Keeps `file`, which was just opened at `path`, from being shortened or reused while it is open.
pub(super) fn protect(file: fs::File, path: &Path) -> io::Result<fs::File> {
    // The files of a database are left alone, because its engine may use such locks itself.
    if path.extension().is_some_and(|it| it == "log" || it == "snapshot") && has_locks(&file) {
        // If the exclusive lock is in the way, the file has already lost its name.
        let _ = file.try_lock_shared();
        if !super::is_at(&file, path)? {
            return Err(io::ErrorKind::NotFound.into());
        }
    }
    Ok(file)
}

#[cfg(target_os = "linux")]
fn has_locks(file: &fs::File) -> bool {
    const EXT4: i128 = 0xEF53;
    const XFS: i128 = 0x5846_5342;
    rustix::fs::fstatfs(file).is_ok_and(|it| matches!(it.f_type.into(), EXT4 | XFS))
}

#[cfg(not(target_os = "linux"))]
fn has_locks(_: &fs::File) -> bool {
    false
}

/// Returns the number of hard links to `file`.
#[cfg(unix)]
fn names(file: &fs::File) -> Option<u64> {
    file.metadata().ok().map(|it| std::os::unix::fs::MetadataExt::nlink(&it))
}

#[cfg(not(unix))]
fn names(_: &fs::File) -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::super::{FileSystem, ReadOnly, StdFileSystem};
    use super::*;

    const BYTES: u64 = 3 * STEP_BYTES_MIN;

    fn create(dir: &Path, name: &str) -> PathBuf {
        let path = dir.join(name);
        fs::File::create(&path).unwrap().set_len(BYTES).unwrap();
        path
    }

    #[test]
    fn file_with_a_reader_or_a_second_name_is_not_shortened() {
        let dir = tempfile::tempdir().unwrap();
        let systems: [&dyn FileSystem; 2] = [&StdFileSystem, &ReadOnly];
        for (system, name) in systems.into_iter().zip(["1.log", "1.snapshot"]) {
            let path = create(dir.path(), name);
            let _reader = system.open(&path).unwrap();
            assert!(unlink(&path, u64::MAX).unwrap().is_none());
        }
        let path = create(dir.path(), "2.log");
        fs::hard_link(&path, dir.path().join("copy")).unwrap();
        assert!(unlink(&path, u64::MAX).unwrap().is_none());
    }

    #[test]
    fn file_with_a_reader_or_a_second_name_is_not_reused() {
        let dir = tempfile::tempdir().unwrap();
        let path = create(dir.path(), "1.snapshot");
        if !has_locks(&fs::File::open(&path).unwrap()) {
            return test_support::skip("the temporary folder is not on ext4 or XFS");
        }
        let spare = dir.path().join("0.tmp");
        let stays = || !rename_to_reuse(&path, &spare).unwrap() && path.exists() && !spare.exists();
        for system in [&StdFileSystem as &dyn FileSystem, &ReadOnly] {
            let _reader = system.open(&path).unwrap();
            assert!(stays());
        }
        fs::hard_link(&path, dir.path().join("copy")).unwrap();
        assert!(stays());
    }

    #[test]
    fn reader_that_locks_after_a_reuse_finds_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = create(dir.path(), "1.log");
        let reader = fs::File::open(&path).unwrap();
        if !has_locks(&reader) {
            return test_support::skip("the temporary folder is not on ext4 or XFS");
        }
        assert!(rename_to_reuse(&path, &dir.path().join("1.tmp")).unwrap());
        assert_eq!(protect(reader, &path).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn nearly_full_disk_gets_its_space_at_once() {
        let dir = tempfile::tempdir().unwrap();
        assert!(unlink(&create(dir.path(), "1.log"), BYTES).unwrap().is_none());
    }

    #[test]
    fn reader_that_locks_too_late_finds_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = create(dir.path(), "1.log");
        let reader = fs::File::open(&path).unwrap();
        if !has_locks(&reader) {
            return test_support::skip("the temporary folder is not on ext4 or XFS");
        }
        assert!(unlink(&path, u64::MAX).unwrap().unwrap().shorten(1));
        assert_eq!(reader.metadata().unwrap().len(), BYTES - 1);
        assert_eq!(protect(reader, &path).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
