//! The wait before a peer is dialled again.

use std::time::Duration;

/// The lowest base wait. A wait of 0 would never grow, and the dialling task might never yield its thread.
const STEP_MIN: Duration = Duration::from_millis(1);

/// Exponential backoff with jitter. The first wait is short, so that a restarted peer is found quickly. The
/// wait is capped, so that a peer is found soon even after a long outage.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    pub(crate) fn new(min: Duration, max: Duration) -> Backoff {
        let max = max.max(STEP_MIN);
        let min = min.clamp(STEP_MIN, max);
        Backoff { min, max, next: min }
    }

    /// Returns how long to wait before the next attempt, and doubles the base wait, up to the maximum. The
    /// result is a random time between 50% and 100% of the base wait, so that nodes that were disconnected
    /// together do not all dial again at the same moment.
    pub(crate) fn next(&mut self, random: u64) -> Duration {
        let step = self.next;
        self.next = step.saturating_mul(2).min(self.max);
        let half = step / 2;
        let jitter_nanos = random % u64::try_from(half.as_nanos()).unwrap_or(u64::MAX).max(1);
        half + Duration::from_nanos(jitter_nanos)
    }

    /// Starts again with the shortest wait. Called after a connection that lasted for a while.
    pub(crate) fn reset(&mut self) {
        self.next = self.min;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(20);
    const MAX: Duration = Duration::from_secs(1);

    test_support::properties! {
        fn backoff_waits_between_half_and_full_step(draws: Vec<u64>) -> bool {
            let mut backoff = Backoff::new(MIN, MAX);
            let mut step = MIN;
            draws.into_iter().all(|draw| {
                let wait = backoff.next(draw);
                let fits = wait >= step / 2 && wait <= step;
                step = (step * 2).min(MAX);
                fits
            })
        }
    }

    #[test]
    fn backoff_reset_restores_shortest_wait() {
        let mut backoff = Backoff::new(MIN, MAX);
        for _ in 0..20 {
            backoff.next(0);
        }
        assert_eq!(backoff.next(0), MAX / 2);
        backoff.reset();
        assert_eq!(backoff.next(0), MIN / 2);
    }

    #[test]
    fn backoff_is_never_zero_and_never_above_its_maximum() {
        assert_eq!(Backoff::new(Duration::ZERO, Duration::ZERO).next(0), STEP_MIN / 2);
        assert_eq!(Backoff::new(Duration::MAX, MAX).next(0), MAX / 2);
    }
}
