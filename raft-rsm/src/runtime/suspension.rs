//! Measures how long the computer has been suspended.
//!
//! A leader may trust its lease only if its clock includes this time. Suppose that the leader's computer is
//! suspended for a minute, and its clock stands still. The other nodes elect a new leader meanwhile. When the
//! old leader resumes, its lease still looks valid, and it answers queries from an outdated state.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Measures the time that [`Instant`](std::time::Instant) has not counted because the computer was suspended.
/// A runtime adds this time to its clock.
///
/// On Linux, `Instant` stands still during a suspension. On Windows, it keeps running, so nothing needs to be
/// added. On other systems, this type measures nothing.
pub(super) struct Suspension {
    /// The result of `lag` when the runtime was created.
    lag_at_start: Duration,
    /// The highest total suspension time measured so far, in nanoseconds.
    measured_nanos: AtomicU64,
    /// The result of `coarse_date` before the latest measurement.
    measured_at: AtomicU64,
}

impl Suspension {
    /// Whether adding the measured time to `Instant` gives a clock that includes suspensions on this operating
    /// system.
    pub(super) const IS_COUNTED: bool =
        cfg!(any(target_os = "linux", target_os = "android", target_os = "windows"));

    pub(super) fn new() -> Suspension {
        // If the thread is preempted within `lag`, the result is too small. It is never too large, so the
        // largest of three readings is the most accurate.
        let lag_at_start = lag().max(lag()).max(lag());
        Suspension {
            lag_at_start,
            measured_nanos: AtomicU64::new(0),
            measured_at: AtomicU64::new(0),
        }
    }

    /// Returns how long the computer was suspended since the start of the runtime. The result never gets
    /// smaller.
    ///
    /// Call this method before `Instant::now`, and add the two results. If the computer is suspended between
    /// the two calls, the sum is the time just before the suspension. So the sum is never ahead of the true
    /// time.
    pub(super) fn total(&self) -> Duration {
        self.total_at(coarse_date(), lag)
    }

    fn total_at(&self, date: u64, lag: impl Fn() -> Duration) -> Duration {
        // `lag` is slow, so reuse the latest measurement while `coarse_date` stays the same. The wall clock
        // keeps running during a suspension, so an unchanged date proves that the computer has not been
        // suspended.
        if date == self.measured_at.load(Ordering::Acquire) {
            return Duration::from_nanos(self.measured_nanos.load(Ordering::Relaxed));
        }
        let total = self.measure(lag().max(lag()));
        self.measured_at.store(date, Ordering::Release);
        total
    }

    fn measure(&self, lag: Duration) -> Duration {
        /// The measured time must grow by more than this to count as a suspension. Smaller increases are
        /// measurement noise. If they counted, the runtime's clock would advance even while a test has paused
        /// tokio's clock.
        const ERROR_NANOS: u64 = 100_000;
        let nanos = lag.saturating_sub(self.lag_at_start).as_nanos();
        let nanos = u64::try_from(nanos).unwrap_or(u64::MAX);
        let measured = self.measured_nanos.load(Ordering::Relaxed);
        if nanos <= measured.saturating_add(ERROR_NANOS) {
            return Duration::from_nanos(measured);
        }
        let measured = self.measured_nanos.fetch_max(nanos, Ordering::Relaxed);
        Duration::from_nanos(measured.max(nanos))
    }
}

/// Returns how far `Instant` is behind `Boottime`, a clock that also runs while the computer is suspended.
/// The result includes a constant offset, so only the difference between two results is meaningful.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn lag() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    /// In a time namespace, either clock can be ahead of the other. This constant keeps the result
    /// above zero.
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    // Read `Boottime` first. If the thread is preempted between the two reads, the result is then too small,
    // and callers can take the maximum of several results. In the other order, the result would be too great,
    // and would look like a suspension.
    let boot = read(ClockId::Boottime);
    (boot + CENTURY).saturating_sub(read(ClockId::Monotonic))
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn lag() -> Duration {
    Duration::ZERO
}

/// Returns the wall-clock time in nanoseconds, as of the kernel's last tick. The result may be a few
/// milliseconds old, but the call is much faster than `lag`.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn coarse_date() -> u64 {
    let date = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
    let seconds = date.tv_sec.cast_unsigned();
    let nanos = u64::try_from(date.tv_nsec).unwrap_or(0);
    seconds.wrapping_mul(1_000_000_000).wrapping_add(nanos)
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
fn coarse_date() -> u64 {
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspension_adds_up_and_never_shrinks() {
        let suspension = Suspension::new();
        let measure = |micros| {
            suspension.measure(suspension.lag_at_start + Duration::from_micros(micros)).as_micros()
        };
        let lags = [0, 99, 2_000_000, 1_500_000, 2_000_050, 3_000_000, 0];
        let expected = [0, 0, 2_000_000, 2_000_000, 2_000_000, 3_000_000, 3_000_000];
        assert_eq!(lags.map(measure), expected);
    }

    #[test]
    fn any_change_of_the_date_causes_a_measurement() {
        let suspension = Suspension::new();
        let total = |(date, seconds)| {
            let lag = suspension.lag_at_start + Duration::from_secs(seconds);
            suspension.total_at(date, || lag).as_secs()
        };
        assert_eq!([(5, 1), (5, 2), (6, 3), (4, 4)].map(total), [1, 1, 3, 4]);
    }
}
