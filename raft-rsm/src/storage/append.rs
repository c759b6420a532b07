//! The rules for appending a record. They apply both to a single node's log (`wal.rs`) and to a host's shared
//! log (`host/log/writer.rs`).
//!
//! # A write may be repeated, but a failed sync stops the log
//!
//! If the disk is full when a log creates, writes or renames a file, no data is lost. The log frees some
//! space or waits, and then writes the same place in the file again.
//!
//! A failed sync is different, even if its cause is a full disk. The operating system may mark the
//! unwritten pages as clean, and it reports the error only once (Rebello, ATC '20). Suppose that the log
//! synced again. That sync would succeed without writing the pages, the node would acknowledge the record,
//! and a power failure would lose it.
//!
//! [`AppendError`] keeps the two cases apart. Only the functions in this file can construct the `Full`
//! variant, and each of them performs the file operation itself. `?` turns every other error into `Failed`.
//! None of these functions syncs a log file. Only [`rewrite`] syncs at all, and its documentation explains
//! why that is safe.
//!
//! # A synced block is never written again
//!
//! A disk writes whole blocks of [`BLOCK_BYTES`]. If the power fails meanwhile, some disks destroy the block,
//! including the bytes that the write did not change. Suppose that a record began in the block in which the
//! previous one ends. The earlier, acknowledged record could then be lost, and would look like a torn one.
//!
//! So each record is padded to end at the end of a block. If a segment ends elsewhere, because an earlier release
//! has written it, the next record begins a new segment. Truncating a file within a block writes that block too. For
//! such a change, a log replaces the whole file (`replacement.rs`). Only if the disk has no room for the copy does it
//! change the file in place, because a node must be able to start on a full disk.
//!
//! The sync marker and a host's copies of lists are written in place. A start restores both from the log.
//!
//! # Only zeroes follow the last record
//!
//! If a write extends a file, the next sync is slow, because it must also commit the journal of the file
//! system. So a log extends its file by many zeroes at once, and later records overwrite them. This
//! preallocation is only an optimization: a starting node never mistakes the zeroes for a record, and a write
//! succeeds even if they do not fit on the disk. Long records get no preallocation, because writing each byte
//! twice would take longer than the journal commit. The one exception to this section's rule is a reused file of a single
//! node, which needs no zeroes: see `wal/old_bytes.rs`.
//!
//! The two logs write zeroes under different conditions. On a single node, the zeroed space must be at least
//! four times as long as the current record, and records must be short on average. A host writes zeroes only
//! if the space is at least eight times as long as the record, and if its disk is not nearly full.
//!
//! # A start makes the last record durable, or removes it
//!
//! A log syncs each record before it writes the next one, so a crash can tear only the last record. A torn
//! record was never acknowledged, so the node truncates it at startup.
//!
//! A last record that looks whole is not always durable. Suppose that its sync failed, and the process was
//! restarted. The node then reads the record from the page cache, although it is not on the disk, and goes on
//! to acknowledge it. So unless the record is known to have been synced, a starting node writes it again. After a
//! power failure, the same record may well have been acknowledged, so the node writes it into a copy of the segment.
//! Because each attempt writes the record again, this step is safe to retry even after a failed sync.
//! `reserve::at_start` retries it if the disk is full.
//!
//! The logs differ in the details, so each has its own function for this step:
//!
//! - A single node (`Tail::settle`) truncates the file unless only zeroes follow the last whole record.
//!   It accepts only the sync marker as proof that this record was synced.
//! - A host (`Writer::open`) always truncates a file to which it will append. Besides the sync marker, a host also
//!   accepts its separate copy of the record's header (`host/log/lists.rs`) as proof that the record was synced.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::fs::{self, File, FileSystem};
use super::reserve::BLOCK_BYTES;
use super::{FileStorageOptions, StorageError};
use crate::error::is_full;

/// How long to wait before retrying a write that failed because the disk was full.
pub(crate) const WRITE_AGAIN: Duration = Duration::from_millis(200);

/// Why a step of an append has failed.
#[derive(Debug)]
pub(crate) enum AppendError {
    /// The disk is full. The step has synced no part of the record, so it may be repeated.
    Full(DiskFull),
    /// Any other error. The contents of the disk are unknown, so the log must refuse all further writes.
    Failed(StorageError),
}

/// The error within [`AppendError::Full`]. Its field is private, so that no other file can construct it.
#[derive(Debug)]
pub(crate) struct DiskFull(StorageError);

impl From<StorageError> for AppendError {
    fn from(error: StorageError) -> AppendError {
        AppendError::Failed(error)
    }
}

impl AppendError {
    pub(crate) fn cause(&self) -> &StorageError {
        match self {
            AppendError::Full(DiskFull(error)) | AppendError::Failed(error) => error,
        }
    }

    /// Returns the plain error, for a caller that does not repeat the step.
    pub(crate) fn into_cause(self) -> StorageError {
        match self {
            AppendError::Full(DiskFull(error)) | AppendError::Failed(error) => error,
        }
    }
}

/// The only place that constructs [`AppendError::Full`]. `describe` adds the operation and the path.
fn classify(error: io::Error, describe: impl FnOnce(io::Error) -> StorageError) -> AppendError {
    if is_full(&error) {
        AppendError::Full(DiskFull(describe(error)))
    } else {
        AppendError::Failed(describe(error))
    }
}

/// Writes `bytes` without a sync. `path` is called only after an error, because it may allocate.
pub(crate) fn write_at<P: AsRef<Path>>(
    file: &dyn File,
    bytes: &[u8],
    offset: u64,
    path: impl FnOnce() -> P,
) -> Result<(), AppendError> {
    let Err(error) = file.write_at(bytes, offset) else { return Ok(()) };
    let path = path();
    Err(classify(error, StorageError::io("write", path.as_ref())))
}

/// Creates a file that does not exist yet.
pub(crate) fn create(fs: &dyn FileSystem, path: &Path) -> Result<Arc<dyn File>, AppendError> {
    fs.create(path).map_err(|error| classify(error, StorageError::io("create", path)))
}

/// Creates a file, or empties the file that an earlier attempt has left.
pub(crate) fn create_empty(fs: &dyn FileSystem, path: &Path) -> Result<Arc<dyn File>, AppendError> {
    fs::create_empty(fs, path).map_err(|error| classify(error, StorageError::io("create", path)))
}

#[cfg(feature = "hosts")]
pub(crate) fn open_or_create(
    fs: &dyn FileSystem,
    path: &Path,
) -> Result<Arc<dyn File>, AppendError> {
    fs::open_or_create(fs, path).map_err(|error| classify(error, StorageError::io("create", path)))
}

pub(crate) fn rename(fs: &dyn FileSystem, from: &Path, to: &Path) -> Result<(), AppendError> {
    fs.rename(from, to).map_err(|error| classify(error, StorageError::io("rename", from)))
}

/// Returns whether a directory exists, for a caller that would otherwise create it.
pub(crate) fn dir_exists(fs: &dyn FileSystem, dir: &Path) -> Result<bool, AppendError> {
    match fs.list(dir) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(classify(error, StorageError::io("create", dir))),
    }
}

/// Creates a directory. Returns `false` if it exists already. `describe` adds context to an I/O error.
pub(crate) fn create_dir(
    fs: &dyn FileSystem,
    dir: &Path,
    describe: impl FnOnce(io::Error) -> StorageError,
) -> Result<bool, AppendError> {
    match fs.create_dir(dir) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(classify(error, describe)),
    }
}

/// Replaces the whole contents of a temporary file, and syncs it. An append needs this step when it brings
/// back the last entry that the log lost to damage. `DataDir::finish_repair` then writes a new
/// `identity` file, which no longer says that entries are missing.
///
/// This is the one sync that may be repeated on a full disk. Each attempt first empties the file and writes
/// all bytes again, so it does not rely on any page of a failed attempt.
pub(crate) fn rewrite(file: &dyn File, bytes: &[u8], path: &Path) -> Result<(), AppendError> {
    let attempt = || {
        file.set_len(0)?;
        file.write_at(bytes, 0)?;
        file.sync()
    };
    attempt().map_err(|error| classify(error, StorageError::io("write", path)))
}

/// Like [`write_at`], for data in several parts.
pub(crate) fn write_parts_at(
    file: &dyn File,
    parts: &[&[u8]],
    offset: u64,
    path: &Path,
) -> Result<(), AppendError> {
    file.write_parts_at(parts, offset)
        .map_err(|error| classify(error, StorageError::io("write", path)))
}

/// Returns whether a write or a truncation at `offset` leaves the blocks with the earlier bytes alone.
pub(crate) fn begins_block(offset: u64) -> bool {
    offset.is_multiple_of(BLOCK_BYTES)
}

/// Returns how many bytes extend a record of `bytes` to whole blocks.
pub(crate) fn padding_bytes(bytes: usize) -> usize {
    bytes.next_multiple_of(usize::try_from(BLOCK_BYTES).unwrap_or(1)) - bytes
}

/// Returns how many zeroes to write after a record that has extended its segment. `record` is the record's
/// range in the file. Returns `None` if the zeroed space would be shorter than `records_min` such records.
pub(crate) fn zeroes_after(
    record: Range<u64>,
    options: &FileStorageOptions,
    records_min: u64,
) -> Option<u64> {
    let rest_of_segment = options.segment_bytes.saturating_sub(record.end);
    let zero_bytes = options.preallocate_bytes.min(rest_of_segment);
    let record_bytes = record.end - record.start;
    (record_bytes <= zero_bytes / records_min).then_some(zero_bytes)
}

/// Writes zeroes after the last record. Returns `false` if the disk has no room for all of them. That is no
/// error, because the record itself is complete.
pub(crate) fn write_zeroes<P: AsRef<Path>>(
    file: &dyn File,
    zeroes: &[u8],
    offset: u64,
    path: impl FnOnce() -> P,
) -> Result<bool, StorageError> {
    match write_at(file, zeroes, offset, path) {
        Ok(()) => Ok(true),
        Err(AppendError::Full(_)) => Ok(false),
        Err(AppendError::Failed(error)) => Err(error),
    }
}

/// Overwrites the last record with its own bytes at startup. This marks the record's pages as dirty, so the
/// caller's next sync writes them to the disk even if an earlier sync has failed. This is only for a disk that has no
/// room for a copy of the segment.
pub(crate) fn write_last_record_again(
    file: &dyn File,
    record: &[u8],
    offset: u64,
    path: &Path,
) -> Result<(), StorageError> {
    file.write_at(record, offset).map_err(StorageError::io("write", path))
}
