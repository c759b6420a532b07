//! Limits the checks of all groups on a host. A group may also write a check after each
//! [`crate::Options::divergence_check_entries`], which costs a fixed share of its entries.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::sync::Pace;

const CHECKS_PER_SECOND_MAX: u64 = 50;

/// A check costs a sparse group about as much as four commands. So a check also pays for the requests that were refused
/// before it, and counts up to this many times. A host that is asked for more than the limit then starts 5 a second.
const WEIGHT_MAX: usize = 10;

pub(crate) struct CheckBudget {
    checks: Pace,
    /// The requests since the last granted one.
    requests: AtomicUsize,
    /// Its unit is a microsecond.
    pauses: Pace,
}

impl Default for CheckBudget {
    fn default() -> CheckBudget {
        CheckBudget {
            checks: Pace::new(Some(CHECKS_PER_SECOND_MAX)),
            requests: AtomicUsize::new(0),
            pauses: Pace::new(Some(1_000_000)),
        }
    }
}

impl CheckBudget {
    /// Returns whether a command may start a check. The checks of one second may come at once.
    pub(super) fn grant_check(&self, now: Duration) -> bool {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let is_free = self.checks.turn(0, now) < now.saturating_add(Duration::from_secs(1));
        if is_free {
            self.checks.turn(self.requests.swap(0, Ordering::Relaxed).min(WEIGHT_MAX), now);
        }
        is_free
    }

    /// Returns when the pause after a hash begins. The pauses follow each other, so all hashes of the host together
    /// cost as much as those of a single node.
    pub(super) fn reserve_pause(&self, pause: Duration, now: Duration) -> Duration {
        self.pauses.turn(pause.as_micros().try_into().unwrap_or(usize::MAX), now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_under_load_starts_few_checks_and_recovers_afterwards() {
        let budget = CheckBudget::default();
        let mut seconds = (0..).map(Duration::from_secs);
        let mut granted = |requests: u32| {
            let begin = seconds.next().unwrap();
            let times = (0..requests).map(|it| begin + Duration::from_secs(1) * it / requests);
            times.filter(|now| budget.grant_check(*now)).count()
        };
        assert_eq!([40, 40].map(&mut granted), [40, 40]);
        assert_eq!([1000; 3].map(&mut granted)[1..], [5, 5]);
        assert_eq!([20; 3].map(&mut granted)[1..], [20, 20]);
    }
}
