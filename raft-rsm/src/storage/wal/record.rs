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
//! Padding extends a record to whole blocks (`append.rs` says why). It follows the record's last value in postcard,
//! where a reader ignores further bytes. A write without a reset or a compaction has no such value, so it gets a
//! *filler*: a compaction up to the start of the log, which changes nothing. A filler's padding begins with the
//! byte 1. In a reused file, the padding of the state begins with the checksum (4) of each old block: see
//! `old_bytes.rs`. All other bytes of padding are zeroes.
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
use super::super::{StorageError, append, salted_checksum, zeroes};
use crate::codec::entry_codec::{
    ENTRY_HEADER_BYTES, encode_without_command, encoded_entry_len, peek_configuration, peek_entry,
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
const FILLER: u8 = 1;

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
/// entry's offset from the start of the record, in bytes, to `offsets`. `start` is the start of the log before the
/// write. Also returns the length of the padding.
pub(super) fn encode_write<'w>(
    write: &'w Write,
    start: &SnapshotMeta,
    sequence: u64,
    salt: u64,
    out: &mut Vec<u8>,
    offsets: &mut Vec<u32>,
) -> Result<(LongCommands<'w>, u64), StorageError> {
    let Write { id: _, reset, compact, entries, hard_state } = write;
    let last = encode_snapshots(reset.as_ref(), compact.as_ref(), hard_state.is_some(), out)?;
    let entry_bytes: usize =
        entries.iter().map(|it| ENTRY_CHECKSUM_BYTES + encoded_entry_len(it)).sum();
    let rest_bytes = hard_state.map_or(0, |_| HARD_STATE_BYTES) + entry_bytes;
    let padding = pad(last, start, rest_bytes, out)?;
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
    Ok((long, padding as u64))
}

/// Encodes the room for a header, the flags and the snapshots into `out`, which must be empty. Returns the offset of
/// the last snapshot, if there is one.
fn encode_snapshots(
    reset: Option<&SnapshotMeta>,
    compact: Option<&SnapshotMeta>,
    has_hard_state: bool,
    out: &mut Vec<u8>,
) -> Result<Option<usize>, StorageError> {
    out.resize(HEADER_BYTES, 0);
    let flag = |set: bool, flag| if set { flag } else { 0 };
    out.push(
        flag(reset.is_some(), RESET)
            | flag(compact.is_some(), COMPACT)
            | flag(has_hard_state, HARD_STATE),
    );
    let mut last = None;
    for snapshot in [reset, compact].into_iter().flatten() {
        last = Some(out.len());
        encode_snapshot_meta(snapshot, out)?;
    }
    Ok(last)
}

/// Pads the snapshot at the offset `last` in `out`, or else a filler, so that the record fills whole blocks once
/// `rest_bytes` have followed. Returns the number of added bytes.
fn pad(
    last: Option<usize>,
    start: &SnapshotMeta,
    rest_bytes: usize,
    out: &mut Vec<u8>,
) -> Result<usize, StorageError> {
    let before = out.len();
    if append::padding_bytes(before + rest_bytes) == 0 {
        return Ok(0);
    }
    if last.is_none() {
        out[HEADER_BYTES] |= COMPACT;
        encode_snapshot_meta(start, out)?;
        out.push(FILLER);
    }
    let padded = out.len() + append::padding_bytes(out.len() + rest_bytes);
    zeroes::resize(out, padded);
    store_length(out, last.unwrap_or(before))?;
    Ok(padded - before)
}

/// Encodes `record` without its padding into `out`, which must be empty. `header` and `bytes` are those from which
/// the record was decoded.
pub(super) fn encode_packed(
    header: &Header,
    record: &Record,
    bytes: &[u8],
    salt: u64,
    out: &mut Vec<u8>,
) -> Result<(), StorageError> {
    match &record.meta {
        Meta::State(state) => encode_stored_state(state, out)?,
        Meta::Write { reset, compact, hard_state } => {
            encode_snapshots(reset.as_ref(), compact.as_ref(), hard_state.is_some(), out)?;
            if let Some(hard_state) = hard_state {
                encode_hard_state(hard_state, out);
            }
        }
    }
    let meta_len = out.len() - HEADER_BYTES;
    let mut payload = crc32fast::Hasher::new();
    payload.update(&out[HEADER_BYTES..]);
    for offset in &record.offsets {
        payload.update(&bytes[*offset as usize..][..ENTRY_CHECKSUM_BYTES]);
    }
    out.extend_from_slice(&bytes[HEADER_BYTES + header.meta_len as usize..]);
    let payload_len = out.len() - HEADER_BYTES;
    finish(out, payload_len, meta_len, record.entries.len(), payload, header.sequence, salt)
}

fn encode_stored_state(state: &LogState, out: &mut Vec<u8>) -> Result<(), StorageError> {
    out.resize(HEADER_BYTES, 0);
    out.push(STATE);
    encode_postcard(&StoredState::of(state), out)
}

/// Encodes the first record of a segment into `out`, which must be empty. The record will begin at `offset`. Returns
/// the length of the padding.
pub(super) fn encode_state(
    state: &LogState,
    sequence: u64,
    salt: u64,
    offset: usize,
    old_blocks: &[u32],
    out: &mut Vec<u8>,
) -> Result<u64, StorageError> {
    encode_stored_state(state, out)?;
    let packed = out.len();
    out.extend(old_blocks.iter().flat_map(|checksum| checksum.to_le_bytes()));
    zeroes::resize(out, out.len() + append::padding_bytes(offset + out.len()));
    let padding = out.len() - packed;
    let mut payload = crc32fast::Hasher::new();
    payload.update(&out[HEADER_BYTES..]);
    let meta_len = out.len() - HEADER_BYTES;
    finish(out, meta_len, meta_len, 0, payload, sequence, salt)?;
    Ok(padding as u64)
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
    /// The length of the padding, including a filler, in bytes.
    pub(super) padding: u64,
    /// In the first record of a reused file: the checksum that each block had before.
    pub(super) old_blocks: Vec<u32>,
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
    let (meta, padding) =
        decode_meta(meta).ok_or_else(|| at(HEADER_BYTES, "the meta cannot be decoded"))?;
    let old_blocks = match meta {
        Meta::State(_) => decode_old_blocks(&bytes[entries_offset - padding..entries_offset]),
        Meta::Write { .. } => Vec::new(),
    };
    Ok(Record { meta, entries, configurations, offsets, padding: padding as u64, old_blocks })
}

/// The list has no length. If the real last checksum is 0, it is taken for padding, and its block counts as written.
fn decode_old_blocks(padding: &[u8]) -> Vec<u32> {
    let count = zeroes::trim_end(padding).len().div_ceil(size_of::<u32>());
    padding.as_chunks().0.iter().take(count).copied().map(u32::from_le_bytes).collect()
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

/// Also returns the length of the padding.
fn decode_meta(mut meta: &[u8]) -> Option<(Meta, usize)> {
    let flags = take(&mut meta, 1)?[0];
    if flags == STATE {
        let (state, padding) = postcard::take_from_bytes::<StoredState>(meta).ok()?;
        return Some((Meta::State(state.into_state()?), padding.len()));
    }
    if flags & !(RESET | COMPACT | HARD_STATE) != 0 {
        return None;
    }
    let mut padding_bytes = 0;
    let mut snapshot = |flag| {
        if flags & flag == 0 {
            return Some(None);
        }
        let before = meta.len();
        let (snapshot, padding) = decode_snapshot_meta(&mut meta)?;
        let is_filler = padding.first() == Some(&FILLER);
        padding_bytes += if is_filler { before - meta.len() } else { padding.len() };
        Some((!is_filler).then_some(snapshot))
    };
    let reset = snapshot(RESET)?;
    let compact = snapshot(COMPACT)?;
    let hard_state =
        if flags & HARD_STATE == 0 { None } else { Some(decode_hard_state(&mut meta)?) };
    meta.is_empty().then_some((Meta::Write { reset, compact, hard_state }, padding_bytes))
}

fn encode_snapshot_meta(snapshot: &SnapshotMeta, out: &mut Vec<u8>) -> Result<(), StorageError> {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    encode_postcard(snapshot, out)?;
    store_length(out, start)
}

/// Fills the four bytes at `start` with the number of bytes that follow them.
fn store_length(out: &mut [u8], start: usize) -> Result<(), StorageError> {
    let len = u32::try_from(out.len() - start - 4).map_err(too_long)?;
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    Ok(())
}

/// Also returns the padding after the snapshot.
fn decode_snapshot_meta<'m>(meta: &mut &'m [u8]) -> Option<(SnapshotMeta, &'m [u8])> {
    let len = take(meta, 4)?.get_u32_le();
    let snapshot = take(meta, usize::try_from(len).ok()?)?;
    postcard::take_from_bytes(snapshot).ok()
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
mod tests;
