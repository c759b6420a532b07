//! Callers that wait for an entry that they have proposed. The entry is lost if another entry is committed at
//! its index. It is also lost if an entry of a later term is committed at an earlier index.
//!
//! Invariant: a caller gets the result at its index only if the committed entry also has the caller's term.
//! Suppose that a leader appends a command at index 7 and is deposed, and the next leader commits another
//! command there. If the index alone decided, the caller would get the response to that other command.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Entry, EntryId, LogIndex, Term};

use crate::error::{ProposeError, Uncertain};
use crate::replica::intake::KEPT_ITEMS;
use crate::replica::responder::{Form, Proposer};

struct Waiter {
    /// The entry that the caller has proposed.
    id: EntryId,
    /// When the wait times out, on the runtime's clock.
    deadline: Duration,
    respond: Proposer,
}

/// Callers that wait for entries, in the order of the indexes. Several callers may wait at one
/// index: a leader that was deposed and elected again may use an index twice.
#[derive(Default)]
pub(super) struct Waiters {
    queue: VecDeque<Waiter>,
    /// The term of the last entry that is known to be committed.
    committed_term: Term,
}

impl Waiters {
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Skips the first `count` callers, and returns the entry index and the result `Form` of each remaining
    /// one.
    pub(super) fn forms_after(&self, count: usize) -> VecDeque<(LogIndex, Form)> {
        self.queue.range(count..).map(|waiter| (waiter.id.index, waiter.respond.form())).collect()
    }

    pub(super) fn add(&mut self, id: EntryId, deadline: Duration, respond: Proposer) {
        let waiter = Waiter { id, deadline, respond };
        if self.queue.back().is_none_or(|last| last.id.index <= id.index) {
            self.queue.push_back(waiter);
        } else {
            let place = self.queue.partition_point(|other| other.id.index <= id.index);
            self.queue.insert(place, waiter);
        }
    }

    /// Moves each caller whose entry is in `committed` into the list `to`. If a different entry is committed
    /// at a caller's index, that caller gets an error. Returns whether any caller was moved.
    pub(super) fn hand_over(&mut self, committed: &[Entry], to: &mut Waiters) -> bool {
        let (Some(first), Some(last)) = (committed.first(), committed.last()) else { return false };
        let mut moved = false;
        while let Some(waiter) = self.pop_up_to(last.id.index) {
            let at = waiter.id.index.0.checked_sub(first.id.index.0);
            let entry = at.and_then(|at| usize::try_from(at).ok()).and_then(|at| committed.get(at));
            match entry {
                Some(entry) if entry.id == waiter.id => {
                    to.queue.push_back(waiter);
                    moved = true;
                }
                Some(_) => waiter.respond.fail(ProposeError::Superseded),
                // The caller waits at an index before the first entry of `committed`. Committed
                // entries arrive without gaps, so a snapshot must have replaced the entry at that
                // index.
                None => waiter.respond.fail(ProposeError::Maybe(Uncertain::SnapshotPassed)),
            }
        }
        self.committed(last.id.term);
        moved
    }

    /// Records that an entry of `term` is committed, and fails the callers that wait for an entry of an
    /// earlier term. All queued callers must be waiting for indexes after the committed one. Terms never
    /// decrease along a log, so no entry of an earlier term can be committed there (§5.3, §5.4).
    fn committed(&mut self, term: Term) {
        if term <= self.committed_term {
            return;
        }
        self.committed_term = term;
        self.fail_if(|waiter| waiter.id.term < term, &ProposeError::Superseded);
    }

    fn fail_if(&mut self, fails: impl Fn(&Waiter) -> bool, error: &ProposeError) {
        if self.queue.iter().any(&fails) {
            let (failed, left) = self.queue.drain(..).partition(fails);
            self.queue = left;
            failed.into_iter().for_each(|waiter| waiter.respond.fail(error.clone()));
        }
    }

    /// Ends the waits for entries up to `last`, which a snapshot has replaced.
    pub(super) fn passed_by_snapshot(&mut self, last: EntryId) {
        while let Some(respond) = self.take_up_to(last.index) {
            respond.fail(ProposeError::Maybe(Uncertain::SnapshotPassed));
        }
        self.committed(last.term);
    }

    /// Removes and returns the first caller that waits for an entry up to `index`.
    pub(super) fn take_up_to(&mut self, index: LogIndex) -> Option<Proposer> {
        self.pop_up_to(index).map(|waiter| waiter.respond)
    }

    fn pop_up_to(&mut self, index: LogIndex) -> Option<Waiter> {
        if self.queue.front()?.id.index > index {
            return None;
        }
        let waiter = self.queue.pop_front();
        if self.queue.is_empty() && self.queue.capacity() > 4 * KEPT_ITEMS {
            self.queue.shrink_to(KEPT_ITEMS);
        }
        waiter
    }

    /// Answers callers whose deadline has passed. Returns the earliest remaining deadline.
    pub(super) fn sweep(&mut self, now: Duration) -> Option<Duration> {
        self.fail_if(|waiter| waiter.deadline <= now, &ProposeError::Maybe(Uncertain::TimedOut));
        self.queue.iter().map(|waiter| waiter.deadline).min()
    }

    pub(super) fn shrink(&mut self) {
        self.queue.shrink_to_fit();
    }

    /// Ends all waits. The callers learn why this node cannot tell them the outcome.
    pub(super) fn give_up(&mut self, why: Uncertain) {
        for waiter in self.queue.drain(..) {
            waiter.respond.fail(ProposeError::Maybe(why));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::channel::oneshot;

    use super::*;
    use crate::replica::machine::Value;
    use crate::replica::responder::Responder;

    type Answer = oneshot::Receiver<Result<Value, ProposeError>>;

    fn id(index: u64, term: u64) -> EntryId {
        EntryId::new(Term(term), LogIndex(index))
    }

    fn entries(ids: &[(u64, u64)]) -> Vec<Entry> {
        ids.iter().map(|(index, term)| Entry::command(id(*index, *term), "x")).collect()
    }

    fn waiting(ids: &[(u64, u64)]) -> (Waiters, Vec<Answer>) {
        let mut waiters = Waiters::default();
        let answers = ids.iter().map(|(index, term)| {
            let (sender, receiver) = oneshot::channel();
            let deadline = Duration::from_secs(*index);
            waiters.add(id(*index, *term), deadline, Proposer::Command(Responder::Local(sender)));
            receiver
        });
        let answers = answers.collect();
        (waiters, answers)
    }

    fn answer(answer: &mut Answer) -> Option<ProposeError> {
        let answer = answer.now_or_never()?;
        Some(answer.expect("answered").expect_err("nothing was applied"))
    }

    #[test]
    fn waiter_moves_with_its_committed_entry() {
        let (mut waiters, mut answers) = waiting(&[(3, 1), (4, 1), (5, 1)]);
        let mut applying = Waiters::default();
        assert!(waiters.hand_over(&entries(&[(2, 1), (3, 1), (4, 1)]), &mut applying));
        assert_eq!((waiters.len(), applying.len()), (1, 2));
        assert!(applying.take_up_to(LogIndex(2)).is_none());
        assert!(applying.take_up_to(LogIndex(3)).is_some());
        assert_eq!(answer(&mut answers[2]), None);
    }

    /// A known fault of other implementations: callers wait for ever when the log is overwritten.
    #[test]
    fn waiter_fails_when_another_entry_takes_its_index() {
        let (mut waiters, mut answers) = waiting(&[(3, 1), (3, 3)]);
        let mut applying = Waiters::default();
        waiters.hand_over(&entries(&[(3, 3)]), &mut applying);
        assert_eq!(answer(&mut answers[0]), Some(ProposeError::Superseded));
        assert_eq!(answer(&mut answers[1]), None);
        assert_eq!((waiters.len(), applying.len()), (0, 1));
    }

    #[test]
    fn waiter_fails_when_a_later_term_is_committed_before_it() {
        let (mut waiters, mut answers) = waiting(&[(3, 1), (9, 1), (9, 3)]);
        let mut applying = Waiters::default();
        waiters.hand_over(&entries(&[(2, 1)]), &mut applying);
        assert_eq!(answer(&mut answers[1]), None);
        waiters.hand_over(&entries(&[(3, 2)]), &mut applying);
        assert_eq!(answer(&mut answers[0]), Some(ProposeError::Superseded));
        assert_eq!(answer(&mut answers[1]), Some(ProposeError::Superseded));
        assert_eq!(answer(&mut answers[2]), None);
    }

    #[test]
    fn waiter_is_uncertain_when_a_snapshot_passes_its_index() {
        let (mut waiters, mut answers) = waiting(&[(3, 1), (7, 1), (8, 4)]);
        waiters.passed_by_snapshot(id(5, 4));
        let maybe = ProposeError::Maybe(Uncertain::SnapshotPassed);
        assert_eq!(answer(&mut answers[0]), Some(maybe));
        assert_eq!(answer(&mut answers[1]), Some(ProposeError::Superseded));
        assert_eq!(answer(&mut answers[2]), None);
    }

    #[test]
    fn waiters_free_memory_after_a_burst() {
        let ids: Vec<(u64, u64)> = (1..=20_000).map(|index| (index, 1)).collect();
        let (mut waiters, _answers) = waiting(&ids);
        assert!(waiters.queue.capacity() >= 20_000);
        while waiters.take_up_to(LogIndex(20_000)).is_some() {}
        assert!(waiters.queue.capacity() <= 4 * KEPT_ITEMS);
    }

    #[test]
    fn waiter_is_uncertain_after_its_deadline() {
        let (mut waiters, mut answers) = waiting(&[(3, 1), (7, 1)]);
        assert_eq!(waiters.sweep(Duration::from_secs(2)), Some(Duration::from_secs(3)));
        assert_eq!(waiters.sweep(Duration::from_secs(3)), Some(Duration::from_secs(7)));
        let maybe = ProposeError::Maybe(Uncertain::TimedOut);
        assert_eq!(answer(&mut answers[0]), Some(maybe));
        assert_eq!(answer(&mut answers[1]), None);
        assert_eq!(waiters.sweep(Duration::from_secs(7)), None);
    }
}
