//! Decides in which rounds the duties run. A busy node has hundreds of rounds in a millisecond, and the
//! duties would find nothing new in most of them.
//!
//! A round skips the duties only if the timer will soon begin another round, which then runs them. So
//! the duties see each change within [`DELAY_MAX`], and no round is added for them.

use std::task::Poll;
use std::time::Duration;

use raft_core::{Role, Term};

use super::state::State;

/// For this time after a run of the duties, rounds may skip them.
const PAUSE: Duration = Duration::from_millis(1);

/// The timer must fire within this time. It is the default of `Options::batch_delay_max`, for which a
/// busy node sets its timer.
const DELAY_MAX: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct DutySchedule {
    timer_at: Option<Duration>,
    paused_until: Duration,
    /// The role and the term in the last round, and whether a member was forgetful. The duties must
    /// see each value, even if it lasts for only one round.
    seen: Option<(Role, Term, bool)>,
}

impl DutySchedule {
    /// Records a call of `Io::poll_timer` for the time `at`.
    pub(super) fn timer_polled(&mut self, at: Duration, result: Poll<()>) {
        self.timer_at = result.is_pending().then(|| self.timer_at.map_or(at, |set| set.min(at)));
    }

    /// Returns whether the duties must run in this round. They always do if `is_urgent`.
    pub(super) fn is_due(&mut self, state: &State, is_urgent: bool) -> bool {
        let node = &state.node;
        let has_forgetful = node.forgetful().next().is_some();
        let seen = (node.role(), node.term(), has_forgetful);
        let is_due = self.seen.replace(seen) != Some(seen)
            || has_forgetful
            || is_urgent
            || state.now >= self.paused_until
            || self.timer_at.is_none_or(|at| at > state.after(DELAY_MAX));
        if is_due {
            self.paused_until = state.after(PAUSE);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn duties_are_skipped_only_before_a_near_timer() {
        let (mut schedule, mut state) = (DutySchedule::default(), follower());
        assert!(schedule.is_due(&state, false) && schedule.is_due(&state, false), "no timer");
        schedule.timer_polled(state.after(3 * MS), Poll::Pending);
        assert!(schedule.is_due(&state, false), "a far timer");
        schedule.timer_polled(state.after(2 * MS), Poll::Pending);
        schedule.timer_polled(state.after(SECOND), Poll::Pending);
        assert!(!schedule.is_due(&state, false) && schedule.is_due(&state, true));
        state.now += PAUSE;
        assert!(schedule.is_due(&state, false) && !schedule.is_due(&state, false));
        state.node = leader().node;
        assert!(schedule.is_due(&state, false) && !schedule.is_due(&state, false), "a new role");
        schedule.timer_polled(state.now, Poll::Ready(()));
        assert!(schedule.is_due(&state, false), "the timer has fired");
    }
}
