//! A host's budget for the log entries that its replicas keep in memory, which are the *tails* of their logs.
//!
//! While the budget is exceeded, a follower drops the entries that arrive. The budget wakes the follower when
//! there is room again, and the follower then asks its leader for these entries. Suppose that the follower
//! waited for the next heartbeat instead, and that many groups catch up at once. After each heartbeat, the
//! entries would fill the budget, and the rest would be dropped again. The host would thus store only one
//! budget of entries in each heartbeat interval, even with a fast disk.

use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use super::HostLink;
use crate::identity::GroupMap;
use crate::sync::lock;

pub(crate) struct TailBudget {
    /// The sum of the shares of all replicas.
    bytes: AtomicUsize,
    bytes_max: usize,
    /// The replicas that have dropped entries, and wait for room.
    waiting: Mutex<GroupMap<Weak<HostLink>>>,
}

impl TailBudget {
    pub(crate) fn new(bytes_max: usize) -> TailBudget {
        TailBudget { bytes: AtomicUsize::new(0), bytes_max, waiting: Mutex::default() }
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.bytes() > self.bytes_max
    }

    /// While this is true, a replica frees the durable entries that its applier has got.
    pub(crate) fn is_half_full(&self) -> bool {
        self.bytes() > self.bytes_max / 4 * 2
    }

    /// While this is true, a replica frees all its durable entries. So the budget is no longer nearly full when
    /// the disk has caught up.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.bytes() > self.nearly_full_bytes()
    }

    /// Replaces a replica's `share` of the budget by `bytes`.
    pub(crate) fn set_share(&self, share: &mut usize, bytes: usize) {
        let before = mem::replace(share, bytes);
        if bytes > before {
            self.bytes.fetch_add(bytes - before, Ordering::Relaxed);
        } else if bytes < before {
            let freed = before - bytes;
            let total = self.bytes.fetch_sub(freed, Ordering::Relaxed);
            let was_nearly_full = total > self.nearly_full_bytes();
            if was_nearly_full && total - freed <= self.nearly_full_bytes() {
                self.wake_waiting();
            }
        }
    }

    /// Wakes the replica as soon as the budget is no longer nearly full.
    pub(crate) fn await_room(&self, link: &Arc<HostLink>) {
        lock(&self.waiting).insert(link.group, Arc::downgrade(link));
        // Another thread may have freed the room just before the insertion, and so has not woken this replica.
        if !self.is_nearly_full() {
            self.wake_waiting();
        }
    }

    fn wake_waiting(&self) {
        let waiting = mem::take(&mut *lock(&self.waiting));
        for link in waiting.values().filter_map(Weak::upgrade) {
            link.wake(None);
        }
    }

    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn nearly_full_bytes(&self) -> usize {
        self.bytes_max / 4 * 3
    }
}
