//! Collects frames into batches, so that one socket write can send many of them.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};
use smallvec::SmallVec;

use super::frame::{FrameKind, HEADER_BYTES, header};
use crate::codec::packet_codec::encode_packet_with;
use crate::identity::GroupId;
use crate::transport::Packet;

/// A payload of at least this many bytes is written without copying it. For a shorter payload, copying it into
/// the batch is cheaper than an extra slice in the vectored write.
const SHARED_BYTES_MIN: usize = 4 << 10;

/// The maximum capacity of the buffer that is kept for the next batch, in bytes.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The maximum number of slices in one vectored write.
pub(crate) const SLICES_MAX: usize = 64;

/// Frames that are written together. The next batch reuses the memory.
#[derive(Debug, Default)]
pub(crate) struct WriteBatch {
    /// The first part of the batch, as a list of finished byte slices. `tail` follows them.
    segments: VecDeque<Bytes>,
    segments_bytes: usize,
    /// The buffer into which new frames are encoded.
    tail: BytesMut,
}

/// The body exceeds the receiver's limit, and was not added. The batch is unchanged.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the message has {body_bytes} bytes, but the limit is {body_bytes_max}")]
pub(crate) struct TooLong {
    pub(crate) body_bytes: usize,
    pub(crate) body_bytes_max: usize,
}

/// The long payloads of a frame, which are not copied into the buffer. Each comes with the offset in the
/// buffer at which it belongs.
#[derive(Default)]
struct Gaps<'p>(SmallVec<(usize, &'p Bytes), 1>);

impl<'p> Gaps<'p> {
    /// Appends a short payload to `out`. For a long one, only records where it belongs.
    fn put(&mut self, payload: &'p Bytes, out: &mut BytesMut) {
        match payload.len() < SHARED_BYTES_MIN {
            true => out.extend_from_slice(payload),
            false => self.0.push((out.len(), payload)),
        }
    }
}

impl WriteBatch {
    /// Adds a frame. `encode` appends the body to the buffer. If the body ends with a payload,
    /// `encode` can return the payload instead of appending it, so that a long payload is not
    /// copied.
    pub(crate) fn frame<'p>(
        &mut self,
        kind: FrameKind,
        body_bytes_max: usize,
        encode: impl FnOnce(&mut BytesMut) -> Option<&'p Bytes>,
    ) -> Result<(), TooLong> {
        self.frame_with_gaps(kind, 0, body_bytes_max, |out, gaps| {
            if let Some(payload) = encode(out) {
                gaps.put(payload, out);
            }
        })
    }

    /// Adds a frame whose body is always far shorter than any limit.
    pub(crate) fn short_frame(&mut self, kind: FrameKind, encode: impl FnOnce(&mut BytesMut)) {
        let _ = self.frame_with_gaps(kind, 0, usize::MAX, |out, _| encode(out));
    }

    pub(crate) fn keep_alive(&mut self, body: &[u8]) {
        self.short_frame(FrameKind::KeepAlive, |out| out.extend_from_slice(body));
    }

    /// Adds a frame with `packet`. Long commands and chunks of snapshots are not copied.
    pub(crate) fn packet(
        &mut self,
        group: Option<GroupId>,
        packet: &Packet,
        body_bytes_max: usize,
    ) -> Result<(), TooLong> {
        let (kind, group) =
            group.map_or((FrameKind::Packet, 0), |it| (FrameKind::GroupPacket, it.0));
        self.frame_with_gaps(kind, group, body_bytes_max, |out, gaps| {
            encode_packet_with(packet, out, &mut |payload, out| gaps.put(payload, out));
        })
    }

    /// Adds a frame whose body is written by `encode`. Each long payload that `encode` records in [`Gaps`]
    /// becomes a separate slice of the batch, between the encoded bytes before and after it.
    fn frame_with_gaps<'p>(
        &mut self,
        kind: FrameKind,
        group: u64,
        body_bytes_max: usize,
        encode: impl FnOnce(&mut BytesMut, &mut Gaps<'p>),
    ) -> Result<(), TooLong> {
        let start = self.tail.len();
        let mut gaps = Gaps::default();
        let body_at = start + HEADER_BYTES;
        self.tail.resize(body_at, 0);
        encode(&mut self.tail, &mut gaps);
        // The header needs the length and the checksum of the whole body, including the long payloads.
        let mut parts = SmallVec::<&[u8], 3>::new();
        let mut from = body_at;
        for (at, payload) in &gaps.0 {
            parts.extend([&self.tail[from..*at], payload]);
            from = *at;
        }
        parts.push(&self.tail[from..]);
        let body_bytes = parts.iter().map(|part| part.len()).sum();
        let length = u32::try_from(body_bytes).ok().filter(|_| body_bytes <= body_bytes_max);
        let header = length.map(|length| header(kind, group, length, &parts));
        drop(parts);
        let Some(header) = header else {
            self.tail.truncate(start);
            return Err(TooLong { body_bytes, body_bytes_max });
        };
        self.tail[start..body_at].copy_from_slice(&header);
        // The offsets in `gaps` count from where `tail` began before this loop. Each `split_to` removes bytes
        // from the front of `tail`, so subtract the bytes that were removed so far.
        let mut split_bytes = 0;
        for (at, payload) in gaps.0 {
            let encoded = self.tail.split_to(at - split_bytes).freeze();
            self.segments_bytes += encoded.len() + payload.len();
            self.segments.extend([encoded, payload.clone()]);
            split_bytes = at;
        }
        Ok(())
    }

    /// Drops unwritten frames, and frees the buffer if it has become unusually large.
    pub(crate) fn clear(&mut self) {
        self.segments.clear();
        self.segments_bytes = 0;
        self.tail.clear();
        if self.tail.capacity() > KEPT_BYTES_MAX {
            self.tail = BytesMut::new();
        }
    }
}

impl From<BytesMut> for WriteBatch {
    fn from(tail: BytesMut) -> WriteBatch {
        WriteBatch { tail, ..WriteBatch::default() }
    }
}

impl Buf for WriteBatch {
    fn remaining(&self) -> usize {
        self.segments_bytes + self.tail.len()
    }

    fn chunk(&self) -> &[u8] {
        self.segments.front().map_or(&self.tail, |segment| segment)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let parts = self.segments.iter().map(|segment| &segment[..]).chain([&self.tail[..]]);
        let mut count = 0;
        for (slice, part) in slices.iter_mut().zip(parts.filter(|part| !part.is_empty())) {
            *slice = IoSlice::new(part);
            count += 1;
        }
        count
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(front) = self.segments.front_mut() {
            let step = count.min(front.len());
            front.advance(step);
            self.segments_bytes -= step;
            count -= step;
            if !front.is_empty() {
                return;
            }
            self.segments.pop_front();
        }
        self.tail.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Entry, EntryId, LogIndex, Message, NodeId, Term};
    use test_cluster::envelope;

    use super::super::frame::FrameDecoder;
    use super::*;

    const BODY_BYTES_MAX: usize = 100_000;

    fn frames(batch: &mut WriteBatch, step: usize) -> Vec<Bytes> {
        let mut decoder = FrameDecoder::new(BODY_BYTES_MAX);
        let mut bodies = Vec::new();
        while batch.has_remaining() {
            let mut slices = [IoSlice::new(&[]); 3];
            let count = batch.chunks_vectored(&mut slices);
            let mut written = 0;
            for slice in &slices[..count] {
                let part = &slice[..slice.len().min(step - written)];
                decoder.buffer().0.extend_from_slice(part);
                written += part.len();
            }
            batch.advance(written);
            while let Some(frame) = decoder.next_frame().unwrap() {
                bodies.push(frame.body);
            }
        }
        bodies
    }

    #[test]
    fn batch_keeps_frames_intact_in_partial_writes() {
        let long = Bytes::from(vec![1; 50_000]);
        let short = Bytes::from(vec![2; 100]);
        let mut batch = WriteBatch::default();
        for step in [1, 13, 5_000, usize::MAX] {
            for payload in [None, Some(&long), Some(&short), Some(&long), None] {
                let encode = |out: &mut BytesMut| {
                    out.extend_from_slice(b"head");
                    payload
                };
                batch.frame(FrameKind::Packet, BODY_BYTES_MAX, encode).unwrap();
            }
            let bodies = frames(&mut batch, step);
            let lengths: Vec<usize> = bodies.iter().map(Bytes::len).collect();
            assert_eq!(lengths, [4, 50_004, 104, 50_004, 4]);
            batch.clear();
        }
    }

    #[test]
    fn batch_is_unchanged_after_too_long_message() {
        let long = Bytes::from(vec![1; BODY_BYTES_MAX]);
        let mut batch = WriteBatch::default();
        batch.frame(FrameKind::Packet, BODY_BYTES_MAX, |_| None).unwrap();
        let before = batch.remaining();
        let encode = |out: &mut BytesMut| {
            out.extend_from_slice(b"head");
            Some(&long)
        };
        batch.frame(FrameKind::Packet, BODY_BYTES_MAX, encode).unwrap_err();
        assert_eq!(batch.remaining(), before);
    }

    #[test]
    fn batch_sends_long_commands_without_a_copy() {
        let commands = [5000, 10, 4096, 20_000, 4095].map(|len| Bytes::from(vec![7; len]));
        let entry = |(command, index): (&Bytes, u64)| {
            Entry::command(EntryId::new(Term(1), LogIndex(index)), command.clone())
        };
        let entries = commands.iter().zip(1..).map(entry).collect();
        let message =
            Message::AppendEntries { previous: EntryId::ZERO, entries, commit: LogIndex::ZERO };
        let packet = Packet::Raft(envelope(NodeId(1), NodeId(2), 1, message));
        let mut batch = WriteBatch::default();
        batch.packet(None, &packet, BODY_BYTES_MAX).unwrap();
        batch.packet(None, &packet, 30_000).unwrap_err();
        batch.packet(None, &packet, BODY_BYTES_MAX).unwrap();
        let is_shared = |command: Bytes| {
            batch.segments.iter().any(|segment| segment.as_ptr() == command.as_ptr())
        };
        assert_eq!(commands.map(is_shared), [true, false, true, true, false]);
        assert_eq!(frames(&mut batch, 777), vec![crate::wire::encode_packet(&packet); 2]);
    }

    #[test]
    fn batch_does_not_copy_long_payload() {
        let long = Bytes::from(vec![1; 50_000]);
        let mut batch = WriteBatch::default();
        batch.frame(FrameKind::Packet, BODY_BYTES_MAX, |_| Some(&long)).unwrap();
        batch.advance(HEADER_BYTES);
        assert_eq!(batch.chunk().as_ptr(), long.as_ptr());
    }
}
