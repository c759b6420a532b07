//! Reads entries from the segments, concurrently with writes to the log.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use raft_core::{Entry, LogIndex};

use super::super::StorageError;
use super::super::data_dir::Owner;
use super::super::fs::{File, FileSystem, read_up_to};
use super::super::log_state::LogState;
use super::file_check::LastRecord;
use super::positions::{Extent, Positions};
use super::record::{ENTRY_CHECKSUM_BYTES, HEADER_BYTES, Header, check_entry};
use super::{Replay, segment};
use crate::codec::entry_codec::decode_entry;
use crate::sync::lock;

pub(in super::super) struct LogReader {
    pub(super) dir: PathBuf,
    pub(super) owner: Owner,
    pub(super) fs: Arc<dyn FileSystem>,
    /// This lock is never held during a sync, so reads do not wait for a sync.
    pub(super) view: Mutex<View>,
    /// `packing.rs` holds this lock exclusively while it replaces a file and moves its positions. It comes after the
    /// writer's lock, and before `view`.
    pub(super) files: RwLock<()>,
    /// See [`Replay::padded`].
    padded: BTreeMap<u64, Arc<dyn File>>,
}

/// The durable part of the log, as reads see it.
pub(super) struct View {
    pub(super) start: LogIndex,
    pub(super) last: LogIndex,
    pub(super) positions: Positions,
    /// The last record of each segment but the newest.
    pub(super) closed: Vec<LastRecord>,
}

impl LogReader {
    /// Returns a reader for the intact entries of `replay`. Moves its positions and open files into the reader.
    pub(in super::super) fn new(
        fs: Arc<dyn FileSystem>,
        dir: PathBuf,
        owner: Owner,
        replay: &mut Replay,
    ) -> LogReader {
        let range = |state: &LogState| (state.start.last.index, state.terms.last().index);
        let (start, last) = replay.state.as_ref().map_or_default(range);
        let positions = std::mem::take(&mut replay.positions);
        let closed = std::mem::take(&mut replay.closed);
        let padded = std::mem::take(&mut replay.padded);
        let view = Mutex::new(View { start, last, positions, closed });
        LogReader { dir, owner, fs, view, files: RwLock::default(), padded }
    }

    /// Keeps the segments from being packed while the result exists.
    pub(super) fn keep_files(&self) -> RwLockReadGuard<'_, ()> {
        self.files.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a file of the data directory. For a segment, the result is the file that the replay has read, even if
    /// another process has packed the segment since.
    pub(in super::super) fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let number = path.file_name().and_then(|name| segment::number(name.to_str()?));
        let number = number.filter(|_| path.parent() == Some(&self.dir));
        match number.and_then(|number| self.padded.get(&number)) {
            Some(file) => Ok(Arc::clone(file)),
            None => self.fs.open(path),
        }
    }

    /// See [`crate::Storage::read`].
    pub(in super::super) fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        let _same_files = self.keep_files();
        // All extents (ranges of entries in a file) are looked up under one lock. If the log were
        // truncated between two look-ups, the result could mix entries from before and after the
        // truncation.
        let extents = self.extents(first, last, bytes_max);
        let mut collector = Collector { next: first, bytes: 0, bytes_max, read: Vec::new() };
        let mut open: Option<OpenSegment> = None;
        for (extent, end) in extents {
            let segment = match open.take() {
                Some(same) if same.number == extent.segment => open.insert(same),
                _ => match self.open_segment(extent.segment)? {
                    Some(segment) => open.insert(segment),
                    // A compaction has removed the segment since the look-up. The entries that were
                    // read so far are valid.
                    None => break,
                },
            };
            if !collector.extent(segment, &extent, end)? {
                break;
            }
        }
        Ok((!collector.read.is_empty()).then_some(collector.read))
    }

    /// Finds the extents that hold the entries from `first` to `last`, but stops once they hold enough
    /// entries to reach `bytes_max`. Each extent is paired with the exclusive end index of its read.
    fn extents(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Vec<(Extent, LogIndex)> {
        let view = lock(&self.view);
        if first <= view.start || first > last.min(view.last) {
            return Vec::new();
        }
        let end = last.min(view.last).next();
        let mut extents = Vec::new();
        let mut bytes = 0_u64;
        for (extent, extent_end) in view.positions.from(first) {
            // Extents that total twice `bytes_max` are always enough: `bytes_max` limits the sum of
            // [`Entry::cost_bytes`], and on the disk, an entry with its headers takes less than twice its
            // cost. The total omits the first extent, because the read may need only a part of it.
            if extent.first >= end || bytes / 2 > bytes_max as u64 {
                break;
            }
            if !extents.is_empty() {
                bytes += extent.bytes;
            }
            extents.push((extent, extent_end.map_or(end, |own| own.min(end))));
        }
        extents
    }

    /// Opens a segment. Returns `None` if the segment was removed because all of its entries are
    /// compacted.
    fn open_segment(&self, number: u64) -> Result<Option<OpenSegment>, StorageError> {
        let path = segment::path(&self.dir, number);
        match self.open(&path) {
            Ok(file) => {
                let header = segment::read_header(file.as_ref(), &path, &self.owner, number)?;
                Ok(Some(OpenSegment { number, path, file, salt: header.salt }))
            }
            Err(error) => {
                let live = lock(&self.view).positions.first().map(|extent| extent.segment);
                let is_compacted = live.is_none_or(|live| number < live);
                if error.kind() == io::ErrorKind::NotFound && is_compacted {
                    return Ok(None);
                }
                Err(StorageError::io("open", &path)(error))
            }
        }
    }
}

struct OpenSegment {
    number: u64,
    path: PathBuf,
    file: Arc<dyn File>,
    salt: u64,
}

/// Collects the entries of consecutive extents.
struct Collector {
    next: LogIndex,
    bytes: usize,
    bytes_max: usize,
    read: Vec<Entry>,
}

impl Collector {
    /// Adds the entries of one extent, up to the exclusive end index `end`. Returns false if `bytes_max`
    /// allows no more entries.
    fn extent(
        &mut self,
        segment: &OpenSegment,
        extent: &Extent,
        end: LogIndex,
    ) -> Result<bool, StorageError> {
        let OpenSegment { number: _, path, file, salt } = segment;
        let damaged = |offset: usize, problem: &str| {
            StorageError::damaged(path, extent.offset + offset as u64, problem)
        };
        let len = usize::try_from(extent.file_bytes())
            .map_err(|_| damaged(0, "the entry does not fit into memory"))?;
        let mut data = vec![0; len];
        let read = read_up_to(file.as_ref(), &mut data, extent.offset)
            .map_err(StorageError::io("read", path))?;
        if read < len {
            return Err(damaged(read, "the file is shorter than it was"));
        }
        let data = Bytes::from(data);
        let mut offset = 0;
        let mut record_end = if extent.whole_records { 0 } else { len };
        while offset < len && self.next < end {
            if offset == record_end {
                let front = data[offset..].get(..HEADER_BYTES).unwrap_or_default();
                let header = Header::decode(front, *salt)
                    .ok_or_else(|| damaged(offset, "the header of a record is damaged"))?;
                let within = |bytes: u64| {
                    let end = usize::try_from(bytes).ok().and_then(|n| offset.checked_add(n));
                    end.filter(|end| *end <= len)
                        .ok_or_else(|| damaged(offset, "a record is longer than it was"))
                };
                record_end = within(header.record_bytes())?;
                offset = within(header.entries_offset())?;
                continue;
            }
            let (id, bytes) = check_entry(&data[offset..record_end])
                .map_err(|problem| damaged(offset, &problem))?;
            if id.index >= self.next {
                if id.index > self.next {
                    return Err(damaged(offset, &format!("entry {} is missing", self.next)));
                }
                let mut input = data.slice(offset + ENTRY_CHECKSUM_BYTES..offset + bytes);
                if u64::from(extent.padding) > extent.bytes {
                    // A slice would keep all the padding in memory for as long as the entry exists.
                    input = Bytes::copy_from_slice(&input);
                }
                let entry = decode_entry(&mut input)
                    .map_err(|error| damaged(offset, &error.to_string()))?;
                self.bytes = self.bytes.saturating_add(entry.cost_bytes());
                if self.bytes > self.bytes_max && !self.read.is_empty() {
                    return Ok(false);
                }
                self.read.push(entry);
                self.next = self.next.next();
            }
            offset += bytes;
        }
        if self.next < end && self.read.is_empty() {
            return Err(damaged(0, &format!("entry {} is missing", self.next)));
        }
        Ok(true)
    }
}
