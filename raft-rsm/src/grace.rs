//! Decides when a condition is worth a warning, if planned steps cause it too.
//!
//! For example, a peer cannot be reached while it restarts. A warning at each restart would teach operators to
//! skip warnings. So such a condition is logged as information at first, and as a warning once it has lasted.

use std::time::Duration;

/// How long a planned step may take. Messages and the manual call this "a minute".
const GRACE_SECONDS: u8 = 60;

/// The time for which a condition has lasted. It takes two bytes, so that an idle replica stays small. Its
/// clock wraps after 256 seconds, so calls that are minutes apart may notice the end late.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Grace {
    /// The condition does not hold.
    #[default]
    Unused,
    /// The second in which the condition began.
    Since(u8),
    Over,
}

impl Grace {
    /// Notes whether the condition holds. Returns true at the first call after it has held for a minute.
    pub(crate) fn runs_out(&mut self, holds: bool, now: Duration) -> bool {
        let second = now.as_secs().to_le_bytes()[0];
        let was_over = self.is_over();
        *self = match (holds, *self) {
            (false, _) => Grace::Unused,
            (true, Grace::Unused) => Grace::Since(second),
            (true, Grace::Since(first)) if second.wrapping_sub(first) <= GRACE_SECONDS => *self,
            (true, Grace::Since(_) | Grace::Over) => Grace::Over,
        };
        self.is_over() && !was_over
    }

    pub(crate) fn is_over(self) -> bool {
        self == Grace::Over
    }
}

/// Logs an event as a warning if the condition is true, and otherwise as information.
macro_rules! warn_if {
    ($condition:expr, $($event:tt)+) => {
        match $condition {
            true => tracing::warn!($($event)+),
            false => tracing::info!($($event)+),
        }
    };
}
pub(crate) use warn_if;

#[test]
fn grace_runs_out_once_after_an_unbroken_minute() {
    let mut grace = Grace::default();
    let steps = [(true, 0), (false, 50), (true, 230), (true, 290), (true, 291), (true, 500)];
    let results = steps.map(|(holds, second)| grace.runs_out(holds, Duration::from_secs(second)));
    assert_eq!(results, [false, false, false, false, true, false]);
    assert!(grace.is_over());
}
