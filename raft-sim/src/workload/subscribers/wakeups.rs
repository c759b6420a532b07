//! Compares [`raft_rsm::StateMachine::is_ready`] with the answers themselves.
//!
//! A machine may withhold an answer from all callers, for example until a lock is free. But if a new subscriber
//! would get an answer, a waiting subscriber that has a different one must get it too. The items of a run rarely
//! show that a subscriber was not woken, because a later change usually wakes it. So each entry is checked.

use raft_rsm::raft_core::LogIndex;

use crate::event::Digest;
use crate::model::machine::AnyMachine;

pub(super) const RULE: &str = "a subscription yields \"the current answer, and then each changed answer\", \
                               so `is_ready` must notice each change after `since`, also in a restored state";

/// Follows the answer to one query through the log.
pub(super) struct Wakeups<'q> {
    /// The serialized query.
    query: &'q [u8],
    /// The latest answer that the machine has not withheld.
    answer: Option<Digest>,
    /// The last index at which a subscriber could not yet get `answer`.
    since: LogIndex,
}

impl<'q> Wakeups<'q> {
    pub(super) fn new(query: &'q [u8], initial: &dyn AnyMachine) -> Wakeups<'q> {
        Wakeups { query, answer: initial.first_item(query), since: LogIndex::ZERO }
    }

    /// Checks `machine`, which has just applied the entry at `index`.
    pub(super) fn check(
        &mut self,
        machine: &dyn AnyMachine,
        index: LogIndex,
    ) -> Result<(), String> {
        let Some(answer) = machine.first_item(self.query) else { return Ok(()) };
        if self.answer.replace(answer) != Some(answer) {
            self.since = LogIndex(index.0.saturating_sub(1));
        }
        let since = self.since;
        if machine.has_answer(self.query, since) == Some(false) {
            return Err(format!(
                "can miss an answer: the answer has changed after index {since}, but at index {index}, \
                 `is_ready` returns false for `since` = {since} ({RULE}); if the query is not meant for \
                 subscriptions, exclude it with `Requests::subscribe_if` or in `Workload::subscription`"
            ));
        }
        Ok(())
    }
}
