//! Reads the log up to its end or its first damage, without changing any file.
//!
//! Only one write runs at a time, so a crash can tear only the last record. A bad record counts as torn only
//! if no data follows it and the sync marker does not show it as synced. Any other bad record is damaged, and
//! may have been acknowledged (Alagappan, FAST '18).
//!
//! Suppose that a starting node truncated the log at any bad record. One flipped bit would then silently
//! remove acknowledged entries, and the node could help to elect a leader that lacks them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::{EntryId, LogIndex};

use super::super::data_dir::Owner;
use super::super::fs::{File, FileSystem, empty_if_missing};
use super::super::log_state::LogState;
use super::super::replacement::replace_with_copy;
use super::super::{DataFile, StorageError, append};
use super::file_check::LastRecord;
use super::positions::{Place, Positions};
use super::record::{self, Header, Meta, Record, decode_record};
use super::segment::{self, RECORDS_OFFSET, SegmentHeader};
use super::sync_marker::SyncMarker;
use super::window::Window;

/// The greatest number of files in [`Replay::padded`].
const PADDED_FILES_MAX: usize = 32;

/// The result of reading the log. During the read, it describes the records that were read so far.
#[derive(Default)]
pub(in super::super) struct Replay {
    /// The numbers of all segments in the directory.
    pub(super) numbers: Vec<u64>,
    /// The segments before this number are leftovers, and were not read.
    pub(super) first: u64,
    /// The segments that have intact records.
    pub(in super::super) files: Vec<DataFile>,
    pub(super) marker: Option<SyncMarker>,
    /// `None` if the intact records form no valid log, for example because its start is missing.
    pub(in super::super) state: Option<LogState>,
    pub(super) positions: Positions,
    pub(super) next_sequence: Option<u64>,
    pub(super) tail: Option<Tail>,
    /// The last record of each segment that precedes the segment of `tail`.
    pub(super) closed: Vec<LastRecord>,
    /// The newest segments with padding, by number. They stay open for a backup or an inspection, because a node in
    /// another process may replace them with packed files, in which the positions differ.
    pub(super) padded: BTreeMap<u64, Arc<dyn File>>,
    /// The first damage. The records after it are not read.
    pub(in super::super) damage: Option<StorageError>,
}

/// The last intact record, and its segment.
pub(super) struct Tail {
    pub(super) last: LastRecord,
    pub(super) file: Arc<dyn File>,
    pub(super) path: PathBuf,
    /// Whether a torn record follows.
    torn: bool,
    /// Whether old bytes may follow.
    is_reused: bool,
}

impl Tail {
    /// Removes a torn record and old bytes, and makes the other records durable. Returns the length of the file.
    ///
    /// `was_synced` is `true` if the sync marker points to the last record. Otherwise that record may exist
    /// only in the page cache, so it is written again before the sync. `append.rs` gives the reason.
    pub(super) fn settle(
        &mut self,
        fs: &dyn FileSystem,
        was_synced: bool,
    ) -> Result<u64, StorageError> {
        let LastRecord { offset, end, .. } = self.last;
        if self.torn {
            tracing::warn!(path = %self.path.display(), offset = end, "removed a torn record from the end of the log");
        }
        // An earlier start may have cut a torn record off, and then failed to sync. A power failure could bring
        // that record back when this segment is no longer the last one, where it counts as damage.
        let must_cut = self.torn || self.is_reused || self.len_bytes()? == end;
        // The first record was synced before the segment got its name.
        let must_write = !was_synced && offset > RECORDS_OFFSET;
        let touches_records = must_write || (must_cut && !append::begins_block(end));
        if touches_records && self.replace(fs)? {
            return Ok(end);
        }
        let Tail { file, path, .. } = &*self;
        if must_cut {
            file.set_len(end).map_err(StorageError::io("cut", path))?;
        }
        if must_write {
            let mut window = Window::new(file.as_ref(), path, end);
            let record = window.read(offset, end - offset)?;
            append::write_last_record_again(file.as_ref(), record, offset, path)?;
        }
        file.sync().map_err(StorageError::io("sync", path))?;
        self.len_bytes()
    }

    /// Durably removes all bytes after the last intact record.
    pub(super) fn cut(&mut self, fs: &dyn FileSystem) -> Result<(), StorageError> {
        if !append::begins_block(self.last.end) && self.replace(fs)? {
            return Ok(());
        }
        let cut = self.file.set_len(self.last.end).and_then(|()| self.file.sync());
        cut.map_err(StorageError::io("cut", &self.path))
    }

    /// Replaces the segment with a durable copy of its intact records. Returns `false` if the old file stays.
    fn replace(&mut self, fs: &dyn FileSystem) -> Result<bool, StorageError> {
        let copy = replace_with_copy(fs, &*self.file, &self.path, self.last.end, &[])?;
        Ok(copy.map(|copy| self.file = copy).is_some())
    }

    fn len_bytes(&self) -> Result<u64, StorageError> {
        self.file.len_bytes().map_err(StorageError::io("read", &self.path))
    }
}

impl Replay {
    /// Reads the log in `dir`. Damage does not cause an error, but is stored in [`Replay::damage`].
    ///
    /// A copy in several passes keeps segments that the node has compacted and removed in between. They do not fit
    /// to the later ones. But if those are a whole log, nothing is lost, so the earlier ones are left out.
    pub(in super::super) fn read(
        fs: &dyn FileSystem,
        dir: &Path,
        owner: &Owner,
    ) -> Result<Replay, StorageError> {
        let all = Replay::read_from(0, fs, dir, owner)?;
        let mut next = all.segment_after_damage();
        while let Some(first) = next {
            let later = Replay::read_from(first, fs, dir, owner)?;
            if later.damage.is_none() {
                return Ok(later);
            }
            next = later.segment_after_damage();
        }
        Ok(all)
    }

    fn segment_after_damage(&self) -> Option<u64> {
        let read = self.damage.as_ref().and(self.tail.as_ref())?.last.segment;
        self.numbers.iter().copied().find(|number| *number > read)
    }

    fn read_from(
        first: u64,
        fs: &dyn FileSystem,
        dir: &Path,
        owner: &Owner,
    ) -> Result<Replay, StorageError> {
        let marker = SyncMarker::read(fs, dir, owner.identity.incarnation)?;
        let names = empty_if_missing(fs.list(dir)).map_err(StorageError::io("list", dir))?;
        let numbers = names.iter().filter_map(|name| segment::number(name)).collect();
        let mut replay = Replay { numbers, first, marker, ..Replay::default() };
        match replay.segments(fs, dir, owner) {
            Err(StorageError::Damaged { path, offset, mut problem }) => {
                if let Some(last) = replay.state.as_ref().map(|state| state.terms.last()) {
                    problem += &format!(" (after entry {} of term {})", last.index, last.term);
                }
                replay.damage = Some(StorageError::Damaged { path, offset, problem });
            }
            read => read?,
        }
        replay.check_start(dir);
        Ok(replay)
    }

    /// Returns a sync marker that points to the last intact record.
    pub(in super::super) fn last_marker(&self) -> Option<SyncMarker> {
        let end = self.state.as_ref()?.end();
        Some(SyncMarker { sequence: self.next_sequence?.checked_sub(1)?, end })
    }

    /// Sets `damage` if the log's first entries are in no segment, which means that an older file is missing.
    fn check_start(&mut self, dir: &Path) {
        let problem = match &self.state {
            None => "the log is missing".to_owned(),
            Some(state) => {
                let start = state.start.last.index;
                let is_empty = state.terms.last().index == start;
                let has_first_entry =
                    self.positions.first().is_some_and(|extent| extent.first <= start.next());
                if is_empty || has_first_entry {
                    return;
                }
                format!("the log starts after entry {start}, which must be in earlier files")
            }
        };
        let path = segment::path(dir, self.numbers.first().copied().unwrap_or(1));
        self.damage.get_or_insert(StorageError::damaged(&path, 0, &problem));
        self.state = None;
    }

    fn segments(
        &mut self,
        fs: &dyn FileSystem,
        dir: &Path,
        owner: &Owner,
    ) -> Result<(), StorageError> {
        let first = self.first;
        for number in self.numbers.clone().into_iter().filter(|it| *it >= first) {
            let expected = self.tail.as_ref().map_or(number, |tail| tail.last.segment + 1);
            let path = segment::path(dir, expected);
            if number != expected {
                return Err(StorageError::damaged(&path, 0, "the file is missing"));
            }
            let file = fs.open(&path).map_err(StorageError::io("open", &path))?;
            let header = segment::read_header(file.as_ref(), &path, owner, number)?;
            let offset = RECORDS_OFFSET;
            let end = RECORDS_OFFSET;
            let last = LastRecord { segment: number, salt: header.salt, offset, end, padding: 0 };
            let mut tail = Tail { last, file, path, torn: false, is_reused: false };
            let read = self.segment(&header, &mut tail);
            if tail.last.end > RECORDS_OFFSET {
                let last = self.state.as_ref().map_or_default(|state| state.terms.last());
                self.files.push(DataFile { path: tail.path.clone(), bytes: tail.last.end, last });
                if tail.last.padding > 0 {
                    self.padded.insert(number, Arc::clone(&tail.file));
                }
                if self.padded.len() > PADDED_FILES_MAX {
                    self.padded.pop_first();
                }
                if let Some(previous) = self.tail.replace(tail) {
                    self.closed.push(previous.last);
                }
            }
            read?;
        }
        Ok(())
    }

    /// Reads the records of a segment, and moves `tail` to the last intact one.
    fn segment(&mut self, header: &SegmentHeader, tail: &mut Tail) -> Result<(), StorageError> {
        let path = &tail.path;
        let expected = *self.next_sequence.get_or_insert(header.first_sequence);
        if header.first_sequence != expected {
            let problem = format!(
                "it begins with record {}, but the file before it ends before record {expected}",
                header.first_sequence
            );
            // 48 is the offset of `first_sequence` in the segment header.
            return Err(StorageError::damaged(path, 48, &problem));
        }
        let file_bytes = tail.file.len_bytes().map_err(StorageError::io("read", path))?;
        let mut window = Window::new(tail.file.as_ref(), path, file_bytes);
        let bad = loop {
            let offset = tail.last.end;
            let (bytes, mut record) = match self.next_record(&mut window, header, offset)? {
                Ok(next) => next,
                Err(bad) => break bad,
            };
            let is_first = offset == RECORDS_OFFSET;
            window.old_blocks.append(&mut record.old_blocks);
            let place = Place { segment: header.number, offset, bytes, padding: record.padding };
            if let Err(problem) = self.apply(place, record, is_first) {
                // The record may have been partly applied, so the state can no longer be trusted.
                self.state = None;
                return Err(StorageError::damaged(path, offset, &problem));
            }
            tail.last.offset = offset;
            tail.last.end = offset + bytes;
            tail.last.padding += place.padding;
        };
        let damaged = |problem: &str| Err(StorageError::damaged(path, bad.offset, problem));
        let is_last = self.numbers.last() == Some(&header.number);
        tail.is_reused = !window.old_blocks.is_empty();
        let is_unwritten = window.is_unwritten_from(tail.last.end)?;
        // Only the last segment can end with a torn record. The first record of a segment cannot be torn: it
        // was synced before the segment's temporary file was renamed.
        let is_first_record = tail.last.end == RECORDS_OFFSET;
        if is_first_record || (!is_last && !is_unwritten) {
            return damaged(&bad.problem);
        }
        let was_synced =
            self.marker.is_some_and(|marker| Some(marker.sequence) >= self.next_sequence);
        if is_last && was_synced {
            return damaged(&format!("{}, although the record was synced", bad.problem));
        }
        if !is_unwritten {
            self.check_torn(&mut window, header, &bad)?;
            tail.torn = true;
        }
        Ok(())
    }

    /// Returns the record at `offset` and its length, or a description of the problem there.
    fn next_record(
        &self,
        window: &mut Window<'_>,
        segment: &SegmentHeader,
        offset: u64,
    ) -> Result<Result<(u64, Record), Bad>, StorageError> {
        let bad = |offset, problem: String, end| Ok(Err(Bad { offset, problem, end }));
        let left = window.file_bytes.saturating_sub(offset);
        let front = window.read(offset, left.min(record::HEADER_BYTES as u64))?;
        let Some(header) = Header::decode(front, segment.salt) else {
            return bad(offset, "there is no complete record".to_owned(), None);
        };
        if Some(header.sequence) != self.next_sequence {
            let problem = format!("record {} is out of sequence", header.sequence);
            return bad(offset, problem, None);
        }
        let bytes = header.record_bytes();
        let end = Some(offset.saturating_add(bytes));
        if bytes > left {
            return bad(offset, "the file ends within a record".to_owned(), end);
        }
        match decode_record(&header, window.read(offset, bytes)?) {
            Ok(record) => Ok(Ok((bytes, record))),
            Err((within, problem)) => bad(offset + within, problem, end),
        }
    }

    /// Returns an error if any data was written after the bad record. In this case the record is
    /// damaged, not torn.
    fn check_torn(
        &self,
        window: &mut Window<'_>,
        segment: &SegmentHeader,
        bad: &Bad,
    ) -> Result<(), StorageError> {
        let damaged = |problem: &str| {
            let problem = format!("{}, and {problem}", bad.problem);
            Err(StorageError::damaged(window.path, bad.offset, &problem))
        };
        if let Some(end) = bad.end.filter(|end| *end < window.file_bytes)
            && !window.is_unwritten_from(end)?
        {
            return damaged("more was written after it");
        }
        let expected = self.next_sequence.unwrap_or(0);
        let mut offset = bad.offset;
        while let Some((found, header)) = window.find_header(offset, segment.salt)? {
            if header.sequence > expected {
                return damaged(&format!("record {} after it is whole", header.sequence));
            }
            offset = found + 1;
        }
        Ok(())
    }

    fn apply(&mut self, place: Place, record: Record, is_first: bool) -> Result<(), String> {
        let Record { meta, entries, configurations, offsets, padding: _, old_blocks: _ } = record;
        self.next_sequence = self.next_sequence.and_then(|sequence| sequence.checked_add(1));
        let (reset, compact, hard_state) = match meta {
            Meta::State(stored) => {
                return match &self.state {
                    _ if !is_first => Err("the state is not in the first record".to_owned()),
                    Some(state) if *state != stored => {
                        Err("the state differs from the state after the earlier files".to_owned())
                    }
                    _ => {
                        self.state = Some(stored);
                        Ok(())
                    }
                };
            }
            Meta::Write { reset, compact, hard_state } => (reset, compact, hard_state),
        };
        let Some(state) = self.state.as_mut().filter(|_| !is_first) else {
            return Err("the first record is not the state".to_owned());
        };
        let first: Option<LogIndex> = entries.first().map(|id| id.index);
        if let Some(snapshot) = reset {
            state.reset(&snapshot);
            self.positions.clear();
        }
        if let Some(snapshot) = compact {
            let last = state.terms.last().index;
            state.compact(&snapshot)?;
            self.positions.compact(snapshot.last.index, last);
        }
        if let Some(first) = entries.first() {
            if first.index <= state.terms.last().index {
                self.positions.truncate(first.index);
            }
            state.truncate(*first)?;
        }
        for run in entries.chunk_by(|one, next| *next == EntryId::new(one.term, one.index.next())) {
            state.append(run[0])?;
            state.terms.extend(run[0].term, run.len() as u64 - 1);
        }
        state.configurations.extend(configurations);
        if let Some(hard_state) = hard_state {
            state.set_hard_state(hard_state)?;
        }
        self.positions.append(place, first, &offsets);
        Ok(())
    }
}

/// Describes why there is no valid record at the place where the next one was expected.
struct Bad {
    offset: u64,
    problem: String,
    /// The offset at which the record should end, in bytes. `None` if its header is invalid.
    end: Option<u64>,
}

#[test]
fn old_bytes_are_no_torn_record() {
    use super::super::fs::StdFileSystem;
    use crate::identity::{ClusterId, Identity, Incarnation};

    let data = tempfile::tempdir().unwrap();
    let dir = data.path().join("log");
    let path = segment::temporary_path(&dir, 0);
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(&path, [7; 3 * 4096]).unwrap();
    let spare = Some((StdFileSystem.open(&path).unwrap(), path));
    let node = raft_core::NodeId(1);
    let identity = Identity { cluster: ClusterId(1), node, incarnation: Incarnation(1) };
    let state = LogState::first_start(raft_core::Configuration::default());
    let runtime = crate::runtime::ThreadRuntime::new();
    let reused = (spare, &[crc32fast::hash(&[7; 4096]); 3][..]);
    segment::create(&StdFileSystem, &runtime, &dir, &identity, (1, 1), &state, reused).unwrap();
    let replay = Replay::read(&StdFileSystem, &dir, &Owner::of(identity)).unwrap();
    assert!(replay.damage.is_none() && !replay.tail.unwrap().torn);
}
