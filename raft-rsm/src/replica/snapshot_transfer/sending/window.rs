//! Tracks which chunks of a snapshot are in flight, and decides which one to send next.
//!
//! A chunk whose answer takes long may merely be queued on a slow link, and a retransmission would slow the
//! link down further. So a chunk counts as lost only if later packets have overtaken it. A timeout alone causes
//! a retransmission only if the chunk has already been lost twice.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::SendWindow;

use super::super::receiving::{CHUNK_BYTES_MAX, CHUNKS_MAX};

/// A sender that has sent nothing for this long sends a *question*: an empty chunk that asks the receiver for
/// its status. The answers show whether the most recently sent chunks were lost. While the rate limit delays
/// the chunks, the questions also show the receiver that the sender is alive.
const ASK_AFTER: Duration = Duration::from_millis(100);
const ASK_AFTER_MAX: Duration = Duration::from_secs(1);

/// Retransmissions double [`Window::timeout`] up to this value. Only a measured latency can raise the timeout
/// further.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// A transfer is given up after this time without an answer. The core tries again later.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);

/// A transfer is given up after this time without progress, even if the receiver answers. The time
/// is long because there is no progress while a receiver makes a large image durable.
pub(super) const STALL_MAX: Duration = Duration::from_mins(1);

/// The maximum number of chunks in flight after a chunk was lost. The loss may mean that a queue on the way
/// is full, and a large window would overflow it again.
const CHUNKS_AFTER_LOSS: usize = 8;

/// After a loss, the limit on chunks in flight grows by one each time this many chunks are confirmed.
const CHUNKS_FOR_ONE_MORE: usize = 64;

/// The state of one transfer on the sender's side. All offsets are offsets in the image, in bytes.
#[derive(Debug)]
pub(super) struct Window {
    image_bytes: u64,
    chunk_bytes_max: usize,
    inflight_bytes_max: usize,
    link: SendWindow,
    /// The time from the sending of a chunk to its answer, as last measured.
    latency: Duration,
    /// The retransmission timeout: how long the sender waits for the answer to a chunk. As in TCP, each
    /// retransmission of the first unconfirmed chunk doubles the timeout, until a new measurement of
    /// `latency` sets it again. Suppose that the timeout stayed too short for a slow link. The sender would
    /// retransmit chunks that are not lost. These copies would delay the later chunks, which would then time
    /// out and be retransmitted too.
    timeout: Duration,
    /// The value of `transmissions` when `link` last judged an answer to be late. The answers to the chunks
    /// that were in flight at that moment will be late for the same reason, so their latencies are not passed
    /// to `link`. Otherwise one delay would shrink the send window several times.
    late_at: u64,
    /// The number of chunks that were confirmed since the last loss. `None` without a loss.
    chunks_since_loss: Option<usize>,
    /// The random id that the receiver has given to the data that it holds. `None` before the receiver's
    /// first answer. A new id means that the receiver has lost the data.
    reception: Option<u64>,
    /// The receiver has all bytes before this offset.
    confirmed: u64,
    /// The offset of the first byte that was not sent yet.
    next: u64,
    /// The chunks from `confirmed` up to `next`, by their offsets.
    sent: BTreeMap<u64, Sent>,
    /// Counts the transmissions of chunks so far, including retransmissions. The counter also gives each
    /// transmission its sequence number, beginning with 1.
    transmissions: u64,
    /// Later packets have overtaken all transmissions with a number below this one. Their chunks count as
    /// lost, unless the receiver has reported that it has them.
    overtaken_below: u64,
    /// Since when the receiver's answers have shown no progress, that is, no newly received chunk. Reset when
    /// a chunk is sent, or is reported as received.
    idle_since: Option<Duration>,
    /// When the sender has last sent a chunk or a question.
    spoke_at: Duration,
    heard_at: Duration,
    progress_at: Duration,
}

#[derive(Copy, Clone, Debug)]
struct Sent {
    len: usize,
    /// The number of the first transmission of this chunk (see [`Window::transmissions`]).
    first: u64,
    /// The number of the latest transmission of this chunk.
    latest: u64,
    repetitions: u32,
    /// The time of the latest transmission.
    at: Duration,
    /// The bytes that were in flight after the first transmission.
    inflight_bytes: usize,
    /// Whether the receiver has this chunk but lacks an earlier one.
    held: bool,
}

/// The receiver has lost the part of the image that it had received.
#[derive(Debug)]
pub(super) struct Lost;

impl Window {
    pub(super) fn new(
        image_bytes: u64,
        chunk_bytes_max: usize,
        election_timeout: Duration,
        now: Duration,
    ) -> Window {
        Window {
            image_bytes,
            chunk_bytes_max,
            inflight_bytes_max: CHUNK_BYTES_MAX,
            link: SendWindow::new(election_timeout),
            latency: Duration::ZERO,
            timeout: election_timeout.min(BACKOFF_MAX),
            late_at: 0,
            chunks_since_loss: None,
            reception: None,
            confirmed: 0,
            next: 0,
            sent: BTreeMap::new(),
            transmissions: 0,
            overtaken_below: 0,
            idle_since: None,
            spoke_at: now,
            heard_at: now,
            progress_at: now,
        }
    }

    /// Leaves room in the transport's queue for the transfers of other groups.
    pub(super) fn share_link(&mut self) {
        self.inflight_bytes_max = CHUNK_BYTES_MAX / 2;
    }

    /// Returns the offset and length of the chunk to send now: the first lost chunk, or a new one
    /// if the link and the receiver have room for it.
    pub(super) fn due(&self, now: Duration) -> Option<(u64, usize)> {
        let chunks_max = self.chunks_since_loss.map_or(CHUNKS_MAX, |chunks| {
            CHUNKS_MAX.min(CHUNKS_AFTER_LOSS + chunks / CHUNKS_FOR_ONE_MORE)
        });
        let mut in_flight = self.sent.iter().take(chunks_max);
        if let Some((offset, sent)) =
            in_flight.find(|(offset, sent)| self.is_lost(**offset, sent, now))
        {
            return Some((*offset, sent.len));
        }
        // The short first chunk measures the round trip.
        let wanted =
            if self.next == 0 { SendWindow::IDLE_BYTES } else { self.link.message_bytes() };
        let left = usize::try_from(self.image_bytes - self.next).unwrap_or(usize::MAX);
        let len = wanted.min(self.chunk_bytes_max).min(left);
        let inflight_bytes = self.inflight_bytes();
        let has_room = self.sent.len() < chunks_max
            && self.link.has_room((inflight_bytes + len).saturating_sub(1))
            && inflight_bytes.saturating_add(len) <= self.inflight_bytes_max;
        (!self.is_all_sent() && (has_room || self.sent.is_empty())).then_some((self.next, len))
    }

    /// Returns whether a chunk must be retransmitted. Usually this requires that a later chunk or question
    /// has overtaken the chunk. But if the first unconfirmed chunk has been lost twice, the link probably
    /// loses the questions too, so it is possible that no packet ever overtakes the chunk. For that chunk, a
    /// timeout is enough.
    fn is_lost(&self, offset: u64, sent: &Sent, now: Duration) -> bool {
        let has_timed_out = offset == self.confirmed
            && sent.repetitions >= 2
            && now.saturating_sub(sent.at) >= self.timeout;
        !sent.held && (sent.latest < self.overtaken_below || has_timed_out)
    }

    pub(super) fn confirmed(&self) -> u64 {
        self.confirmed
    }

    fn inflight_bytes(&self) -> usize {
        usize::try_from(self.next - self.confirmed).unwrap_or(usize::MAX)
    }

    pub(super) fn sent(&mut self, offset: u64, len: usize, now: Duration) {
        self.transmissions += 1;
        self.spoke_at = now;
        self.idle_since = None;
        let number = self.transmissions;
        if let Some(sent) = self.sent.get_mut(&offset) {
            sent.latest = number;
            sent.at = now;
            sent.repetitions = sent.repetitions.saturating_add(1);
            self.chunks_since_loss = Some(0);
            if offset == self.confirmed && self.timeout < BACKOFF_MAX {
                self.timeout = BACKOFF_MAX.min(self.timeout * 2);
            }
            return;
        }
        self.next = offset + len as u64;
        let first = number;
        let latest = number;
        let inflight_bytes = self.inflight_bytes();
        let sent =
            Sent { len, first, latest, repetitions: 0, at: now, inflight_bytes, held: false };
        self.sent.insert(offset, sent);
    }

    /// Returns whether each chunk was sent at least once. An empty image has one empty chunk.
    pub(super) fn is_all_sent(&self) -> bool {
        self.transmissions > 0 && self.next >= self.image_bytes
    }

    /// Returns the time at which to ask the receiver for its status. Sending a chunk postpones this time.
    pub(super) fn ask_at(&self) -> Duration {
        // On a slow link, frequent questions would take bandwidth from the chunks.
        self.spoke_at.saturating_add(self.latency.clamp(ASK_AFTER, ASK_AFTER_MAX))
    }

    /// Records that an empty chunk is sent, which asks the receiver for its status. Returns the
    /// offset for this chunk.
    pub(super) fn asked(&mut self, now: Duration) -> u64 {
        self.spoke_at = now;
        self.confirmed
    }

    /// Records that the receiver is alive.
    pub(super) fn heard(&mut self, now: Duration) {
        self.heard_at = now;
    }

    /// Records an answer: the receiver has all bytes before `offset`, and the chunks at the offsets
    /// in `held`.
    ///
    /// # Errors
    /// `reception` differs from that in earlier answers, so the receiver has lost the data that it
    /// held.
    pub(super) fn answered(
        &mut self,
        reception: u64,
        offset: u64,
        held: &[u64],
        now: Duration,
    ) -> Result<(), Lost> {
        if *self.reception.get_or_insert(reception) != reception {
            return Err(Lost);
        }
        self.heard(now);
        let mut has_news = self.confirm(offset, now);
        for offset in held {
            if let Some(sent) = self.sent.get_mut(offset).filter(|sent| !sent.held) {
                sent.held = true;
                let sent = *sent;
                self.arrived(sent, now);
                has_news = true;
            }
        }
        // While the receiver writes the chunk at `offset` to its disk, it lists that chunk in `held`. So the
        // receiver lacks the chunk only if `held` does not contain it.
        let waits_for_next = offset == self.confirmed && !held.contains(&offset);
        // A receiver that runs out of room may drop a chunk that it has reported as held. So the chunk's
        // `held` flag is cleared, which allows a retransmission.
        if waits_for_next && let Some(next) = self.sent.get_mut(&offset) {
            next.held = false;
        }
        if has_news {
            self.idle_since = None;
        } else if waits_for_next {
            // The answer reports no new chunk. One such answer does not prove a loss, because its question
            // may have been sent before the chunks in flight. But if such answers continue for `timeout`,
            // later questions have overtaken all chunks in flight, so these chunks count as lost.
            let idle_since = *self.idle_since.get_or_insert(now);
            if now.saturating_sub(idle_since) >= self.timeout {
                self.overtaken_below = self.transmissions + 1;
            }
        }
        Ok(())
    }

    /// Removes the chunks that end at or before `offset`. Returns whether there were any.
    fn confirm(&mut self, offset: u64, now: Duration) -> bool {
        let before = self.confirmed;
        while let Some(first) = self.sent.first_entry()
            && first.key() + first.get().len as u64 <= offset
        {
            let sent = first.remove();
            self.confirmed += sent.len as u64;
            self.progress_at = now;
            self.chunks_since_loss = self.chunks_since_loss.map(|chunks| chunks.saturating_add(1));
            if !sent.held {
                self.arrived(sent, now);
            }
        }
        self.confirmed > before
    }

    fn arrived(&mut self, sent: Sent, now: Duration) {
        // If the chunk was retransmitted, the answer does not show which transmission has arrived. This code
        // assumes the first transmission, so that no other chunk counts as overtaken too early. The latency
        // of a retransmitted chunk is not measured, because it is unknown from which transmission to count.
        self.overtaken_below = self.overtaken_below.max(sent.first);
        if sent.repetitions > 0 {
            return;
        }
        self.latency = now.saturating_sub(sent.at);
        self.timeout = self.latency.saturating_mul(2).clamp(ASK_AFTER, SILENCE_MAX);
        if sent.first > self.late_at && self.link.measure(sent.inflight_bytes, self.latency) {
            self.late_at = self.transmissions;
        }
    }

    /// Returns whether there was no answer or no progress for too long.
    pub(super) fn is_given_up(&self, now: Duration) -> bool {
        now.saturating_sub(self.heard_at) > SILENCE_MAX
            || now.saturating_sub(self.progress_at) > STALL_MAX
    }
}
