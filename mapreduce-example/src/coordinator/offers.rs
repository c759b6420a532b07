//! An ordered set of tasks or jobs that can be handed out. The set also records which workers may get each
//! item. A worker that failed at a task does not get this task again for a while.

use imbl::{OrdMap, OrdSet};

use super::command::WorkerId;

/// The workers that may get an item, which is a task or a job. In the variants below, a worker is *available*
/// if it is not a suspect and is running an attempt. The running attempt shows that the worker is alive. A
/// suspect is a worker that has failed, and has finished no task since.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Eligible {
    /// Any worker.
    Any,
    /// This worker failed at the task some time ago, so it gets the item only if no other worker is
    /// available. Any other worker may get the item.
    RatherNot(WorkerId),
    /// Any worker except this one, which has just failed at the task.
    Not(WorkerId),
}

/// The items that can be handed out. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Offers<T: Ord + Copy> {
    len: usize,
    /// The items for any worker.
    any: OrdSet<T>,
    /// The items that are withheld from a worker, by worker.
    barred: OrdMap<WorkerId, Barred<T>>,
    /// For each worker in `barred`, the first item that is withheld from it.
    firsts: OrdSet<(T, WorkerId)>,
}

/// The items that are withheld from one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Barred<T: Ord + Copy> {
    all: OrdSet<T>,
    /// The items at which the worker failed at least `BACKOFF` ago. The worker may get them if no other
    /// worker is available.
    rested: OrdSet<T>,
}

impl<T: Ord + Copy> Offers<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The first item that this worker may get. `is_alone` says that no other worker is available.
    pub(super) fn first_for(&self, worker: WorkerId, is_alone: bool) -> Option<T> {
        let any = self.any.get_min().copied();
        // `firsts` has at most one item for `worker`, so `find` skips at most one item.
        let of_others = self.firsts.iter().find(|(_, of)| *of != worker).map(|(first, _)| *first);
        let own = self.barred.get(&worker).filter(|_| is_alone);
        let own = own.and_then(|barred| barred.rested.get_min().copied());
        any.into_iter().chain(of_others).chain(own).min()
    }

    pub(super) fn first_for_any(&self) -> Option<T> {
        self.any.get_min().copied()
    }

    /// The workers that may get at least one of the items.
    pub(super) fn eligible(&self) -> Option<Eligible> {
        if !self.any.is_empty() || self.firsts.len() > 1 {
            return Some(Eligible::Any);
        }
        let (worker, barred) = self.barred.get_min()?;
        Some(match barred.rested.is_empty() {
            true => Eligible::Not(*worker),
            false => Eligible::RatherNot(*worker),
        })
    }

    pub(super) fn insert(&mut self, one: T, eligible: Eligible) {
        self.len += 1;
        match eligible {
            Eligible::Any => {
                self.any.insert(one);
            }
            Eligible::RatherNot(worker) => self.change(worker, |barred| {
                barred.all.insert(one);
                barred.rested.insert(one);
            }),
            Eligible::Not(worker) => self.change(worker, |barred| {
                barred.all.insert(one);
            }),
        }
    }

    /// Removes an item. `eligible` must be the same as at the insertion of the item.
    pub(super) fn remove(&mut self, one: T, eligible: Eligible) {
        self.len -= 1;
        match eligible {
            Eligible::Any => {
                self.any.remove(&one);
            }
            Eligible::RatherNot(worker) | Eligible::Not(worker) => self.change(worker, |barred| {
                barred.all.remove(&one);
                barred.rested.remove(&one);
            }),
        }
    }

    fn change(&mut self, worker: WorkerId, change: impl FnOnce(&mut Barred<T>)) {
        let mut barred = self.barred.remove(&worker).unwrap_or_default();
        if let Some(first) = barred.all.get_min() {
            self.firsts.remove(&(*first, worker));
        }
        change(&mut barred);
        if let Some(first) = barred.all.get_min() {
            self.firsts.insert((*first, worker));
            self.barred.insert(worker, barred);
        }
    }
}

impl<T: Ord + Copy> Default for Offers<T> {
    fn default() -> Offers<T> {
        let any = OrdSet::new();
        let barred = OrdMap::new();
        let firsts = OrdSet::new();
        Offers { len: 0, any, barred, firsts }
    }
}

impl<T: Ord + Copy> Default for Barred<T> {
    fn default() -> Barred<T> {
        Barred { all: OrdSet::new(), rested: OrdSet::new() }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn eligible(draw: u8) -> Eligible {
        let worker = WorkerId(u64::from(draw / 3 % 3));
        [Eligible::Any, Eligible::RatherNot(worker), Eligible::Not(worker)][usize::from(draw % 3)]
    }

    fn is_for(eligible: Eligible, worker: WorkerId, is_alone: bool) -> bool {
        match eligible {
            Eligible::Any => true,
            Eligible::RatherNot(of) => is_alone || of != worker,
            Eligible::Not(of) => of != worker,
        }
    }

    test_support::properties! {
        fn first_for_returns_the_first_item_for_a_worker(changes: Vec<(u8, u8)>) -> bool {
            let mut offers = Offers::default();
            let mut plain = std::collections::BTreeMap::new();
            changes.into_iter().all(|(one, draw)| {
                let one = one % 8;
                match plain.remove(&one) {
                    Some(eligible) => offers.remove(one, eligible),
                    None => {
                        plain.insert(one, eligible(draw));
                        offers.insert(one, eligible(draw));
                    }
                }
                (0..3).map(WorkerId).all(|worker| [true, false].into_iter().all(|is_alone| {
                    let mut its = plain.iter().filter(|(_, eligible)| is_for(**eligible, worker, is_alone));
                    let first = its.next().map(|(one, _)| *one);
                    let as_one = offers.eligible().is_some_and(|eligible| is_for(eligible, worker, is_alone));
                    offers.first_for(worker, is_alone) == first && as_one == first.is_some()
                })) && offers.len() == plain.len()
            })
        }
    }
}
