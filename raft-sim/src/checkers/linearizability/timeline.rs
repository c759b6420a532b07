//! Sorts and groups the operations of one partition for the search. A partition contains the
//! operations on one key, or all operations if some have no key.

use std::collections::BTreeMap;
use std::ops::Range;

use super::FixedHashMap;
use crate::history::Operation;
use crate::model::Model;

pub(super) type OperationOf<M> = Operation<<M as Model>::Input, <M as Model>::Output>;

/// The operations of one partition. The search goes through the answers in chronological order. A *position*
/// is an index in this order. Position 2, for example, is the time when the first two answers have reached
/// their clients and the third has not.
pub(super) struct Timeline<'h, M: Model + ?Sized> {
    /// The answered operations in the order of their calls. All other lists and the search refer to
    /// them by their indexes here.
    pub(super) answered: Vec<Answered<'h, M>>,
    /// For each position, the operation that is answered next, as an index into `answered`.
    pub(super) answers: Vec<u32>,
    /// For each position, the operations that were called since the previous position, as indexes
    /// into `answered`.
    pub(super) called: Vec<Range<u32>>,
    /// The operations of unknown outcome. Equal operations form a group, which is called a kind. The kinds
    /// are sorted by the time of their first call.
    pub(super) unknown: Vec<Unknown<'h, M>>,
    /// For each [`Model::mark`] (a number that distinguishes states): the kinds of unknown operations that
    /// can change only states with this mark, as indexes into `unknown`.
    marked: BTreeMap<u64, Vec<u32>>,
    /// The kinds of unknown operations that may change any state, as indexes into `unknown`.
    unmarked: Vec<u32>,
}

/// An answered operation.
pub(super) struct Answered<'h, M: Model + ?Sized> {
    pub(super) operation: &'h OperationOf<M>,
    pub(super) output: &'h M::Output,
    /// Whether an operation with this answer can change a state.
    pub(super) may_change: bool,
}

/// A group of operations of unknown outcome that have the same effect.
///
/// They are interchangeable except for the times of their calls. So the search can assume that they
/// take effect in the order of their calls, and only has to find how many of them took effect.
pub(super) struct Unknown<'h, M: Model + ?Sized> {
    /// The input that the search uses for all these operations: see [`Model::representatives`].
    pub(super) input: M::Input,
    /// The operations in the order of their calls, each with the first position (see [`Timeline`])
    /// at which it can take effect.
    pub(super) calls: Vec<(u32, &'h OperationOf<M>)>,
}

impl<'h, M: Model + ?Sized> Timeline<'h, M> {
    /// Creates a timeline of `operations`, which must be sorted by call.
    pub(super) fn new(model: &M, operations: &[&'h OperationOf<M>]) -> Timeline<'h, M> {
        let mut answered = Vec::new();
        let mut returns = Vec::new();
        for operation in operations {
            if let Some((at, output)) = operation.answer() {
                returns.push((at.sequence, number(answered.len())));
                let may_change = model.may_change(&operation.input, Some(output));
                answered.push(Answered { operation, output, may_change });
            }
        }
        returns.sort_unstable();
        let mut called = Vec::with_capacity(returns.len());
        let mut from = 0;
        for (at, _) in &returns {
            let before = |one: &Answered<'h, M>| one.operation.called.sequence < *at;
            let until = number(answered.partition_point(before));
            called.push(from..until);
            from = until;
        }
        let mut timeline = Timeline {
            answered,
            answers: returns.iter().map(|(_, number)| *number).collect(),
            called,
            unknown: Vec::new(),
            marked: BTreeMap::new(),
            unmarked: Vec::new(),
        };
        timeline.add_unknown(model, operations, &returns);
        timeline
    }

    fn add_unknown(
        &mut self,
        model: &M,
        operations: &[&'h OperationOf<M>],
        returns: &[(u64, u32)],
    ) {
        let unknown: Vec<_> = operations
            .iter()
            .filter(|operation| operation.is_unknown() && model.may_change(&operation.input, None))
            .map(|operation| {
                let is_before = |(at, _): &(u64, u32)| *at < operation.called.sequence;
                (number(returns.partition_point(is_before)), *operation)
            })
            // An operation that was called after the last answer cannot explain any answer, so it
            // is left out.
            .filter(|(from, _)| (*from as usize) < returns.len())
            .collect();
        let inputs: Vec<_> = unknown.iter().map(|(_, operation)| &operation.input).collect();
        let told: Vec<_> = self.answered.iter().map(|answered| answered.output).collect();
        let representatives = model.representatives(&inputs, &told);
        assert!(representatives.len() == inputs.len(), "each input has a representative");

        let mut kinds: FixedHashMap<M::Input, usize> = FixedHashMap::default();
        for (call, input) in unknown.into_iter().zip(representatives) {
            let kind = *kinds.entry(input).or_insert_with_key(|input| {
                self.unknown.push(Unknown { input: input.clone(), calls: Vec::new() });
                self.unknown.len() - 1
            });
            self.unknown[kind].calls.push(call);
        }
        for (kind, unknown) in self.unknown.iter().enumerate() {
            let kinds = match model.changes_only_at(&unknown.input) {
                Some(mark) => self.marked.entry(mark).or_default(),
                None => &mut self.unmarked,
            };
            kinds.push(number(kind));
        }
    }

    /// The operation that is answered next at this position, as an index into `answered`.
    pub(super) fn next_answer(&self, position: u32) -> u32 {
        self.answers[position as usize]
    }

    /// Returns the kinds of unknown operations that can change a state with this [`Model::mark`],
    /// as indexes into `unknown`. Kinds that were first called after this position are left out.
    ///
    /// The kinds that can only change states with this mark come first, then those that can change
    /// any state. Both parts are sorted by the first call.
    pub(super) fn unknown_at(&self, position: u32, mark: u64) -> impl Iterator<Item = u32> + '_ {
        let marked = self.marked.get(&mark).map_or(&[][..], Vec::as_slice);
        [marked, &self.unmarked].into_iter().flat_map(move |kinds| {
            let is_called = |kind: &u32| self.unknown[*kind as usize].calls[0].0 <= position;
            kinds[..kinds.partition_point(is_called)].iter().copied()
        })
    }
}

/// Converts an index to `u32`. That is large enough, because memory cannot hold 4 billion
/// operations.
fn number(place: usize) -> u32 {
    u32::try_from(place).unwrap_or(u32::MAX)
}
