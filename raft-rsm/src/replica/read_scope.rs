//! A scope tells a database whether a query is abandoned, and records which database commit a subscription
//! reads.

use std::cell::RefCell;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use raft_core::LogIndex;

use crate::sync::lock;

thread_local! {
    static CURRENT: RefCell<Option<ReadScope>> = const { RefCell::new(None) };
}

/// The index of a database's latest commit, in the numbering that the state machine sees. The applier holds
/// the lock during each commit, so a read view that begins under the lock shows the state at exactly this
/// index.
pub(crate) type LatestCommit = Arc<Mutex<LogIndex>>;

/// One query of a database that [uses scopes](crate::Database::uses_read_scopes).
#[derive(Clone, Debug)]
pub struct ReadScope(Arc<Scope>);

#[derive(Debug)]
struct Scope {
    is_abandoned: AtomicBool,
    /// Set for the poll of a subscription, which must report the index of its answer.
    latest: Option<LatestCommit>,
    /// The index of the latest commit at the time when the query began its read view.
    pinned: OnceLock<LogIndex>,
}

impl ReadScope {
    /// Returns the scope of the query that this thread answers.
    #[must_use]
    pub fn current() -> Option<ReadScope> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Returns whether no caller waits for the answer any more. The query should then end.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.0.is_abandoned.load(Ordering::Relaxed)
    }

    /// Calls `begin`, which must open the query's read view. For a subscription, no database commit can run
    /// during this call, so `begin` must return quickly.
    ///
    /// # Errors
    /// The error that `begin` returns.
    pub fn pin<T, E>(&self, begin: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let Some(latest) = &self.0.latest else { return begin() };
        let latest = lock(latest);
        begin().inspect(|_| _ = self.0.pinned.set(*latest))
    }

    pub(crate) fn new(latest: Option<LatestCommit>) -> ReadScope {
        ReadScope(Arc::new(Scope { is_abandoned: false.into(), latest, pinned: OnceLock::new() }))
    }

    pub(crate) fn abandon(&self) {
        self.0.is_abandoned.store(true, Ordering::Relaxed);
    }

    /// Returns the index of the database commit that the query has read. Returns `None` unless the query is
    /// the poll of a subscription.
    pub(crate) fn index(&self) -> Option<LogIndex> {
        self.0.pinned.get().copied()
    }

    /// Makes this the current scope while `work` runs.
    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        CURRENT.set(Some(self.clone()));
        let _leave = DropGuard::new((), |()| CURRENT.set(None));
        work()
    }
}
