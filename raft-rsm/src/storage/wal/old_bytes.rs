//! The bytes of a compacted segment that follow the last record in a reused file.
//!
//! A bad record is damaged, and not torn, if anything was written after it. In a new file, each byte other than zero
//! proves that. For a reused file, the first record lists the checksums of all old blocks, so each block that neither
//! matches its checksum nor is zero proves the same (`Window::is_unwritten_from`).
//!
//! Invariant: a block after the last record is either wholly old or wholly zero, unless a record was written to it.
//! Suppose that the log wrote zeroes over old bytes. A power failure could then tear such a block, and a torn record
//! before it would count as damage. So the log writes zeroes only beyond the file's end, and syncs each truncation.
//!
//! Old bytes may hold data that a user has deleted. So a segment does not end before it has overwritten them, and
//! the log cuts them off when they expire, when it closes, and when it starts.

use std::io;
use std::path::Path;

use super::super::fs::{File, read_up_to};
use super::super::reserve::BLOCK_BYTES;
use super::super::reuse::{CHECKS_MAX, Kind, UsedFiles};
use super::super::{Env, StorageError, zeroes};
use super::{Writer, padded_segment_bytes, segment};

/// The number of blocks in one read.
const READ_BLOCKS: usize = 64;

/// Expired bytes go in this many steps, because freeing them at once would stall the writes.
const CUT_STEPS: u64 = 16;

/// Durably takes the compacted segment `number` out of the log in `dir`, and keeps its file. Returns `false` if the
/// caller must remove the segment instead.
pub(super) fn keep(
    used: &UsedFiles,
    env: &Env,
    dir: &Path,
    number: u64,
) -> Result<bool, StorageError> {
    let path = segment::path(dir, number);
    let bytes = env.fs.len_bytes(&path).unwrap_or(0);
    let kept = bytes.min(padded_segment_bytes(&env.options)) / BLOCK_BYTES * BLOCK_BYTES;
    // A short file would displace one that is filled with zeroes to its full length.
    if bytes < env.options.segment_bytes || kept == 0 {
        return Ok(false);
    }
    used.keep(Kind::Segment, (&path, segment::temporary_path(dir, number)), kept, checksums)
}

fn checksums(file: &dyn File) -> io::Result<Vec<u32>> {
    let block_bytes = usize::try_from(BLOCK_BYTES).map_err(io::Error::other)?;
    let mut part = Vec::new();
    zeroes::resize(&mut part, READ_BLOCKS * block_bytes);
    let mut checksums = Vec::new();
    loop {
        let read = read_up_to(file, &mut part, checksums.len() as u64 * BLOCK_BYTES)?;
        checksums.extend(part[..read].chunks(block_bytes).map(crc32fast::hash));
        if read < part.len() {
            return Ok(checksums);
        }
    }
}

impl Writer {
    /// Counts a check, and cuts off a part of the old bytes if they have expired.
    pub(super) fn expire_old_bytes(&mut self, segment_bytes: u64) -> Result<(), StorageError> {
        let Some(checks) = &mut self.old_bytes_checks else { return Ok(()) };
        *checks = checks.saturating_add(1);
        if *checks < CHECKS_MAX {
            return Ok(());
        }
        self.cut_old_bytes((segment_bytes / CUT_STEPS).next_multiple_of(BLOCK_BYTES))
    }

    /// Durably cuts off up to `bytes` old bytes. After an error, the log refuses all writes.
    pub(super) fn cut_old_bytes(&mut self, bytes: u64) -> Result<(), StorageError> {
        if self.failed || self.old_bytes_checks.is_none() {
            return Ok(());
        }
        self.failed = true;
        self.allocated = self.allocated.saturating_sub(bytes).max(self.last.end);
        self.file.set_len(self.allocated).map_err(StorageError::io("cut", &self.path))?;
        self.file.sync().map_err(StorageError::io("sync", &self.path))?;
        self.failed = false;
        self.old_bytes_checks.take_if(|_| self.allocated == self.last.end);
        Ok(())
    }
}
