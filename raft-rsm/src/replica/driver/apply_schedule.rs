//! Decides when the applier starts, and whether it runs in the driver's task. A follower collects entries for
//! up to `Options::batch_delay_max`, so that one thread switch serves all of them.

use std::mem;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use raft_core::{LogIndex, Role};

use super::callers::Callers;
use super::commit_schedule::CommitSchedule;
use super::state::State;
use crate::replica::applier::{Answer, Applier, Progress, Query, Queue, Work};

/// While the applier works, the driver takes its answers at least this often. Otherwise the answers to quick
/// commands would wait for a slow command later in the same batch.
const ANSWERS_EACH: Duration = Duration::from_millis(5);

/// While a database answers queries, the driver checks at this interval whether their callers still wait.
const CALLERS_EACH: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct ApplySchedule {
    pub(super) queue: Arc<Queue>,
    /// Whether entries were queued since the applier was last started.
    has_entries: bool,
    /// Whether the applier must start at once. All work is urgent, except for entries that have no waiting
    /// caller.
    is_urgent: bool,
    /// When a follower starts the applier for the queued entries.
    start_at: Duration,
    /// Whether the applier may still be running or have answers. While this is false, the driver need not lock
    /// the applier's queue to look for answers.
    is_started: bool,
    /// The answers that the driver must send. It is empty between two visits.
    pub(super) answers: Vec<Answer>,
    /// Whether the applier has run, and so may have allocated lists, since the last
    /// [`ApplySchedule::free_lists`].
    has_lists: bool,
    /// The index that the log on disk must reach before a paused applier continues.
    pub(super) resume_at: Option<LogIndex>,
    /// Set if the machine has a [`crate::Database`].
    pub(super) commits: Option<Box<CommitSchedule>>,
}

impl ApplySchedule {
    pub(super) fn push(&mut self, work: Work) {
        let can_wait = matches!(&work, Work::Apply(_, callers) if callers.is_empty());
        self.has_entries |= can_wait;
        self.is_urgent |= !can_wait;
        self.queue.push(work);
    }

    pub(super) fn push_queries(&mut self, queries: Vec<Query>) {
        if !queries.is_empty() {
            self.is_urgent = true;
            self.queue.push_queries(queries);
        }
    }

    /// Tells the applier up to which index the log is committed and on disk. Resumes a paused applier, and
    /// queues a database commit and a scrub if they are due.
    #[inline]
    pub(super) fn follow_disk(&mut self, state: &State) {
        // Only committed entries count, because a new leader may still replace an entry that is durable but not
        // committed.
        let durable = || state.node.durable().min(state.node.commit());
        if self.resume_at.take_if(|index| *index <= durable()).is_some() {
            self.queue.resume(durable());
            self.is_urgent = true;
        }
        let Some(commits) = &mut self.commits else { return };
        // If the state proves wrong, the database must still be as the previous program has left it.
        if state.checks_replay() {
            return;
        }
        self.queue.set_durable(durable());
        let scrubs = commits.scrubs.take_due(state.now);
        if commits.take_due(state, self.queue.awaits_commit()) {
            self.push(Work::Commit);
        }
        if scrubs {
            self.push(Work::Scrub);
        }
    }

    /// Whether a database commit waits until the log on disk has caught up with the applier.
    pub(super) fn waits_for_disk(&self, state: &State) -> bool {
        self.commits.as_ref().is_some_and(|it| it.waits_for_disk(state, self.queue.awaits_commit()))
    }

    /// Returns the applier if it must start now. The second value is the time until which the applier may run
    /// in the driver's task, or `None` if it must start outside that task.
    pub(super) fn take_due(&mut self, state: &State) -> Option<(Box<Applier>, Option<Duration>)> {
        let can_wait =
            state.node.role() == Role::Follower && state.now < self.start_at && !state.is_behind();
        let is_urgent = mem::take(&mut self.is_urgent);
        let has_due_entries = self.has_entries && !can_wait;
        if !is_urgent && !has_due_entries {
            return None;
        }
        self.has_entries = false;
        self.start_at = state.after(state.options.batch_delay_max);
        let (applier, items) = self.queue.take_idle()?;
        self.is_started = true;
        let inline_max = state.options.apply_inline_max;
        let is_short = items.is_some_and(|items| applier.expects(items) < inline_max);
        Some((applier, is_short.then(|| state.after(inline_max.saturating_mul(2)))))
    }

    /// Cancels the database's running queries whose callers have stopped waiting or timed out.
    #[inline]
    pub(super) fn abandon_queries(&mut self, state: &State, callers: &Callers) {
        if let Some(commits) = self.commits.as_mut().filter(|it| it.callers_at <= state.now) {
            commits.callers_at = state.after(CALLERS_EACH);
            self.queue.abandon_queries(|id| callers.queries.is_awaited(id));
        }
    }

    /// Moves the applier's answers to [`ApplySchedule::answers`], and arranges for the applier's next report
    /// to wake the driver. Returns whether any reports are already queued.
    pub(super) fn take_answers(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.is_started {
            return false;
        }
        let Progress { is_idle, has_reports } = self.queue.take_answers(cx, &mut self.answers);
        self.is_started = !is_idle;
        self.has_lists = true;
        has_reports
    }

    pub(super) fn free_lists(&mut self) {
        if mem::take(&mut self.has_lists) {
            self.answers = Vec::new();
            self.queue.free_empty_lists();
        }
    }

    pub(super) fn next_deadline(&self, state: &State, callers: &Callers) -> Duration {
        let mut start_at = if self.has_entries { self.start_at } else { Duration::MAX };
        if let Some(commits) = self.commits.as_ref().filter(|_| !state.checks_replay()) {
            start_at = start_at.min(commits.next_deadline(state, self.queue.awaits_commit()));
            start_at = start_at.min(commits.scrubs.next_deadline());
            if self.is_started {
                start_at = start_at.min(commits.callers_at);
            }
        }
        if self.is_started && callers.wait_for_applier() && !self.queue.is_idle() {
            return start_at.min(state.after(ANSWERS_EACH));
        }
        start_at
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Applies, Entries};

    use super::*;
    use crate::replica::driver::fixtures::*;
    use crate::replica::responder::Form;

    #[test]
    fn follower_delays_only_entries_without_callers() {
        let mut schedule = ApplySchedule::default();
        let state = follower();
        let callers = Callers::default();
        let entries = || Applies {
            entries: Entries::new(),
            configuration: state.node.configuration().clone(),
        };
        let mut deadline_after = |work| {
            schedule.push(work);
            schedule.take_due(&state);
            schedule.next_deadline(&state, &callers)
        };
        assert_eq!(deadline_after(Work::Apply(entries(), [].into())), Duration::MAX);
        assert_eq!(
            deadline_after(Work::Apply(entries(), [].into())),
            state.options.batch_delay_max
        );
        assert_eq!(
            deadline_after(Work::Apply(entries(), [(LogIndex(1), Form::Value)].into())),
            Duration::MAX
        );
    }
}
