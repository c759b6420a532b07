//! Decides how soon a heartbeat round for reads may follow an unanswered one.
//!
//! A read needs a round that starts after the read has arrived. If that round could start only after the
//! round in progress, a read would take 1.5 round trips on average. So rounds overlap on a high-latency link.
//! But if rounds are slow because messages queue up on a link, they do not overlap: more heartbeats would
//! only lengthen the queue.

use core::time::Duration;

/// The number of rounds that start within one round trip, on a link without a queue. On average, a read then
/// waits for half the gap between two rounds before its own round starts.
pub(super) const ROUNDS_PER_TRIP: u32 = 16;

/// The shortest gap between overlapping rounds. If the round trip is shorter than twice this gap, rounds do
/// not overlap: on such a fast link, it is better to batch more reads into each round than to start rounds
/// earlier.
pub(super) const GAP_MIN: Duration = Duration::from_millis(1);

/// How long the shortest round trip is remembered. The measurement must expire because the round trip to a
/// quorum can become longer, for example when a nearby follower fails.
const SHORTEST_KEPT: Duration = Duration::from_secs(10);

/// With each round, the estimate of the queueing delay falls by at most 1 / `QUEUEING_DECAY` of its value. A
/// lower estimate lets rounds follow each other more closely. If the estimate fell faster, the additional
/// heartbeats would fill a slow link again before the leader has measured the new delay.
const QUEUEING_DECAY: u32 = 32;

/// The measured times of a leader's rounds, from their start to the answers of a quorum.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(super) struct Pace {
    /// The shortest recent round trip. Zero before the first measurement.
    shortest: Duration,
    /// From this time on, the next measurement replaces `shortest`.
    shortest_until: Duration,
    /// By how much recent rounds have exceeded `shortest`.
    queueing: Duration,
}

impl Pace {
    pub(super) fn measure(&mut self, round_trip: Duration, now: Duration) {
        if round_trip <= self.shortest || now >= self.shortest_until {
            self.shortest = round_trip;
            self.shortest_until = now.saturating_add(SHORTEST_KEPT);
        }
        let decayed = self.queueing - self.queueing / QUEUEING_DECAY;
        self.queueing = decayed.max(round_trip - self.shortest);
    }

    /// Returns the time from the start of a round to that of the next one, or `None` if rounds must not
    /// overlap. The gap is at least the queueing delay, so that only about one heartbeat at a time waits in a
    /// link's queue.
    pub(super) fn gap(&self) -> Option<Duration> {
        let is_long = self.shortest >= 2 * GAP_MIN;
        is_long.then(|| (self.shortest / ROUNDS_PER_TRIP).max(GAP_MIN).max(self.queueing))
    }
}
