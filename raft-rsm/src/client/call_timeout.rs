//! Adapts the time limit of a call to a slow cluster: see [`ClientOptions::call_timeout_max`].
//!
//! A limit that is shorter than every answer lets no operation succeed. A limit that is much longer makes the
//! client wait for a node that hangs. So the limit rises at once, and falls gradually.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::ClientOptions;

/// After an answer, the limit is at least this multiple of its time. The next request may need several round
/// trips, or wait for the sync of an earlier request.
const ANSWER_FACTOR: u32 = 4;

/// Each faster answer shortens the extension by this part of its length.
const DECAY_PART: u32 = 8;

/// The time that the client currently adds to [`ClientOptions::call_timeout`].
pub(super) struct Extension {
    call_timeout: Duration,
    max: Duration,
    micros: AtomicU64,
}

impl Extension {
    pub(super) fn new(options: &ClientOptions) -> Extension {
        let ClientOptions { call_timeout, call_timeout_max, .. } = *options;
        let max = call_timeout_max.unwrap_or_default().saturating_sub(call_timeout);
        Extension { call_timeout, max, micros: AtomicU64::new(0) }
    }

    pub(super) fn is_possible(&self) -> bool {
        !self.max.is_zero()
    }

    pub(super) fn get(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }

    /// Records a call that has ended after `took`. A call that has timed out doubles the limit.
    ///
    /// Concurrent calls may overwrite each other's result. That does no harm, because each later call
    /// corrects the limit again.
    pub(super) fn record(&self, took: Duration, is_answered: bool) {
        let current = self.get();
        let (factor, at_least) = match is_answered {
            true => (ANSWER_FACTOR, current - current / DECAY_PART),
            false => (2, current),
        };
        let needed = took.saturating_mul(factor).saturating_sub(self.call_timeout);
        let micros = needed.max(at_least).min(self.max).as_micros();
        self.micros.store(micros.try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn extension(call_timeout_max: Option<Duration>) -> Extension {
        Extension::new(&ClientOptions { call_timeout_max, ..ClientOptions::default() })
    }

    #[test]
    fn limit_doubles_after_each_timeout_up_to_its_maximum() {
        let limits = |extension: Extension| {
            [(); 4].map(|()| {
                extension.record(SECOND + extension.get(), false);
                (SECOND + extension.get()).as_secs()
            })
        };
        assert_eq!(limits(extension(Some(10 * SECOND))), [2, 4, 8, 10]);
        assert_eq!(limits(extension(Some(SECOND / 2))), [1; 4]);
        assert_eq!(limits(extension(None)), [1; 4]);
    }

    #[test]
    fn limit_follows_answers_but_not_quick_failures() {
        let extension = extension(Some(10 * SECOND));
        extension.record(2 * SECOND, true);
        extension.record(Duration::ZERO, false);
        assert_eq!(extension.get(), 7 * SECOND);
        (0..40).for_each(|_| extension.record(SECOND / 100, true));
        assert!(extension.get() < SECOND / 10, "{:?}", extension.get());
    }
}
