//! Congestion control: how many bytes a leader sends to a peer before it waits for an answer.

use core::time::Duration;

const KIB: usize = 1024;

/// The window of a new connection, in bytes. TCP starts with about as much.
const INITIAL_BYTES: usize = 16 * KIB;

/// The size limit for one message never falls below this many bytes. Shorter messages would spend too much of
/// a slow link on their headers.
const MESSAGE_BYTES_MIN: usize = 4 * KIB;

/// The smallest window, in bytes. It holds two messages, so that the second can be in transit while the first
/// is being answered.
const BYTES_MIN: usize = 2 * MESSAGE_BYTES_MIN;

/// The number of messages into which a full window is split. With several messages, the link stays busy while
/// the sender waits for the answer to the first message.
const MESSAGES: usize = 4;

/// One measurement raises the window to at most this multiple of the bytes that were in flight. The cap is
/// needed because a link might deliver a short burst much faster than sustained traffic.
const GROWTH_MAX: usize = 4;

/// The send window for one link: the bytes that the link delivers within a target latency.
///
/// Entries, snapshots and heartbeats share one connection to a peer. A heartbeat waits until all earlier data
/// has passed, so a fixed window is either too large for a slow link, or too small for a fast link with a
/// long round trip. This window adapts to the link. If `n` bytes are acknowledged after the time `t`, the
/// link delivers `n * target / t` bytes within the target.
///
/// The target is the round trip plus half an election timeout. Before the round trip has been measured, the
/// target is a whole election timeout.
#[derive(Copy, Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub struct SendWindow {
    bytes: usize,
    target: Duration,
    /// Whether the latest measurement has exceeded the target.
    is_late: bool,
    election_timeout: Duration,
}

impl SendWindow {
    /// With at most this many bytes in flight, the link counts as idle, so a measured latency is taken as its
    /// round-trip time.
    pub const IDLE_BYTES: usize = KIB;

    /// Creates the window for a link that has not been measured.
    #[must_use]
    pub fn new(election_timeout: Duration) -> SendWindow {
        SendWindow {
            bytes: INITIAL_BYTES,
            target: election_timeout,
            is_late: false,
            election_timeout,
        }
    }

    /// Forgets all measurements.
    pub(crate) fn reset(&mut self) {
        *self = SendWindow::new(self.election_timeout);
    }

    /// Returns whether another message may follow `inflight_bytes` unanswered bytes.
    #[must_use]
    pub fn has_room(&self, inflight_bytes: usize) -> bool {
        inflight_bytes < self.bytes
    }

    /// Returns the size for the next message, in bytes.
    #[must_use]
    pub fn message_bytes(&self) -> usize {
        (self.bytes / MESSAGES).max(MESSAGE_BYTES_MIN)
    }

    /// Returns whether `inflight_bytes` is large enough that a quick answer would raise the window.
    pub(crate) fn can_grow(&self, inflight_bytes: usize) -> bool {
        inflight_bytes > self.bytes / GROWTH_MAX
    }

    pub(crate) fn exceeds_target(&self, latency: Duration) -> bool {
        latency > self.target
    }

    /// Records that the link has delivered `bytes` within `latency` or faster.
    pub(crate) fn grow(&mut self, bytes: usize, latency: Duration) {
        self.target = self.target.min(self.target_for(latency));
        let proven = self.within_target(bytes, latency).min(bytes.saturating_mul(GROWTH_MAX));
        self.bytes = self.bytes.max(proven);
    }

    /// Records an answer that came after `latency`. `inflight_bytes` is the number of bytes that were in
    /// flight when the answered message was sent, including that message. Returns whether the answer was
    /// late.
    pub fn measure(&mut self, inflight_bytes: usize, latency: Duration) -> bool {
        if inflight_bytes <= SendWindow::IDLE_BYTES {
            self.target = self.target_for(latency);
        }
        let was_late = core::mem::replace(&mut self.is_late, latency > self.target);
        if !self.is_late {
            self.grow(inflight_bytes, latency);
            return false;
        }
        // TCP's retransmission of one packet can double the latency, although the link is as fast as before.
        // So the window shrinks only if the latency is well above the target, or if the previous answer was
        // late too.
        let was_least = self.bytes == BYTES_MIN;
        let used = self.bytes.min(inflight_bytes);
        let kept = if was_late { used - used / 4 } else { self.bytes };
        self.bytes = self.within_target(inflight_bytes, latency / 2).min(kept).max(BYTES_MIN);
        if was_least && inflight_bytes < BYTES_MIN + MESSAGE_BYTES_MIN {
            // The answer is late although the window is at its minimum. So the delay may come from other
            // traffic or a longer route, and the target latency is raised. With the old target, every answer
            // would count as late, and the window could never grow again.
            let longer = self.target.saturating_add(self.target / 4).min(self.election_timeout);
            self.target = self.target.max(longer);
        }
        true
    }

    /// Records that an answer has been missing for `waited`, and halves the window if `waited` is more than
    /// twice the target latency. Without the halving, the sender on a link that has become slow would keep
    /// its large window until the first late answer arrives, and would overfill the link.
    pub(crate) fn unanswered(&mut self, waited: Duration) {
        if waited / 2 > self.target {
            self.bytes = (self.bytes / 2).max(BYTES_MIN);
        }
    }

    fn target_for(&self, round_trip: Duration) -> Duration {
        round_trip.saturating_add(self.election_timeout / 2)
    }

    fn within_target(&self, bytes: usize, latency: Duration) -> usize {
        let scaled = (bytes as u128).saturating_mul(self.target.as_nanos());
        usize::try_from(scaled / latency.as_nanos().max(1)).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the window of a link that has answered once, within a millisecond.
    fn window() -> SendWindow {
        let mut window = SendWindow::new(500 * MS);
        window.grow(100, MS);
        window
    }

    /// Fills the window 40 times on a link with this rate and round trip. Returns the rate and the latency of
    /// the last fill, assuming that the sender keeps the window full.
    fn saturate(window: &mut SendWindow, rate: u32, trip: Duration) -> (u128, Duration) {
        let mut last = (0, Duration::ZERO);
        for _ in 0..40 {
            let bytes = u32::try_from(window.bytes).unwrap();
            let latency = trip.max(Duration::from_secs(1) * bytes / rate);
            window.measure(window.bytes, latency);
            last = (u128::from(bytes) * 1_000_000 / latency.as_micros(), latency);
        }
        last
    }

    #[test]
    fn window_fills_each_link_within_the_election_timeout() {
        for rate in [31_250, 1_000_000, 1_000_000_000] {
            for trip in [MS, 30 * MS, 100 * MS] {
                let (reached, latency) = saturate(&mut window(), rate, trip);
                assert!(reached >= u128::from(rate), "{reached} of {rate} at {trip:?}");
                assert!(latency < 400 * MS, "{latency:?} at {rate} and {trip:?}");
            }
        }
    }

    #[test]
    fn window_follows_a_link_that_becomes_slower_or_longer() {
        let mut window = window();
        saturate(&mut window, 100_000_000, MS);
        assert!(saturate(&mut window, 100_000, MS).1 <= 251 * MS);
        assert!(saturate(&mut window, 1_000_000, 400 * MS).0 >= 1_000_000);
    }

    #[test]
    fn window_fills_a_long_link_that_was_never_idle() {
        assert!(saturate(&mut SendWindow::new(500 * MS), 10_000_000, 300 * MS).0 >= 10_000_000);
    }

    #[test]
    fn window_fills_a_link_that_is_longer_than_the_timeout() {
        let mut window = window();
        window.measure(0, 700 * MS);
        assert!(saturate(&mut window, 1_000_000, 700 * MS).0 >= 1_000_000);
    }

    #[test]
    fn window_ignores_a_late_answer_on_an_idle_link() {
        let mut window = window();
        saturate(&mut window, 100_000_000, MS);
        let before = window.bytes;
        assert!(!window.measure(100, 3000 * MS));
        window.measure(100, MS);
        assert_eq!((window.bytes, window.target), (before, 251 * MS));
    }

    #[test]
    fn window_shrinks_while_an_answer_is_overdue() {
        let mut window = window();
        window.unanswered(500 * MS);
        assert_eq!(window.bytes, INITIAL_BYTES);
        [503, 603].into_iter().for_each(|waited| window.unanswered(waited * MS));
        assert_eq!(window.bytes, BYTES_MIN);
    }

    #[test]
    fn window_accepts_extreme_measurements() {
        let mut window = SendWindow::new(Duration::MAX);
        window.measure(usize::MAX, Duration::ZERO);
        assert!(window.has_room(usize::MAX - 1));
        assert!(!window.measure(0, Duration::MAX));
    }

    #[test]
    fn overdue_answer_halves_the_window() {
        let mut window = window();
        saturate(&mut window, 100_000_000, MS);
        let before = window.bytes;
        window.unanswered(502 * MS);
        assert_eq!(window.bytes, before);
        window.unanswered(503 * MS);
        assert_eq!(window.bytes, before / 2);
    }

    #[test]
    fn new_window_has_16_kib_and_grows_from_a_quarter() {
        let window = SendWindow::new(500 * MS);
        assert!(window.has_room(16_383) && !window.has_room(16_384));
        assert!(window.can_grow(4_097) && !window.can_grow(4_096));
    }

    #[test]
    fn target_grows_only_if_the_least_window_is_late() {
        let cases = [(8_192, 12_287, true), (8_192, 12_288, false), (16_384, 8_192, false)];
        for (bytes, inflight_bytes, grows) in cases {
            let mut window = SendWindow { bytes, ..window() };
            assert!(window.measure(inflight_bytes, 400 * MS));
            assert_eq!(window.target > 251 * MS, grows, "{inflight_bytes} of {bytes}");
        }
    }
}
