//! Changes a file of a log by writing a new file, and renaming that over the old one.
//!
//! Invariant: until the rename, the old file is untouched, and from then on the new one is complete. A change in
//! place would put acknowledged records at risk: see "A synced block is never written again" in `append.rs`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StorageError;
use super::fs::{File, FileSystem, create_empty, read_up_to};

/// The number of bytes in one write to the new file.
pub(super) const PART_BYTES: usize = 256 * 1024;

/// The room that a copy must leave for the other writes of a start. On a full disk, each attempt to start would
/// otherwise spend the freed part of the reserve on another copy.
const START_BYTES: u64 = 16 * super::reserve::BLOCK_BYTES;

/// A synced file under a temporary name. Dropping the value removes the file, unless it was installed.
pub(crate) struct Replacement<'f> {
    fs: &'f dyn FileSystem,
    file: Arc<dyn File>,
    temporary: Option<PathBuf>,
}

impl<'f> Replacement<'f> {
    /// Creates the file `temporary`, lets `fill` write into it, and syncs it. Returns `None` if less than
    /// `bytes` are free, or if the disk fills up.
    pub(crate) fn write(
        fs: &'f dyn FileSystem,
        temporary: &Path,
        bytes: u64,
        fill: impl FnOnce(&dyn File) -> Result<(), StorageError>,
    ) -> Result<Option<Replacement<'f>>, StorageError> {
        let dir = temporary.parent().unwrap_or(temporary);
        if fs.available_bytes(dir).is_some_and(|free| free < bytes) {
            return Ok(None);
        }
        let write = || {
            let file =
                create_empty(fs, temporary).map_err(StorageError::io("create", temporary))?;
            let new = Replacement { fs, file, temporary: Some(temporary.to_owned()) };
            fill(&*new.file)?;
            new.file.sync().map_err(StorageError::io("sync", temporary))?;
            Ok::<_, StorageError>(new)
        };
        match write() {
            Err(error) if error.is_full() => Ok(None),
            written => written.map(Some),
        }
    }

    /// Renames the file to `path`. The caller must then sync the directory. Returns `None` if the old file stays,
    /// because the disk is full, or because Windows does not replace a file that is open.
    pub(crate) fn install(mut self, path: &Path) -> Result<Option<Arc<dyn File>>, StorageError> {
        let Some(temporary) = &self.temporary else { return Ok(None) };
        match self.fs.rename(temporary, path) {
            Ok(()) => {
                self.temporary = None;
                Ok(Some(Arc::clone(&self.file)))
            }
            Err(error) if cfg!(windows) && error.kind() == ErrorKind::PermissionDenied => Ok(None),
            Err(error) if crate::error::is_full(&error) => Ok(None),
            Err(error) => Err(StorageError::io("rename", temporary)(error)),
        }
    }
}

impl Drop for Replacement<'_> {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            // If this fails, the next start removes the file.
            let _ = self.fs.remove(temporary);
        }
    }
}

/// Durably replaces the segment `old` at `path` with a copy of its first `bytes`, in which each of `patches` overwrites
/// the bytes at its offset. Returns the copy, or `None` if the old file stays.
pub(crate) fn replace_with_copy(
    fs: &dyn FileSystem,
    old: &dyn File,
    path: &Path,
    bytes: u64,
    patches: &[(u64, Vec<u8>)],
) -> Result<Option<Arc<dyn File>>, StorageError> {
    let dir = path.parent().unwrap_or(path);
    let temporary = super::wal::temporary_path(dir, 0);
    let fill = |new: &dyn File| {
        let write = |data: &[u8], offset| {
            new.write_at(data, offset).map_err(StorageError::io("write", &temporary))
        };
        let mut buffer = Vec::new();
        for offset in (0..bytes).step_by(PART_BYTES) {
            let len = usize::try_from(bytes - offset).map_or(PART_BYTES, |it| it.min(PART_BYTES));
            buffer.clear();
            super::zeroes::resize(&mut buffer, len);
            read_up_to(old, &mut buffer, offset).map_err(StorageError::io("read", path))?;
            write(&buffer, offset)?;
        }
        patches.iter().try_for_each(|(offset, data)| write(data, *offset))
    };
    let Some(new) = Replacement::write(fs, &temporary, bytes + START_BYTES, fill)? else {
        return Ok(None);
    };
    let Some(file) = new.install(path)? else { return Ok(None) };
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    Ok(Some(file))
}
