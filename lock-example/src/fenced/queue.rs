//! The queue of a lock. `Queue::position` tells which client holds the lock, and which key each
//! other client has to watch.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use kv_example::clerk::{Clerk, TransactError};
use kv_example::store::{
    Answer, Changes, Condition, Cursor, LeaseId, Query, Revision, Transaction, Version, Versioned,
    Write,
};
use raft_rsm::ClientError;

use super::lease::KeptLease;

/// How many keys one request reads.
const PAGE: u32 = 1000;

/// How many keys the first request reads if the client is probably near the front of the queue.
const SHORT_PAGE: u32 = 16;

/// How long a node may wait for a change before it answers. The first waits are short, so that a lost answer delays
/// a busy lock only briefly. Later ones are longer, to save requests.
const WAIT_MIN: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The number of hexadecimal digits of the lease id in a key. All 64 bits are written, so that no key is a
/// prefix of another key of the same lock.
const LEASE_DIGITS: usize = 16;

/// The queue of one lock, as one client sees it. Each queue entry is a key in the store.
pub(super) struct Queue {
    clerk: Clerk,
    /// The prefix of all keys of the lock. Keys of other locks can begin with it too, because a
    /// lock's name may contain `/`.
    prefix: String,
    /// Whether this client has seen another client ahead of it since it joined the queue.
    has_seen_others: AtomicBool,
    /// This client's lease, and the key at which a read of the queue can stop.
    ///
    /// The client needs only its own entry and the entries ahead of it. But the store returns entries in key
    /// order, not in queue order, so a read must go on to the greatest key among those entries. That key
    /// stays a valid bound for this lease, because a lease joins the queue only once, and no new entry can
    /// get ahead of this lease's entry in the queue.
    bound: Mutex<Option<(LeaseId, String)>>,
}

/// The result of joining the queue.
pub(super) enum Entered {
    InLine,
    /// The lease has expired, so the client is not in the queue.
    NoLease,
}

/// The position of a lease in the queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum View {
    /// The lease has no queue entry any more.
    Gone,
    /// The lease is first in the queue, so it holds the lock. Its key was created at revision
    /// `created`.
    First { created: Revision },
    /// Other clients are ahead, and `key` is the key of the client directly ahead. This result
    /// reflects only changes before revision `from`, so a watch of `key` has to start at `from`.
    Behind { key: String, from: Revision },
}

impl Queue {
    pub(super) fn new(clerk: Clerk, name: &str) -> Queue {
        let has_seen_others = AtomicBool::new(false);
        Queue { clerk, prefix: format!("lock/{name}/"), has_seen_others, bound: Mutex::default() }
    }

    pub(super) fn has_seen_others(&self) -> bool {
        self.has_seen_others.load(Ordering::Relaxed)
    }

    /// Resets `has_seen_others`, for a client that joins the queue again.
    pub(super) fn forget_others(&self) {
        self.has_seen_others.store(false, Ordering::Relaxed);
    }

    /// Joins the queue: puts the key of `lease`, tied to that lease.
    pub(super) async fn enter(&self, lease: LeaseId) -> Result<Entered, TransactError> {
        let key = self.key(lease);
        let conditions = vec![Condition { key: key.clone(), version: Version::ABSENT }];
        let writes = vec![Write::Put { key, value: bytes::Bytes::new(), lease: Some(lease) }];
        match self.clerk.transact(Transaction { conditions, writes }).await {
            // After these errors, the client may be in the queue, and `position` finds out whether it is.
            // Only this client puts this key. Both errors mean that the key existed already, so an earlier
            // copy of this request has put it. If `position` does not find the key, the lease has expired,
            // and a delayed copy can no longer succeed.
            Ok(_) | Err(TransactError::Maybe | TransactError::ConditionFailed { .. }) => {
                Ok(Entered::InLine)
            }
            Err(TransactError::NoLease) => Ok(Entered::NoLease),
            Err(error) => Err(error),
        }
    }

    /// Reads the queue, and returns the position of the lease `kept`.
    pub(super) async fn position(&self, kept: &KeptLease) -> Result<View, ClientError> {
        let lease = kept.id();
        let bound = || self.bound.lock().unwrap_or_else(PoisonError::into_inner);
        let last = bound().take().filter(|(of, _)| *of == lease).map(|(_, last)| last);
        let (keys, read_at) = self.read(last).await?;
        let own = self.key(lease);
        if let Some((_, created)) = keys.iter().find(|(key, _)| *key == own)
            && !kept.check_entry(own.clone(), *created)
        {
            return Ok(View::Gone);
        }
        *bound() = last_that_matters(&own, &keys, read_at).map(|last| (lease, last.clone()));
        let view = view(&own, &keys, read_at);
        if let View::Behind { .. } = view {
            self.has_seen_others.store(true, Ordering::Relaxed);
        }
        Ok(view)
    }

    /// Returns how many clients are in the queue, including the holder.
    pub(super) async fn len(&self) -> Result<usize, ClientError> {
        Ok(self.read(None).await?.0.len())
    }

    /// Waits until `key` is deleted or overwritten, or until the node has discarded the changes since `from`.
    ///
    /// A `Watch` would ask the other nodes for discarded changes, and wait seconds for one that is down. The lock
    /// may be free all that time. The caller needs no event, because it reads the queue again.
    pub(super) async fn wait_until_gone(
        &self,
        key: &str,
        from: Revision,
    ) -> Result<(), ClientError> {
        let mut from = Cursor::from(from);
        let mut wait = WAIT_MIN;
        loop {
            let query = Query::Changes { prefix: key.to_owned(), from };
            let answer = self.clerk.client().query_when_ready(&query, wait).await?;
            let Answer::Changes(Changes::Events { events, next }) = answer else { return Ok(()) };
            // The answer also has longer keys that begin with `key`. Such a key belongs to another lock.
            if events.iter().any(|event| *event.key == *key) {
                return Ok(());
            }
            from = next;
            wait = WAIT_MAX.min(wait * 2);
        }
    }

    fn key(&self, lease: LeaseId) -> String {
        entry_key(&self.prefix, lease)
    }

    /// Returns the keys of the lock, each with the revision at which it was created. Keys after
    /// `last` may be left out. Also returns the first revision whose changes the list may not
    /// reflect.
    async fn read(
        &self,
        last: Option<String>,
    ) -> Result<(Vec<(String, Revision)>, Revision), ClientError> {
        let mut keys = Vec::new();
        let mut read_at = None;
        let mut after = None;
        loop {
            let limit = if last.is_some() && after.is_none() { SHORT_PAGE } else { PAGE };
            let page = self.clerk.scan(&self.prefix, after.as_deref(), limit).await?;
            // Later pages may be read at later revisions. Keys of the first page can change in the
            // meantime, so a watch has to start right after the revision of the first page.
            // Otherwise it would miss these changes.
            read_at.get_or_insert(page.revision);
            after = page.entries.last().map(|(key, _)| key.clone());
            let places =
                page.entries.into_iter().filter(|(key, value)| is_entry(&self.prefix, key, value));
            keys.extend(places.map(|(key, Versioned { created, .. })| (key, created)));
            if !page.more || after.is_none() || (last.is_some() && after >= last) {
                return Ok((keys, read_at.unwrap_or_default().next()));
            }
        }
    }
}

fn entry_key(prefix: &str, lease: LeaseId) -> String {
    format!("{prefix}{:0LEASE_DIGITS$x}", lease.0)
}

/// Returns whether `key` is a queue entry of the lock. An entry is named after the lease to which it is
/// tied, and was never overwritten. Other keys, such as imported ones, do not count, because they may never
/// expire and would then block the lock forever.
fn is_entry(prefix: &str, key: &str, value: &Versioned) -> bool {
    value.modified == value.created
        && value.lease.is_some_and(|lease| key == entry_key(prefix, lease))
}

/// Among `own` and the keys that are ahead of `own` in the queue, returns the key that sorts last.
/// Returns `None` if `own` was created while the queue was being read, because that read may have missed
/// a key ahead of `own`.
fn last_that_matters<'k>(
    own: &str,
    keys: &'k [(String, Revision)],
    read_at: Revision,
) -> Option<&'k String> {
    let (_, created) = keys.iter().find(|(key, created)| key == own && *created < read_at)?;
    keys.iter().filter(|(_, other)| other <= created).map(|(key, _)| key).max()
}

fn view(own: &str, keys: &[(String, Revision)], from: Revision) -> View {
    // If the client's own key is missing, the client has lost its queue entry. It does not hold the
    // lock then, even if the queue is empty.
    let Some((_, created)) = keys.iter().find(|(key, _)| key == own) else { return View::Gone };
    let before = keys.iter().filter(|(_, other)| other < created);
    match before.max_by_key(|(_, other)| *other) {
        Some((key, _)) => View::Behind { key: key.clone(), from },
        None => View::First { created: *created },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_read_covers_all_keys_ahead() {
        let keys = [("a", 5), ("b", 9), ("c", 3), ("d", 7)]
            .map(|(key, at)| (key.to_owned(), Revision(at)));
        let last =
            |own, read_at| last_that_matters(own, &keys, Revision(read_at)).map(String::as_str);
        assert_eq!(
            [last("a", 10), last("c", 10), last("b", 10), last("b", 9)],
            [Some("c"), Some("c"), Some("d"), None]
        );
    }

    const READ_AT: Revision = Revision(100);

    fn keys(all: &[(&str, u64)]) -> Vec<(String, Revision)> {
        all.iter().map(|(key, created)| ((*key).to_owned(), Revision(*created))).collect()
    }

    #[test]
    fn queue_is_ordered_by_creation_not_by_name() {
        let queue = keys(&[("a", 9), ("b", 7), ("c", 8)]);
        assert_eq!(view("b", &queue, READ_AT), View::First { created: Revision(7) });
    }

    #[test]
    fn waiter_watches_key_just_before_its_own() {
        let queue = keys(&[("a", 9), ("b", 7), ("c", 8)]);
        let behind = |key: &str| View::Behind { key: key.to_owned(), from: READ_AT };
        assert_eq!(view("a", &queue, READ_AT), behind("c"));
        assert_eq!(view("c", &queue, READ_AT), behind("b"));
    }

    #[test]
    fn lease_without_key_is_not_first_in_queue() {
        assert_eq!(view("a", &[], READ_AT), View::Gone);
        assert_eq!(view("a", &keys(&[("b", 7)]), READ_AT), View::Gone);
    }

    #[test]
    fn queue_ignores_keys_of_locks_with_same_prefix() {
        let is_entry = |key| is_entry("lock/a/", key, &value(Some(0x0123_4567_89ab_cdef), 5));
        assert!(is_entry("lock/a/0123456789abcdef"));
        assert!(!is_entry("lock/a/b/0123456789abcdef"));
        assert!(!is_entry("lock/a/0123456789abcdef/0123456789abcdef"));
    }

    #[test]
    fn queue_ignores_overwritten_and_untied_keys() {
        let is_entry = |value| is_entry("lock/a/", "lock/a/0000000000000003", &value);
        assert!(is_entry(value(Some(3), 5)));
        assert!(!is_entry(value(Some(3), 6)));
        assert!(!is_entry(value(Some(4), 5)));
        assert!(!is_entry(value(None, 5)));
    }

    /// A value that was created at revision 5.
    fn value(lease: Option<u64>, modified: u64) -> Versioned {
        Versioned {
            version: Version(1),
            value: bytes::Bytes::new(),
            created: Revision(5),
            modified: Revision(modified),
            lease: lease.map(LeaseId),
        }
    }
}
