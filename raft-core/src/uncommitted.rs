//! The limits on the entries that a leader has appended, but not yet committed.

use alloc::collections::VecDeque;

use crate::{Limits, LogIndex};

/// The size (`Entry::cost_bytes`) of each uncommitted entry of this leader. When these entries reach a limit,
/// the leader refuses proposals.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Uncommitted {
    /// The index just before the first entry that `costs_bytes` covers.
    before: LogIndex,
    costs_bytes: VecDeque<usize>,
    pub(crate) bytes: usize,
}

impl Uncommitted {
    /// Starts without entries. The empty entry with which the leader started its term, at `first`,
    /// does not count towards the limits.
    pub(crate) fn new(first: LogIndex) -> Uncommitted {
        Uncommitted { before: first, costs_bytes: VecDeque::new(), bytes: 0 }
    }

    pub(crate) fn has_room(&self, cost: usize, limits: &Limits) -> bool {
        self.costs_bytes.is_empty()
            || (self.costs_bytes.len() < limits.uncommitted_entries_max
                && self.bytes + cost <= limits.uncommitted_bytes_max)
    }

    pub(crate) fn push(&mut self, cost: usize) {
        self.costs_bytes.push_back(cost);
        self.bytes += cost;
    }

    #[inline(never)]
    pub(crate) fn committed(&mut self, index: LogIndex) {
        if index.0.saturating_sub(self.before.0) == self.costs_bytes.len() as u64 {
            self.costs_bytes.clear();
            self.before = self.before.max(index);
            self.bytes = 0;
        }
        while self.before < index {
            let Some(cost) = self.costs_bytes.pop_front() else { break };
            self.bytes -= cost;
            self.before = self.before.next();
        }
        const KEPT_ENTRIES: usize = 1024;
        if self.costs_bytes.is_empty() && self.costs_bytes.capacity() > 4 * KEPT_ENTRIES {
            self.costs_bytes.shrink_to(KEPT_ENTRIES);
        }
    }
}

#[test]
fn list_of_uncommitted_entries_shrinks_after_a_burst() {
    for (count, capacity) in [(4096, 4096), (4097, 1024)] {
        let mut uncommitted = Uncommitted::new(LogIndex::ZERO);
        (0..count).for_each(|_| uncommitted.push(1));
        uncommitted.committed(LogIndex(count));
        assert_eq!(uncommitted.costs_bytes.capacity(), capacity);
    }
}
