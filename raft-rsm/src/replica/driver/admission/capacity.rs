//! Measures how many calls of one kind, commands or queries, the state machine completes in a given time.
//!
//! Only the machine's busy time counts, so the result does not depend on the load. There are two measurements. The
//! mean over some seconds includes the rare calls that cost much more than the others. The count in the latest
//! [`BACKLOG`] shows at once that the machine has become slow, and it lets a new machine begin with few calls.

use std::time::Duration;

use crate::deduplication::nanos;

/// The work that may wait for the machine. Every read and every tick entry waits behind this work.
const BACKLOG: Duration = Duration::from_millis(100);

/// A period of the mean ends after this time, or after this many calls. The mean covers one to two periods.
const PERIOD: Duration = Duration::from_secs(2);
const PERIOD_CALLS: u32 = 1024;

/// The backlog may have this many times the calls that the machine has recently completed in [`BACKLOG`].
const GROWTH: u32 = 4;
/// Until the machine has been busy for its first [`BACKLOG`], the growth is up to this many times as fast.
const HEAD_START_MAX: u128 = 8;

/// The machine needs one call to work on, and the next one ready.
pub(crate) const WINDOW_MIN: usize = 2;

#[derive(Copy, Clone, Debug, Default)]
struct Sum {
    calls: u32,
    busy_nanos: u64,
}

impl Sum {
    fn plus(self, other: Sum) -> Sum {
        Sum {
            calls: self.calls.saturating_add(other.calls),
            busy_nanos: self.busy_nanos + other.busy_nanos,
        }
    }
}

#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Capacity {
    period: Sum,
    previous_period: Sum,
    latest: Sum,
    /// The number of calls in the [`BACKLOG`] before `latest`.
    previous_calls: u32,
}

impl Capacity {
    /// Records that the machine was busy for `took`, and has completed `calls` in that time.
    pub(crate) fn add(&mut self, calls: u32, took: Duration) {
        // A stall says little about the next calls.
        let sample = Sum { calls, busy_nanos: nanos(took.min(PERIOD)) };
        self.period = self.period.plus(sample);
        if self.period.busy_nanos >= nanos(PERIOD) || self.period.calls >= PERIOD_CALLS {
            // A period with one slow call must not displace all the quick calls before it.
            let Sum { calls, busy_nanos } = self.previous_period;
            self.previous_period = std::mem::take(&mut self.period)
                .plus(Sum { calls: calls / 8, busy_nanos: busy_nanos / 8 });
        }
        self.latest = self.latest.plus(sample);
        if self.latest.busy_nanos >= nanos(BACKLOG) {
            self.previous_calls = std::mem::take(&mut self.latest).calls;
        }
    }

    /// Returns the mean time of a call, or zero before the first call.
    pub(crate) fn pace(&self) -> Duration {
        let Sum { calls, busy_nanos } = self.period.plus(self.previous_period);
        Duration::from_nanos(busy_nanos.checked_div(calls.into()).unwrap_or(0))
    }

    /// Returns how many calls may be on their way to the machine, or wait for it. `delay` is the time that a call
    /// needs to get there. The window covers it, because the machine would otherwise be idle for that time.
    pub(crate) fn window(&self, delay: Duration) -> usize {
        let time = BACKLOG.saturating_add(delay).as_nanos();
        let shown = u128::from(self.latest.calls.max(self.previous_calls)) + 1;
        // A new machine has no earlier pace to correct, and each step costs its callers a round trip.
        let head_start = if self.previous_calls == 0 { shown.min(HEAD_START_MAX) } else { 1 };
        let by_latest = u128::from(GROWTH) * head_start * shown * time / BACKLOG.as_nanos();
        let by_mean = time.checked_div(self.pace().as_nanos()).unwrap_or(u128::MAX);
        usize::try_from(by_latest.min(by_mean)).unwrap_or(usize::MAX).saturating_add(WINDOW_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn after(runs: &[(u32, Duration)]) -> Capacity {
        let mut capacity = Capacity::default();
        for (count, took) in runs {
            (0..*count).for_each(|_| capacity.add(1, *took));
        }
        capacity
    }

    fn window(runs: &[(u32, Duration)]) -> usize {
        after(runs).window(Duration::ZERO)
    }

    #[test]
    fn window_begins_small_and_grows_with_completed_calls() {
        assert_eq!([0, 6, 36].map(|count| window(&[(count, MS / 1000)])), [6, 198, 1186]);
    }

    #[test]
    fn window_covers_the_backlog_and_the_delay() {
        let capacity = after(&[(50, 20 * MS)]);
        assert_eq!([0, 300].map(|delay| capacity.window(delay * MS)), [7, 22]);
        assert_eq!(window(&[(9, 5000 * MS)]), WINDOW_MIN);
    }

    #[test]
    fn window_closes_soon_after_the_machine_becomes_slow() {
        assert!(window(&[(100_000, MS / 100)]) > 9000);
        assert!(window(&[(100_000, MS / 100), (2, 100 * MS)]) <= 10);
    }

    #[test]
    fn window_stays_small_between_rare_slow_calls() {
        assert!(window(&[(1, 2000 * MS), (99, MS / 1000)].repeat(5)) < 15);
    }

    #[test]
    fn window_opens_again_after_a_stall() {
        assert!(window(&[(5000, MS / 100), (1, 60_000 * MS), (5000, MS / 100)]) > 5000);
    }
}
