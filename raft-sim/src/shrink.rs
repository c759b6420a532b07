//! [`shrink`] looks for a smaller run that fails in the same way.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::Random;
use crate::plan::{Bounds, Plan, PlanError};
use crate::simulation::{Failure, Violated};
use crate::swarm::{AnySubject, Subject};
use crate::workload::Workload;

/// The maximum number of runs that are tried.
const TRIES_MAX: usize = 300;

/// The maximum number of random selections of faults that are drawn.
const SELECTIONS_MAX: usize = 150;

/// The time limit of the search, after which it begins no further run. A single run takes half a
/// minute if a state machine loops forever.
const TIME_MAX: Duration = Duration::from_mins(10);

/// The smallest failing run that was found.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The bounds that, together with the seed, lead to the run.
    pub bounds: Bounds,
    /// The plan of the run.
    pub plan: Plan,
    /// The violation in the run.
    pub violated: Violated,
    /// The number of runs that were tried.
    pub tries: usize,
}

struct Search<'s> {
    subject: &'s dyn AnySubject,
    seed: u64,
    /// The checker that must find a violation again.
    checker: String,
    best: (Bounds, Violated),
    tries: usize,
    began: Instant,
    progress: &'s dyn Fn(usize, &Bounds),
}

/// Looks for a run with fewer faults, nodes, clients and operations in which the same checker as in
/// `violated` finds a violation. The original run, given by `seed` and `bounds`, must have ended with
/// `violated`. `progress` is called before each run that is tried, with that run's number and the smallest
/// bounds so far.
///
/// # Errors
/// The bounds are invalid.
pub fn shrink<W: Workload>(
    subject: &Subject<W>,
    seed: u64,
    bounds: &Bounds,
    violated: Violated,
    progress: &dyn Fn(usize, &Bounds),
) -> Result<Shrunk, PlanError> {
    shrink_any(subject, seed, bounds, violated, progress)
}

pub(crate) fn shrink_any(
    subject: &dyn AnySubject,
    seed: u64,
    bounds: &Bounds,
    violated: Violated,
    progress: &dyn Fn(usize, &Bounds),
) -> Result<Shrunk, PlanError> {
    let plan = Plan::draw(seed, bounds)?;
    let mut exact = bounds.clone();
    exact.nodes = Some(plan.members());
    exact.clients = Some(plan.clients);
    exact.operations = Some(plan.operations);
    // Fix the pause between two operations at its current value. Otherwise, when the search tries
    // fewer operations, the remaining ones would happen at other times.
    exact.pause = Some(plan.pause);
    exact.keep = Some(plan.faults.iter().map(|planned| planned.number).collect());
    let all_faults = exact.keep.clone().unwrap_or_default();
    let checker = violated.violation.checker.clone();
    let best = (exact, violated);
    let began = Instant::now();
    let mut search = Search { subject, seed, checker, best, tries: 0, began, progress };
    loop {
        let before = search.size();
        search.shorten();
        // Try without bit flips first, because removing any other fault changes which bits flip.
        search.attempt(|bounds| bounds.faults.bit_rot = false);
        search.attempt(|bounds| bounds.faults.old_copies = false);
        search.attempt(|bounds| bounds.faults.foreign_nodes = false);
        search.attempt(|bounds| bounds.faults.slow_links = false);
        search.attempt(|bounds| bounds.faults.restores = false);
        search.attempt(|bounds| bounds.faults.automatic_starts = false);
        search.fewer_faults();
        search.any_half_of(all_faults.clone());
        search.fewer_nodes();
        search.fewer_clients();
        search.fewer_operations();
        if search.size() == before || search.is_exhausted() {
            break;
        }
    }
    let Search { best: (mut bounds, violated), tries, .. } = search;
    let plan = Plan::draw(seed, &bounds)?;
    // A shortened run can end before some of the faults begin. The new plan no longer contains
    // these faults, so their numbers are dropped.
    bounds.keep = Some(plan.faults.iter().map(|planned| planned.number).collect());
    Ok(Shrunk { bounds, plan, violated, tries })
}

impl Search<'_> {
    fn size(&self) -> (usize, usize, usize, usize, Duration) {
        let bounds = &self.best.0;
        (
            bounds.keep.as_ref().map_or(0, Vec::len),
            bounds.nodes.unwrap_or(0),
            bounds.clients.unwrap_or(0),
            bounds.operations.unwrap_or(0),
            bounds.duration,
        )
    }

    fn is_exhausted(&self) -> bool {
        self.tries >= TRIES_MAX || self.began.elapsed() >= TIME_MAX
    }

    /// Runs the seed with changed bounds. Keeps the changed bounds if the same checker finds a
    /// violation.
    fn attempt(&mut self, change: impl FnOnce(&mut Bounds)) -> bool {
        if self.is_exhausted() {
            return false;
        }
        let mut bounds = self.best.0.clone();
        change(&mut bounds);
        if bounds == self.best.0 {
            return false;
        }
        self.tries += 1;
        (self.progress)(self.tries, &self.best.0);
        match self.subject.record(self.seed, &bounds, None, None) {
            Err(Failure::Violated(violated)) if violated.violation.checker == self.checker => {
                self.best = (bounds, violated);
                true
            }
            Ok(_) | Err(Failure::Violated(_) | Failure::Plan(_)) => false,
        }
    }

    /// Cuts off the part of the run after the violation.
    fn shorten(&mut self) {
        let at = self.best.1.violation.at;
        self.attempt(|bounds| {
            let end = at + Duration::from_millis(100);
            bounds.duration = bounds
                .duration
                .min(Duration::from_millis(u64::try_from(end.as_millis()).unwrap_or(u64::MAX)));
        });
    }

    /// Tries to leave out all faults, then each half of them, each quarter, and so on, down to
    /// single faults.
    fn fewer_faults(&mut self) {
        let mut chunk = self.best.0.keep.as_ref().map_or(0, Vec::len);
        while chunk > 0 {
            let mut at = 0;
            while at < self.best.0.keep.as_ref().map_or(0, Vec::len) {
                let is_smaller = self.attempt(|bounds| {
                    if let Some(keep) = &mut bounds.keep {
                        keep.drain(at..(at + chunk).min(keep.len()));
                    }
                });
                if !is_smaller {
                    at += chunk;
                }
            }
            chunk /= 2;
        }
    }

    /// If more than half of the faults remain, tries random selections of at most half of them. This can
    /// succeed where the removal of single faults has failed: each removal changes the timing of the run, so
    /// the violation can disappear by chance, and return when more faults are removed. For the same reason, a
    /// selection is worth another try after the run has lost nodes, clients or operations.
    fn any_half_of(&mut self, mut all: Vec<usize>) {
        let half = all.len() / 2;
        let mut random = Random::new(self.seed);
        let mut tried = BTreeSet::new();
        for _ in 0..SELECTIONS_MAX {
            if half == 0 || self.size().0 <= half {
                return;
            }
            random.shuffle(&mut all);
            let mut keep = all[..half - random.index(half.div_ceil(2))].to_vec();
            keep.sort_unstable();
            if tried.insert(keep.clone()) {
                self.attempt(|bounds| bounds.keep = Some(keep));
            }
        }
    }

    /// Tries all cluster sizes, the smallest first. A violation can disappear by chance with one
    /// node fewer, and still occur with two nodes fewer.
    fn fewer_nodes(&mut self) {
        let nodes = self.best.0.nodes.unwrap_or(0);
        for fewer in 1..nodes {
            if self.attempt(|bounds| bounds.nodes = Some(fewer)) {
                return;
            }
        }
    }

    fn fewer_clients(&mut self) {
        self.fewer(|bounds| &mut bounds.clients);
    }

    fn fewer_operations(&mut self) {
        self.fewer(|bounds| &mut bounds.operations);
    }

    /// Reduces the bound that `number` selects, such as the number of operations. The search repeatedly
    /// subtracts an amount, which starts at half of the bound. Whenever the smaller run no longer fails, the
    /// search halves that amount, and it ends when the amount is zero.
    fn fewer(&mut self, number: fn(&mut Bounds) -> &mut Option<usize>) {
        let mut less = number(&mut self.best.0).unwrap_or(0) / 2;
        while less > 0 {
            let is_smaller = self.attempt(|bounds| {
                let number = number(bounds);
                *number = number.map(|number| number.saturating_sub(less).max(1));
            });
            if !is_smaller {
                less /= 2;
            }
        }
    }
}
