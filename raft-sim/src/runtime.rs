//! A [`ProcessRuntime`] is the runtime that a simulated process sees: the shared executor with the
//! process's own clock. True time is the virtual time of the executor.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::BoxFuture;
use raft_rsm::Runtime;

use crate::executor::{Executor, ProcessId, end_if_killed};
use crate::names::WorkKind;
use crate::random::Random;

/// The date at which each run begins, as the time since 1970.
pub(crate) const WALL_ORIGIN: Duration = Duration::from_secs(1_800_000_000);

const MILLION: u128 = 1_000_000;

/// A clock that can run slightly faster or slower than true time.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Clock {
    /// The time that the clock shows when the true time is zero.
    pub origin: Duration,
    /// How much faster than true time the clock runs, in millionths. It is negative for a slow
    /// clock.
    pub drift_ppm: i32,
}

impl Clock {
    /// A clock that shows true time.
    pub(crate) const TRUE: Clock = Clock { origin: Duration::ZERO, drift_ppm: 0 };

    /// Returns the time that the clock shows at the true time `time`.
    #[must_use]
    pub fn at(&self, time: Duration) -> Duration {
        self.origin.saturating_add(nanos(time.as_nanos() * self.rate() / MILLION))
    }

    /// Returns the true time that passes while the clock advances by `duration`, rounded up.
    #[must_use]
    pub(crate) fn true_duration(&self, duration: Duration) -> Duration {
        nanos((duration.as_nanos() * MILLION).div_ceil(self.rate()).saturating_add(1))
    }

    /// How far the clock advances in one true second, in microseconds. It is at least 1, so the
    /// clock never stops.
    fn rate(&self) -> u128 {
        u128::try_from(1_000_000 + i64::from(self.drift_ppm)).unwrap_or(1).max(1)
    }
}

fn nanos(nanos: u128) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Returns how long a piece of blocking work takes. The parameter is the name of the work.
pub type WorkTime = Arc<dyn Fn(&str) -> Duration + Send + Sync>;

/// The runtime of one process.
pub struct ProcessRuntime {
    executor: Executor,
    process: ProcessId,
    clock: Clock,
    random: Mutex<Random>,
    work_time: WorkTime,
}

impl ProcessRuntime {
    /// Creates the runtime of `process`.
    #[must_use]
    pub fn new(
        executor: Executor,
        process: ProcessId,
        clock: Clock,
        random: Random,
        work_time: WorkTime,
    ) -> ProcessRuntime {
        ProcessRuntime { executor, process, clock, random: Mutex::new(random), work_time }
    }
}

impl Runtime for ProcessRuntime {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.executor.spawn(self.process, name, task);
    }

    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        let work = match WorkKind::of(name) {
            WorkKind::Apply | WorkKind::Query => self.executor.chargeable(self.process, name, work),
            WorkKind::Disk | WorkKind::Packing | WorkKind::Other => work,
        };
        self.executor.work_after(self.process, name, (self.work_time)(name), work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.executor.sleep(self.clock.true_duration(duration)).boxed()
    }

    fn now(&self) -> Duration {
        end_if_killed();
        #[cfg(test)]
        if self.executor.is_clock_hidden() {
            return Duration::ZERO;
        }
        self.clock.at(self.executor.now())
    }

    fn wall_time(&self) -> SystemTime {
        UNIX_EPOCH + WALL_ORIGIN + self.executor.now()
    }

    fn counts_suspension(&self) -> bool {
        true
    }

    /// Turns audits on in only half of the processes. In an audit, the driver runs the duties that a light
    /// step would skip, to verify that they have no work. The duties then run more often than in production,
    /// which can hide a bug.
    fn audits_steps(&self) -> bool {
        self.process.is_odd()
    }

    fn random(&self) -> u64 {
        self.random.lock().unwrap_or_else(PoisonError::into_inner).next()
    }
}

impl std::fmt::Debug for ProcessRuntime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProcessRuntime")
            .field("process", &self.process)
            .field("clock", &self.clock)
            .finish_non_exhaustive()
    }
}

/// A runtime without tasks and timers, which does all blocking work at once.
pub(crate) struct Inline {
    /// The time since 1970.
    wall_time: Duration,
    /// The first random number, and the generator of the later ones.
    random: Mutex<(Option<u64>, Random)>,
}

impl Inline {
    pub(crate) fn new(wall_time: Duration, first_random: u64, seed: u64) -> Arc<Inline> {
        Arc::new(Inline { wall_time, random: Mutex::new((Some(first_random), Random::new(seed))) })
    }
}

impl Runtime for Inline {
    fn spawn(&self, _: &str, _: BoxFuture<'static, ()>) {}

    fn spawn_blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn wall_time(&self) -> SystemTime {
        UNIX_EPOCH + self.wall_time
    }

    fn random(&self) -> u64 {
        let (first, later) = &mut *self.random.lock().unwrap_or_else(PoisonError::into_inner);
        first.take().unwrap_or_else(|| later.next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    #[test]
    fn sleep_is_never_too_short_on_a_drifting_clock() {
        for drift_ppm in [-100_000, -50, -1, 0, 1, 50, 100_000] {
            let clock = Clock { origin: Duration::from_secs(5), drift_ppm };
            for (start, wanted) in [(Duration::ZERO, Duration::from_nanos(1)), (DAY, DAY)] {
                let end = start + clock.true_duration(wanted);
                assert!(clock.at(end) - clock.at(start) >= wanted, "{drift_ppm} {wanted:?}");
            }
        }
    }

    #[test]
    fn fast_clock_gains_its_drift() {
        let clock = Clock { origin: Duration::ZERO, drift_ppm: 1000 };
        assert_eq!(clock.at(Duration::from_secs(1000)), Duration::from_secs(1001));
    }
}
