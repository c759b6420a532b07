//! The deadlines of the replicas of a worker.
//!
//! Most changes move a deadline to a later time. For example, each heartbeat postpones the election timeout.
//! Such a change does not touch the queue. The old entry stays there, and when its time has come, `pop_due`
//! queues the replica again with its current deadline.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use crate::replica::mailbox::Slot;

/// The deadline of a replica that needs no timer.
const NEVER: Duration = Duration::MAX;

#[derive(Default)]
pub(super) struct Deadlines {
    /// Indexed by [`Slot`].
    times: Vec<Times>,
    /// An entry is outdated unless its time is the [`Times::queued`] of its slot.
    queue: BinaryHeap<Reverse<(Duration, Slot)>>,
}

#[derive(Copy, Clone)]
struct Times {
    deadline: Duration,
    /// The time of the replica's entry in the queue. It is never later than the deadline.
    queued: Duration,
}

impl Deadlines {
    pub(super) fn set(&mut self, slot: Slot, deadline: Duration) {
        if self.times.is_empty() {
            // A single node has only one replica, so this avoids allocating spare capacity.
            self.times.reserve_exact(1);
        }
        if self.times.len() <= slot.0 {
            self.times.resize(slot.0 + 1, Times { deadline: NEVER, queued: NEVER });
        }
        let times = &mut self.times[slot.0];
        times.deadline = deadline;
        if deadline < times.queued {
            times.queued = deadline;
            self.queue.push(Reverse((deadline, slot)));
            if self.queue.len() > 2 * self.times.len() {
                self.remove_outdated();
            }
        }
    }

    /// Returns a lower bound on the next deadline.
    pub(super) fn earliest(&self) -> Duration {
        self.queue.peek().map_or(NEVER, |Reverse((at, _))| *at)
    }

    /// Removes a deadline that has passed, and returns its slot.
    pub(super) fn pop_due(&mut self, now: Duration) -> Option<Slot> {
        while self.earliest() <= now {
            let Reverse((at, slot)) = self.queue.pop()?;
            let times = &mut self.times[slot.0];
            if times.queued != at {
                continue;
            }
            times.queued = NEVER;
            match times.deadline {
                deadline if deadline <= now => return Some(slot),
                deadline => self.set(slot, deadline),
            }
        }
        None
    }

    fn remove_outdated(&mut self) {
        let mut entries = std::mem::take(&mut self.queue).into_vec();
        entries.clear();
        let queued = self.times.iter().enumerate().filter(|(_, times)| times.queued != NEVER);
        entries.extend(queued.map(|(slot, times)| Reverse((times.queued, Slot(slot)))));
        self.queue = entries.into();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Each step sets a deadline, and then moves the clock.
    fn equals_a_plain_table(steps: Vec<(u8, u8, u8)>) {
        let mut deadlines = Deadlines::default();
        let mut table = BTreeMap::new();
        let mut now = Duration::ZERO;
        for (slot, wait, pause) in steps {
            let slot = Slot(usize::from(slot % 4));
            let at = if wait > 200 { NEVER } else { now + Duration::from_secs(wait.into()) };
            deadlines.set(slot, at);
            table.insert(slot, at);
            assert!(table.values().all(|at| deadlines.earliest() <= *at));
            assert!(deadlines.queue.len() <= 8);

            now += Duration::from_secs((pause % 32).into());
            let mut due = Vec::from_iter(std::iter::from_fn(|| deadlines.pop_due(now)));
            due.sort();
            let expected = table.iter().filter(|(_, at)| **at <= now).map(|(slot, _)| *slot);
            assert_eq!(due, Vec::from_iter(expected));
            table.retain(|_, at| *at > now);
        }
    }

    #[test]
    fn each_deadline_passes_once_and_in_time() {
        test_support::quickcheck().quickcheck(equals_a_plain_table as fn(_));
    }
}
