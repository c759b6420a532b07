//! The leases of the store. A lease ends if it is not kept alive, and its keys are then deleted.
//!
//! Leases use only log time (the time that leaders write into the log), so a lease ends at the same
//! log entry on every node.

use std::time::Duration;

use imbl::{OrdMap, OrdSet};

use super::Key;
use super::command::LeaseId;

/// The maximum number of leases.
pub(super) const LEASES_MAX: usize = 100_000;

/// The maximum number of keys that are tied to one lease. It is limited because all these keys are
/// deleted in one step when the lease ends.
pub(super) const KEYS_MAX: usize = 10_000;

/// All leases. The value is cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Leases {
    by_id: OrdMap<LeaseId, Lease>,
    by_end: OrdSet<(Duration, LeaseId)>,
}

/// A lease. Its times are log times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) ttl: Duration,
    pub(super) ends_at: Duration,
    pub(super) keys: OrdSet<Key>,
}

/// The maximum number of leases is reached.
#[derive(Debug)]
pub(super) struct TooMany;

impl Leases {
    pub(super) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.by_id.get(&id)
    }

    /// Returns the leases in the order of their ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&LeaseId, &Lease)> {
        self.by_id.iter()
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the log time at which the next lease ends.
    pub(super) fn next_end(&self) -> Option<Duration> {
        self.by_end.get_min().map(|(end, _)| *end)
    }

    pub(super) fn grant(
        &mut self,
        id: LeaseId,
        ttl: Duration,
        now: Duration,
    ) -> Result<(), TooMany> {
        if self.by_id.len() >= LEASES_MAX {
            return Err(TooMany);
        }
        self.restore(id, ttl, now.saturating_add(ttl));
        Ok(())
    }

    /// Restores a lease from a snapshot, without its keys.
    pub(super) fn restore(&mut self, id: LeaseId, ttl: Duration, ends_at: Duration) {
        self.by_id.insert(id, Lease { ttl, ends_at, keys: OrdSet::new() });
        self.by_end.insert((ends_at, id));
    }

    /// Renews a lease, and returns its time to live.
    pub(super) fn keep_alive(&mut self, id: LeaseId, now: Duration) -> Option<Duration> {
        let lease = self.by_id.get_mut(&id)?;
        self.by_end.remove(&(lease.ends_at, id));
        lease.ends_at = now.saturating_add(lease.ttl);
        self.by_end.insert((lease.ends_at, id));
        Some(lease.ttl)
    }

    /// Removes the first lease that has ended by `now`, and returns it.
    pub(super) fn take_ended(&mut self, now: Duration) -> Option<Lease> {
        let (end, id) = *self.by_end.get_min()?;
        if end > now { None } else { self.take(id) }
    }

    pub(super) fn take(&mut self, id: LeaseId) -> Option<Lease> {
        let lease = self.by_id.remove(&id)?;
        self.by_end.remove(&(lease.ends_at, id));
        Some(lease)
    }

    /// Ties a key to a lease, if the lease exists.
    pub(super) fn tie(&mut self, key: &Key, id: LeaseId) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.keys.insert(key.clone());
        }
    }

    pub(super) fn untie(&mut self, key: &str, id: LeaseId) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.keys.remove(key);
        }
    }
}
