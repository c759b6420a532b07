//! The binary format of packets on the network.
//!
//! Integers are little-endian and have a fixed length. A list starts with the number of its items.
//! The received bytes need not be valid: the decoder returns an error if they are not a packet, and
//! allocates memory only for as many items as the bytes can hold.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raft_core::{
    AppendOutcome, EntryId, Envelope, Incarnation, LogIndex, Message, NodeId, ReadOutcome,
    SnapshotMeta, Term,
};

use crate::codec::configuration_codec::{
    NoConfiguration, decode_configuration, encode_configuration,
};
use crate::codec::entry_codec::{
    DecodeEntryError, ENTRY_HEADER_BYTES, decode_entry, encode_without_command,
};
use crate::codec::host_message::HostMessage;
use crate::codec::packet::{Packet, SnapshotChunk, SnapshotResponse, SnapshotStatus};
use crate::codec::peer_message::PeerMessage;

/// Why received bytes are not a valid packet.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodePacketError {
    /// The bytes end before the packet is complete.
    #[error("the packet ends too early")]
    Truncated,
    /// This number of extra bytes follows the packet.
    #[error("the packet is followed by {0} extra bytes")]
    Trailing(usize),
    /// The packet contains a value that this release of the library does not know.
    #[error("{kind} is not a known value for a {what}")]
    Kind {
        /// The type of the value, such as `read outcome`.
        what: &'static str,
        /// The unknown value.
        kind: u8,
    },
    /// A list claims to have this many items, which is more than the packet can hold.
    #[error("a list of {0} items is longer than the packet")]
    Count(u32),
    /// An entry is invalid.
    #[error(transparent)]
    Entry(#[from] DecodeEntryError),
    /// A configuration is invalid.
    #[error("the packet contains an invalid configuration")]
    Configuration(#[from] NoConfiguration),
}

/// The numbers that stand for enum variants in the binary format.
mod kind {
    pub(super) const SNAPSHOT_CHUNK: u8 = 1;
    pub(super) const SNAPSHOT_RESPONSE: u8 = 2;
    pub(super) const PEER: u8 = 3;
    pub(super) const PRE_VOTE: u8 = 16;
    pub(super) const PRE_VOTE_RESPONSE: u8 = 17;
    pub(super) const REQUEST_VOTE: u8 = 18;
    pub(super) const VOTE_RESPONSE: u8 = 19;
    pub(super) const APPEND_ENTRIES: u8 = 20;
    pub(super) const APPEND_ACCEPTED: u8 = 21;
    pub(super) const APPEND_REJECTED: u8 = 22;
    pub(super) const HEARTBEAT: u8 = 23;
    pub(super) const HEARTBEAT_RESPONSE: u8 = 24;
    pub(super) const TIMEOUT_NOW: u8 = 25;
    pub(super) const READ_INDEX: u8 = 26;
    pub(super) const READ_INDEX_RESPONSE: u8 = 27;

    pub(super) const CONFIRMED: u8 = 0;
    pub(super) const LOST_LEADER: u8 = 1;
    pub(super) const BUSY: u8 = 2;

    pub(super) const CONTINUE: u8 = 0;
    pub(super) const DONE: u8 = 1;
    pub(super) const REFUSED: u8 = 2;
    pub(super) const TOO_LONG: u8 = 3;
}

pub(crate) fn encode_packet(packet: &Packet, out: &mut BytesMut) {
    encode_packet_with(packet, out, &mut |payload, out| out.extend_from_slice(payload));
}

/// Like [`encode_packet`], but passes commands and snapshot data to `put` instead of appending them, so that
/// the caller can send them without copying.
pub(crate) fn encode_packet_with<'p>(
    packet: &'p Packet,
    out: &mut BytesMut,
    put: &mut impl FnMut(&'p Bytes, &mut BytesMut),
) {
    match packet {
        Packet::Raft(envelope) => encode_envelope(envelope, out, put),
        Packet::SnapshotChunk(chunk) => {
            let SnapshotChunk { from, to, transfer, meta, image_bytes, offset, checksum, data } =
                chunk;
            let EntryId { term, index } = meta.last;
            put_tagged(out, kind::SNAPSHOT_CHUNK, &[from.0, to.0, *transfer, term.0, index.0]);
            encode_configuration(&meta.configuration, out);
            out.put_u64_le(*image_bytes);
            out.put_u64_le(*offset);
            out.put_u32_le(*checksum);
            put(data, out);
        }
        Packet::SnapshotResponse(SnapshotResponse { from, to, transfer, status }) => {
            encode_response(*from, *to, *transfer, status, out);
        }
        Packet::Peer { from, to, message } => {
            let (index, value) = message.to_numbers();
            put_tagged(out, kind::PEER, &[from.0, to.0, index.0]);
            out.put_u32_le(value);
        }
        Packet::Host { from, to, stamp, message } => {
            let (kind, fields) = message.to_fields(*stamp);
            encode_response(*from, *to, kind, &fields, out);
        }
    }
}

fn encode_response(
    from: NodeId,
    to: NodeId,
    transfer: u64,
    status: &SnapshotStatus,
    out: &mut BytesMut,
) {
    put_tagged(out, kind::SNAPSHOT_RESPONSE, &[from.0, to.0, transfer]);
    match status {
        SnapshotStatus::Continue { reception, offset, held } => {
            put_tagged(out, kind::CONTINUE, &[*reception, *offset]);
            encode_count(held.len(), out);
            held.iter().for_each(|offset| out.put_u64_le(*offset));
        }
        SnapshotStatus::Done => out.put_u8(kind::DONE),
        SnapshotStatus::Refused => out.put_u8(kind::REFUSED),
        SnapshotStatus::TooLong { image_bytes_max } => {
            put_tagged(out, kind::TOO_LONG, &[*image_bytes_max]);
        }
    }
}

/// Decodes a packet, which must fill `body` completely. Payloads share the memory of `body`.
///
/// # Errors
/// The bytes are not a valid packet.
pub fn decode_packet(body: Bytes) -> Result<Packet, DecodePacketError> {
    let mut fields = Fields(body);
    let kind = fields.u8()?;
    let from = NodeId(fields.u64()?);
    let to = NodeId(fields.u64()?);
    let packet = match kind {
        kind::SNAPSHOT_CHUNK => {
            let transfer = fields.u64()?;
            let last = fields.entry_id()?;
            let configuration = decode_configuration(&mut fields.0)?;
            Packet::SnapshotChunk(SnapshotChunk {
                from,
                to,
                transfer,
                meta: SnapshotMeta { last, configuration },
                image_bytes: fields.u64()?,
                offset: fields.u64()?,
                checksum: fields.u32()?,
                data: std::mem::take(&mut fields.0),
            })
        }
        kind::SNAPSHOT_RESPONSE => {
            let transfer = fields.u64()?;
            let status = fields.snapshot_status()?;
            match HostMessage::from_fields(transfer, &status) {
                Some((stamp, message)) => Packet::Host { from, to, stamp, message },
                None => Packet::SnapshotResponse(SnapshotResponse { from, to, transfer, status }),
            }
        }
        kind::PEER => {
            let message = PeerMessage::from_numbers(fields.index()?, fields.u32()?);
            Packet::Peer { from, to, message }
        }
        _ => {
            let incarnation = Incarnation(fields.u64()?);
            let is_meant = fields.bool()?;
            let term = fields.term()?;
            let message = fields.message(kind)?;
            Packet::Raft(Envelope { from, incarnation, is_meant, to, term, message })
        }
    };
    match fields.0.len() {
        0 => Ok(packet),
        more => Err(DecodePacketError::Trailing(more)),
    }
}

/// Returns the approximate encoded length of a packet, in bytes. Queues use it to enforce their size limits.
pub(crate) fn packet_bytes(packet: &Packet) -> usize {
    const FIELDS_BYTES: usize = 64;
    FIELDS_BYTES
        + match packet {
            Packet::Raft(Envelope { message: Message::AppendEntries { entries, .. }, .. }) => {
                entries.iter().map(|entry| ENTRY_HEADER_BYTES + entry.payload.len()).sum()
            }
            Packet::SnapshotChunk(chunk) => chunk.data.len(),
            Packet::SnapshotResponse(response) => response.status.held_bytes(),
            Packet::Raft(_) | Packet::Peer { .. } | Packet::Host { .. } => 0,
        }
}

fn encode_envelope<'p>(
    envelope: &'p Envelope,
    out: &mut BytesMut,
    put: &mut impl FnMut(&'p Bytes, &mut BytesMut),
) {
    let Envelope { from, incarnation, is_meant, to, term, message } = envelope;
    // Writes the envelope, and the numbers with which the message begins.
    let mut start = |kind, numbers: &[u64]| {
        put_tagged(out, kind, &[from.0, to.0, incarnation.0]);
        put_tagged(out, u8::from(*is_meant), &[term.0]);
        numbers.iter().for_each(|number| out.put_u64_le(*number));
    };
    match message {
        Message::PreVote { campaign, last } => {
            start(kind::PRE_VOTE, &[campaign.0, last.term.0, last.index.0]);
        }
        Message::PreVoteResponse { campaign, granted } => {
            start(kind::PRE_VOTE_RESPONSE, &[campaign.0]);
            out.put_u8(u8::from(*granted));
        }
        Message::RequestVote { last, transfer } => {
            start(kind::REQUEST_VOTE, &[last.term.0, last.index.0]);
            out.put_u8(u8::from(*transfer));
        }
        Message::VoteResponse { candidate, granted } => {
            start(kind::VOTE_RESPONSE, &[candidate.0]);
            out.put_u8(u8::from(*granted));
        }
        Message::AppendEntries { previous, entries, commit } => {
            start(kind::APPEND_ENTRIES, &[previous.term.0, previous.index.0, commit.0]);
            encode_count(entries.len(), out);
            for entry in entries {
                if let Some(command) = encode_without_command(entry, out) {
                    put(command, out);
                }
            }
        }
        Message::AppendResponse(AppendOutcome::Accepted { matched }) => {
            start(kind::APPEND_ACCEPTED, &[matched.0]);
        }
        Message::AppendResponse(AppendOutcome::Rejected { previous, hint }) => {
            start(kind::APPEND_REJECTED, &[previous.0, hint.term.0, hint.index.0]);
        }
        Message::Heartbeat { commit, round } => {
            start(kind::HEARTBEAT, &[commit.0]);
            put_tagged(out, u8::from(round.is_some()), round.as_slice());
        }
        Message::HeartbeatResponse { round, received } => {
            start(kind::HEARTBEAT_RESPONSE, &[*round, received.0]);
        }
        Message::TimeoutNow => start(kind::TIMEOUT_NOW, &[]),
        Message::ReadIndex { context } => start(kind::READ_INDEX, &[*context]),
        Message::ReadIndexResponse { context, outcome } => {
            start(kind::READ_INDEX_RESPONSE, &[*context]);
            match outcome {
                ReadOutcome::Confirmed(index) => put_tagged(out, kind::CONFIRMED, &[index.0]),
                ReadOutcome::LostLeader => out.put_u8(kind::LOST_LEADER),
                ReadOutcome::Busy => out.put_u8(kind::BUSY),
            }
        }
    }
}

/// Appends a byte, such as a kind or a flag, and the numbers that follow it.
#[inline]
fn put_tagged(out: &mut BytesMut, byte: u8, numbers: &[u64]) {
    out.put_u8(byte);
    numbers.iter().for_each(|number| out.put_u64_le(*number));
}

/// Encodes the length of a list. A list that is too long for the `u32` exceeds the frame limit, so
/// it is never sent.
fn encode_count(count: usize, out: &mut BytesMut) {
    out.put_u32_le(u32::try_from(count).unwrap_or(u32::MAX));
}

/// Decodes fields from the front of a packet.
struct Fields(Bytes);

impl Fields {
    fn u8(&mut self) -> Result<u8, DecodePacketError> {
        self.0.try_get_u8().map_err(|_| DecodePacketError::Truncated)
    }

    fn u32(&mut self) -> Result<u32, DecodePacketError> {
        self.0.try_get_u32_le().map_err(|_| DecodePacketError::Truncated)
    }

    fn u64(&mut self) -> Result<u64, DecodePacketError> {
        self.0.try_get_u64_le().map_err(|_| DecodePacketError::Truncated)
    }

    fn bool(&mut self) -> Result<bool, DecodePacketError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            kind => Err(DecodePacketError::Kind { what: "boolean", kind }),
        }
    }

    fn term(&mut self) -> Result<Term, DecodePacketError> {
        self.u64().map(Term)
    }

    fn index(&mut self) -> Result<LogIndex, DecodePacketError> {
        self.u64().map(LogIndex)
    }

    fn entry_id(&mut self) -> Result<EntryId, DecodePacketError> {
        Ok(EntryId::new(self.term()?, self.index()?))
    }

    /// Returns the number of items of a list. Each item takes at least `item_bytes`.
    fn count(&mut self, item_bytes: usize) -> Result<usize, DecodePacketError> {
        let count = self.u32()?;
        usize::try_from(count)
            .ok()
            .filter(|count| *count <= self.0.len() / item_bytes)
            .ok_or(DecodePacketError::Count(count))
    }

    fn snapshot_status(&mut self) -> Result<SnapshotStatus, DecodePacketError> {
        match self.u8()? {
            kind::CONTINUE => {
                let reception = self.u64()?;
                let offset = self.u64()?;
                let count = self.count(size_of::<u64>())?;
                let held = (0..count).map(|_| self.u64()).collect::<Result<_, _>>()?;
                Ok(SnapshotStatus::Continue { reception, offset, held })
            }
            kind::DONE => Ok(SnapshotStatus::Done),
            kind::REFUSED => Ok(SnapshotStatus::Refused),
            kind::TOO_LONG => Ok(SnapshotStatus::TooLong { image_bytes_max: self.u64()? }),
            kind => Err(DecodePacketError::Kind { what: "snapshot status", kind }),
        }
    }

    fn message(&mut self, kind: u8) -> Result<Message, DecodePacketError> {
        Ok(match kind {
            kind::PRE_VOTE => Message::PreVote { campaign: self.term()?, last: self.entry_id()? },
            kind::PRE_VOTE_RESPONSE => {
                Message::PreVoteResponse { campaign: self.term()?, granted: self.bool()? }
            }
            kind::REQUEST_VOTE => {
                Message::RequestVote { last: self.entry_id()?, transfer: self.bool()? }
            }
            kind::VOTE_RESPONSE => {
                Message::VoteResponse { candidate: Incarnation(self.u64()?), granted: self.bool()? }
            }
            kind::APPEND_ENTRIES => {
                let previous = self.entry_id()?;
                let commit = self.index()?;
                let count = self.count(ENTRY_HEADER_BYTES)?;
                let mut entries = Vec::with_capacity(count);
                for _ in 0..count {
                    entries.push(decode_entry(&mut self.0)?);
                }
                Message::AppendEntries { previous, entries: entries.into(), commit }
            }
            kind::APPEND_ACCEPTED => {
                Message::AppendResponse(AppendOutcome::Accepted { matched: self.index()? })
            }
            kind::APPEND_REJECTED => Message::AppendResponse(AppendOutcome::Rejected {
                previous: self.index()?,
                hint: self.entry_id()?,
            }),
            kind::HEARTBEAT => {
                let commit = self.index()?;
                let round = if self.bool()? { Some(self.u64()?) } else { None };
                Message::Heartbeat { commit, round }
            }
            kind::HEARTBEAT_RESPONSE => {
                Message::HeartbeatResponse { round: self.u64()?, received: self.index()? }
            }
            kind::TIMEOUT_NOW => Message::TimeoutNow,
            kind::READ_INDEX => Message::ReadIndex { context: self.u64()? },
            kind::READ_INDEX_RESPONSE => {
                let context = self.u64()?;
                let outcome = match self.u8()? {
                    kind::CONFIRMED => ReadOutcome::Confirmed(self.index()?),
                    kind::LOST_LEADER => ReadOutcome::LostLeader,
                    kind::BUSY => ReadOutcome::Busy,
                    kind => return Err(DecodePacketError::Kind { what: "read outcome", kind }),
                };
                Message::ReadIndexResponse { context, outcome }
            }
            kind => return Err(DecodePacketError::Kind { what: "packet kind", kind }),
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
