//! Reads the lists of all records when a host starts, and distinguishes a torn record from damage.
//!
//! A starting host must never drop a synced record, because the record's changes may have been acknowledged.
//! Suppose that a starting host mistook a damaged record for a torn one. A replica could then forget its
//! vote, and vote again in the same term.
//!
//! A record is known to have been synced if a later record or a later segment exists, if the sync marker
//! points to it, or if its list was copied (`lists.rs`). To apply such a record, the host needs one intact
//! header and one intact list, from the segment or from the copy. If all three headers or all three lists are
//! lost, the host refuses to start. The pieces are not verified here, because each replica verifies its own
//! pieces when it starts (`damage.rs`).
//!
//! Only the last record can lack a proof that it was synced. It is then applied if all its parts are intact.
//! Otherwise it counts as torn, and is dropped.

use std::collections::BTreeMap;

use super::index::Index;
use super::lists;
use super::record::{Header, List};
use super::segments::{Contents, Segments};
use crate::storage::{StorageError, zeroes};

#[derive(Default)]
pub(super) struct Replay {
    pub(super) index: Index,
    /// The length of each segment in bytes, by segment number. For the last segment, this is the end of its
    /// last valid record.
    pub(super) lengths: BTreeMap<u64, u64>,
    /// The segments before this number are leftovers.
    pub(super) first: u64,
    pub(super) next_sequence: u64,
    /// The oldest segment that the log needs, according to the last record. If the oldest segment on the disk
    /// has a higher number, a file is missing.
    oldest: u64,
    /// The header and the bytes of the last record, if there is no proof that it was synced. Such a record
    /// might exist only in the page cache, so `Writer::open` writes it again.
    pub(super) unsynced: Option<(Header, Vec<u8>)>,
    /// Whether the disk can read all of the last segment.
    pub(super) is_readable: bool,
}

/// The writes that restore the damaged headers and lists of one segment. Afterwards each synced record has
/// three intact lists again: two in the segment, and one in the file of copies.
pub(super) struct Mending {
    segment: u64,
    /// The offset of each damaged header or list in the segment, with the correct bytes.
    parts: Vec<(u64, Vec<u8>)>,
    /// The length of the segment, in bytes.
    segment_bytes: u64,
    /// The correct contents of the file of copies, if that file must be written again.
    copies: Option<Vec<u8>>,
    /// Whether the file of copies must not be overwritten in place: because a part of it is unreadable, or because it
    /// has the only lists of an unreadable part of the segment.
    needs_new_file: bool,
    /// The free space that the disk must have before `copies` is written.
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
        // If the segment has an unreadable block, the file of copies is rewritten and synced even if it looks
        // correct. The block cannot be mended, so the lists of its records survive only in that file, which
        // must therefore be durable.
        let needs_new_file = !old_copies.is_whole() || !contents.is_whole();
        let renews = needs_new_file || copies != old_copies.bytes;
        // In a log that release 0.1.2 has stored, the file of copies is missing, and the reserve may
        // still be too small to move the segment's live data. Creating the file could then take the space
        // that this move needs. Moves matter more than copies, so a missing file is created only if enough
        // space remains for the move.
        let is_first = old_copies.bytes.is_empty();
        let needed_bytes = if is_first { copies.len() + 2 * contents.bytes.len() } else { 0 };
        Mending {
            segment,
            // A segment with an unreadable block is not mended, because it cannot be copied.
            parts: if contents.is_whole() { parts } else { Vec::new() },
            copies: renews.then_some(copies),
            segment_bytes: contents.bytes.len() as u64,
            needs_new_file,
            needed_bytes: needed_bytes as u64,
        }
    }

    /// Writes the correct headers, lists and copies. If the host did not mend them at startup, damage would
    /// accumulate over time until all three lists of some record are lost. If the disk is full, the next
    /// start tries again.
    pub(super) fn write(self, segments: &Segments) -> Result<(), StorageError> {
        let path = segments.path(self.segment);
        let write = || {
            if !self.parts.is_empty() {
                tracing::warn!(path = %path.display(), "mending damaged records of the shared log");
                // A write in place could destroy the intact pieces in the same block.
                if !segments.replace(self.segment, self.segment_bytes, &self.parts)? {
                    return Ok(());
                }
            }
            let free_bytes = || segments.fs.available_bytes(&segments.dir).unwrap_or(u64::MAX);
            match &self.copies {
                Some(copies) if self.needs_new_file => {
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
    /// Reads all segments. `marked` is the sequence number in the sync marker. After each segment, `mend` is
    /// called with the writes that would restore the segment's damaged headers and lists.
    ///
    /// A copy in several passes keeps segments that the host has removed in between. They do not fit to the later ones,
    /// and are left out if the last record shows that the log does not need them.
    pub(super) fn read(
        segments: &Segments,
        marked: u64,
        mend: impl Fn(Mending) -> Result<(), StorageError>,
    ) -> Result<Replay, StorageError> {
        let all = segments.all();
        let missing = |text| StorageError::damaged(&segments.dir, 0, text);
        // A new log begins with segment number 1.
        let from = |first| Replay { first, next_sequence: first, oldest: 1, ..Replay::default() };
        let mut replay = from(*all.first().ok_or_else(|| missing("it has no files"))?);
        let mut damage = None;
        for (at, segment) in all.iter().enumerate() {
            let next = all.get(at + 1);
            let synced = next.map_or(marked, |next| next - 1);
            match (replay.read_segment(segments, *segment, synced, next.is_none()), next) {
                (Err(error @ StorageError::Damaged { .. }), Some(next)) => {
                    damage = Some(error);
                    replay = from(*next);
                }
                (mending, _) => mend(mending?)?,
            }
        }
        if replay.oldest < replay.first {
            return Err(damage.unwrap_or_else(|| missing("its oldest file is missing")));
        }
        replay.index.remove_unfinished();
        Ok(replay)
    }

    /// Applies the records of one segment to the index. All records up to the sequence number `synced` are
    /// known to have been synced. Only in the last segment (`is_last`) can records with higher sequence
    /// numbers follow.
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
        // No header begins with a zero, so the search for headers skips the preallocated space.
        let used_bytes = zeroes::trim_end(bytes).len();
        let old_copies = lists::read(segments, segment)?;
        let copied = lists::parse(&old_copies.bytes, salt);
        let last_copied = copied.last_key_value().map_or(0, |(sequence, _)| *sequence);
        let mut copies = Vec::with_capacity(old_copies.bytes.len());
        let mut parts = Vec::new();
        let mut at = 0;
        while is_last || self.next_sequence <= synced {
            let sequence = self.next_sequence;
            let damaged = |text: &str| StorageError::damaged(&path, at as u64, text);
            // Searches the rest of the segment for a header whose sequence number is at least `sequence_min`.
            // A write that failed on a full disk may have left headers with lower numbers behind.
            let find = |sequence_min: u64| {
                let mut headers = (at..used_bytes).filter_map(|at| Header::at(bytes, at, salt));
                headers.find(|header| header.sequence >= sequence_min)
            };
            let is_next = |it: &Header| it.sequence == sequence && it.offset as usize == at;
            let first = Header::at(bytes, at, salt).filter(is_next);
            let own = |header: Option<Header>| header?.frame(bytes);
            // Look for the header at the start of the record, then in the file of copies, and finally at the
            // end of the record.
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
            // An unreadable block after the last valid record may hold further records that were
            // acknowledged. So refuse to start, instead of truncating the log here. The block may be readable
            // again at a later start.
            contents.check_from(at, &path)?;
            self.is_readable = contents.is_whole();
        }
        let length = if is_last { at } else { bytes.len() };
        self.lengths.insert(segment, length as u64);
        Ok(Mending::new(segment, &contents, parts, copies, &old_copies))
    }
}
