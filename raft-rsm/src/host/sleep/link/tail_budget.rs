//! A host's memory budget for the *tails* of its replicas' logs, which are the entries that the replicas keep
//! in memory. The commands that wait outside a log count too, but may take only half of the budget. Otherwise one
//! overloaded group could exceed it for long, and so stop all other groups.
//!
//! While the budget is exceeded, a follower drops incoming entries. When enough memory is free again, the
//! budget wakes the follower, which then asks its leader to resend the entries.
//!
//! Suppose that followers waited for the next heartbeat instead, and that many groups were catching up at
//! once. After each heartbeat, the first entries to arrive would fill the budget, and the rest would be
//! dropped again. Even with a fast disk, the host would store only one budget's worth of entries per
//! heartbeat interval.

use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use super::HostLink;
use crate::identity::GroupMap;
use crate::sync::lock;

pub(crate) struct TailBudget {
    /// The total size of all replicas' tails.
    bytes: AtomicUsize,
    /// The part of `bytes` that consists of commands outside the logs.
    command_bytes: AtomicUsize,
    bytes_max: usize,
    /// The replicas that have dropped entries, and are waiting for memory to be freed.
    waiting: Mutex<GroupMap<Weak<HostLink>>>,
}

impl TailBudget {
    pub(crate) fn new(bytes_max: usize) -> TailBudget {
        TailBudget {
            bytes: AtomicUsize::new(0),
            command_bytes: AtomicUsize::new(0),
            bytes_max,
            waiting: Mutex::default(),
        }
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.bytes() > self.bytes_max
    }

    /// Returns whether more than half of the budget is in use. A replica then evicts its durable entries from
    /// memory, provided that it has passed all those entries to its applier.
    pub(crate) fn is_half_full(&self) -> bool {
        self.bytes() > self.bytes_max / 4 * 2
    }

    /// Returns whether more than three quarters of the budget are in use. A replica then evicts all its
    /// durable entries from memory, so usage falls below this threshold once the disk has caught up.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.bytes() > self.nearly_full_bytes()
    }

    /// Records that one replica's tail now takes `bytes`, and updates the total. `share` holds the size that
    /// was last recorded for this replica, and is set to `bytes`.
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

    /// Like [`TailBudget::set_share`], for the part of that share which consists of waiting commands.
    pub(crate) fn set_waiting(&self, share: &mut usize, bytes: usize) {
        let before = mem::replace(share, bytes);
        if bytes != before {
            // The addition wraps, so it also subtracts.
            self.command_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Returns how large the waiting commands of a replica may become, if they now take `share`. It leaves
    /// half of the free room to the other groups, whose bursts would otherwise fail beside an overloaded one.
    pub(crate) fn waiting_bytes_max(&self, share: usize) -> usize {
        let others = self.command_bytes.load(Ordering::Relaxed).saturating_sub(share);
        (self.bytes_max / 2).saturating_sub(others) / 2
    }

    /// Registers the replica to be woken as soon as the budget is no longer nearly full.
    pub(crate) fn await_room(&self, link: &Arc<HostLink>) {
        lock(&self.waiting).insert(link.group, Arc::downgrade(link));
        // Another thread may have freed memory just before the insertion above. That thread did not see this
        // replica in `waiting`, so check again here.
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

#[test]
fn overloaded_groups_leave_room_for_waiting_commands() {
    let budget = TailBudget::new(1600);
    let mut shares = [0; 3];
    for share in &mut shares {
        budget.set_waiting(share, budget.waiting_bytes_max(0));
    }
    assert_eq!((shares, budget.waiting_bytes_max(0)), ([400, 200, 100], 50));
    budget.set_waiting(&mut shares[0], 0);
    assert_eq!(budget.waiting_bytes_max(shares[1]), 350);
}
