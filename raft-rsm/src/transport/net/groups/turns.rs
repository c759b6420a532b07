//! Sends the large packets of different groups in round-robin order, so that no group monopolizes a connection
//! between two hosts.
//!
//! The packets of one group must stay in order. A heartbeat asks the follower to confirm the entries that
//! were sent before it. If the heartbeat overtook these entries, the leader would conclude that they are
//! lost.

use std::collections::{BTreeMap, VecDeque};

use crate::identity::GroupId;

/// An item of at least this many bytes goes through the round-robin queue. A shorter item bypasses that queue,
/// unless earlier items from its group are still waiting there.
const LONG_BYTES: usize = 16 * 1024;

pub(in crate::transport::net) struct Turns<T> {
    /// The items of each group, with their sizes. No list is empty.
    waiting: BTreeMap<GroupId, VecDeque<(T, usize)>>,
    /// The groups in `waiting`, in round-robin order. The first one sends the next item.
    order: VecDeque<GroupId>,
    count: usize,
    bytes: usize,
}

impl<T> Default for Turns<T> {
    fn default() -> Turns<T> {
        Turns { waiting: BTreeMap::new(), order: VecDeque::new(), count: 0, bytes: 0 }
    }
}

impl<T> Turns<T> {
    pub(in crate::transport::net) fn must_wait(&self, group: GroupId, bytes: usize) -> bool {
        bytes >= LONG_BYTES || self.waiting.contains_key(&group)
    }

    /// Returns the number of items, and their total size.
    pub(in crate::transport::net) fn load(&self) -> (usize, usize) {
        (self.count, self.bytes)
    }

    pub(in crate::transport::net) fn push(&mut self, group: GroupId, item: T, bytes: usize) {
        let items = self.waiting.entry(group).or_default();
        if items.is_empty() {
            self.order.push_back(group);
        }
        items.push_back((item, bytes));
        self.count += 1;
        self.bytes += bytes;
    }

    pub(in crate::transport::net) fn pop(&mut self) -> Option<(T, usize)> {
        let group = self.order.pop_front()?;
        let items = self.waiting.get_mut(&group)?;
        let (item, bytes) = items.pop_front()?;
        match items.is_empty() {
            true => drop(self.waiting.remove(&group)),
            false => self.order.push_back(group),
        }
        self.count -= 1;
        self.bytes -= bytes;
        Some((item, bytes))
    }
}
