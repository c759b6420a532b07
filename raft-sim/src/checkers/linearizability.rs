//! A linearizability checker: it decides whether a single copy of the service could have given the
//! clients' answers.
//!
//! A history is linearizable if each operation can take effect at one moment between its call and
//! its answer, such that all operations, executed in the order of these moments, give exactly the
//! recorded answers (Herlihy and Wing 1990). An operation of unknown outcome, called an unknown
//! operation below, may take effect at any moment after its call, or never. The checker is
//! complete: if such an order exists, the search finds it. If the search takes too long, the
//! verdict is [`Verdict::Undecided`].
//!
//! # How it works
//!
//! Operations on different keys are checked separately (P-compositionality, Horn and Kroening
//! 2015). For each key, the checker first tries the order in which the state machines applied the
//! commands, if it is known. This order usually explains all answers. Otherwise a
//! search builds an order from the front, after Wing and Gong (1993). The search goes through the
//! answers in the order of their times:
//!
//! - *Just in time* (Lowe 2017): the search adds an operation to the order at the latest possible point, just
//!   before the operation's answer reaches the client. Before this operation, the search may add other
//!   operations that were called by then. This restriction rejects no linearizable history: if an order
//!   exists, this search can find one too. A *place* is a node of the search tree, and stands for a partly
//!   built order. It has four parts: the next answer to explain, the model's state, the operations that were
//!   added ahead of their answers, and the unknown operations that were added.
//! - *No place is searched twice* (Lowe 2017). Suppose that places A and B differ only in that B has added
//!   more unknown operations on top of those of A. Then only A is searched, because every continuation of B
//!   is also possible from A.
//! - *An operation that changes nothing*, such as a read or a refused write, is added at the first state in
//!   which its answer is right. No later point is better, because the operation cannot affect other answers.
//!   If the model does not say which operations change nothing, a first search applies this rule to every
//!   operation that leaves the current state unchanged. That shortcut can miss an order, so if the first
//!   search finds none, a second search runs without the shortcut.
//! - *Equal unknown operations* are interchangeable. The search lets them take effect in the order of their
//!   calls, so it only has to decide how many of them took effect. The search tries places with few unknown
//!   operations first.
//! - The search always continues from the place that explains the most answers, called the furthest
//!   place. So it finds the order of most linearizable histories directly. If no order exists, the
//!   search tries all places. The next answer of the furthest place is then the first answer that
//!   no order explains.
//!
//! # Sources
//! - M. Herlihy, J. Wing: Linearizability: a correctness condition for concurrent objects. 1990.
//! - J. Wing, C. Gong: Testing and verifying concurrent objects. 1993.
//! - G. Lowe: Testing for linearizability. 2017.
//! - A. Horn, D. Kroening: Faster linearizability checking via P-compositionality. 2015.

mod counts;
mod log_order;
mod search;
mod sets;
#[cfg(test)]
mod tests;
mod timeline;
mod violation;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::hash::{BuildHasherDefault, DefaultHasher};

pub(crate) use self::log_order::Applications;
use self::search::{AtOnce, Found, Search};
use self::timeline::{OperationOf, Timeline};
pub use self::violation::{Reached, Shown, Violation};
use crate::history::History;
use crate::model::Model;

/// The number of steps after which [`check`] gives up a search. [`check_within`] defines a step.
/// Each key takes at most two searches. Two searches of this length need a few seconds, and around
/// a hundred megabytes of memory in addition to the states.
pub(crate) const STEPS_MAX: u64 = 10_000_000;

/// A map with the same hashes in each run, so that a run can be repeated exactly.
type FixedHashMap<K, V> = HashMap<K, V, BuildHasherDefault<DefaultHasher>>;

/// The result of a check.
#[derive(Clone, Debug)]
#[must_use]
pub enum Verdict {
    /// An order of the operations explains all answers.
    Linearizable,
    /// No order of the operations explains all answers.
    Violation(Box<Violation>),
    /// The search reached its limit of steps before it could decide whether an order exists.
    Undecided(Undecided),
}

/// A search that took too long.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Undecided {
    /// The key whose operations the search could not order, because there are too many of them, or too many
    /// are concurrent. `None` if the operations were not separated by key.
    pub key: Option<String>,
    /// The number of operations on this key.
    pub operations: usize,
    /// The number of answers that the search could explain before it gave up.
    pub explained: usize,
    /// The number of steps that the search took.
    pub steps: u64,
    /// Whether the order in which the commands were applied is known, but does not explain the
    /// answers. This is suspicious. It proves no violation, because another order may explain them.
    pub is_order_refuted: bool,
}

/// Checks a history against a model. A search that would take more than a few seconds ends as
/// [`Verdict::Undecided`].
///
/// # Panics
/// If the model contradicts itself: [`Model::may_change`] is false for an operation that changes a
/// state.
pub fn check<M: Model>(model: &M, history: &History<M::Input, M::Output>) -> Verdict {
    check_within(model, history, STEPS_MAX)
}

/// Checks a history against a model. Each search takes at most `steps_max` steps, and each key at
/// most two searches. In one step, the search tries an operation in a state, compares two
/// incomplete orders, or stores a part of a set of operations.
///
/// If several keys have violations, the verdict reports the violation with the earliest unexplained answer.
///
/// # Panics
/// As for [`check`].
pub(crate) fn check_within<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    steps_max: u64,
) -> Verdict {
    check_with(model, history, &Applications::default(), steps_max)
}

/// Like [`check_within`], but first tries the order in which the commands were applied. This
/// requires a model that identifies commands ([`Model::command_digest`]). A search follows only if
/// that order does not explain the answers.
///
/// # Panics
/// As for [`check`].
pub(crate) fn check_with<M: Model>(
    model: &M,
    history: &History<M::Input, M::Output>,
    applications: &Applications,
    steps_max: u64,
) -> Verdict {
    // With a trait object, models that have the same associated types share one compiled search. All
    // `MachineModel`s do, whatever their state machine is.
    let model: &dyn Model<Input = _, Output = _, State = _, Key = _> = model;
    check_partitions(model, history, applications, steps_max)
}

fn check_partitions<M: Model + ?Sized>(
    model: &M,
    history: &History<M::Input, M::Output>,
    applications: &Applications,
    steps_max: u64,
) -> Verdict {
    let mut violation: Option<Violation> = None;
    let mut undecided: Option<Undecided> = None;
    for (key, operations) in partitions(model, history) {
        let is_order_known = !applications.is_empty()
            && operations.iter().any(|one| model.command_digest(&one.input).is_some());
        if is_order_known
            && let Some(order) = log_order::find(model, &operations, applications)
            && log_order::is_linearization(model, &operations, &order)
        {
            continue;
        }
        let timeline = Timeline::new(model, &operations);
        // The first search can miss an order, but it is fast and finds one for most histories. If
        // it may have missed one, a second search decides.
        let mut search = Search::new(model, &timeline, AtOnce::Any, steps_max);
        let mut found = search.run();
        if search.is_incomplete() && !matches!(found, Found::Order) {
            search = Search::new(model, &timeline, AtOnce::Sure, steps_max);
            found = search.run();
        }
        let key = key.map(|key| format!("{key:?}"));
        match found {
            Found::Order => {}
            Found::NoOrder => {
                let found = Violation::new(&search, key);
                if violation.as_ref().is_none_or(|first| found.answered() < first.answered()) {
                    violation = Some(found);
                }
            }
            Found::TooLong { explained, steps } => {
                undecided.get_or_insert(Undecided {
                    key,
                    operations: operations.len(),
                    explained,
                    steps,
                    is_order_refuted: is_order_known,
                });
            }
        }
    }
    match (violation, undecided) {
        (Some(violation), _) => Verdict::Violation(Box::new(violation)),
        (None, Some(undecided)) => Verdict::Undecided(undecided),
        (None, None) => Verdict::Linearizable,
    }
}

type Partitions<'h, M> = BTreeMap<Option<<M as Model>::Key>, Vec<&'h OperationOf<M>>>;

/// The operations that may have taken effect, by key. If any operation has no key, all operations
/// are in a single partition.
fn partitions<'h, M: Model + ?Sized>(
    model: &M,
    history: &'h History<M::Input, M::Output>,
) -> Partitions<'h, M> {
    let mut partitions = Partitions::<'h, M>::new();
    for operation in history.operations().iter().filter(|operation| !operation.is_failed()) {
        partitions.entry(model.key(&operation.input)).or_default().push(operation);
    }
    if partitions.len() > 1 && partitions.contains_key(&None) {
        let mut all: Vec<_> = partitions.into_values().flatten().collect();
        all.sort_unstable_by_key(|operation| operation.called);
        partitions = BTreeMap::from([(None, all)]);
    }
    partitions
}

impl Verdict {
    /// Whether an order of the operations explains all answers.
    #[must_use]
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Verdict::Linearizable)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Linearizable => f.write_str("linearizable"),
            Verdict::Violation(violation) => violation.fmt(f),
            Verdict::Undecided(undecided) => undecided.fmt(f),
        }
    }
}

impl fmt::Display for Undecided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Undecided { key, operations, explained, steps, is_order_refuted } = self;
        write!(f, "linearizability: not decided within {steps} steps: {operations} operations")?;
        if let Some(key) = key {
            write!(f, " on key {key}")?;
        }
        write!(f, ", {explained} answers explained")?;
        if *is_order_refuted {
            f.write_str(
                "; the order in which the commands were applied does not explain all answers",
            )?;
        }
        Ok(())
    }
}
