//! Explains a history by the order in which the state machines applied the commands.
//!
//! The simulator knows the order of the commands in the log, including those of unknown outcome. If
//! this order, with the reads inserted, explains all answers, the history is linearizable. No
//! search is needed then, even with many unknown operations.
//!
//! [`find`] guesses such an order, and [`is_linearization`] verifies it. A wrong guess only costs
//! time, because a search follows. The correctness depends on [`is_linearization`] alone.

use std::collections::{BTreeMap, VecDeque};

use raft_rsm::raft_core::LogIndex;

use super::FixedHashMap;
use super::timeline::OperationOf;
use crate::event::{Digest, Event};
use crate::history::Instant;
use crate::model::Model;

/// The commands of a run in the order of the log, each recorded when the first node applies it. A
/// recorded command takes 16 bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Applications {
    applications: Vec<Application>,
    /// The greatest index that a node has applied.
    last: LogIndex,
    /// How many times an operation has been called or has ended so far. A history numbers its events in the
    /// same way: see [`Instant::sequence`].
    sequence: u64,
}

/// A command, recorded when the first node applied it.
#[derive(Copy, Clone, Debug)]
struct Application {
    command: Digest,
    /// The number of calls and ends of operations before the command was applied.
    sequence: u64,
}

impl Applications {
    /// Records the applied commands, and counts the calls and ends of operations.
    pub(crate) fn observe(&mut self, event: &Event) {
        match event {
            Event::OperationBegan { .. } | Event::OperationEnded { .. } => self.sequence += 1,
            Event::Applied { id, command, .. } if id.index > self.last => {
                self.last = id.index;
                let application = Application { command: *command, sequence: self.sequence };
                self.applications.push(application);
            }
            _ => {}
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.applications.len()
    }

    /// Whether no command was applied.
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        self.applications.is_empty()
    }
}

/// Whether `order`, a list of indexes into `operations`, explains all answers. If it does, the
/// operations are linearizable by definition, wherever the order comes from. `operations` must not
/// contain failed operations.
pub(super) fn is_linearization<M: Model + ?Sized>(
    model: &M,
    operations: &[&OperationOf<M>],
    order: &[usize],
) -> bool {
    let mut is_placed = vec![false; operations.len()];
    let mut latest_call: Option<Instant> = None;
    let mut state = model.initial();
    for &place in order {
        let operation = operations[place];
        let answer = operation.answer();
        // Each operation takes effect only once.
        if std::mem::replace(&mut is_placed[place], true) {
            return false;
        }
        // If an operation was called after another operation was answered, it must come later in
        // the order.
        if answer.is_some_and(|(at, _)| latest_call.is_some_and(|call| at < call)) {
            return false;
        }
        latest_call = latest_call.max(Some(operation.called));
        // The recorded answer must be right at this point.
        let output = answer.map(|(_, output)| output);
        let Some(after) = model.step(&state, &operation.input, output) else { return false };
        state = after;
    }
    // Each answered operation must be in the order.
    operations
        .iter()
        .zip(is_placed)
        .all(|(operation, is_placed)| is_placed || operation.answer().is_none())
}

/// Guesses an order of `operations` that explains all answers: the commands in the order of the log, with
/// each read inserted at a point where its answer is right. `operations` must be sorted by call time. Returns
/// `None` if there is no such point for a read.
pub(super) fn find<M: Model + ?Sized>(
    model: &M,
    operations: &[&OperationOf<M>],
    applications: &Applications,
) -> Option<Vec<usize>> {
    Commands::find(model, operations, applications).with_reads(model, operations)
}

/// The applied commands, each matched with the client operation that sent it.
struct Commands<S> {
    /// The indexes of the operations, in the order of the log.
    order: Vec<usize>,
    /// The state before each command, and the final state.
    states: Vec<S>,
}

impl<S> Commands<S> {
    /// Finds the operation of each applied command. The candidates for an applied command are the
    /// operations that have this command and were called before it was applied. Among the
    /// candidates whose recorded answer is right in the current state, `find` takes the one that
    /// was answered first. If no candidate has such an answer, `find` takes a candidate of unknown
    /// outcome.
    ///
    /// A *matching* assigns a different candidate to each applied command. That candidate must have an
    /// unknown outcome, or an answer that is right for the command. A matching is *complete* if it uses every
    /// answered operation. If a complete matching exists, the one that `find` builds is complete too.
    ///
    /// For the proof, take a complete matching, and look at the first command where it differs from `find`.
    /// Suppose that `find` takes operation A there, and the matching takes B. Both were called before this
    /// command was applied, so both are also candidates for any later, equal command.
    ///
    /// If A was answered, the matching assigns A to a later command. B can take that command instead, because
    /// B either has an unknown outcome, or got the same answer as A at a later time. So A and B can swap.
    ///
    /// If A has an unknown outcome, so has B, because `find` would otherwise have taken an answered
    /// operation. So A and B can swap here too. If the matching does not use A, then A simply replaces B.
    ///
    /// In both cases, the matching stays complete, and agrees with `find` on one more command.
    fn find<M: Model<State = S> + ?Sized>(
        model: &M,
        operations: &[&OperationOf<M>],
        applications: &Applications,
    ) -> Commands<S> {
        let mut alike: FixedHashMap<Digest, Alike> = FixedHashMap::default();
        let mut calls = operations.iter().enumerate().peekable();
        let mut state = model.initial();
        let mut commands = Commands { order: Vec::new(), states: Vec::new() };
        for Application { command, sequence } in &applications.applications {
            let is_called = |call: &(usize, &&OperationOf<M>)| call.1.called.sequence < *sequence;
            while let Some((place, operation)) = calls.next_if(is_called) {
                if let Some(command) = model.command_digest(&operation.input) {
                    alike.entry(command).or_default().add(place, operation.answer());
                }
            }
            // A command without a matching operation is left out: it belongs to another partition
            // of the history, such as another key, or no client recorded it.
            if let Some(alike) = alike.get_mut(command)
                && let Some((place, after)) = alike.take(model, operations, &state)
            {
                commands.order.push(place);
                commands.states.push(std::mem::replace(&mut state, after));
            }
        }
        commands.states.push(state);
        commands
    }

    /// Inserts all reads into the order. Each read goes to the first point that meets two
    /// conditions: its answer is right there, and all operations that were answered before its call
    /// come earlier. Returns `None` if there is no such point for a read.
    ///
    /// The first such point is always the best one. A read changes no state, so inserting it later has only
    /// one effect: the operations that were called after the read's answer must come later too. So if there
    /// is any way to insert all reads, this method finds one.
    fn with_reads<M: Model<State = S> + ?Sized>(
        &self,
        model: &M,
        operations: &[&OperationOf<M>],
    ) -> Option<Vec<usize>> {
        // For each answer: the number of commands that must come before any operation that is
        // called after this answer.
        let mut answers: BTreeMap<Instant, usize> = BTreeMap::new();
        for (place, before) in self.order.iter().zip(1..) {
            answers.extend(operations[*place].answer().map(|(at, _)| (at, before)));
        }
        let mut reads = vec![Vec::new(); self.states.len()];
        let mut before = 0;
        // `operations` is sorted by the time of the calls. So reads at the same point are in the
        // order of their calls.
        for (place, operation) in operations.iter().enumerate() {
            let Some((at, output)) = operation.answer() else { continue };
            if model.command_digest(&operation.input).is_some() {
                continue;
            }
            while let Some(first) = answers.first_entry()
                && *first.key() < operation.called
            {
                before = before.max(first.remove());
            }
            let is_right = |state| model.step(state, &operation.input, Some(output)).is_some();
            let read_at = before + self.states[before..].iter().position(is_right)?;
            answers.insert(at, read_at);
            reads[read_at].push(place);
        }
        let mut order = reads.remove(0);
        for (command, reads) in self.order.iter().zip(reads) {
            order.push(*command);
            order.extend(reads);
        }
        Some(order)
    }
}

/// Operations that all have the same command. They were called, but `Commands::find` has not
/// assigned them to an applied command yet.
#[derive(Default)]
struct Alike {
    /// The answered operations by the time of their answers.
    answered: BTreeMap<Instant, usize>,
    /// The unknown operations in the order of their calls.
    unknown: VecDeque<usize>,
}

impl Alike {
    fn add<O>(&mut self, place: usize, answer: Option<(Instant, &O)>) {
        match answer {
            Some((at, _)) => _ = self.answered.insert(at, place),
            None => self.unknown.push_back(place),
        }
    }

    /// Removes an operation whose recorded answer is right in `state`, or else an operation of
    /// unknown outcome. Returns the operation and the state after it.
    fn take<M: Model + ?Sized>(
        &mut self,
        model: &M,
        operations: &[&OperationOf<M>],
        state: &M::State,
    ) -> Option<(usize, M::State)> {
        let fitting = self.answered.iter().find_map(|(at, place)| {
            let output = operations[*place].answer().map(|(_, output)| output);
            let after = model.step(state, &operations[*place].input, output)?;
            Some((*at, *place, after))
        });
        if let Some((at, place, after)) = fitting {
            self.answered.remove(&at);
            return Some((place, after));
        }
        let place = self.unknown.pop_front()?;
        let after = model.step(state, &operations[place].input, None)?;
        Some((place, after))
    }
}
