//! Measures the time that the state machine needs for calls of one kind: commands or queries.
//!
//! Times are in seconds, because a `Duration` would take twice the memory in each replica.

use std::time::Duration;

/// The time constant with which the mean forgets a call.
const MEAN_KEPT_SECONDS: f64 = 4.0;

#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Capacity {
    /// All calls so far, and the time that they have taken, with the work between them.
    pub(super) calls: u64,
    pub(super) busy: f64,
    /// The recent part of both, at the time `updated_at`.
    recent_calls: f64,
    recent_busy: f64,
    updated_at: f64,
    /// The longest recent time that the subscriptions took after a batch of commands.
    pub(super) subscriptions: f64,
}

impl Capacity {
    /// Records that the machine has completed `calls`, perhaps none, in the time `took`, which has ended at `now`.
    pub(crate) fn add(&mut self, calls: u32, took: Duration, now: Duration) {
        let took = took.as_secs_f64();
        let now = now.as_secs_f64().max(self.updated_at);
        self.calls += u64::from(calls);
        self.busy += took;
        // A stall says little about the next calls, least of all if it is the first. So it counts only in part.
        let counted_max = (self.recent_busy + MEAN_KEPT_SECONDS / 8.0).min(MEAN_KEPT_SECONDS / 2.0);
        let ignored = (took - counted_max).max(0.0);
        let kept = faded(now - self.updated_at - ignored, MEAN_KEPT_SECONDS);
        self.recent_calls = self.recent_calls * kept + f64::from(calls);
        self.recent_busy = self.recent_busy * kept + took - ignored;
        self.subscriptions *= kept;
        self.updated_at = now;
    }

    /// This time does not count for the commands. Otherwise their batches would shrink, and so pay it more often.
    pub(crate) fn add_subscriptions(&mut self, seconds: f64) {
        self.subscriptions = self.subscriptions.max(seconds);
    }

    /// Returns the mean time of the recent calls, or zero if there are none.
    pub(crate) fn pace(&self) -> Duration {
        Duration::try_from_secs_f64(self.recent_busy / self.recent_calls).unwrap_or_default()
    }
}

/// Returns which part is left of a measurement that has this `age`, and is kept for the time `kept`.
pub(super) fn faded(age: f64, kept: f64) -> f64 {
    (1.0 - age / kept).clamp(0.0, 1.0)
}
