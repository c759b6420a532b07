//! Reads a segment through a buffer, so that replaying the log at startup needs few system calls and little
//! memory.

use std::path::Path;

use super::super::fs::{File, read_up_to};
use super::super::reserve::BLOCK_BYTES;
use super::super::{StorageError, zeroes};
use super::record::{HEADER_BYTES, Header};

/// The number of bytes that one read puts into the buffer. For a longer record, the buffer grows to hold the
/// whole record.
const WINDOW_BYTES: usize = 256 * 1024;

pub(super) struct Window<'a> {
    file: &'a dyn File,
    pub(super) path: &'a Path,
    pub(super) file_bytes: u64,
    /// See `Record::old_blocks`. The caller sets this when it has read the first record.
    pub(super) old_blocks: Vec<u32>,
    /// The offset in the file at which `bytes` begins.
    offset: u64,
    bytes: Vec<u8>,
}

impl<'a> Window<'a> {
    pub(super) fn new(file: &'a dyn File, path: &'a Path, file_bytes: u64) -> Window<'a> {
        Window { file, path, file_bytes, old_blocks: Vec::new(), offset: 0, bytes: Vec::new() }
    }

    /// Returns `len` bytes from `offset` on. The range must be within the file.
    pub(super) fn read(&mut self, offset: u64, len: u64) -> Result<&[u8], StorageError> {
        let end = offset + len;
        if offset < self.offset || end > self.offset + self.bytes.len() as u64 {
            let wanted = len.max(WINDOW_BYTES as u64).min(self.file_bytes.saturating_sub(offset));
            let wanted = usize::try_from(wanted).map_err(|_| {
                StorageError::damaged(self.path, offset, "the record does not fit into memory")
            })?;
            zeroes::resize(&mut self.bytes, wanted);
            let read = read_up_to(self.file, &mut self.bytes, offset)
                .map_err(StorageError::io("read", self.path))?;
            self.bytes.truncate(read);
            self.offset = offset;
        }
        let start = usize::try_from(offset - self.offset).unwrap_or(usize::MAX);
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        self.bytes.get(start..start.saturating_add(len)).ok_or_else(|| {
            StorageError::damaged(self.path, offset, "the file ended while it was read")
        })
    }

    /// Returns the first valid record header at or after `offset`, together with its position.
    pub(super) fn find_header(
        &mut self,
        offset: u64,
        salt: u64,
    ) -> Result<Option<(u64, Header)>, StorageError> {
        let header_bytes = HEADER_BYTES as u64;
        for offset in offset..(self.file_bytes + 1).saturating_sub(header_bytes) {
            if let Some(header) = Header::decode(self.read(offset, header_bytes)?, salt) {
                return Ok(Some((offset, header)));
            }
        }
        Ok(None)
    }

    /// Whether the file has only zeroes and old blocks from `offset` on.
    pub(super) fn is_unwritten_from(&mut self, mut offset: u64) -> Result<bool, StorageError> {
        while offset < self.file_bytes {
            let block = usize::try_from(offset / BLOCK_BYTES).unwrap_or(usize::MAX);
            let old = self.old_blocks.get(block).copied();
            let step = if old.is_some() { BLOCK_BYTES } else { WINDOW_BYTES as u64 };
            let bytes = (self.file_bytes - offset).min(step);
            let found = self.read(offset, bytes)?;
            let is_old = old.is_some_and(|old| old == crc32fast::hash(found));
            if !is_old && !zeroes::trim_end(found).is_empty() {
                return Ok(false);
            }
            offset += bytes;
        }
        Ok(true)
    }
}
