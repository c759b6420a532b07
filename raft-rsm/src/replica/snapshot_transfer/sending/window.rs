//! Tracks which chunks of a snapshot are in flight, and decides which one to send next.

use std::collections::BTreeMap;
use std::time::Duration;

use super::super::receiving::{CHUNK_BYTES_MAX, CHUNKS_MAX};

/// A chunk is sent again when there is no answer for this long, which is well above the time for a
/// round trip and for the write of a chunk. The time doubles with each repetition, up to
/// [`RESEND_AFTER_MAX`].
const RESEND_AFTER: Duration = Duration::from_millis(250);

/// The longest time until a chunk is sent again. The time may grow this long because a chunk often
/// only waits for the receiver's slow disk. A second copy would not help then.
const RESEND_AFTER_MAX: Duration = Duration::from_secs(2);

/// A sender that has sent nothing for this long asks the receiver for its status. If only the
/// answer to a chunk was lost, the chunk then does not have to be sent again. While the rate limit
/// delays the sender, the question also shows the receiver that the sender is alive.
const ASK_AFTER: Duration = Duration::from_millis(100);

/// A transfer is given up after this time without an answer. The core tries again later.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);

/// A transfer is given up after this time without progress, even if the receiver answers. The time
/// is long because there is no progress while a receiver makes a large image durable.
pub(super) const STALL_MAX: Duration = Duration::from_secs(60);

/// The state of one transfer on the sender's side. All offsets are offsets in the image, in bytes.
#[derive(Debug)]
pub(super) struct Window {
    image_bytes: u64,
    chunk_bytes: u64,
    /// The maximum number of chunks in flight. A receiver can hold this many.
    chunks_max: usize,
    /// The random id that the receiver has given to the data that it holds. `None` before its first
    /// answer. A new id means that the receiver has lost the data.
    reception: Option<u64>,
    /// The receiver has all bytes before this offset.
    confirmed: u64,
    /// The offset of the first byte that was not sent yet.
    next: u64,
    /// The chunks from `confirmed` up to `next`, by their offsets.
    sent: BTreeMap<u64, Sent>,
    /// The number of transmissions of chunks so far, including repetitions. The transmissions are
    /// numbered from 1 on.
    left: u64,
    /// The greatest [`Sent::first`] of all chunks that have arrived. A chunk that has not arrived
    /// counts as lost if its [`Sent::latest`] is less than this number.
    arrived: u64,
    spoke_at: Duration,
    heard_at: Duration,
    progress_at: Duration,
}

#[derive(Debug)]
struct Sent {
    /// The number of the first transmission of this chunk (see [`Window::left`]).
    first: u64,
    /// The number of the latest transmission of this chunk.
    latest: u64,
    at: Duration,
    patience: Duration,
    /// Whether the receiver has this chunk but lacks an earlier one.
    held: bool,
}

/// The receiver has lost the part of the image that it had received.
#[derive(Debug)]
pub(super) struct Lost;

impl Window {
    pub(super) fn new(image_bytes: u64, chunk_bytes: usize, now: Duration) -> Window {
        Window {
            image_bytes,
            chunk_bytes: chunk_bytes as u64,
            chunks_max: (CHUNK_BYTES_MAX / chunk_bytes).clamp(1, CHUNKS_MAX),
            reception: None,
            confirmed: 0,
            next: 0,
            sent: BTreeMap::new(),
            left: 0,
            arrived: 0,
            spoke_at: now,
            heard_at: now,
            progress_at: now,
        }
    }

    /// Returns the offset of the chunk to send now: the first lost chunk, or a new one if fewer
    /// than `chunks_max` are in flight.
    pub(super) fn due(&self, now: Duration) -> Option<u64> {
        let again = self.sent.iter().find(|(_, sent)| sent.is_lost(self.arrived, now));
        if let Some((offset, _)) = again {
            return Some(*offset);
        }
        // An empty image is sent as one empty chunk.
        let is_left = self.next < self.image_bytes || self.left == 0;
        (is_left && self.sent.len() < self.chunks_max).then_some(self.next)
    }

    /// Returns when the next chunk in flight counts as lost, unless an answer arrives.
    pub(super) fn resend_at(&self) -> Option<Duration> {
        let waiting = self.sent.values().filter(|sent| !sent.held);
        waiting.map(|sent| sent.at.saturating_add(sent.patience)).min()
    }

    pub(super) fn sent(&mut self, offset: u64, now: Duration) {
        self.left += 1;
        self.spoke_at = now;
        let number = self.left;
        let fresh =
            Sent { first: number, latest: number, at: now, patience: RESEND_AFTER, held: false };
        let sent = self.sent.entry(offset).or_insert(fresh);
        if sent.latest != number {
            if sent.latest > self.arrived {
                sent.patience = (sent.patience * 2).min(RESEND_AFTER_MAX);
            }
            sent.latest = number;
            sent.at = now;
        }
        self.next = self.next.max(self.chunk_end(offset));
    }

    pub(super) fn is_all_sent(&self) -> bool {
        self.left > 0 && self.next >= self.image_bytes
    }

    /// Returns when to ask the receiver for its status, unless a chunk is sent before.
    pub(super) fn ask_at(&self) -> Duration {
        self.spoke_at.saturating_add(ASK_AFTER)
    }

    /// Records that an empty chunk is sent, which asks the receiver for its status. Returns the
    /// offset for this chunk.
    pub(super) fn asked(&mut self, now: Duration) -> u64 {
        self.spoke_at = now;
        self.confirmed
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
        self.heard_at = now;
        if offset > self.confirmed {
            let missing = self.sent.split_off(&self.chunk_start(offset));
            let here = std::mem::replace(&mut self.sent, missing);
            let firsts = here.values().map(|sent| sent.first);
            self.arrived = firsts.fold(self.arrived, u64::max);
            // An answer might confirm more than was sent. Only the chunks that were sent count.
            let confirmed = here.keys().next_back().map(|last| self.chunk_end(*last));
            if let Some(confirmed) = confirmed {
                self.confirmed = confirmed;
                self.progress_at = now;
            }
        }
        for offset in held {
            if let Some(sent) = self.sent.get_mut(offset) {
                sent.held = true;
                self.arrived = self.arrived.max(sent.first);
            }
        }
        // A receiver that runs out of room may drop a chunk that it has reported as held. If that
        // chunk is now the next one that the receiver needs, it has to be sent again.
        if offset == self.confirmed
            && !held.contains(&offset)
            && let Some(next) = self.sent.get_mut(&offset)
        {
            next.held = false;
        }
        Ok(())
    }

    /// Returns whether there was no answer or no progress for too long.
    pub(super) fn is_given_up(&self, now: Duration) -> bool {
        now.saturating_sub(self.heard_at) > SILENCE_MAX
            || now.saturating_sub(self.progress_at) > STALL_MAX
    }

    /// Returns the start of the chunk that contains `offset`. An offset at or after the end of the
    /// image is returned unchanged, so it lies after every chunk.
    fn chunk_start(&self, offset: u64) -> u64 {
        if offset >= self.image_bytes { offset } else { offset - offset % self.chunk_bytes }
    }

    fn chunk_end(&self, offset: u64) -> u64 {
        offset.saturating_add(self.chunk_bytes).min(self.image_bytes)
    }
}

impl Sent {
    /// Returns whether the chunk counts as lost: a chunk that was sent later has arrived, or there
    /// was no answer for too long. If the later chunk was sent several times, the answer does not
    /// show which copy has arrived. This code assumes the first copy, so that no chunk counts as
    /// lost too early.
    fn is_lost(&self, arrived: u64, now: Duration) -> bool {
        !self.held && (self.latest < arrived || now.saturating_sub(self.at) >= self.patience)
    }
}
