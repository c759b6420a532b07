//! The file format of a snapshot.
//!
//! ```text
//! blocks of 64 KiB of the image, the last one shorter, each with a checksum (4) after it
//! meta: SnapshotMeta by postcard, then the checksum (4) of each block that has overwritten old bytes
//! trailer, 32 bytes, little-endian
//!   0  magic              8
//!   8  format version     4
//!  12  checksum           4   over the meta and everything from byte 16 on
//!  16  length of the image 8
//!  24  length of the meta  8
//! ```
//!
//! The trailer is at the end of the file, because the length of the image is known only after the whole image
//! is written. Each block's checksum also covers the block's number, so a misplaced block is detected.
//!
//! In a reused file, a write that the disk has lost leaves old blocks, whose checksums are right. So the meta repeats
//! the checksums of the new blocks. Earlier releases ignore them.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Buf;
use raft_core::{EntryId, SnapshotMeta};

use super::super::advice::in_snapshot;
use super::super::background::{LogTraffic, Steps};
use super::super::fs::{File, read_up_to};
use super::super::{SnapshotReader, StorageError, salted_checksum, zeroes};

const BLOCK_BYTES: usize = 64 * 1024;
const CHECKSUM_BYTES: usize = 4;
const MAGIC: [u8; 8] = *b"raftsnap";
const FORMAT_VERSION: u32 = 2;
pub(super) const TRAILER_BYTES: usize = 32;
/// The maximum length of the encoded [`SnapshotMeta`], in bytes. Even the largest cluster needs
/// less, so a greater length in a file means that the file is damaged.
const META_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// A snapshot from the leader is synced each time this many bytes are written. The interval is long because
/// each sync pauses the transfer.
const RECEIVED_SYNC_BYTES: u64 = 256 * 1024 * 1024;
/// Between these syncs, the writer calls `File::start_write_back` at this interval, which does not wait for the
/// disk.
const WRITE_BACK_BYTES: u64 = 4 * 1024 * 1024;

/// When an [`ImageWriter`] syncs its file before the end. All positions are offsets in the file.
#[derive(Debug)]
enum Syncs {
    /// The node writes its own snapshot beside its log.
    Own(Steps),
    /// `flushed` is the end of the data for which a sync or a write-back has begun.
    Received { flushed: u64, synced: u64 },
}

impl Syncs {
    fn follow(&mut self, file: &dyn File, written: u64) -> io::Result<()> {
        match self {
            Syncs::Own(steps) => steps.sync_if_due(file, written)?,
            Syncs::Received { flushed, synced } if written - *synced >= RECEIVED_SYNC_BYTES => {
                file.sync()?;
                *flushed = written;
                *synced = written;
            }
            Syncs::Received { flushed, .. } if written - *flushed >= WRITE_BACK_BYTES => {
                file.start_write_back(*flushed..written);
                *flushed = written;
            }
            Syncs::Received { .. } => {}
        }
        Ok(())
    }
}

fn meta_checksum(meta: &[u8], lengths: &[u8]) -> u32 {
    crc32fast::hash(&[meta, lengths].concat())
}

/// The offset of a block in the file, in bytes.
fn block_offset(number: u64) -> u64 {
    number.saturating_mul((BLOCK_BYTES + CHECKSUM_BYTES) as u64)
}

/// The total size of an image's blocks, including their checksums, in bytes.
fn blocks_bytes(image_bytes: u64) -> u64 {
    let blocks = image_bytes.div_ceil(BLOCK_BYTES as u64);
    image_bytes.saturating_add(blocks.saturating_mul(CHECKSUM_BYTES as u64))
}

#[derive(Debug)]
pub(crate) struct ImageWriter {
    file: Arc<dyn File>,
    image_bytes: u64,
    /// The number of bytes that were written to the file.
    written: u64,
    syncs: Syncs,
    /// The data of the current block. It is written to the file when the block is full.
    block: Vec<u8>,
    /// Whether a part of the image could not be written.
    failed: bool,
    /// The length that the file had at first.
    old_bytes: u64,
    /// The checksums of the blocks that begin within `old_bytes`.
    checksums: Vec<u8>,
}

impl ImageWriter {
    pub(crate) fn new(file: Arc<dyn File>, is_received: bool, log: &LogTraffic) -> ImageWriter {
        let syncs = match is_received {
            true => Syncs::Received { flushed: 0, synced: 0 },
            false => Syncs::Own(Steps::beside(log)),
        };
        ImageWriter {
            file,
            image_bytes: 0,
            written: 0,
            syncs,
            block: Vec::with_capacity(BLOCK_BYTES + CHECKSUM_BYTES),
            failed: false,
            old_bytes: 0,
            checksums: Vec::new(),
        }
    }

    /// For a reused file that has this length.
    pub(super) fn over_old_bytes(self, old_bytes: u64) -> ImageWriter {
        ImageWriter { old_bytes, ..self }
    }

    fn write_block(&mut self) -> io::Result<()> {
        self.failed = true;
        let number = self.image_bytes.saturating_sub(1) / BLOCK_BYTES as u64;
        let checksum = salted_checksum(&self.block, number);
        self.block.extend_from_slice(&checksum.to_le_bytes());
        if self.written < self.old_bytes {
            self.checksums.extend_from_slice(&checksum.to_le_bytes());
        }
        self.file.write_at(&self.block, block_offset(number))?;
        self.written += self.block.len() as u64;
        self.block.clear();
        self.syncs.follow(&*self.file, self.written)?;
        self.failed = false;
        Ok(())
    }

    /// Writes the rest of the file and syncs it. The caller then makes the name of the file
    /// durable.
    pub(crate) fn finish(mut self, path: &Path, meta: &SnapshotMeta) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Stopped);
        }
        if !self.block.is_empty() {
            self.write_block().map_err(StorageError::io("write", path))?;
        }
        let mut bytes = postcard::to_stdvec(meta)
            .map_err(|error| StorageError::io("write", path)(io::Error::other(error)))?;
        bytes.extend_from_slice(&self.checksums);
        let meta_bytes = bytes.len();
        let mut trailer = [0; TRAILER_BYTES];
        trailer[0..8].copy_from_slice(&MAGIC);
        trailer[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        trailer[16..24].copy_from_slice(&self.image_bytes.to_le_bytes());
        trailer[24..32].copy_from_slice(&(meta_bytes as u64).to_le_bytes());
        let checksum = meta_checksum(&bytes, &trailer[16..]);
        trailer[12..16].copy_from_slice(&checksum.to_le_bytes());
        bytes.extend_from_slice(&trailer);
        self.file.write_at(&bytes, self.written).map_err(StorageError::io("write", path))?;
        let end = self.written + bytes.len() as u64;
        if end < self.old_bytes {
            self.file.set_len(end).map_err(StorageError::io("cut", path))?;
        }
        self.file.sync().map_err(StorageError::io("sync", path))
    }
}

impl io::Write for ImageWriter {
    /// Adds as much of `data` to the image as fits into the current block. Returns the number of
    /// bytes that were added.
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.failed {
            return Err(io::Error::other("an earlier part of the snapshot could not be written"));
        }
        let taken = data.len().min(BLOCK_BYTES - self.block.len());
        self.block.extend_from_slice(&data[..taken]);
        self.image_bytes += taken as u64;
        if self.block.len() == BLOCK_BYTES {
            self.write_block().map_err(in_snapshot)?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads an image, and verifies the checksum of each block.
#[derive(Debug)]
pub(crate) struct ImageReader {
    file: Arc<dyn File>,
    path: PathBuf,
    meta: SnapshotMeta,
    image_bytes: u64,
    /// The checksums that the meta repeats for the first blocks.
    checksums: Vec<u32>,
    position: u64,
    /// The block that was read most recently, with its number.
    block: Option<(u64, Vec<u8>)>,
}

impl ImageReader {
    /// Opens a snapshot, and checks that its last entry is `last`.
    ///
    /// # Errors
    /// The snapshot is damaged, or ends with a different entry.
    pub(super) fn open(
        file: Arc<dyn File>,
        path: PathBuf,
        last: EntryId,
    ) -> Result<ImageReader, StorageError> {
        let file_bytes = file.len_bytes().map_err(StorageError::io("read", &path))?;
        let (meta, checksums, image_bytes) = read_trailer(file.as_ref(), &path, file_bytes)?;
        if meta.last != last {
            let problem = format!("its last entry is {}, but its name says {last}", meta.last);
            return Err(StorageError::damaged(&path, blocks_bytes(image_bytes), &problem));
        }
        Ok(ImageReader { file, path, meta, image_bytes, checksums, position: 0, block: None })
    }

    /// Reads the whole image, and verifies its checksums.
    pub(super) fn verify(mut self) -> Result<SnapshotMeta, StorageError> {
        for number in 0..self.image_bytes.div_ceil(BLOCK_BYTES as u64) {
            if let Err(error) = self.block(number) {
                return Err(error.downcast().unwrap_or_else(StorageError::io("read", &self.path)));
            }
        }
        Ok(self.meta)
    }

    fn block(&mut self, number: u64) -> io::Result<&[u8]> {
        let mut data = match self.block.take() {
            Some((same, data)) if same == number => {
                return Ok(&self.block.insert((number, data)).1);
            }
            Some((_, data)) => data,
            None => Vec::new(),
        };
        let start = number * BLOCK_BYTES as u64;
        let len = usize::try_from(self.image_bytes - start).unwrap_or(usize::MAX).min(BLOCK_BYTES);
        zeroes::resize(&mut data, len + CHECKSUM_BYTES);
        let offset = block_offset(number);
        let read = read_up_to(self.file.as_ref(), &mut data, offset)?;
        let damaged = |problem| {
            let error = StorageError::damaged(&self.path, offset, problem);
            io::Error::new(io::ErrorKind::InvalidData, error)
        };
        if read < data.len() {
            return Err(damaged("the file is shorter than it was"));
        }
        let checksum = (&data[len..]).get_u32_le();
        if checksum != salted_checksum(&data[..len], number) {
            return Err(damaged("the checksum of the block is wrong"));
        }
        let repeated = usize::try_from(number).ok().and_then(|number| self.checksums.get(number));
        if repeated.is_some_and(|repeated| *repeated != checksum) {
            return Err(damaged("the block belongs to an earlier snapshot"));
        }
        data.truncate(len);
        Ok(&self.block.insert((number, data)).1)
    }
}

fn read_trailer(
    file: &dyn File,
    path: &Path,
    file_bytes: u64,
) -> Result<(SnapshotMeta, Vec<u32>, u64), StorageError> {
    let damaged = |offset, problem: &str| StorageError::damaged(path, offset, problem);
    let Some(trailer_offset) = file_bytes.checked_sub(TRAILER_BYTES as u64) else {
        return Err(damaged(0, "it is shorter than any snapshot"));
    };
    let mut trailer = [0; TRAILER_BYTES];
    read_up_to(file, &mut trailer, trailer_offset).map_err(StorageError::io("read", path))?;
    if !trailer.starts_with(&MAGIC) {
        return Err(damaged(trailer_offset, "it does not end with the trailer of a snapshot"));
    }
    let mut fields = &trailer[8..];
    let version = fields.get_u32_le();
    if version != FORMAT_VERSION {
        let offset = trailer_offset + 8;
        return Err(StorageError::unknown_format(path, offset, version, FORMAT_VERSION));
    }
    let checksum = fields.get_u32_le();
    let image_bytes = fields.get_u64_le();
    let meta_bytes = fields.get_u64_le();
    let meta_offset = blocks_bytes(image_bytes);
    if meta_bytes > META_BYTES_MAX || meta_offset.checked_add(meta_bytes) != Some(trailer_offset) {
        let problem = "the lengths in the trailer do not match the length of the file";
        return Err(damaged(trailer_offset, problem));
    }
    let mut meta = vec![0; usize::try_from(meta_bytes).unwrap_or(0)];
    read_up_to(file, &mut meta, meta_offset).map_err(StorageError::io("read", path))?;
    if meta_checksum(&meta, &trailer[16..]) != checksum {
        return Err(damaged(meta_offset, "the checksum of the meta is wrong"));
    }
    let (meta, rest) = postcard::take_from_bytes(&meta)
        .map_err(|_| damaged(meta_offset, "the meta cannot be decoded"))?;
    let checksums = rest.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
    Ok((meta, checksums, image_bytes))
}

impl Read for ImageReader {
    fn read(&mut self, data: &mut [u8]) -> io::Result<usize> {
        if self.position >= self.image_bytes || data.is_empty() {
            return Ok(0);
        }
        let number = self.position / BLOCK_BYTES as u64;
        // The remainder is smaller than a block, so it fits into a `usize`.
        let within = usize::try_from(self.position % BLOCK_BYTES as u64).unwrap_or(0);
        let left = &self.block(number).map_err(in_snapshot)?[within..];
        let taken = left.len().min(data.len());
        data[..taken].copy_from_slice(&left[..taken]);
        self.position += taken as u64;
        Ok(taken)
    }
}

impl Seek for ImageReader {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        super::seek(&mut self.position, self.image_bytes, position)
    }
}

impl SnapshotReader for ImageReader {
    fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    fn len_bytes(&self) -> u64 {
        self.image_bytes
    }
}
