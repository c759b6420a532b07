//! Removes clients from the queue of a fenced lock, as an operator can, and checks that an evicted holder
//! notices the loss of the lock within its lease time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use kv_example::clerk::Clerk;
use kv_example::store::{LeaseId, Transaction, Write};
use raft_rsm::ClientOptions;
use raft_sim::workload::Session;

use super::{Locks, REQUEST_WITHIN};
use crate::fenced::Guard;
use crate::time::within;

#[derive(Copy, Clone, Debug)]
enum Way {
    Delete,
    /// Deletes all keys of the lock in one transaction.
    DeleteAll,
    Overwrite,
    OverwriteWithLease,
    CreateAgain,
    CreateAgainWithLease,
    Revoke,
}

const WAYS: [Way; 7] = [
    Way::Delete,
    Way::DeleteAll,
    Way::Overwrite,
    Way::OverwriteWithLease,
    Way::CreateAgain,
    Way::CreateAgainWithLease,
    Way::Revoke,
];

/// The maximum number of keys that are read. All keys of a lock fit on such a page.
const PAGE_KEYS: u32 = 1000;

#[derive(Default)]
pub(super) struct Evictions(Mutex<Record>);

#[derive(Default)]
struct Record {
    /// The leases for which an eviction request was sent. Such a request can take effect at any later time.
    aimed_at: BTreeSet<LeaseId>,
    holders: u64,
    waiters: u64,
    problem: Option<String>,
}

impl Evictions {
    /// Evicts `holder`, whose lease time is `ttl`, or a client that waits behind it.
    pub(super) async fn evict(&self, session: &mut Session<Locks>, holder: &Guard, ttl: Duration) {
        let cluster = session.cluster().clone();
        let number = session.number();
        let mut options = ClientOptions::default();
        options.deadline = REQUEST_WITHIN;
        let clerk = Clerk::new(cluster.client(number, options));
        let prefix = format!("lock/{}/", holder.name());
        let Ok(page) = clerk.scan(&prefix, None, PAGE_KEYS).await else { return };

        let way = *session.random().choose(&WAYS);
        let tied = page.entries.into_iter().filter_map(|(key, value)| Some((key, value.lease?)));
        let mut victims: Vec<_> = tied.collect();
        if !matches!(way, Way::DeleteAll) {
            let is_holder = session.random().chance(0.7);
            victims.retain(|(_, lease)| (*lease == holder.lease()) == is_holder);
            victims.truncate(1);
        }
        self.record().aimed_at.extend(victims.iter().map(|(_, lease)| *lease));
        if victims.is_empty() || !carry_out(&clerk, way, &victims).await {
            return;
        }
        if victims.iter().all(|(_, lease)| *lease != holder.lease()) {
            self.record().waiters += 1;
            return;
        }
        within(&*cluster.world_runtime(number), ttl, holder.lost()).await;
        let mut record = self.record();
        record.holders += 1;
        if holder.is_held() || holder.lost().now_or_never().is_none() {
            record.problem.get_or_insert(format!(
                "the holder of {:?} with token {} has not noticed its eviction ({way:?}) within {ttl:?}",
                holder.name(),
                holder.token()
            ));
        }
    }

    pub(super) fn has_aimed_at(&self, lease: LeaseId) -> bool {
        self.record().aimed_at.contains(&lease)
    }

    pub(super) fn judge(&self) -> Result<(), String> {
        self.record().problem.clone().map_or(Ok(()), Err)
    }

    pub(super) fn counts(&self) -> BTreeMap<String, u64> {
        let Record { holders, waiters, .. } = *self.record();
        [("holders evicted".to_owned(), holders), ("waiters evicted".to_owned(), waiters)].into()
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Evicts the clients with these keys and leases. Returns whether the store has confirmed it.
async fn carry_out(clerk: &Clerk, way: Way, victims: &[(String, LeaseId)]) -> bool {
    let mut writes = Vec::new();
    for (key, lease) in victims {
        let delete = || Write::Delete { key: key.clone() };
        let put = |lease| Write::Put { key: key.clone(), value: Bytes::new(), lease };
        match way {
            Way::Delete | Way::DeleteAll => writes.push(delete()),
            Way::Overwrite => writes.push(put(None)),
            Way::OverwriteWithLease => writes.push(put(Some(*lease))),
            Way::CreateAgain => writes.extend([delete(), put(None)]),
            Way::CreateAgainWithLease => writes.extend([delete(), put(Some(*lease))]),
            Way::Revoke => return clerk.revoke(*lease).await.is_ok(),
        }
    }
    clerk.transact(Transaction { conditions: Vec::new(), writes }).await.is_ok()
}
