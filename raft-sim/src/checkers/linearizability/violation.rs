//! The report on a history that is not linearizable: the first answer that no order explains, and
//! its context.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::search::{Prefix, Search};
use super::timeline::OperationOf;
use crate::history::Instant;
use crate::model::Model;

/// A report shows only the last state changes, at most this many.
const CHANGES_SHOWN_MAX: usize = 6;
/// The greatest number of states that a report shows.
const STATES_SHOWN_MAX: usize = 4;
/// The greatest number of concurrent operations that a report shows.
const OPEN_SHOWN_MAX: usize = 16;

/// A violation of linearizability: the first answer about a key that no order of the operations explains.
/// Some order explains all earlier answers. That order may contain an operation that was still in progress at
/// the time of the unexplained answer. If the operation was answered later, the order must explain this later
/// answer too.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The key that the operations read or changed. `None`: the checker did not separate the
    /// operations by key.
    pub key: Option<String>,
    /// The operation with the unexplained answer.
    pub misfit: Shown,
    /// The number of earlier answers, all of which are explained.
    pub explained: usize,
    /// The last operations that changed the state. They are taken from one of the orders that explain the
    /// earlier answers.
    pub changes: Vec<Shown>,
    /// Up to four states, each the result of an order that explains the earlier answers. The most likely
    /// state comes first.
    pub states: Vec<Reached>,
    /// The number of further states, which are not in `states`.
    pub states_left_out: usize,
    /// The operations that were called before the unexplained answer, and had no answer by then.
    /// Each may have taken effect already, but even so no order explains the answer. If there are
    /// more than sixteen, the list contains those that were called last.
    pub open: Vec<Shown>,
    /// The number of further operations, which are not in `open`.
    pub open_left_out: usize,
    answered: Instant,
}

/// An operation, formatted for the report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shown {
    /// The number that identifies the client.
    pub client: u64,
    /// The request.
    pub input: String,
    /// The answer, if the client received one.
    pub output: Option<String>,
    /// The simulator's virtual time of the call, which the clocks of the nodes do not affect.
    pub called: Duration,
    /// The time at which the operation ended for its client. `None`: it never ended.
    pub ended: Option<Duration>,
}

/// A state that the service may have had just before the unexplained answer. Some order of the
/// operations explains all earlier answers and leads to this state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reached {
    /// The state, formatted for the report.
    pub state: String,
    /// The answer that the request would get in this state instead of the unexplained one, if the
    /// model can tell.
    pub expected: Option<String>,
}

impl Violation {
    /// Creates the report on a search that has tried all orders and found none that explains the
    /// answers.
    pub(super) fn new<M: Model + ?Sized>(
        search: &Search<'_, '_, M>,
        key: Option<String>,
    ) -> Violation {
        let Search { model, timeline, .. } = search;
        let position = search.furthest();
        let misfit = timeline.next_answer(position);
        let operation = timeline.answered[misfit as usize].operation;
        let mut prefixes: Vec<&Prefix> =
            search.prefixes.iter().filter(|prefix| prefix.position == position).collect();
        prefixes.sort_by_key(|prefix| (prefix.moves, prefix.used_count));
        let mut first_of_state: Vec<&Prefix> = Vec::new();
        for prefix in &prefixes {
            if !first_of_state.iter().any(|other| other.state == prefix.state) {
                first_of_state.push(prefix);
            }
        }
        let states = first_of_state.iter().take(STATES_SHOWN_MAX).map(|prefix| {
            let state = state_of(search, prefix);
            Reached {
                state: model.describe_state(&state),
                expected: model.expected(&state, &operation.input),
            }
        });
        let states_left_out = first_of_state.len().saturating_sub(STATES_SHOWN_MAX);
        let (open, open_left_out) = open(search, &prefixes, misfit);
        Violation {
            key,
            misfit: Shown::new(*model, operation),
            explained: position as usize,
            changes: prefixes.first().map_or_else(Vec::new, |prefix| changes(search, prefix)),
            states: states.collect(),
            states_left_out,
            open,
            open_left_out,
            answered: operation.answer().map_or(operation.called, |(at, _)| at),
        }
    }

    /// Creates the report on an answer that differs from the answer of a single copy of the state
    /// machine. `reached` is the state of that copy, and `applied` contains the operations whose
    /// commands led to this state.
    pub(crate) fn by_log<M: Model + ?Sized>(
        model: &M,
        misfit: &OperationOf<M>,
        explained: usize,
        applied: &[&OperationOf<M>],
        reached: Reached,
    ) -> Violation {
        let last = &applied[applied.len().saturating_sub(CHANGES_SHOWN_MAX)..];
        Violation {
            key: None,
            misfit: Shown::new(model, misfit),
            explained,
            changes: last.iter().map(|operation| Shown::new(model, operation)).collect(),
            states: vec![reached],
            states_left_out: 0,
            open: Vec::new(),
            open_left_out: 0,
            answered: misfit.answer().map_or(misfit.called, |(at, _)| at),
        }
    }

    /// The time of the unexplained answer.
    #[must_use]
    pub fn answered(&self) -> Instant {
        self.answered
    }
}

/// Returns the state after the operations of a prefix (the first part of a possible order of the operations).
/// Runs the operations again with their real inputs, because the search may have used equivalent inputs in
/// their place ([`Model::representatives`]).
fn state_of<M: Model + ?Sized>(search: &Search<'_, '_, M>, prefix: &Prefix) -> M::State {
    let Search { model, .. } = search;
    let moves: Vec<_> = search.moves(prefix).collect();
    let replayed = moves.into_iter().rev().try_fold(model.initial(), |state, (before, by)| {
        let operation = search.operation(before, by)?;
        model.step(&state, &operation.input, operation.answer().map(|(_, output)| output))
    });
    replayed.unwrap_or_else(|| search.state(prefix.state).clone())
}

/// Returns the last state-changing operations of a prefix (the first part of a possible order of the
/// operations).
fn changes<M: Model + ?Sized>(search: &Search<'_, '_, M>, prefix: &Prefix) -> Vec<Shown> {
    let mut after = prefix.state;
    let changes = search.moves(prefix).filter_map(|(before, by)| {
        let is_change = before.state != after;
        after = before.state;
        is_change.then(|| search.operation(before, by)).flatten()
    });
    let mut changes: Vec<_> = changes
        .take(CHANGES_SHOWN_MAX)
        .map(|operation| Shown::new(search.model, operation))
        .collect();
    changes.reverse();
    changes
}

/// Returns the operations that might have taken effect before the unexplained answer. These are the
/// operations in progress that were answered later, plus each unanswered operation that would change one of
/// the reported states. Also returns how many operations the list leaves out.
fn open<M: Model + ?Sized>(
    search: &Search<'_, '_, M>,
    prefixes: &[&Prefix],
    misfit: u32,
) -> (Vec<Shown>, usize) {
    let Search { model, timeline, .. } = search;
    let Some(prefix) = prefixes.first() else { return (Vec::new(), 0) };
    let mut answered = Vec::new();
    search.sets.difference(search.pending[prefix.position as usize], prefix.early, &mut answered);
    let answered = answered.into_iter().filter(|number| *number != misfit);
    let answered = answered.map(|number| timeline.answered[number as usize].operation);
    let mut unknown = BTreeSet::new();
    for prefix in prefixes.iter().take(STATES_SHOWN_MAX) {
        let state = search.state(prefix.state);
        unknown.extend(timeline.unknown_at(prefix.position, model.mark(state)).filter(|kind| {
            let input = &timeline.unknown[*kind as usize].input;
            model.step(state, input, None).is_some_and(|after| after != *state)
        }));
    }
    let unknown = unknown.into_iter().filter_map(|kind| search.unused(prefix, kind));
    let unknown = unknown.filter(|(called, _)| *called <= prefix.position);
    let unknown = unknown.map(|(_, operation)| operation);
    let mut open: Vec<_> = answered.chain(unknown).collect();
    open.sort_by_key(|operation| operation.called);
    let left_out = open.len().saturating_sub(OPEN_SHOWN_MAX);
    (open[left_out..].iter().map(|operation| Shown::new(*model, operation)).collect(), left_out)
}

impl Shown {
    fn new<M: Model + ?Sized>(model: &M, operation: &OperationOf<M>) -> Shown {
        let output = operation.answer().map(|(_, output)| output);
        Shown {
            client: operation.client,
            input: model.describe_input(&operation.input),
            output: output.map(|output| model.describe_output(&operation.input, output)),
            called: operation.called.time,
            ended: operation.ended.as_ref().map(|(at, _)| at.time),
        }
    }
}

impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let output = self.output.as_deref().unwrap_or("nobody knows");
        write!(f, "client {}: {} -> {output}", self.client, self.input)?;
        write!(f, "   ({:.6} s to ", self.called.as_secs_f64())?;
        match self.ended {
            Some(ended) => write!(f, "{:.6} s)", ended.as_secs_f64()),
            None => f.write_str("the end)"),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not linearizable")?;
        if let Some(key) = &self.key {
            write!(f, ", key {key}")?;
        }
        write!(f, ": no order of the operations explains the answer\n  {}\n", self.misfit)?;
        write!(f, "The {} answers before it are explained", self.explained)?;
        if !self.changes.is_empty() {
            f.write_str(", with these changes as the last ones")?;
        }
        writeln!(f, ":")?;
        for change in &self.changes {
            writeln!(f, "  {change}")?;
        }
        for reached in &self.states {
            write!(f, "  which leads to: {}", reached.state)?;
            match &reached.expected {
                Some(expected) => writeln!(f, ", where the answer were {expected}")?,
                None => writeln!(f)?,
            }
        }
        if self.states_left_out > 0 {
            writeln!(f, "  or to {} more states, in other orders", self.states_left_out)?;
        }
        if self.open.is_empty() {
            return f
                .write_str("No other operation in progress could have taken effect before it.");
        }
        f.write_str("Under way by then, and of no help, wherever they are put:")?;
        for open in &self.open {
            write!(f, "\n  {open}")?;
        }
        if self.open_left_out > 0 {
            write!(f, "\n  and {} earlier operations", self.open_left_out)?;
        }
        Ok(())
    }
}
