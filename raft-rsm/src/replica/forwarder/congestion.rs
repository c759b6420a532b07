//! Decides how long a proposal waits at a follower whose connection to the leader carries no further call.
//!
//! The leader does not see these proposals, so it cannot refuse them. If they waited until their timeout, each would
//! be sent too late for its answer, and end in doubt.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Once a proposal has waited in vain, the overload probably lasts. Further proposals then do not wait, until the
/// connection has had room for about this long.
const CALM_SECONDS: u32 = 2;

/// The numbers are small, so that an idle replica is.
#[derive(Default)]
pub(super) struct Congestion {
    /// How long the leader's latest answer took.
    answer_millis: AtomicU32,
    /// On the runtime's clock.
    refuses_until_second: AtomicU32,
}

impl Congestion {
    pub(super) fn answered(&self, took: Duration) {
        self.answer_millis
            .store(took.as_millis().try_into().unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Returns whether a proposal that has found no room may try again, when it will have the time `left`.
    pub(super) fn may_wait(&self, now: Duration, left: Duration) -> bool {
        let second = u32::try_from(now.as_secs()).unwrap_or(u32::MAX);
        let answer_time = Duration::from_millis(self.answer_millis.load(Ordering::Relaxed).into());
        let may_wait = left > answer_time * 5 / 4
            && self.refuses_until_second.load(Ordering::Relaxed) <= second;
        if !may_wait {
            self.refuses_until_second.store(second.saturating_add(CALM_SECONDS), Ordering::Relaxed);
        }
        may_wait
    }
}

#[test]
fn proposals_wait_until_one_has_no_time_for_its_answer() {
    let congestion = Congestion::default();
    congestion.answered(Duration::from_secs(2));
    let waits = [(0, 10), (7, 3), (8, 2), (9, 10), (10, 10), (12, 10)].map(|(now, left)| {
        congestion.may_wait(Duration::from_secs(now), Duration::from_secs(left))
    });
    assert_eq!(waits, [true, true, false, false, false, true]);
}
