//! The binary form of one record of the log. A record holds one [`Write`], and is valid only as a
//! whole.
//!
//! ```text
//! header, 32 bytes, little-endian
//!   0  magic                  4
//!   4  checksum of the header 4   over the segment's salt and bytes 8 to 32
//!   8  length of the payload  4
//!  12  length of the meta     4   at the front of the payload
//!  16  sequence               8   one more than that of the record before
//!  24  number of entries      4
//!  28  checksum of the payload 4  over the meta and the checksums of the entries
//! payload
//!   meta: flags (1), then the parts that the flags name, in this order
//!         reset, compact: length (4), SnapshotMeta by postcard;
//!         hard state: term (8), commit (8), whether there is a vote (1), its candidate (8) and
//!           incarnation (8);
//!         state: the rest, by postcard; only in the first record of a segment
//!   entries, each: checksum (4), entry
//! ```
//!
//! The checksum of each header also covers the *salt*, a random number that is chosen for each segment. A
//! client does not know the salt, so it cannot send a command whose bytes look like a valid record.

use bytes::{Buf, BufMut};
use raft_core::{
    Configuration, EntryId, HardState, Incarnation, LogIndex, NodeId, SnapshotMeta, Term, Vote,
    Write,
};
use serde::Serialize;

use super::super::log_state::{LogState, StoredState};
use super::super::{StorageError, salted_checksum};
use crate::codec::entry_codec::{
    ENTRY_HEADER_BYTES, encode_without_command, peek_configuration, peek_entry,
};

pub(super) const HEADER_BYTES: usize = 32;
pub(super) const ENTRY_CHECKSUM_BYTES: usize = 4;

/// A shorter command costs less to copy than to write as a part of its own.
const LONG_COMMAND_BYTES_MIN: usize = 16 * 1024;

const MAGIC: [u8; 4] = *b"rec\x01";
const RESET: u8 = 1;
const COMPACT: u8 = 2;
const HARD_STATE: u8 = 4;
const STATE: u8 = 8;
const HARD_STATE_BYTES: usize = 33;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    payload_len: u32,
    meta_len: u32,
    pub(super) sequence: u64,
    entries: u32,
    payload_checksum: u32,
}

impl Header {
    /// Decodes the header at the front of `bytes`. Returns `None` if the bytes are not the header
    /// of a record in a segment with this salt.
    pub(super) fn decode(bytes: &[u8], salt: u64) -> Option<Header> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let (mut front, mut rest) = bytes.split_at(8);
        if !front.starts_with(&MAGIC) {
            return None;
        }
        front.advance(MAGIC.len());
        if front.get_u32_le() != salted_checksum(rest, salt) {
            return None;
        }
        let header = Header {
            payload_len: rest.get_u32_le(),
            meta_len: rest.get_u32_le(),
            sequence: rest.get_u64_le(),
            entries: rest.get_u32_le(),
            payload_checksum: rest.get_u32_le(),
        };
        // No real log reaches such a high sequence number. Rejecting it ensures that incrementing the number
        // for later records cannot overflow.
        let is_possible = header.sequence < u64::MAX / 2;
        (is_possible && header.meta_len <= header.payload_len).then_some(header)
    }

    fn encode(&self, salt: u64) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[8..12].copy_from_slice(&self.payload_len.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.meta_len.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.entries.to_le_bytes());
        bytes[28..32].copy_from_slice(&self.payload_checksum.to_le_bytes());
        let checksum = salted_checksum(&bytes[8..], salt);
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// The length of the whole record, in bytes.
    pub(super) fn record_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.payload_len)
    }

    /// The offset of the first entry from the start of the record, in bytes.
    pub(super) fn entries_offset(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.meta_len)
    }
}

/// Returns the error for a record that is longer than the format allows.
fn too_long<E>(_: E) -> StorageError {
    StorageError::Inconsistent { problem: "it is longer than 4 GiB".to_owned() }
}

/// The long commands of a record, which are written from their own memory and not from the record's buffer.
#[derive(Default)]
pub(super) struct LongCommands<'w> {
    /// Each command, with the offset in the buffer at which it belongs.
    commands: Vec<(usize, &'w [u8])>,
    /// The length of all commands together.
    pub(super) bytes: usize,
}

impl LongCommands<'_> {
    /// Returns the parts of the record whose other bytes are in `buffer`.
    pub(super) fn parts<'p>(&'p self, buffer: &'p [u8]) -> Vec<&'p [u8]> {
        let mut parts = Vec::with_capacity(2 * self.commands.len() + 1);
        let mut from = 0;
        for &(at, command) in &self.commands {
            parts.extend([&buffer[from..at], command]);
            from = at;
        }
        parts.push(&buffer[from..]);
        parts
    }
}

/// Encodes `write` as one record into `out`, which must be empty, but leaves out the long commands. Adds each
/// entry's offset from the start of the record, in bytes, to `offsets`.
pub(super) fn encode_write<'w>(
    write: &'w Write,
    sequence: u64,
    salt: u64,
    out: &mut Vec<u8>,
    offsets: &mut Vec<u32>,
) -> Result<LongCommands<'w>, StorageError> {
    let Write { id: _, reset, compact, entries, hard_state } = write;
    out.resize(HEADER_BYTES, 0);
    let flag = |set: bool, flag| if set { flag } else { 0 };
    out.push(
        flag(reset.is_some(), RESET)
            | flag(compact.is_some(), COMPACT)
            | flag(hard_state.is_some(), HARD_STATE),
    );
    for snapshot in [reset, compact].into_iter().flatten() {
        encode_snapshot_meta(snapshot, out)?;
    }
    if let Some(hard_state) = hard_state {
        encode_hard_state(hard_state, out);
    }
    let meta_len = out.len() - HEADER_BYTES;
    let mut payload = crc32fast::Hasher::new();
    payload.update(&out[HEADER_BYTES..]);
    let mut long = LongCommands::default();
    for entry in entries {
        let start = out.len();
        offsets.push(u32::try_from(start + long.bytes).map_err(too_long)?);
        out.extend_from_slice(&[0; ENTRY_CHECKSUM_BYTES]);
        let command = encode_without_command(entry, out).map_or(&[][..], |command| command);
        let is_long = command.len() >= LONG_COMMAND_BYTES_MIN;
        if !is_long {
            out.extend_from_slice(command);
        }
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&out[start + ENTRY_CHECKSUM_BYTES..]);
        if is_long {
            hasher.update(command);
            long.commands.push((out.len(), command));
            long.bytes += command.len();
        }
        let checksum = hasher.finalize().to_le_bytes();
        out[start..start + ENTRY_CHECKSUM_BYTES].copy_from_slice(&checksum);
        payload.update(&checksum);
    }
    let payload_len = out.len() - HEADER_BYTES + long.bytes;
    finish(out, payload_len, meta_len, entries.len(), payload, sequence, salt)?;
    Ok(long)
}

/// Encodes the first record of a segment into `out`, which must be empty.
pub(super) fn encode_state(
    state: &LogState,
    sequence: u64,
    salt: u64,
    out: &mut Vec<u8>,
) -> Result<(), StorageError> {
    out.resize(HEADER_BYTES, 0);
    out.push(STATE);
    encode_postcard(&StoredState::of(state), out)?;
    let mut payload = crc32fast::Hasher::new();
    payload.update(&out[HEADER_BYTES..]);
    let meta_len = out.len() - HEADER_BYTES;
    finish(out, meta_len, meta_len, 0, payload, sequence, salt)
}

fn finish(
    out: &mut [u8],
    payload_len: usize,
    meta_len: usize,
    entries: usize,
    payload: crc32fast::Hasher,
    sequence: u64,
    salt: u64,
) -> Result<(), StorageError> {
    let header = Header {
        payload_len: u32::try_from(payload_len).map_err(too_long)?,
        meta_len: u32::try_from(meta_len).map_err(too_long)?,
        sequence,
        entries: u32::try_from(entries).map_err(too_long)?,
        payload_checksum: payload.finalize(),
    };
    out[..HEADER_BYTES].copy_from_slice(&header.encode(salt));
    Ok(())
}

/// The part of a record before its entries.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Meta {
    /// The state of the log at the end of the previous segment. Only the first record of a segment holds this
    /// state.
    State(LogState),
    /// A [`Write`]. Every record except the first one of a segment holds a write.
    Write {
        reset: Option<SnapshotMeta>,
        compact: Option<SnapshotMeta>,
        hard_state: Option<HardState>,
    },
}

/// A decoded record, without the commands of its entries.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) meta: Meta,
    pub(super) entries: Vec<EntryId>,
    /// The configurations that the entries hold, each with the index of its entry.
    pub(super) configurations: Vec<(LogIndex, Configuration)>,
    /// The offset of each entry from the start of the record, in bytes.
    pub(super) offsets: Vec<u32>,
}

/// Decodes the whole record in `bytes`, and verifies all of its checksums. The caller has decoded
/// `header` from the same bytes.
///
/// # Errors
/// The offset of the damage from the start of the record, and a description.
pub(super) fn decode_record(header: &Header, bytes: &[u8]) -> Result<Record, (u64, String)> {
    let at = |offset: usize, problem: &str| (offset as u64, problem.to_owned());
    let entries_offset = usize::try_from(header.entries_offset()).unwrap_or(usize::MAX);
    let meta = bytes
        .get(HEADER_BYTES..entries_offset)
        .ok_or_else(|| at(HEADER_BYTES, "the record ends within its meta"))?;
    // `Hasher::new` detects the CPU's features on every call, so it is faster to create one hasher and clone
    // it for each entry.
    let new_hasher = crc32fast::Hasher::new();
    let mut payload = new_hasher.clone();
    payload.update(meta);
    let count = (header.entries as usize).min(bytes.len() / ENTRY_HEADER_BYTES);
    let mut entries = Vec::with_capacity(count);
    let mut offsets = Vec::with_capacity(count);
    // Hashing the checksums of all entries at once is faster than one by one.
    let mut checksums = Vec::with_capacity(count * ENTRY_CHECKSUM_BYTES);
    let mut configurations = Vec::new();
    let mut offset = entries_offset;
    while offset < bytes.len() {
        let rest = &bytes[offset..];
        let (id, len) = check_entry_with(new_hasher.clone(), rest)
            .map_err(|problem| (offset as u64, problem))?;
        checksums.extend_from_slice(&rest[..ENTRY_CHECKSUM_BYTES]);
        let configuration = peek_configuration(&rest[ENTRY_CHECKSUM_BYTES..len])
            .map_err(|error| at(offset, &error.to_string()))?;
        configurations.extend(configuration.map(|configuration| (id.index, configuration)));
        entries.push(id);
        offsets.push(u32::try_from(offset).map_err(|_| at(offset, "the record is too long"))?);
        offset += len;
    }
    payload.update(&checksums);
    if entries.len() as u64 != u64::from(header.entries)
        || payload.finalize() != header.payload_checksum
    {
        return Err(at(0, "the checksum of the record is wrong"));
    }
    let meta = decode_meta(meta).ok_or_else(|| at(HEADER_BYTES, "the meta cannot be decoded"))?;
    Ok(Record { meta, entries, configurations, offsets })
}

/// Verifies the checksum of the entry at the front of `bytes`. Other data may follow the entry. Returns the
/// id of the entry, and its length in bytes, including the checksum.
///
/// # Errors
/// A description of the damage.
pub(super) fn check_entry(bytes: &[u8]) -> Result<(EntryId, usize), String> {
    check_entry_with(crc32fast::Hasher::new(), bytes)
}

#[inline]
fn check_entry_with(
    mut hasher: crc32fast::Hasher,
    bytes: &[u8],
) -> Result<(EntryId, usize), String> {
    let Some((checksum, entry)) = bytes.split_first_chunk::<ENTRY_CHECKSUM_BYTES>() else {
        return Err("the record ends within an entry".to_owned());
    };
    let (id, len) = peek_entry(entry).map_err(|error| error.to_string())?;
    hasher.update(&entry[..len]);
    if hasher.finalize() != u32::from_le_bytes(*checksum) {
        return Err(format!("the checksum of entry {id} is wrong"));
    }
    Ok((id, ENTRY_CHECKSUM_BYTES + len))
}

fn decode_meta(mut meta: &[u8]) -> Option<Meta> {
    let flags = take(&mut meta, 1)?[0];
    if flags == STATE {
        return postcard::from_bytes::<StoredState>(meta).ok()?.into_state().map(Meta::State);
    }
    if flags & !(RESET | COMPACT | HARD_STATE) != 0 {
        return None;
    }
    let mut snapshot = |flag| {
        if flags & flag == 0 { Some(None) } else { decode_snapshot_meta(&mut meta).map(Some) }
    };
    let reset = snapshot(RESET)?;
    let compact = snapshot(COMPACT)?;
    let hard_state =
        if flags & HARD_STATE == 0 { None } else { Some(decode_hard_state(&mut meta)?) };
    meta.is_empty().then_some(Meta::Write { reset, compact, hard_state })
}

fn encode_snapshot_meta(snapshot: &SnapshotMeta, out: &mut Vec<u8>) -> Result<(), StorageError> {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    encode_postcard(snapshot, out)?;
    let len = u32::try_from(out.len() - start - 4).map_err(too_long)?;
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    Ok(())
}

fn decode_snapshot_meta(meta: &mut &[u8]) -> Option<SnapshotMeta> {
    let len = take(meta, 4)?.get_u32_le();
    let snapshot = take(meta, usize::try_from(len).ok()?)?;
    postcard::from_bytes(snapshot).ok()
}

/// Appends `value` to `out`. This is not expected to fail, because `out` grows as needed.
fn encode_postcard(value: &impl Serialize, out: &mut Vec<u8>) -> Result<(), StorageError> {
    postcard::to_io(value, out).map(|_| ()).map_err(too_long)
}

fn encode_hard_state(hard_state: &HardState, out: &mut Vec<u8>) {
    let HardState { term, vote, commit } = hard_state;
    out.put_u64_le(term.0);
    out.put_u64_le(commit.0);
    out.put_u8(vote.is_some().into());
    out.put_u64_le(vote.map_or(0, |vote| vote.candidate.0));
    out.put_u64_le(vote.map_or(0, |vote| vote.incarnation.0));
}

fn decode_hard_state(meta: &mut &[u8]) -> Option<HardState> {
    let mut bytes = take(meta, HARD_STATE_BYTES)?;
    let term = Term(bytes.get_u64_le());
    let commit = LogIndex(bytes.get_u64_le());
    let vote = match (bytes.get_u8(), bytes.get_u64_le(), bytes.get_u64_le()) {
        (0, 0, 0) => None,
        (1, candidate, incarnation) => {
            Some(Vote { candidate: NodeId(candidate), incarnation: Incarnation(incarnation) })
        }
        _ => return None,
    };
    Some(HardState { term, vote, commit })
}

fn take<'a>(bytes: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (front, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(front)
}

#[cfg(test)]
mod tests {
    use raft_core::{Entry, WriteId};

    use super::*;

    const SALT: u64 = 0x1234_5678_9abc_def0;

    fn snapshot(index: u64) -> SnapshotMeta {
        let configuration = Configuration::new([NodeId(1), NodeId(2)], [NodeId(3)]);
        SnapshotMeta { last: EntryId::new(Term(2), LogIndex(index)), configuration }
    }

    fn write() -> Write {
        let entry =
            |index, len| Entry::command(EntryId::new(Term(3), LogIndex(index)), vec![7; len]);
        Write {
            id: WriteId(1),
            reset: Some(snapshot(4)),
            compact: Some(snapshot(5)),
            entries: vec![entry(6, 0), entry(7, 100)].into(),
            hard_state: Some(HardState {
                term: Term(3),
                vote: Some(Vote { candidate: NodeId(2), incarnation: Incarnation(7) }),
                commit: LogIndex(6),
            }),
        }
    }

    fn encoded() -> Vec<u8> {
        let mut out = Vec::new();
        encode_write(&write(), 9, SALT, &mut out, &mut Vec::new()).unwrap();
        out
    }

    #[test]
    fn encoded_write_is_decoded_unchanged() {
        let bytes = encoded();
        let header = Header::decode(&bytes, SALT).unwrap();
        assert_eq!((header.sequence, header.record_bytes()), (9, bytes.len() as u64));
        let record = decode_record(&header, &bytes).unwrap();
        let Write { reset, compact, entries, hard_state, id: _ } = write();
        assert_eq!(record.meta, Meta::Write { reset, compact, hard_state });
        assert_eq!(record.entries, entries.iter().map(|entry| entry.id).collect::<Vec<_>>());
        assert_eq!(u64::from(record.offsets[0]), header.entries_offset());
    }

    #[test]
    fn long_commands_are_part_of_the_record_without_a_copy() {
        let lengths =
            [LONG_COMMAND_BYTES_MIN, 100, 2 * LONG_COMMAND_BYTES_MIN, LONG_COMMAND_BYTES_MIN];
        let entry =
            |(len, index)| Entry::command(EntryId::new(Term(3), LogIndex(index)), vec![7; len]);
        let write = Write { entries: lengths.into_iter().zip(6..).map(entry).collect(), ..write() };
        let mut buffer = Vec::new();
        let mut offsets = Vec::new();
        let long = encode_write(&write, 9, SALT, &mut buffer, &mut offsets).unwrap();
        assert!(buffer.len() < LONG_COMMAND_BYTES_MIN);

        let bytes = long.parts(&buffer).concat();
        let header = Header::decode(&bytes, SALT).unwrap();
        assert_eq!(header.record_bytes(), (buffer.len() + long.bytes) as u64);
        let record = decode_record(&header, &bytes).unwrap();
        assert_eq!(record.entries.len(), lengths.len());
        assert_eq!(record.offsets, offsets);
    }

    #[test]
    fn encoded_segment_state_is_decoded_unchanged() {
        let mut terms = raft_core::TermRuns::new(snapshot(4).last);
        for term in [2, 2, 5] {
            assert!(terms.push(Term(term)));
        }
        let hard_state = HardState { term: Term(5), vote: None, commit: LogIndex(6) };
        let configurations = vec![(LogIndex(6), snapshot(5).configuration)];
        let state = LogState { hard_state, start: snapshot(4), terms, configurations };
        let mut bytes = Vec::new();
        encode_state(&state, 9, SALT, &mut bytes).unwrap();
        let header = Header::decode(&bytes, SALT).unwrap();
        let record = decode_record(&header, &bytes).unwrap();
        assert_eq!(record.meta, Meta::State(state));
    }

    #[test]
    fn record_checksums_detect_every_flipped_bit() {
        let good = encoded();
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let noticed = Header::decode(&bytes, SALT)
                .is_none_or(|header| decode_record(&header, &bytes).is_err());
            assert!(noticed, "bit {bit}");
        }
    }

    #[test]
    fn record_header_with_another_salt_is_rejected() {
        assert_eq!(Header::decode(&encoded(), SALT + 1), None);
    }
}
