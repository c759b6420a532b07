//! The binary format of the shared log. A record holds one *section* for each change to a group.
//!
//! ```text
//! record: header, list, data, the list again, the header again
//! header, 32 bytes, little-endian
//!   0  magic and format version  4
//!   4  checksum of the header    4   over the segment's salt and bytes 8 to 32
//!   8  sequence                  8   the previous record's sequence plus one
//!  16  offset of the record      4
//!  20  length of the list        4
//!  24  length of the data        4
//!  28  checksum of the list      4
//! list: the oldest segment that the log still needs (8), and then each `Section`, encoded with postcard
//! data: the pieces of all sections, each with entries or with the image of a snapshot
//! ```
//!
//! The last section pads the record to whole blocks (`storage/append.rs` says why). It is a `Change::Entries` whose
//! only piece consists of zeroes and has no entries, so it changes nothing in any release.
//!
//! All terms, votes and indexes can be read from the record's list alone, and the list is stored at both ends
//! of the record. So damage to one end loses nothing. Damage to a piece affects only one group's entries or
//! image, and the list still shows what was lost. In case both ends are damaged, `lists.rs` keeps a third
//! copy.

use bytes::{Buf, BufMut};
use raft_core::{
    Configuration, Entry, EntryId, HardState, LogIndex, Payload, SnapshotMeta, Term, Write,
};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::space::Purpose;
use crate::codec::entry_codec::{encode_entry, encoded_entry_len};
use crate::identity::{GroupId, Identity};
use crate::storage::log_state::StoredState;
use crate::storage::{StorageError, append, salted_checksum};
use crate::user_types::encode::Append;

pub(super) const HEADER_BYTES: usize = 32;
const MAGIC: [u8; 4] = *b"grp\x01";

/// The maximum length of a piece with several entries. The limit keeps reads short: to return one entry, a
/// read must load and verify the entry's whole piece.
const PIECE_BYTES_MAX: usize = 256 * 1024;

/// The maximum total size of one change's entries, and also the maximum offset at which a record begins in
/// its segment. Together, these two limits keep all offsets within 32 bits.
pub(super) const BYTES_MAX: usize = 1 << 30;

/// The least padding. From this length on, postcard needs two bytes for each possible length of the padding, so the
/// length of the list does not depend on it.
const PADDING_BYTES_MIN: usize = 128;
static ZEROES: [u8; 8192] = [0; 8192];

#[derive(Serialize, Deserialize)]
pub(super) struct Section {
    pub(super) group: GroupId,
    pub(super) change: Change,
    pub(super) pieces: SmallVec<Piece, 1>,
}

impl Section {
    fn padding(piece: Piece) -> Section {
        let change = Change::Entries(LogIndex::ZERO);
        Section { group: GroupId(0), change, pieces: SmallVec::from([piece]) }
    }

    fn is_padding(&self) -> bool {
        matches!(self.change, Change::Entries(LogIndex::ZERO))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    /// A replica's [`Write`]. The section's pieces hold the entries.
    Write(Written),
    /// Entries that were moved out of an old segment, or restored from a backup. The pieces hold consecutive
    /// entries, starting at this index. This change only records where the entries are stored. Unlike a
    /// `Write`, it does not alter the group's `LogState`, such as the last index and the vote.
    Entries(LogIndex),
    /// A new snapshot. The section's only piece is the image. If the section has no piece, the image is in a
    /// file in the group's folder.
    Snapshot(SnapshotMeta),
    /// Removes the snapshot.
    NoSnapshot,
    /// Replaces the group label and the state of the group's log. `log` is `None` if the host has no
    /// replica of the group, for example after a deletion.
    Base { label: Vec<u8>, log: Option<Box<StoredLog>> },
    /// Removes all data of the group.
    Clear,
}

/// A [`Write`] without its entries' commands, which are stored in the pieces.
#[derive(Serialize, Deserialize)]
pub(super) struct Written {
    pub(super) reset: Option<SnapshotMeta>,
    pub(super) compact: Option<SnapshotMeta>,
    /// The index of the first entry, or zero if the write has no entries.
    pub(super) first: LogIndex,
    /// The entries' terms, run-length encoded as pairs of a term and a number of entries.
    pub(super) terms: SmallVec<(Term, u32), 1>,
    pub(super) configurations: Vec<(LogIndex, Configuration)>,
    pub(super) hard_state: Option<HardState>,
}

/// The stored form of `Log`. See `index.rs` for the meaning of the fields.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredLog {
    pub(super) identity: Identity,
    pub(super) former: Vec<Identity>,
    pub(super) state: StoredState,
    pub(super) lost: Option<EntryId>,
}

/// Describes one piece of a record's data: either consecutive entries of one group, or one small image.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Piece {
    /// The number of entries in the piece. It is 0 for an image.
    pub(super) entries: u32,
    pub(super) bytes: u32,
    checksum: [u8; 4],
}

impl Piece {
    fn of(entries: u32, data: &[u8]) -> Piece {
        let bytes = u32::try_from(data.len()).unwrap_or(u32::MAX);
        Piece { entries, bytes, checksum: crc32fast::hash(data).to_le_bytes() }
    }

    pub(super) fn matches(&self, data: &[u8]) -> bool {
        *self == Piece::of(self.entries, data)
    }
}

/// Sections that take effect together, with their data.
#[derive(Default)]
pub(super) struct Sections {
    pub(super) list: Vec<Section>,
    pub(super) data: Vec<u8>,
    /// Decides how much of the reserve the writer may use for these sections on a full disk. The purpose is
    /// not stored in the record.
    pub(super) purpose: Purpose,
}

impl Sections {
    pub(super) fn with_purpose(self, purpose: Purpose) -> Sections {
        Sections { purpose, ..self }
    }

    pub(super) fn with(mut self, group: GroupId, change: Change) -> Sections {
        self.list.push(Section { group, change, pieces: SmallVec::new() });
        self
    }

    pub(super) fn with_image(
        mut self,
        group: GroupId,
        meta: SnapshotMeta,
        image: &[u8],
    ) -> Sections {
        self.data.extend_from_slice(image);
        let pieces = SmallVec::from([Piece::of(0, image)]);
        self.list.push(Section { group, change: Change::Snapshot(meta), pieces });
        self
    }

    pub(super) fn with_write(self, group: GroupId, write: Write) -> Result<Sections, StorageError> {
        let Write { id: _, reset, compact, entries, hard_state } = write;
        let first = entries.first().map_or(LogIndex::ZERO, |entry| entry.id.index);
        let mut terms = SmallVec::<(Term, u32), 1>::new();
        let mut configurations = Vec::new();
        for (index, Entry { id, payload }) in (first.0..=u64::MAX).zip(&entries) {
            if id.index.0 != index {
                let problem = format!("it has entry {id} in the place of entry {index}");
                return Err(StorageError::Inconsistent { problem });
            }
            match terms.last_mut() {
                Some((term, count)) if *term == id.term => *count += 1,
                Some(_) | None => terms.push((id.term, 1)),
            }
            if let Payload::Configuration(configuration) = payload {
                configurations.push((id.index, configuration.clone()));
            }
        }
        let written = Written { reset, compact, first, terms, configurations, hard_state };
        let has_commands = entries.iter().any(|it| matches!(it.payload, Payload::Command(_)));
        let purpose = if has_commands { Purpose::Commands } else { Purpose::Upkeep };
        self.with_purpose(purpose).with_entries(group, Change::Write(written), &entries)
    }

    pub(super) fn with_entries(
        mut self,
        group: GroupId,
        change: Change,
        entries: &[Entry],
    ) -> Result<Sections, StorageError> {
        let bytes = entries.iter().map(encoded_entry_len).sum();
        if bytes > BYTES_MAX {
            return Err(too_long(()));
        }
        self.data.reserve_exact(bytes);
        if self.list.is_empty() {
            // Most writes have only one section, so allocate room for exactly one.
            self.list.reserve_exact(1);
        }
        let mut pieces = SmallVec::new();
        let mut rest = entries.iter().peekable();
        while rest.peek().is_some() {
            let start = self.data.len();
            let mut count = 0;
            while let Some(entry) = rest.next_if(|entry| {
                count == 0 || self.data.len() - start + encoded_entry_len(entry) <= PIECE_BYTES_MAX
            }) {
                encode_entry(entry, &mut self.data);
                count += 1;
            }
            pieces.push(Piece::of(count, &self.data[start..]));
        }
        self.list.push(Section { group, change, pieces });
        Ok(self)
    }
}

fn too_long<E>(_: E) -> StorageError {
    StorageError::Inconsistent { problem: "it is longer than 1 GiB".to_owned() }
}

/// Returns how many bytes `value` takes when it is encoded in the list of a record.
pub(super) fn listed_bytes(value: &impl Serialize) -> u64 {
    postcard::experimental::serialized_size(value).unwrap_or(0) as u64
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) sequence: u64,
    pub(super) offset: u32,
    list_bytes: u32,
    data_bytes: u32,
    list_checksum: u32,
}

/// A decoded record, without its data.
pub(super) struct List {
    /// The oldest segment that the log still needs after this record.
    pub(super) oldest: u64,
    pub(super) sections: Vec<Section>,
}

impl Header {
    /// Returns the valid header at offset `at`, if there is one. This may be a record's leading header or its
    /// trailing header.
    pub(super) fn at(segment: &[u8], at: usize, salt: u64) -> Option<Header> {
        let header = Header::decode(segment.get(at..)?, salt)?;
        let places = [header.offset.into(), header.end() - HEADER_BYTES as u64];
        places.contains(&(at as u64)).then_some(header)
    }

    fn decode(bytes: &[u8], salt: u64) -> Option<Header> {
        let mut bytes = bytes.get(..HEADER_BYTES)?.strip_prefix(&MAGIC)?;
        if bytes.get_u32_le() != salted_checksum(bytes, salt) {
            return None;
        }
        let header = Header {
            sequence: bytes.get_u64_le(),
            offset: bytes.get_u32_le(),
            list_bytes: bytes.get_u32_le(),
            data_bytes: bytes.get_u32_le(),
            list_checksum: bytes.get_u32_le(),
        };
        (header.end() <= u32::MAX.into()).then_some(header)
    }

    fn encode(&self, salt: u64) -> Vec<u8> {
        let mut fields = self.sequence.to_le_bytes().to_vec();
        for field in [self.offset, self.list_bytes, self.data_bytes, self.list_checksum] {
            fields.put_u32_le(field);
        }
        [&MAGIC[..], &salted_checksum(&fields, salt).to_le_bytes(), &fields].concat()
    }

    pub(super) fn data_offset(&self) -> u64 {
        u64::from(self.offset) + HEADER_BYTES as u64 + u64::from(self.list_bytes)
    }

    pub(super) fn end(&self) -> u64 {
        let copies = HEADER_BYTES as u64 + u64::from(self.list_bytes);
        self.data_offset() + u64::from(self.data_bytes) + copies
    }

    /// Returns the combined length of the header and the list at the start of the record.
    pub(super) fn frame_bytes(&self) -> usize {
        HEADER_BYTES + self.list_bytes as usize
    }

    fn list_at<'s>(&self, bytes: &'s [u8], at: u64) -> Option<&'s [u8]> {
        part(bytes, at, self.list_bytes).filter(|list| crc32fast::hash(list) == self.list_checksum)
    }

    /// Returns the offset at which the data ends and the second copy of the list begins.
    fn data_end(&self) -> u64 {
        self.data_offset() + u64::from(self.data_bytes)
    }

    /// Returns this header together with its list, if one of the record's two lists in `segment` is intact.
    pub(super) fn frame<'s>(&self, segment: &'s [u8]) -> Option<Frame<'s>> {
        let first = self.list_at(segment, u64::from(self.offset) + HEADER_BYTES as u64);
        let list = first.or_else(|| self.list_at(segment, self.data_end()))?;
        Some(Frame { header: *self, list })
    }

    /// Returns whether all pieces of the record are intact. The padding does not matter.
    pub(super) fn has_pieces(&self, segment: &[u8], list: &List) -> bool {
        let mut at = self.data_offset();
        list.sections.iter().flat_map(|section| &section.pieces).all(|piece| {
            let data = part(segment, at, piece.bytes);
            at += u64::from(piece.bytes);
            data.is_some_and(|data| piece.matches(data))
        })
    }
}

/// A record's header and its verified list. This is unrelated to the frames on a TCP connection.
#[derive(Copy, Clone)]
pub(super) struct Frame<'b> {
    pub(super) header: Header,
    list: &'b [u8],
}

impl<'b> Frame<'b> {
    /// Parses the header and the list at the start of `bytes`, in the layout that [`Frame::copy_to`] writes.
    pub(super) fn of_copy(bytes: &'b [u8], salt: u64) -> Option<Frame<'b>> {
        let header = Header::decode(bytes, salt)?;
        Some(Frame { header, list: header.list_at(bytes, HEADER_BYTES as u64)? })
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.header.frame_bytes()
    }

    /// Appends the header and the list to `out`, in the same layout as at the start of the record.
    pub(super) fn copy_to(&self, out: &mut Vec<u8>, salt: u64) {
        out.extend_from_slice(&self.header.encode(salt));
        out.extend_from_slice(self.list);
    }

    pub(super) fn decode(&self) -> Option<List> {
        let (oldest, mut rest) = self.list.split_first_chunk()?;
        let mut sections = Vec::new();
        let mut data_bytes = 0;
        while !rest.is_empty() {
            let section: Section;
            (section, rest) = postcard::take_from_bytes(rest).ok()?;
            data_bytes += section.pieces.iter().map(|piece| u64::from(piece.bytes)).sum::<u64>();
            sections.push(section);
        }
        sections.pop_if(|last| last.is_padding());
        let oldest = u64::from_le_bytes(*oldest);
        (data_bytes == u64::from(self.header.data_bytes)).then_some(List { oldest, sections })
    }

    /// Compares the record's two headers and two lists in `segment` with this frame, which is intact. Returns
    /// the offset and the correct bytes for each part that differs.
    pub(super) fn damaged_parts(&self, segment: &[u8], salt: u64) -> Vec<(u64, Vec<u8>)> {
        let header = self.header.encode(salt);
        let start = u64::from(self.header.offset);
        let parts = [
            (start, &header[..]),
            (start + HEADER_BYTES as u64, self.list),
            (self.header.data_end(), self.list),
            (self.header.end() - HEADER_BYTES as u64, &header[..]),
        ];
        let is_intact = |at: u64, right: &[u8]| {
            let rest = usize::try_from(at).ok().and_then(|at| segment.get(at..));
            rest.is_some_and(|rest| rest.starts_with(right))
        };
        let damaged = parts.into_iter().filter(|(at, right)| !is_intact(*at, right));
        damaged.map(|(at, right)| (at, right.to_vec())).collect()
    }
}

fn part(segment: &[u8], at: u64, bytes: u32) -> Option<&[u8]> {
    segment.get(usize::try_from(at).ok()?..)?.get(..bytes as usize)
}

/// The position of a record.
#[derive(Copy, Clone, Debug)]
pub(super) struct Place {
    pub(super) sequence: u64,
    pub(super) offset: u64,
    pub(super) salt: u64,
}

/// Ends the list in `out` with the section that pads a record with `data_bytes` of data. Returns the padding.
fn list_padding(data_bytes: usize, out: &mut Vec<u8>) -> Result<&'static [u8], StorageError> {
    let least = Piece {
        entries: 0,
        bytes: PADDING_BYTES_MIN.try_into().map_err(too_long)?,
        checksum: [0; 4],
    };
    let section_bytes =
        usize::try_from(listed_bytes(&Section::padding(least))).map_err(too_long)?;
    let record_bytes = 2 * (out.len() + section_bytes) + data_bytes + PADDING_BYTES_MIN;
    let padding = &ZEROES[..PADDING_BYTES_MIN + append::padding_bytes(record_bytes)];
    let section = Section::padding(Piece::of(0, padding));
    postcard::serialize_with_flavor(&section, Append(out)).map_err(too_long)?;
    Ok(padding)
}

/// Encodes a record into `out`, replacing the previous contents.
pub(super) fn encode<'s>(
    place: Place,
    oldest: u64,
    parts: impl Iterator<Item = &'s Sections> + Clone,
    out: &mut Vec<u8>,
) -> Result<Header, StorageError> {
    out.clear();
    out.resize(HEADER_BYTES, 0);
    out.put_u64_le(oldest);
    for section in parts.clone().flat_map(|part| &part.list) {
        postcard::serialize_with_flavor(section, Append(out)).map_err(too_long)?;
    }
    let data_bytes = parts.clone().map(|part| part.data.len()).sum();
    let padding = list_padding(data_bytes, out)?;
    finish(place, parts, padding, out)
}

/// Encodes the first record of a log as earlier releases do.
#[cfg(test)]
pub(super) fn encode_without_padding(place: Place, sections: &Sections) -> Vec<u8> {
    let mut out = vec![0; HEADER_BYTES];
    out.put_u64_le(1);
    for section in &sections.list {
        postcard::serialize_with_flavor(section, Append(&mut out)).unwrap();
    }
    finish(place, [sections].into_iter(), &[], &mut out).unwrap();
    out
}

/// Completes a record. `out` has the room for its header, and its list.
fn finish<'s>(
    place: Place,
    parts: impl Iterator<Item = &'s Sections>,
    padding: &[u8],
    out: &mut Vec<u8>,
) -> Result<Header, StorageError> {
    let list = HEADER_BYTES..out.len();
    parts.for_each(|part| out.extend_from_slice(&part.data));
    out.extend_from_slice(padding);
    let header = Header {
        sequence: place.sequence,
        offset: place.offset.try_into().map_err(too_long)?,
        list_bytes: list.len().try_into().map_err(too_long)?,
        data_bytes: (out.len() - list.end).try_into().map_err(too_long)?,
        list_checksum: crc32fast::hash(&out[list.clone()]),
    };
    u32::try_from(header.end()).map_err(too_long)?;
    let encoded = header.encode(place.salt);
    out[..HEADER_BYTES].copy_from_slice(&encoded);
    out.extend_from_within(list);
    out.extend_from_slice(&encoded);
    Ok(header)
}
