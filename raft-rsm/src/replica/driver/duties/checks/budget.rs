//! Limits the checks of all groups on a host. A group may also write a check after each
//! [`crate::Options::divergence_check_entries`], which costs a fixed share of its entries.

use std::time::Duration;

use crate::sync::Pace;

const CHECKS_PER_SECOND_MAX: u64 = 50;

pub(crate) struct CheckBudget {
    checks: Pace,
    /// Its unit is a microsecond.
    pauses: Pace,
}

impl Default for CheckBudget {
    fn default() -> CheckBudget {
        CheckBudget {
            checks: Pace::new(Some(CHECKS_PER_SECOND_MAX)),
            pauses: Pace::new(Some(1_000_000)),
        }
    }
}

impl CheckBudget {
    /// Returns whether a command may start a check. The checks of one second may come at once.
    pub(super) fn grant_check(&self, now: Duration) -> bool {
        let is_free = self.checks.turn(0, now) < now.saturating_add(Duration::from_secs(1));
        if is_free {
            self.checks.turn(1, now);
        }
        is_free
    }

    /// Returns when the pause after a hash begins. The pauses follow each other, so all hashes of the host together
    /// cost as much as those of a single node.
    pub(super) fn reserve_pause(&self, pause: Duration, now: Duration) -> Duration {
        self.pauses.turn(pause.as_micros().try_into().unwrap_or(usize::MAX), now)
    }
}
