//! The [`History`] contains all operations of a run's clients, with their times and answers. The
//! linearizability checker judges it.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// The id of an operation within one history.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(usize);

impl OperationId {
    /// Returns the operation's index in [`History::operations`].
    #[must_use]
    pub fn index(self) -> usize {
        self.0
    }
}

/// A point in a run. Events at the same virtual time still have an order, and that order matters: a
/// client that begins after another client got its answer can know that answer.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant {
    /// How many starts and ends of operations were recorded before this point.
    pub sequence: u64,
    /// The virtual time, for reports.
    pub time: Duration,
}

/// How an operation ended for its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended<O> {
    /// The service answered.
    Answered(O),
    /// The outcome is unknown. The operation took effect at some time after its call, or it will
    /// still take effect, or it never will.
    Maybe,
    /// The operation did not take effect, and never will.
    Failed,
}

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Operation<I, O> {
    /// The number that identifies the client.
    pub client: u64,
    /// The request.
    pub input: I,
    /// The time of the call.
    pub called: Instant,
    /// The time at which the operation ended, and its outcome. An operation that has not ended is
    /// treated like [`Ended::Maybe`].
    pub ended: Option<(Instant, Ended<O>)>,
}

impl<I, O> Operation<I, O> {
    /// Returns the answer and its time, if the operation was answered.
    #[must_use]
    pub fn answer(&self) -> Option<(Instant, &O)> {
        match &self.ended {
            Some((at, Ended::Answered(output))) => Some((*at, output)),
            Some((_, Ended::Maybe | Ended::Failed)) | None => None,
        }
    }

    /// Returns whether the operation definitely never takes effect.
    #[must_use]
    pub(crate) fn is_failed(&self) -> bool {
        match &self.ended {
            Some((_, Ended::Failed)) => true,
            Some((_, Ended::Answered(_) | Ended::Maybe)) | None => false,
        }
    }

    /// Returns true if it is not known whether the operation takes effect.
    #[must_use]
    pub(crate) fn is_unknown(&self) -> bool {
        !self.is_failed() && self.answer().is_none()
    }
}

/// The number of operations in a history, by outcome.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    /// Operations with an answer.
    pub answered: usize,
    /// Operations that ended with an unknown outcome.
    pub maybe: usize,
    /// Operations that definitely had no effect.
    pub failed: usize,
    /// Operations that have not ended.
    pub open: usize,
}

/// All operations of a run's clients, in the order of their calls. Each operation takes some
/// hundred bytes of memory.
#[derive(Clone)]
pub struct History<I, O> {
    operations: Vec<Operation<I, O>>,
    events: u64,
    /// The operations whose answers can show any earlier state.
    stale: BTreeSet<OperationId>,
}

impl<I, O> History<I, O> {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> History<I, O> {
        History { operations: Vec::new(), events: 0, stale: BTreeSet::new() }
    }

    /// Records that a client starts an operation at the virtual time `now`. Call it before the
    /// client sends anything.
    pub fn begin(&mut self, client: u64, input: I, now: Duration) -> OperationId {
        let called = self.instant(now);
        self.operations.push(Operation { client, input, called, ended: None });
        OperationId(self.operations.len() - 1)
    }

    /// Records how an operation ended. Call it after the client has received the whole answer.
    ///
    /// # Panics
    /// Panics if the operation has already ended, or belongs to another history.
    pub fn end(&mut self, id: OperationId, ended: Ended<O>, now: Duration) {
        let at = self.instant(now);
        let operation = &mut self.operations[id.0];
        assert!(operation.ended.is_none(), "an operation ends once");
        operation.ended = Some((at, ended));
    }

    /// Allows the answer of this operation to be stale: it can show any state that the service had
    /// before the answer.
    pub(crate) fn may_be_stale(&mut self, id: OperationId) {
        self.stale.insert(id);
    }

    /// Prepares a linearizability check that lets stale answers show any earlier state. Returns a copy of the
    /// history in which each operation that is allowed a stale answer begins at the start of the run.
    #[must_use]
    pub(crate) fn with_stale_calls_first(&self) -> History<I, O>
    where
        I: Clone,
        O: Clone,
    {
        let start = Instant { sequence: 0, time: Duration::ZERO };
        let mut history = self.clone();
        for id in &self.stale {
            history.operations[id.0].called = start;
        }
        // The sort is stable, so the other operations stay in the order of their calls.
        history.operations.sort_by_key(|operation| operation.called);
        history.stale.clear();
        history
    }

    /// Returns the operations, in the order of their calls.
    #[must_use]
    pub fn operations(&self) -> &[Operation<I, O>] {
        &self.operations
    }

    /// Returns the number of operations.
    #[must_use]
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns how many starts and ends of operations were recorded.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.events
    }

    /// Returns whether the history contains no operation.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Returns the number of operations for each outcome.
    #[must_use]
    pub fn outcomes(&self) -> Outcomes {
        let mut outcomes = Outcomes::default();
        for operation in &self.operations {
            let count = match &operation.ended {
                Some((_, Ended::Answered(_))) => &mut outcomes.answered,
                Some((_, Ended::Maybe)) => &mut outcomes.maybe,
                Some((_, Ended::Failed)) => &mut outcomes.failed,
                None => &mut outcomes.open,
            };
            *count += 1;
        }
        outcomes
    }

    fn instant(&mut self, time: Duration) -> Instant {
        let sequence = self.events;
        self.events += 1;
        Instant { sequence, time }
    }
}

impl<I, O> Default for History<I, O> {
    fn default() -> History<I, O> {
        History::new()
    }
}

impl<I, O> fmt::Debug for History<I, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("History")
            .field("operations", &self.len())
            .field("outcomes", &self.outcomes())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_orders_events_at_the_same_time() {
        let mut history = History::new();
        let first = history.begin(1, "a", Duration::ZERO);
        history.end(first, Ended::Answered(()), Duration::ZERO);
        history.begin(2, "b", Duration::ZERO);
        let [first, second] = history.operations() else { panic!("expected two operations") };
        let (ended, &()) = first.answer().unwrap();
        assert!(first.called < ended && ended < second.called);
    }

    #[test]
    fn history_counts_outcomes_by_kind() {
        let mut history = History::new();
        for ended in [Ended::Answered(1), Ended::Maybe, Ended::Maybe, Ended::Failed] {
            let id = history.begin(0, (), Duration::ZERO);
            history.end(id, ended, Duration::ZERO);
        }
        history.begin(0, (), Duration::ZERO);
        let expected = Outcomes { answered: 1, maybe: 2, failed: 1, open: 1 };
        assert_eq!(history.outcomes(), expected);
        let unknown = history.operations().iter().filter(|operation| operation.is_unknown());
        assert_eq!(unknown.count(), 3);
    }

    #[test]
    #[should_panic(expected = "ends once")]
    fn history_panics_when_operation_ends_twice() {
        let mut history = History::new();
        let id = history.begin(0, (), Duration::ZERO);
        history.end(id, Ended::Answered(()), Duration::ZERO);
        history.end(id, Ended::Maybe, Duration::ZERO);
    }
}
