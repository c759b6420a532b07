//! Decides how many requests of one kind may be on their way to the state machine, or wait in its queue.
//!
//! Invariant: the window is only as large as the callers have just needed. Cheap and costly commands look alike
//! until they are applied. Suppose that a fast machine had a window for all the cheap commands that it could
//! complete. A burst of costly ones would then enter the log as a whole, and stop the service.
//!
//! So the window works like TCP's congestion window. It follows one *flight* at a time, which consists of the
//! requests that were under way at one moment. The window is the smaller of two numbers:
//!
//! - Twice the largest recent flight that the machine has completed, or ten times while a burst fills the window.
//!   This number fades with the wall time, so it is small after idleness or a stall.
//! - The calls that fit into [`BACKLOG`] plus the time of a commit and of the subscriptions. Their cost is that in
//!   the latest flight, or the mean of some seconds if that is higher. The mean includes rare long calls too.

use std::time::Duration;

use raft_core::LogIndex;

use super::capacity::{Capacity, faded};
use crate::replica::driver::state::State;

/// The work that may wait for the machine. Every read and every tick entry waits behind this work.
const BACKLOG: Duration = Duration::from_millis(100);

/// The machine needs one call to work on, and the next one ready. Each window has these places in addition.
pub(super) const WINDOW_MIN: usize = 2;

/// Unless the calls are slow, a burst begins with this many further places.
const START: f64 = 4.0;

/// While a burst fills the window, each flight multiplies it by this number.
const BURST_GROWTH: f64 = 10.0;

/// A flight is forgotten after this many times [`BACKLOG`] plus a commit, which is the usual limit of its time.
const FLIGHTS_KEPT: f64 = 5.0;

/// The state of the machine when requests want to enter the window.
#[derive(Copy, Clone)]
pub(super) struct Progress {
    pub(super) now: Duration,
    /// A running count of the requests that the machine has completed.
    pub(super) completed: u64,
    /// The requests in the window.
    pub(super) backlog: usize,
    pub(super) capacity: Capacity,
    /// The time that a request needs to reach the machine, which would be idle if the window did not cover it.
    pub(super) delay: Duration,
}

#[derive(Default)]
pub(super) struct Window {
    flight: Option<Flight>,
    /// The size of the largest recent flight, at the time `used_at`.
    used: f64,
    used_at: Duration,
    /// The seconds of one call in the latest flight.
    pace: f64,
    /// Whether requests have waited from the start to the end of the latest flight.
    grows: bool,
    /// The time of the latest grant, and whether it has left requests waiting.
    granted_at: Duration,
    is_full: bool,
}

struct Flight {
    start: Progress,
    size: u64,
    /// Whether requests had to wait at its start.
    is_burst: bool,
}

impl Window {
    /// Returns how many of `wanted` requests may enter now. `places` says how much of the window they may use.
    pub(super) fn grant(
        &mut self,
        wanted: usize,
        progress: Progress,
        places: impl Fn(usize) -> usize,
    ) -> usize {
        let Progress { now, backlog, capacity, delay, .. } = progress;
        let time = BACKLOG.saturating_add(delay).as_secs_f64() + capacity.subscriptions;
        let kept = time * FLIGHTS_KEPT;
        self.end_flight(&progress, kept);

        let growth = if self.grows { BURST_GROWTH } else { 2.0 };
        let by_use = START.max(growth * self.used_by(now, kept));
        let by_cost = time / self.pace.max(capacity.pace().as_secs_f64());
        #[expect(clippy::cast_possible_truncation, reason = "the cast rounds down, and saturates")]
        let size = (by_use.min(by_cost) as usize).saturating_add(WINDOW_MIN);
        // While the flight of a cheap burst ends, nothing enters. A few more commands would take a commit of their
        // own, just before the window grows.
        let is_ending = |it: &Flight| it.is_burst && it.start.completed < progress.completed;
        let awaits_growth = by_use < by_cost && self.flight.as_ref().is_some_and(is_ending);
        let room = if awaits_growth { 0 } else { places(size).saturating_sub(backlog) };
        let granted = room.min(wanted);

        self.granted_at = now;
        self.is_full = granted < wanted;
        // Only a flight that contains the first requests of a burst shows what they cost.
        self.flight.take_if(|flight| self.is_full && !flight.is_burst);
        let size = (backlog + granted) as u64;
        let flight =
            self.flight.get_or_insert(Flight { start: progress, size, is_burst: self.is_full });
        // Requests that arrive one by one are under way together until the first of them ends.
        if flight.start.completed == progress.completed {
            flight.size = size;
        }
        granted
    }

    fn end_flight(&mut self, end: &Progress, kept: f64) {
        let completed = |flight: &Flight| end.completed.saturating_sub(flight.start.completed);
        let has_ended = |it: &mut Flight| end.backlog == 0 || completed(it) >= it.size;
        let Some(flight) = self.flight.take_if(has_ended) else { return };
        // Before its first call, a machine has completed only entries that say nothing about it.
        let size = if end.capacity.calls == 0 { 0 } else { completed(&flight).min(flight.size) };
        // The flight may have ended long ago, just after the previous grant.
        let earlier = self.used_by(self.granted_at, kept);
        self.used = earlier.max(size as f64);
        self.used_at = self.granted_at;
        self.grows = flight.is_burst && self.is_full;
        let before = flight.start.capacity;
        self.pace =
            (end.capacity.busy - before.busy) / (end.capacity.calls - before.calls).max(1) as f64;
    }

    fn used_by(&self, now: Duration, kept: f64) -> f64 {
        self.used * faded(now.saturating_sub(self.used_at).as_secs_f64(), kept)
    }
}

/// Measures the usual time from an append to its commit.
#[derive(Default)]
pub(super) struct CommitTime {
    pub(super) usual: Duration,
    /// The entry whose commit is being timed, and the time of its append.
    timed: Option<(LogIndex, Duration)>,
}

impl CommitTime {
    pub(super) fn appended(&mut self, index: LogIndex, now: Duration) {
        self.timed.get_or_insert((index, now));
    }

    pub(super) fn follow(&mut self, state: &State) {
        self.timed.take_if(|_| !state.leads());
        if let Some((_, since)) = self.timed.take_if(|(index, _)| *index <= state.node.commit()) {
            // The time rises gradually, because one stall of a disk must not open the window.
            let rise_max = self.usual.saturating_mul(2).saturating_add(BACKLOG / 4);
            self.usual = state.now.saturating_sub(since).min(rise_max);
        }
    }
}
