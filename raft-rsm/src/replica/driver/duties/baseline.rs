//! Stores the [`Baseline`], with which the next start compares its program: see `program_check.rs`.
//!
//! Invariant: a program replaces the baseline only after it has applied the whole log with the right results.
//! Otherwise a wrong program could lock the previous one out.

use raft_core::LogIndex;

use crate::program::has_entries;
use crate::replica::driver::Stored;
use crate::replica::driver::state::{Action, State};
use crate::storage::baseline::Baseline;

/// The baseline of this program until it is stored, with the end of the log at the start.
pub(super) struct NextBaseline(Option<Box<(Baseline, LogIndex)>>);

impl NextBaseline {
    pub(super) fn new(stored: &Stored, state: &State) -> NextBaseline {
        let last = state.node.last().index;
        NextBaseline(stored.check.as_ref().map(|it| Box::new((it.baseline.clone(), last))))
    }

    pub(super) fn is_due(&self, state: &State) -> bool {
        // A leader may have replaced the end of the log.
        let has_applied = |last: LogIndex| state.applied >= last.min(state.node.last().index);
        self.0.as_ref().is_some_and(|it| has_applied(it.1))
            && has_entries(state.applied)
            && !state.is_outvoted
    }

    pub(super) fn run(&mut self, state: &mut State) {
        if self.is_due(state) {
            state.actions.extend(self.0.take().map(|it| Action::SaveBaseline(Box::new(it.0))));
        }
    }
}
