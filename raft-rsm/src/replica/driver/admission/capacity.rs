//! Measures the time that the state machine needs for calls of one kind: commands or queries.

use std::time::Duration;

/// The time constant with which the mean forgets a call.
const MEAN_KEPT: Duration = Duration::from_secs(4);

#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Capacity {
    /// All calls so far, and the time that they have taken, with the work between them.
    pub(super) calls: u64,
    pub(super) busy: Duration,
    /// The recent part of both, at the time `updated_at`.
    recent_calls: f64,
    recent_time: Duration,
    updated_at: Duration,
    /// The longest recent time that the subscriptions took after a batch of commands.
    pub(super) subscription_time: Duration,
}

impl Capacity {
    /// Records that the machine has completed `calls`, perhaps none, in the time `took`, which has ended at `now`.
    pub(crate) fn add(&mut self, calls: u32, took: Duration, now: Duration) {
        self.calls += u64::from(calls);
        self.busy = self.busy.saturating_add(took);
        // A stall says little about the next calls, least of all if it is the first. So it counts only in part.
        let counted = took.min(self.recent_time + MEAN_KEPT / 8).min(MEAN_KEPT / 2);
        let kept =
            faded(now.saturating_sub(self.updated_at).saturating_sub(took - counted), MEAN_KEPT);
        self.recent_calls = self.recent_calls * kept + f64::from(calls);
        self.recent_time = self.recent_time.mul_f64(kept) + counted;
        self.subscription_time = self.subscription_time.mul_f64(kept);
        self.updated_at = self.updated_at.max(now);
    }

    /// This time does not count for the commands. Otherwise their batches would shrink, and so pay it more often.
    pub(crate) fn add_subscriptions(&mut self, took: Duration) {
        self.subscription_time = self.subscription_time.max(took);
    }

    pub(super) fn pace_since(&self, earlier: &Capacity) -> Duration {
        let calls = u32::try_from(self.calls - earlier.calls).unwrap_or(u32::MAX);
        (self.busy - earlier.busy).checked_div(calls).unwrap_or_default()
    }

    /// Returns the mean time of the recent calls, or zero if there are none.
    pub(crate) fn pace(&self) -> Duration {
        Duration::try_from_secs_f64(self.recent_time.as_secs_f64() / self.recent_calls)
            .unwrap_or_default()
    }
}

/// Returns which part is left of a measurement that has this `age`, and is kept for the time `kept`.
pub(super) fn faded(age: Duration, kept: Duration) -> f64 {
    (1.0 - age.div_duration_f64(kept)).max(0.0)
}
