//! Reads the lists of all records when a host starts, and tells a torn record from damage.
//!
//! A record is known to have been synced if a later record, a later segment, the sync marker or a copy of
//! its list says so. Such a record needs only one header and one list, from the segment or from that copy.
//! Each replica verifies its own pieces when it starts. Any other record is the last one. It counts only if
//! it is whole.

use std::collections::BTreeMap;

use super::index::Index;
use super::lists;
use super::record::{Header, List};
use super::segments::{Contents, Segments};
use crate::storage::StorageError;

#[derive(Default)]
pub(super) struct Replay {
    pub(super) index: Index,
    /// The length of each segment. That of the last one ends with its last record.
    pub(super) lengths: BTreeMap<u64, u64>,
    pub(super) next_sequence: u64,
    /// The oldest segment that the last record needs.
    oldest: u64,
    /// The header and the bytes of the last record, if it may exist only in the cache of the system.
    pub(super) unsynced: Option<(Header, Vec<u8>)>,
}

/// The writes that give each synced record of a segment its three lists again.
pub(super) struct Mending {
    segment: u64,
    /// The damaged headers and lists in the segment: each offset with its right bytes.
    parts: Vec<(u64, Vec<u8>)>,
    /// The right contents of the file with the copies, if that file has others.
    copies: Option<Vec<u8>>,
    /// Whether the disk cannot read all of that file.
    has_unreadable_copies: bool,
    /// The free space without which the copies are not written.
    needed_bytes: u64,
}

impl Mending {
    fn new(
        segment: u64,
        contents: &Contents,
        parts: Vec<(u64, Vec<u8>)>,
        copies: Vec<u8>,
        old_copies: &Contents,
    ) -> Mending {
        let has_unreadable_copies = !old_copies.is_whole();
        // An unreadable block cannot be mended, so its copies must be durable.
        let renews = has_unreadable_copies || !contents.is_whole() || copies != old_copies.bytes;
        // After an upgrade, the reserve for moving this segment does not exist yet, and matters more.
        let is_first = old_copies.bytes.is_empty();
        let needed_bytes = if is_first { copies.len() + 2 * contents.bytes.len() } else { 0 };
        Mending {
            segment,
            // A write into a part of an unreadable block would fail.
            parts: if contents.is_whole() { parts } else { Vec::new() },
            copies: renews.then_some(copies),
            has_unreadable_copies,
            needed_bytes: needed_bytes as u64,
        }
    }

    /// Makes the writes, so that damage does not add up over several starts. A full disk leaves them to the next start.
    pub(super) fn write(self, segments: &Segments) -> Result<(), StorageError> {
        let path = segments.path(self.segment);
        let write = || {
            if !self.parts.is_empty() {
                tracing::warn!(path = %path.display(), "mending damaged records of the shared log");
                let file = segments.open(self.segment)?.ok_or(StorageError::Stopped)?;
                for (at, bytes) in &self.parts {
                    file.write_at(bytes, *at).map_err(StorageError::io("write", &path))?;
                }
                file.sync().map_err(StorageError::io("sync", &path))?;
            }
            let free_bytes = || segments.fs.available_bytes(&segments.dir).unwrap_or(u64::MAX);
            match &self.copies {
                Some(copies) if self.has_unreadable_copies => {
                    lists::replace(segments, self.segment, copies)
                }
                Some(copies) if free_bytes() >= self.needed_bytes => {
                    lists::renew(segments, self.segment, copies)
                }
                Some(_) | None => Ok(()),
            }
        };
        write().or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
    }
}

impl Replay {
    /// `marked` is the record that the sync marker names. `mend` is called after each segment.
    pub(super) fn read(
        segments: &Segments,
        marked: u64,
        mend: impl Fn(Mending) -> Result<(), StorageError>,
    ) -> Result<Replay, StorageError> {
        let all = segments.all();
        let missing = |text| StorageError::damaged(&segments.dir, 0, text);
        let first = *all.first().ok_or_else(|| missing("it has no files"))?;
        // The first segment of a new log is 1.
        let mut replay = Replay { next_sequence: first, oldest: 1, ..Replay::default() };
        for (at, segment) in all.iter().enumerate() {
            let synced = all.get(at + 1).map_or(marked, |next| next - 1);
            mend(replay.read_segment(segments, *segment, synced, at + 1 == all.len())?)?;
        }
        if replay.oldest < first {
            return Err(missing("its oldest file is missing"));
        }
        replay.index.remove_unfinished();
        Ok(replay)
    }

    /// Reads the records up to `synced`, and in the last segment all further ones.
    fn read_segment(
        &mut self,
        segments: &Segments,
        segment: u64,
        synced: u64,
        is_last: bool,
    ) -> Result<Mending, StorageError> {
        let path = segments.path(segment);
        let salt = segments.salt(segment);
        let file = segments.open(segment)?.ok_or(StorageError::Stopped)?;
        let contents = Contents::read(&*file, &path)?;
        let bytes = &contents.bytes[..];
        let old_copies = lists::read(segments, segment)?;
        let copied = lists::parse(&old_copies.bytes, salt);
        let last_copied = copied.last_key_value().map_or(0, |(sequence, _)| *sequence);
        let mut copies = Vec::with_capacity(old_copies.bytes.len());
        let mut parts = Vec::new();
        let mut at = 0;
        while is_last || self.next_sequence <= synced {
            let sequence = self.next_sequence;
            let damaged = |text: &str| StorageError::damaged(&path, at as u64, text);
            // A failed write may have left headers of earlier records.
            let find = |sequence_min: u64| {
                let mut headers = (at..bytes.len()).filter_map(|at| Header::at(bytes, at, salt));
                headers.find(|header| header.sequence >= sequence_min)
            };
            let is_next = |it: &Header| it.sequence == sequence && it.offset as usize == at;
            let first = Header::at(bytes, at, salt).filter(is_next);
            let own = |header: Option<Header>| header?.frame(bytes);
            let frame = own(first)
                .or_else(|| copied.get(&sequence).copied().filter(|copy| is_next(&copy.header)))
                .or_else(|| own(find(sequence).filter(is_next)));
            let is_synced = sequence <= synced.max(last_copied) || find(sequence + 1).is_some();
            let Some((frame, list)) = frame.and_then(|frame| Some((frame, frame.decode()?))) else {
                if is_synced {
                    contents.check_from(at, &path)?;
                    return Err(damaged(&format!("all lists of record {sequence} are lost")));
                }
                break;
            };
            let header = frame.header;
            let end = usize::try_from(header.end()).unwrap_or(usize::MAX);
            let damaged_parts = frame.damaged_parts(bytes, salt);
            if is_synced {
                parts.extend(damaged_parts);
                frame.copy_to(&mut copies, salt);
            } else if damaged_parts.is_empty() && header.has_pieces(bytes, &list) {
                self.unsynced = bytes.get(at..end).map(|record| (header, record.to_vec()));
            } else {
                break;
            }
            let List { oldest, sections } = list;
            let applied = self.index.apply(sections, segment, header.data_offset());
            applied.map_err(|problem| damaged(&problem))?;
            self.oldest = oldest;
            self.next_sequence = sequence + 1;
            at = end;
        }
        if is_last {
            // The error may pass, and the block may have a record that was acknowledged.
            contents.check_from(at, &path)?;
        }
        self.lengths.insert(segment, if is_last { at } else { bytes.len() } as u64);
        Ok(Mending::new(segment, &contents, parts, copies, &old_copies))
    }
}
