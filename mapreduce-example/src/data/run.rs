//! The file format of a sorted run: pairs of a map task, sorted by partition and key.
//!
//! ```text
//! magic and version, 8 bytes
//! the blocks of partition 0, of partition 1, …
//!     each block: length of the payload u32, CRC-32 of the payload u32, payload: pairs of key and value
//! the catalogue: all runs of the attempt with their segments, encoded with postcard
//! length of the catalogue u32, CRC-32 of the catalogue u32, magic and version, 8 bytes
//! ```
//!
//! Numbers are little-endian. The reader verifies the checksum of a block before it decodes the
//! block, so a disk error is never mistaken for an error of the job.
//!
//! An attempt may write several runs. The last run is named after the attempt, and its catalogue
//! lists all runs of the attempt. The catalogue appears atomically with this run, and readers need
//! no other index.

use std::mem;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::encode::{ENCODED_BYTES_MAX, encode_pair};
use super::location::{DataError, Location};
use super::object::ObjectWriter;
use crate::task::TaskError;

/// The last byte is the version of the format.
const MAGIC: [u8; 8] = *b"MRDRUN\0\x01";
/// The size of a header, which holds the length and the checksum of a block or of the catalogue. A block's
/// header precedes the block, but the catalogue's header follows the catalogue.
const HEADER_BYTES: usize = 8;
const TRAILER_BYTES: u64 = (HEADER_BYTES + MAGIC.len()) as u64;
/// The size at which a block is complete, in bytes. It is large enough for a fast checksum, and
/// small compared with the buffers of a merge.
const BLOCK_BYTES: usize = 64 << 10;
/// The greatest size of a block, in bytes. A block may exceed [`BLOCK_BYTES`] by its last pair.
const BLOCK_BYTES_MAX: usize = BLOCK_BYTES + 2 * ENCODED_BYTES_MAX;
/// The greatest size of a catalogue (the list of an attempt's runs), in bytes. Readers hold the
/// catalogue in memory.
const CATALOGUE_BYTES_MAX: u64 = 64 << 20;
/// The size of the first read from the end of a run, in bytes. This read nearly always contains the
/// whole catalogue.
const CATALOGUE_BYTES_GUESS: u64 = 8 << 10;

/// The entry for one run (a file of sorted pairs) in the catalogue of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// The file name of the run, in the same folder as the catalogue.
    pub(crate) name: String,
    /// One segment for each partition.
    pub(crate) segments: Vec<Segment>,
}

/// The part of a run that belongs to one partition.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Segment {
    offset: u64,
    len: u64,
    /// The number of pairs.
    pub(crate) records: u64,
}

/// Writes a run, partition by partition, with ascending keys in each partition.
pub(crate) struct RunWriter {
    location: Location,
    object: ObjectWriter,
    block: Vec<u8>,
    segments: Vec<Segment>,
    segment: Segment,
}

impl RunWriter {
    /// Creates a writer for a run of about `bytes_expected` bytes.
    pub(crate) fn new(location: Location, bytes_expected: u64) -> Result<RunWriter, DataError> {
        let mut object = ObjectWriter::new(location.clone(), bytes_expected);
        object.append(&MAGIC)?;
        let segment = Segment { offset: object.written(), ..Segment::default() };
        Ok(RunWriter { location, object, block: Vec::new(), segments: Vec::new(), segment })
    }

    /// Adds a pair to the current partition.
    pub(crate) fn push<K: Serialize, V: Serialize>(
        &mut self,
        key: &K,
        value: &V,
    ) -> Result<(), TaskError> {
        encode_pair(key, value, &mut self.block)?;
        self.segment.records += 1;
        if self.block.len() >= BLOCK_BYTES {
            self.end_block()?;
        }
        Ok(())
    }

    /// Ends the current partition, and starts the next one.
    pub(crate) fn end_partition(&mut self) -> Result<(), DataError> {
        self.end_block()?;
        let offset = self.object.written();
        let mut segment = mem::replace(&mut self.segment, Segment { offset, ..Segment::default() });
        segment.len = offset - segment.offset;
        self.segments.push(segment);
        Ok(())
    }

    /// Completes the file, with a catalogue of the `earlier` runs and this one. Returns this run
    /// and its size in bytes.
    pub(crate) fn finish(mut self, earlier: &[Run]) -> Result<(Run, u64), DataError> {
        let name = self.location.file_name().to_owned();
        let run = Run { name, segments: mem::take(&mut self.segments) };
        let runs: Vec<&Run> = earlier.iter().chain([&run]).collect();
        let catalogue = postcard::to_stdvec(&runs).map_err(|error| DataError::Failed {
            place: self.location.name(),
            reason: format!("its catalogue cannot be encoded: {error}"),
        })?;
        if catalogue.len() as u64 > CATALOGUE_BYTES_MAX {
            let reason = "it has too many runs: use larger limits or smaller splits".to_owned();
            return Err(DataError::Failed { place: self.location.name(), reason });
        }
        self.object.append(&catalogue)?;
        self.object.append(&header(&catalogue))?;
        self.object.append(&MAGIC)?;
        Ok((run, self.object.finish()?))
    }

    fn end_block(&mut self) -> Result<(), DataError> {
        if self.block.is_empty() {
            return Ok(());
        }
        self.object.append(&header(&self.block))?;
        self.object.append(&self.block)?;
        self.block.clear();
        Ok(())
    }
}

/// Reads the catalogue of an attempt: the list of all runs that it has written. The catalogue is at
/// the end of the last run, which has `size` bytes.
pub(super) fn catalogue(last: &Location, size: u64) -> Result<Vec<Run>, DataError> {
    let damaged = |reason| DataError::Damaged { place: last.name(), reason };
    if size < TRAILER_BYTES {
        return Err(damaged("it ends early"));
    }
    let begin = size - size.min(CATALOGUE_BYTES_GUESS);
    let mut end = last.read_range(begin..size)?;
    let trailer = end.split_off(end.len() - HEADER_BYTES - MAGIC.len());
    if trailer[HEADER_BYTES..] != MAGIC {
        return Err(damaged("its last bytes are not those of a run"));
    }
    let (len, crc) = parse_header(&trailer);
    if len > CATALOGUE_BYTES_MAX || len > size - TRAILER_BYTES {
        return Err(damaged("the length of its catalogue is invalid"));
    }
    let catalogue = match (end.len() as u64).checked_sub(len) {
        Some(_) => end.slice(end.len() - as_usize(len)..),
        None => last.read_range(size - TRAILER_BYTES - len..size - TRAILER_BYTES)?,
    };
    if crc32fast::hash(&catalogue) != crc {
        return Err(damaged("the checksum of its catalogue is wrong"));
    }
    postcard::from_bytes(&catalogue).map_err(|_| damaged("its catalogue cannot be decoded"))
}

/// Reads the blocks of a segment.
pub(crate) struct Blocks {
    location: Location,
    /// The ETag that the run must have, if any.
    e_tag: Option<String>,
    /// The bytes of the segment that have not been read yet, as a range of offsets in the run.
    range: Range<u64>,
    /// Bytes that have been read, but not returned.
    chunk: Bytes,
    read_bytes: u64,
}

impl Blocks {
    pub(crate) fn new(
        location: Location,
        e_tag: Option<String>,
        segment: Segment,
        read_bytes: u64,
    ) -> Blocks {
        let range = segment.offset..segment.offset.saturating_add(segment.len);
        Blocks { location, e_tag, range, chunk: Bytes::new(), read_bytes }
    }

    pub(crate) fn location(&self) -> &Location {
        &self.location
    }

    /// Returns the next block after a check of its checksum, or `None` at the end.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, DataError> {
        if self.chunk.is_empty() && self.range.is_empty() {
            return Ok(None);
        }
        let (len, crc) = parse_header(&self.take(HEADER_BYTES)?);
        if len > BLOCK_BYTES_MAX as u64 {
            return Err(self.damaged("the length of a block is invalid"));
        }
        let block = self.take(as_usize(len))?;
        if crc32fast::hash(&block) != crc {
            return Err(self.damaged("the checksum of a block is wrong"));
        }
        Ok(Some(block))
    }

    pub(crate) fn damaged(&self, reason: &'static str) -> DataError {
        DataError::Damaged { place: self.location.name(), reason }
    }

    /// Reads a range of the run. Reports a truncated run as damaged. To recognize truncation after a failed
    /// read, the function compares the range with the file's size. The read's error is no help, because it
    /// differs from store to store.
    fn read(&self, range: Range<u64>) -> Result<Bytes, DataError> {
        let end = range.end;
        match self.location.read_range_if_match(range, self.e_tag.as_deref()) {
            Err(DataError::Failed { .. }) if self.location.head()?.size < end => {
                Err(self.damaged("it ends early"))
            }
            read => read,
        }
    }

    fn take(&mut self, bytes: usize) -> Result<Bytes, DataError> {
        if let Some(missing) = bytes.checked_sub(self.chunk.len())
            && missing > 0
        {
            let left = self.range.end - self.range.start;
            if missing as u64 > left {
                return Err(self.damaged("it ends early"));
            }
            let until = self.range.start + left.min(self.read_bytes.max(missing as u64));
            let read = self.read(self.range.start..until)?;
            self.range.start = until;
            self.chunk = if self.chunk.is_empty() {
                read
            } else {
                let mut both = BytesMut::with_capacity(self.chunk.len() + read.len());
                both.extend_from_slice(&self.chunk);
                both.extend_from_slice(&read);
                both.freeze()
            };
        }
        Ok(self.chunk.split_to(bytes))
    }
}

impl Segment {
    /// The size in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.len
    }
}

fn header(payload: &[u8]) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    // Blocks and catalogues are far below 4 GiB.
    let len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    header[..4].copy_from_slice(&len.to_le_bytes());
    header[4..].copy_from_slice(&crc32fast::hash(payload).to_le_bytes());
    header
}

/// The length and the checksum of a block or a catalogue.
fn parse_header(bytes: &[u8]) -> (u64, u32) {
    let number = |at: usize| {
        let bytes = bytes.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
        u32::from_le_bytes(bytes.unwrap_or_default())
    };
    (u64::from(number(0)), number(4))
}

/// Converts a length that has been checked against a limit.
fn as_usize(len: u64) -> usize {
    usize::try_from(len).unwrap_or(usize::MAX)
}
