//! Measures the time that the state machine needs for calls of one kind: commands or queries.

use std::time::Duration;

/// The mean forgets a call over this much wall time.
const MEAN_KEPT: Duration = Duration::from_secs(4);

#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Capacity {
    /// All calls so far, and the time that they have taken, with the work between them.
    pub(super) calls: u64,
    pub(super) busy: Duration,
    /// The same within [`MEAN_KEPT`] before `updated_at`.
    recent_calls: f64,
    recent_seconds: f64,
    updated_at: Duration,
}

impl Capacity {
    /// Records that the machine has completed `calls`, perhaps none, in the time `took`, which has ended at `now`.
    pub(crate) fn add(&mut self, calls: u32, took: Duration, now: Duration) {
        self.calls += u64::from(calls);
        self.busy = self.busy.saturating_add(took);
        let kept = faded(now.saturating_sub(self.updated_at), MEAN_KEPT);
        self.recent_calls = self.recent_calls * kept + f64::from(calls);
        // A stall says little about the next calls.
        self.recent_seconds = self.recent_seconds * kept + took.min(MEAN_KEPT / 2).as_secs_f64();
        self.updated_at = self.updated_at.max(now);
    }

    /// Returns the mean time of the recent calls, or zero if there are none.
    pub(crate) fn pace(&self) -> Duration {
        Duration::try_from_secs_f64(self.recent_seconds / self.recent_calls).unwrap_or_default()
    }
}

/// Returns which part is left of a measurement that has this `age`, and is kept for the time `kept`.
pub(super) fn faded(age: Duration, kept: Duration) -> f64 {
    (1.0 - age.div_duration_f64(kept)).max(0.0)
}
