//! Decides when a machine with a [`crate::Database`] commits. In this file, a *commit* is always a database
//! commit, and not the commit of an entry in Raft.
//!
//! A commit includes all applied entries, and may happen only when the log on disk has all these entries. But
//! a leader applies entries before they are on its own disk (*early apply*). Under steady load, the disk may
//! therefore always be behind the applier, and no commit would ever be allowed. So if a commit is overdue,
//! the leader suspends early apply until its disk has caught up.

use std::time::Duration;

use raft_core::LogIndex;

use super::scrub_schedule::ScrubSchedule;
use super::state::State;

/// The shortest time between two commits, unless a query waits for one. A commit writes whole pages, so a
/// commit after each command would take most of the disk's bandwidth.
const PAUSE: Duration = Duration::from_millis(5);
/// How long a durable entry may wait for a commit before the leader stops applying early.
const LAG_MAX: Duration = Duration::from_millis(100);
/// While the log on disk lags behind the applier, the driver queues a `Work::Commit` at this interval. The
/// applier cannot commit yet, but it then checks whether a query has waited too long.
const CHECK_EACH: Duration = Duration::from_millis(100);
/// The pause after a commit has failed because the disk was full.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// All times are on the runtime's clock.
#[derive(Default)]
pub(super) struct CommitSchedule {
    /// The last entry that is covered by the commits queued so far.
    covered: LogIndex,
    /// When the applier first got an entry after `covered`. `None` if it has no such entry.
    uncovered_since: Option<Duration>,
    /// When the latest commit was queued.
    queued_at: Duration,
    /// Whether the latest commit failed because the disk was full.
    pub(super) is_full: bool,
    /// When the driver next looks for running queries whose callers have stopped waiting.
    pub(super) callers_at: Duration,
    pub(super) scrubs: ScrubSchedule,
}

impl CommitSchedule {
    /// Returns whether the applier must get a `Work::Commit` now. `is_awaited` tells whether the applier has
    /// work that waits for a commit.
    pub(super) fn take_due(&mut self, state: &State, is_awaited: bool) -> bool {
        if state.queued > self.covered {
            self.uncovered_since.get_or_insert(state.now);
        }
        if state.now < self.next_deadline(state, is_awaited) {
            return false;
        }
        self.queued_at = state.now;
        if !state.is_ahead_of_disk() {
            self.covered = state.queued;
            self.uncovered_since = None;
        }
        true
    }

    pub(super) fn next_deadline(&self, state: &State, is_awaited: bool) -> Duration {
        let pause = match self.uncovered_since {
            _ if self.is_full => FULL_PAUSE,
            None => return Duration::MAX,
            Some(_) if state.is_ahead_of_disk() => CHECK_EACH,
            Some(_) if is_awaited => Duration::ZERO,
            Some(_) => PAUSE,
        };
        self.queued_at.saturating_add(pause)
    }

    /// Whether a leader must not apply further entries before they are on its disk.
    pub(super) fn waits_for_disk(&self, state: &State, is_awaited: bool) -> bool {
        let is_late = |since: Duration| since.saturating_add(LAG_MAX) <= state.now;
        is_awaited
            || (self.covered < state.node.durable() && self.uncovered_since.is_some_and(is_late))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn commits_are_spaced_unless_a_query_waits() {
        let mut schedule = CommitSchedule::default();
        let mut state = leader();
        state.queued = state.node.durable();
        state.now += PAUSE;
        assert!(schedule.take_due(&state, false));
        assert_eq!(schedule.next_deadline(&state, true), Duration::MAX);
        schedule.covered = LogIndex::ZERO;
        assert!(!schedule.take_due(&state, false));
        assert_eq!(schedule.next_deadline(&state, false), state.after(PAUSE));
        assert!(schedule.take_due(&state, true));
    }

    #[test]
    fn leader_waits_for_its_disk_only_if_that_allows_a_commit() {
        let mut schedule = CommitSchedule::default();
        let mut state = leader();
        state.queued = state.node.durable().next();
        schedule.take_due(&state, false);
        assert!(!schedule.waits_for_disk(&state, false) && schedule.waits_for_disk(&state, true));
        state.now += LAG_MAX;
        assert!(schedule.waits_for_disk(&state, false));
        schedule.covered = state.node.durable();
        assert!(!schedule.waits_for_disk(&state, false), "the disk is stuck");
    }
}
