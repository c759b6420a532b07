//! The search for an order of the operations that explains all answers. `Search::run` extends
//! prefixes of such an order one by one.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hash::Hash;
use std::rc::Rc;

use super::FixedHashMap;
use super::counts::{Counts, CountsId};
use super::sets::{SetId, Sets};
use super::timeline::{OperationOf, Timeline};
use crate::model::Model;

/// The greatest number of results of `Model::step` that a search caches. When the cache is full,
/// the search empties it.
const REMEMBERED_STEPS_MAX: usize = 1 << 20;

/// The result of a search.
#[derive(Debug)]
pub(super) enum Found {
    /// An order exists.
    Order,
    /// No order exists.
    NoOrder,
    /// The search reached its limit of steps.
    TooLong {
        /// The number of answers that the longest prefix explains.
        explained: usize,
        /// The number of steps taken.
        steps: u64,
    },
}

/// Which operations the search adds to the order early. Such an operation is added as soon as its recorded
/// answer is right in the current state, even if the answer comes later in the timeline.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum AtOnce {
    /// Each operation that leaves the current state unchanged. The search can then miss an order,
    /// because the same operation might change the state at a later place in the order.
    Any,
    /// Only operations that, according to the model, leave every possible state unchanged. The search then
    /// misses no order.
    Sure,
}

/// Identifies a state of the model within one search.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct StateId(u32);

/// An operation that the search adds to the order. An operation is called *unknown* if the client
/// does not know its outcome.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Move {
    /// The answered operation with this index in `Timeline::answered`.
    Answered(u32),
    /// The next unknown operation of the kind with this index in `Timeline::unknown`. All
    /// operations of a kind are equal.
    Unknown(u32),
}

/// The first part of a possible order, which explains all answers before `position`. How it can
/// continue depends only on `position`, `state`, `early` and `used`.
#[derive(Copy, Clone, Debug)]
pub(super) struct Prefix {
    /// The number of answers that are explained, which is the index of the next answer in
    /// `Timeline::answers`. The operation of the next answer is not in the order yet.
    pub(super) position: u32,
    /// The state of the model after all operations that are in the order so far.
    pub(super) state: StateId,
    /// The operations that are in the order although their answers come after `position`.
    pub(super) early: SetId,
    /// For each kind in `Timeline::unknown` (a group of equal operations of unknown outcome): how many of its
    /// operations are in the order.
    used: CountsId,
    /// The total number of operations of unknown outcome in the order.
    pub(super) used_count: u32,
    /// The number of operations added since the previous answer was explained.
    pub(super) moves: u32,
    /// The operation that was added last, and the prefix before it. Operations that `Search::enter`
    /// adds because they leave the state unchanged are not recorded here.
    pub(super) last: Option<(PrefixId, Move)>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PrefixId(u32);

/// Which operations the search tries next to extend a prefix.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The operation that is answered next.
    Next,
    /// The operations that were already called, but whose answers come after the next answer.
    Early,
    /// The operations of unknown outcome that lead to a state in which the next recorded answer is right. The
    /// search tries one at a time. The field holds how many kinds (groups of equal operations) the search has
    /// already examined for this prefix.
    Fitting(u32),
    /// The operations of unknown outcome that lead to a state in which the next recorded answer is wrong.
    Rest,
}

/// A prefix, and the `Stage` that says with which operations to extend it. The search takes the task with the
/// most explained answers first, and such a task therefore compares as the greatest. Among several such
/// tasks, the search prefers the fewest unknown operations, and then the fewest operations since the last
/// explained answer.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Task {
    position: u32,
    used_count: Reverse<u32>,
    /// The number of operations that the task puts between the last explained answer and the next one. An
    /// unknown operation that makes the next answer right is not counted.
    detour: Reverse<u32>,
    /// The order of creation. Among otherwise equal tasks, the oldest comes first.
    number: Reverse<u64>,
    prefix: PrefixId,
    stage: Stage,
}

/// The search for an order of the operations in one partition of the history.
pub(super) struct Search<'t, 'h, M: Model + ?Sized> {
    pub(super) model: &'t M,
    pub(super) timeline: &'t Timeline<'h, M>,
    /// For each index in `Timeline::answers`, the operations that are in progress just before this
    /// answer. They include the operation that gets the answer.
    pub(super) pending: Vec<SetId>,
    pub(super) sets: Sets,
    counts: Counts,
    pub(super) prefixes: Vec<Prefix>,
    states: States<M::State>,
    /// The visited prefixes, grouped by `position`, `state` and `early`. Each list contains the `used` counts
    /// of the prefixes in its group. The search uses them to drop redundant prefixes. A prefix is redundant
    /// if an earlier one in its group has used no more unknown operations of any kind, because the earlier
    /// prefix can continue in all the same ways.
    seen: FixedHashMap<(u32, StateId, SetId), Vec<CountsId>>,
    remembered: FixedHashMap<(StateId, Move), Option<StateId>>,
    tasks: BinaryHeap<Task>,
    tasks_made: u64,
    at_once: AtOnce,
    /// Whether the search may have missed an order: see [`AtOnce::Any`].
    is_incomplete: bool,
    steps: u64,
    steps_max: u64,
    /// A reused buffer for the operations that `try_early` tries.
    scratch: Vec<u32>,
    /// A reused buffer for the operations that `with_fitting` tries.
    candidates: Vec<u32>,
}

impl<'t, 'h, M: Model + ?Sized> Search<'t, 'h, M> {
    pub(super) fn new(
        model: &'t M,
        timeline: &'t Timeline<'h, M>,
        at_once: AtOnce,
        steps_max: u64,
    ) -> Search<'t, 'h, M> {
        Search {
            model,
            timeline,
            pending: Vec::with_capacity(timeline.answers.len()),
            sets: Sets::new(),
            counts: Counts::below(timeline.unknown.len()),
            prefixes: Vec::new(),
            states: States::new(),
            seen: FixedHashMap::default(),
            remembered: FixedHashMap::default(),
            tasks: BinaryHeap::new(),
            tasks_made: 0,
            at_once,
            is_incomplete: false,
            steps: 0,
            steps_max,
            scratch: Vec::new(),
            candidates: Vec::new(),
        }
    }

    /// Searches until an order is found, all prefixes are tried, or the limit of steps is reached.
    pub(super) fn run(&mut self) -> Found {
        if self.timeline.answers.is_empty() {
            return Found::Order;
        }
        if !self.list_pending() {
            return self.too_long();
        }
        let start = Prefix {
            position: 0,
            state: self.states.id(self.model.initial()),
            early: SetId::default(),
            used: CountsId::default(),
            used_count: 0,
            moves: 0,
            last: None,
        };
        let mut is_order = self.enter(start, Fits::All);
        while !is_order {
            let Some(task) = self.tasks.pop() else { return Found::NoOrder };
            if self.spent() > self.steps_max {
                return self.too_long();
            }
            is_order = match task.stage {
                Stage::Next => self.try_next(task.prefix),
                Stage::Early => self.try_early(task.prefix),
                Stage::Fitting(tried) => self.try_unknown(task.prefix, true, tried),
                Stage::Rest => self.try_unknown(task.prefix, false, 0),
            };
        }
        Found::Order
    }

    /// Whether the search may have missed an order: see [`AtOnce::Any`].
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// The greatest number of answers that a prefix has explained so far.
    pub(super) fn furthest(&self) -> u32 {
        self.prefixes.iter().map(|prefix| prefix.position).max().unwrap_or(0)
    }

    pub(super) fn state(&self, id: StateId) -> &M::State {
        &self.states.all[id.0 as usize]
    }

    pub(super) fn prefix(&self, id: PrefixId) -> &Prefix {
        &self.prefixes[id.0 as usize]
    }

    /// The first unknown operation of this kind that is not in the prefix, together with the first
    /// position at which it can take effect. A position is an index in `Timeline::answers`.
    pub(super) fn unused(&self, prefix: &Prefix, kind: u32) -> Option<(u32, &'h OperationOf<M>)> {
        let used = self.counts.count(prefix.used, kind) as usize;
        self.timeline.unknown[kind as usize].calls.get(used).copied()
    }

    /// The operations that the search added to reach this prefix, the latest first, each with the
    /// prefix before it.
    pub(super) fn moves(&self, prefix: &Prefix) -> impl Iterator<Item = (&Prefix, Move)> {
        let mut last = prefix.last;
        std::iter::from_fn(move || {
            let (before, by) = last?;
            let before = self.prefix(before);
            last = before.last;
            Some((before, by))
        })
    }

    /// The operation that the move `by` added to the prefix `from`.
    pub(super) fn operation(&self, from: &Prefix, by: Move) -> Option<&'h OperationOf<M>> {
        match by {
            Move::Answered(number) => Some(self.timeline.answered[number as usize].operation),
            Move::Unknown(kind) => self.unused(from, kind).map(|(_, operation)| operation),
        }
    }

    fn too_long(&self) -> Found {
        Found::TooLong { explained: self.furthest() as usize, steps: self.spent() }
    }

    /// The number of steps so far. Each stored part of a set or of a map of counts also counts as a
    /// step, so that the limit of steps bounds the memory too.
    pub(super) fn spent(&self) -> u64 {
        self.steps + (self.sets.len() + self.counts.len()) as u64
    }

    /// Fills `pending`. Returns false if this preparation already exceeds the limit of steps.
    fn list_pending(&mut self) -> bool {
        let mut pending = SetId::default();
        for (called, answer) in self.timeline.called.iter().zip(&self.timeline.answers) {
            for operation in called.clone() {
                pending = self.sets.with(pending, operation);
            }
            self.pending.push(pending);
            pending = self.sets.without(pending, *answer);
            if self.spent() > self.steps_max {
                return false;
            }
        }
        true
    }

    /// Tries the operation that is answered next. Returns true if that completes an order.
    fn try_next(&mut self, id: PrefixId) -> bool {
        let from = *self.prefix(id);
        self.add_task(id, Stage::Early);
        let next = Move::Answered(self.timeline.next_answer(from.position));
        match self.step(from.state, next) {
            None => false,
            Some(state) => {
                let position = from.position + 1;
                let to = Prefix { position, state, moves: 0, last: Some((id, next)), ..from };
                self.enter(to, if state == from.state { Fits::Called } else { Fits::All })
            }
        }
    }

    /// Tries the operations that were already called, but whose answers come after the next answer.
    /// Returns true if that completes an order.
    fn try_early(&mut self, id: PrefixId) -> bool {
        let from = *self.prefix(id);
        self.add_task(id, Stage::Fitting(0));
        let next = self.timeline.next_answer(from.position);
        let mut others = std::mem::take(&mut self.scratch);
        self.sets.difference(self.pending[from.position as usize], from.early, &mut others);
        // Only operations that may change a state are tried. `enter` has already added each read-only
        // operation whose answer is right in this state.
        let is_tried =
            |other: &u32| *other != next && self.timeline.answered[*other as usize].may_change;
        others.retain(is_tried);
        // `pop` returns the operation that was called first, because the list starts with the
        // latest call.
        let mut is_order = false;
        while let Some(other) = others.pop()
            && !is_order
        {
            let early = Move::Answered(other);
            if let Some(state) = self.step(from.state, early) {
                let to = Prefix {
                    state,
                    early: self.sets.with(from.early, other),
                    moves: from.moves + 1,
                    last: Some((id, early)),
                    ..from
                };
                is_order =
                    self.enter(to, if state == from.state { Fits::Nothing } else { Fits::All });
            }
        }
        self.scratch = others;
        is_order
    }

    /// Extends a prefix by one unknown operation. Returns true if that completes an order. `tried` is the
    /// number of kinds of unknown operations that earlier calls have tried, and that this call skips.
    ///
    /// If `makes_next_fit` is true, the method adds only the first operation that makes the next answer
    /// right, and queues a task to try the remaining kinds later. If it is false, the method tries each
    /// operation after which the next answer is wrong, because further operations may still make it right.
    fn try_unknown(&mut self, id: PrefixId, makes_next_fit: bool, tried: u32) -> bool {
        let from = *self.prefix(id);
        let next = Move::Answered(self.timeline.next_answer(from.position));
        let mark = self.model.mark(self.state(from.state));
        let timeline = self.timeline;
        let kinds = timeline.unknown_at(from.position, mark).skip(tried as usize);
        for (kind, tried) in kinds.zip(tried + 1..) {
            if self.unused(&from, kind).is_none_or(|(called, _)| called > from.position) {
                continue;
            }
            let unknown = Move::Unknown(kind);
            // An unknown operation that leaves this state unchanged can be left out of the order.
            let Some(state) = self.step(from.state, unknown).filter(|to| *to != from.state) else {
                continue;
            };
            if self.step(state, next).is_some() != makes_next_fit {
                continue;
            }
            let to = Prefix {
                state,
                used: self.counts.with(from.used, kind),
                used_count: from.used_count + 1,
                moves: from.moves + 1,
                last: Some((id, unknown)),
                ..from
            };
            if makes_next_fit {
                self.add_task(id, Stage::Fitting(tried));
                return self.enter(to, Fits::All);
            }
            if self.enter(to, Fits::All) {
                return true;
            }
        }
        if makes_next_fit {
            self.add_task(id, Stage::Rest);
        }
        false
    }

    /// Extends a prefix as far as possible without branching, and then queues the prefix for the search. The
    /// method repeats two steps. First, it tries the operations that `may_fit` selects, and adds those that
    /// leave the state unchanged. Second, it moves past the next answer if that answer's operation is already
    /// in the order. Returns true if the order is complete.
    fn enter(&mut self, mut prefix: Prefix, mut may_fit: Fits) -> bool {
        loop {
            if prefix.position as usize == self.timeline.answers.len() {
                return true;
            }
            prefix.early = self.with_fitting(&prefix, may_fit);
            let next = self.timeline.next_answer(prefix.position);
            if !self.sets.contains(prefix.early, next) {
                break;
            }
            prefix.early = self.sets.without(prefix.early, next);
            prefix.position += 1;
            prefix.moves = 0;
            may_fit = Fits::Called;
        }
        let Prefix { position, state, early, used, .. } = prefix;
        let seen = self.seen.entry((position, state, early)).or_default();
        self.steps += seen.len() as u64;
        if seen.iter().any(|other| self.counts.is_within(*other, used)) {
            return false;
        }
        seen.retain(|other| !self.counts.is_within(used, *other));
        seen.push(used);
        let id = PrefixId(u32::try_from(self.prefixes.len()).unwrap_or(u32::MAX));
        self.prefixes.push(prefix);
        self.add_task(id, Stage::Next);
        false
    }

    /// Returns the prefix's `early` operations, plus each operation of `may_fit` that has the right
    /// answer in the prefix's state and leaves that state unchanged.
    fn with_fitting(&mut self, prefix: &Prefix, may_fit: Fits) -> SetId {
        let mut candidates = std::mem::take(&mut self.candidates);
        let position = prefix.position as usize;
        match may_fit {
            Fits::All => {
                self.sets.difference(self.pending[position], prefix.early, &mut candidates);
            }
            Fits::Called => {
                candidates.clear();
                candidates.extend(self.timeline.called[position].clone());
            }
            Fits::Nothing => candidates.clear(),
        }
        let mut early = prefix.early;
        for &operation in &candidates {
            let may_change = self.timeline.answered[operation as usize].may_change;
            if may_change && self.at_once == AtOnce::Sure {
                continue;
            }
            let Some(state) = self.step(prefix.state, Move::Answered(operation)) else { continue };
            let is_same = state == prefix.state;
            assert!(
                is_same || may_change,
                "the model says that an operation changes nothing, but it changes a state"
            );
            if is_same {
                early = self.sets.with(early, operation);
                self.is_incomplete |= may_change;
            }
        }
        self.candidates = candidates;
        early
    }

    /// The state after a move. `None`: the operation's answer is wrong in the state `from`.
    fn step(&mut self, from: StateId, by: Move) -> Option<StateId> {
        self.steps += 1;
        if let Some(to) = self.remembered.get(&(from, by)) {
            return *to;
        }
        let (input, output) = match by {
            Move::Answered(operation) => {
                let answered = &self.timeline.answered[operation as usize];
                (&answered.operation.input, Some(answered.output))
            }
            Move::Unknown(kind) => (&self.timeline.unknown[kind as usize].input, None),
        };
        let to = self.model.step(self.state(from), input, output).map(|to| self.states.id(to));
        if self.remembered.len() >= REMEMBERED_STEPS_MAX {
            self.remembered.clear();
        }
        self.remembered.insert((from, by), to);
        to
    }

    fn add_task(&mut self, prefix: PrefixId, stage: Stage) {
        let Prefix { position, used_count, moves, .. } = *self.prefix(prefix);
        let (used_count, detour) = match stage {
            Stage::Next => (used_count, moves),
            Stage::Early => (used_count, moves + 1),
            Stage::Fitting(_) => (used_count + 1, moves),
            Stage::Rest => (used_count + 1, moves + 1),
        };
        let number = Reverse(self.tasks_made);
        self.tasks_made += 1;
        let used_count = Reverse(used_count);
        let detour = Reverse(detour);
        self.tasks.push(Task { position, used_count, detour, number, prefix, stage });
    }
}

/// Which operations `Search::enter` tries. It adds an operation to the prefix if the operation
/// leaves the state unchanged.
#[derive(Copy, Clone)]
enum Fits {
    /// All called operations that are not in the order yet. The state has just changed, so none of these
    /// operations has been tried in the new state.
    All,
    /// The operations called since the previous answer. The state has not changed since then, so
    /// all earlier operations were already tried in this state.
    Called,
    /// None. Neither the state nor the list of called operations has changed since the last
    /// attempt.
    Nothing,
}

/// All states that a search has reached.
struct States<S> {
    all: Vec<Rc<S>>,
    ids: FixedHashMap<Rc<S>, StateId>,
}

impl<S: Eq + Hash> States<S> {
    fn new() -> States<S> {
        States { all: Vec::new(), ids: FixedHashMap::default() }
    }

    fn id(&mut self, state: S) -> StateId {
        if let Some(id) = self.ids.get(&state) {
            return *id;
        }
        let id = StateId(u32::try_from(self.all.len()).unwrap_or(u32::MAX));
        let state = Rc::new(state);
        self.all.push(Rc::clone(&state));
        self.ids.insert(state, id);
        id
    }
}
