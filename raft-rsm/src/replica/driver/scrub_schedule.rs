//! Decides when the applier calls [`crate::Database::scrub`]. The call sends no message, so a group on a host sleeps
//! on meanwhile.

use std::sync::Arc;
use std::time::Duration;

use crate::sync::Pace;

/// The first call waits, so that it does not delay the start.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct ScrubSchedule {
    /// When the next call is due. `None` during a call, and if the database has nothing to check.
    at: Option<Duration>,
    /// Limits the calls of all replicas of a host together. It counts a call as one byte.
    pace: Option<Arc<Pace>>,
    /// Whether `at` is a turn from `pace`. A turn is taken only when the call is due, because a turn far in the
    /// future would delay all other replicas until then.
    has_turn: bool,
}

impl ScrubSchedule {
    pub(super) fn new(pace: Option<Arc<Pace>>, now: Duration) -> ScrubSchedule {
        ScrubSchedule { at: Some(now.saturating_add(FIRST_PAUSE)), pace, has_turn: false }
    }

    /// Returns whether the applier must get a `Work::Scrub` now.
    pub(super) fn take_due(&mut self, now: Duration) -> bool {
        if self.next_deadline() <= now && !self.has_turn {
            self.at = Some(self.pace.as_ref().map_or(now, |pace| pace.turn(1, now)));
            self.has_turn = true;
        }
        self.at.take_if(|at| *at <= now).is_some()
    }

    pub(super) fn scrubbed(&mut self, pause: Option<Duration>, now: Duration) {
        self.at = pause.map(|pause| now.saturating_add(pause.max(PAUSE_MIN)));
        self.has_turn = false;
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.at.unwrap_or(Duration::MAX)
    }
}

#[test]
fn replicas_of_a_host_take_turns() {
    let second = Duration::from_secs(1);
    let pace = Some(Arc::new(Pace::new(Some(1))));
    let [mut first, mut other] = [(); 2].map(|()| ScrubSchedule::new(pace.clone(), Duration::ZERO));
    assert!(first.take_due(second) && !first.take_due(second));
    first.scrubbed(Some(100 * second), second);
    assert!(!other.take_due(second) && other.take_due(2 * second));
    other.scrubbed(None, 2 * second);
    assert_eq!([first.next_deadline(), other.next_deadline()], [101 * second, Duration::MAX]);
}
