//! The only connection between the driver and the applier. [`Work`] goes to the applier, and
//! [`Report`]s and [`Answer`]s come back.

use std::collections::VecDeque;
use std::mem;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::channel::oneshot;
use raft_core::{Applies, Entries, EntryId, LogIndex, SnapshotMeta};

use super::{Applier, Checked, Frozen, Hashed, Installed, Staged};
use crate::deduplication::nanos;
use crate::error::{ProposeError, StopReason};
use crate::replica::machine::Value;
use crate::replica::metrics::Call;
use crate::replica::read_scope::{LatestCommit, ReadScope};
use crate::replica::responder::{Form, Output};
use crate::replica::sessions::TableUsage;
use crate::storage::StateFolder;
use crate::subscription::Position;
use crate::sync::lock;
use crate::user_types::state::UnfitState;
use crate::versions::Rules;

/// The most threads that answer queries through the [`crate::Reader`] of a database.
pub(super) const READERS_MAX: u8 = 8;

/// A piece of work for the applier, which does all work in the order of the queue.
#[derive(Debug)]
pub(crate) enum Work {
    /// Replace the state with the newest stored snapshot. That is either the given snapshot or a later one.
    Restore(SnapshotMeta),
    /// Replace the database with this state, and save it: see `install.rs`.
    Install(Box<Staged>, oneshot::Sender<Installed>),
    /// Apply these entries. The list holds, in ascending order, the index of each entry whose caller waits.
    Apply(Applies, VecDeque<(LogIndex, Form)>),
    /// Answer this query. The work before it contains all entries that the answer must reflect.
    Query(Query),
    /// Take the result of a [`Report::Hashed`].
    Hashed(Hashed),
    /// Answer the queries whose wait for the machine is over, even if the machine is not ready.
    EndWaits,
    /// Forget all queries except these, because the callers of the others are gone. The ids are sorted.
    KeepQueries(Vec<QueryId>),
    /// Take a snapshot, if the state contains entries after this index.
    Snapshot { after: LogIndex },
    /// Save the state in the machine's own database, and store a stub as the snapshot.
    Stub,
    /// Save the state in the machine's own database, and leave the snapshot as it is.
    Save,
    /// Commit the state in the [`crate::Database`], if the log on disk has all applied entries.
    Commit,
    /// Call [`crate::Database::scrub`].
    Scrub,
    /// Commit, and send back a frozen view of the state, for a snapshot transfer to a follower.
    Freeze(oneshot::Sender<Frozen>),
    /// Try the migrations up to `version`, as an entry with this log time would run them under `rules`.
    TryMigrations { version: u32, time: Duration, rules: Rules },
}

impl Work {
    fn items(&self) -> Option<usize> {
        match self {
            Work::Apply(applies, _) => Some(applies.entries.len()),
            Work::Query(_) => Some(1),
            Work::EndWaits | Work::KeepQueries(_) | Work::Hashed(_) => Some(0),
            Work::Restore(_)
            | Work::Snapshot { .. }
            | Work::Stub
            | Work::Save
            | Work::Commit
            | Work::Scrub
            | Work::TryMigrations { .. }
            | Work::Install(..)
            | Work::Freeze(_) => None,
        }
    }

    pub(super) fn call(&self) -> Option<Call> {
        if matches!(self, Work::Query(_)) {
            return Some(Call::Query);
        }
        matches!(self, Work::Apply(..)).then_some(Call::Apply)
    }
}

/// Identifies a query in the driver's table of callers.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueryId(pub(crate) u64);

/// A query without its caller. All times are on the runtime's clock.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) id: QueryId,
    pub(crate) value: Value,
    pub(crate) form: Form,
    /// The position of the subscriber, if the query is the poll of a subscription.
    pub(crate) seen: Option<Position>,
    pub(crate) arrived_at: Duration,
    /// Until this time, the query may wait for the machine to become ready.
    pub(crate) wait_until: Option<Duration>,
    /// At this time, the caller gets an error, and the query is dropped.
    pub(crate) deadline: Duration,
}

impl Query {
    pub(crate) fn is_among(&self, sorted: &[QueryId]) -> bool {
        sorted.binary_search(&self.id).is_ok()
    }

    /// Whether this is a plain query: one that may be answered from any later state.
    pub(crate) fn is_plain(&self) -> bool {
        self.seen.is_none() && self.wait_until.is_none()
    }
}

/// The result for one caller.
#[derive(Debug)]
pub(crate) enum Answer {
    Entry(LogIndex, Result<Output, ProposeError>),
    /// The error describes a failure of the user's code.
    Query(QueryId, Result<Output, String>),
    /// Another node must answer this query.
    Outvoted(QueryId),
}

/// A message from the applier to the driver, other than an answer for a caller.
#[derive(Debug)]
pub(crate) enum Report {
    /// The machine has applied all entries up to `last`. The report carries `entries` only to move the work
    /// of freeing them from the applier to the driver, which is less busy while a node replays its log.
    Applied {
        last: EntryId,
        summary: Summary,
        entries: Entries,
    },
    Checked(Box<Checked>),
    /// Another thread has hashed the state. The driver passes this back, because only the driver starts the applier.
    Hashed(Hashed),
    /// The state contains the snapshot up to `last`. `image_bytes` is 0 if no image had to be read.
    Restored {
        last: EntryId,
        image_bytes: u64,
        summary: Summary,
    },
    /// The applier pauses until the entry at this index is committed and on disk: see [`Queue::resume`].
    WaitsForLog(LogIndex),
    /// A snapshot of the machine is durable.
    SnapshotTaken {
        meta: SnapshotMeta,
        image_bytes: u64,
    },
    /// No snapshot was taken, because there was nothing new to store.
    SnapshotSkipped,
    /// The snapshot did not fit on the disk, and was discarded. `written_bytes` is the free space that the
    /// driver should wait for before its next attempt: see `write_image` in `snapshot.rs`. `error` is the text
    /// of the storage's error, if there was one.
    SnapshotDoesNotFit {
        written_bytes: u64,
        error: Option<String>,
    },
    /// The snapshot was discarded, because the state could not be restored from it.
    SnapshotRefused(Box<UnfitState>),
    /// The [`crate::Database`] has found the disk full, or has room again.
    DatabaseFull(bool),
    /// The pause until the next [`Work::Scrub`], or `None` if there is nothing to check.
    Scrubbed(Option<Duration>),
    /// The result of [`Work::TryMigrations`].
    MigrationsTried(Result<(), String>),
    /// The node must stop.
    Stop(StopReason),
}

/// The facts about the replicated state that the driver needs.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Summary {
    /// The log time.
    pub(crate) time: Duration,
    /// Whether the applier has applied an entry that carries a log time, or has restored a snapshot, since
    /// the last summary. Even then, `time` may be unchanged.
    pub(crate) has_new_time: bool,
    /// The machine's next deadline, in log time: see `StateMachine::due`.
    pub(crate) due: Option<Duration>,
    pub(crate) usage: TableUsage,
    /// The active version of the machine.
    pub(crate) version: u32,
    pub(crate) library_version: u32,
    /// The number that the applier adds to a log index before the machine sees it.
    pub(crate) skipped: u64,
    /// The last entry that has given the machine a command or a new version.
    pub(crate) last_command: LogIndex,
    /// The time that the applier has spent on entries since the last summary.
    pub(crate) busy_micros: u32,
}

/// The queues in both directions, and the applier itself while it is idle.
///
/// The queued work is limited. The core hands out only a limited number of entries that are not
/// applied yet, and a received snapshot replaces all queued entries. The intake limits the queries, and
/// queries that time out are removed. Each [`Work::Save`] follows a batch of entries, and each
/// [`Work::Freeze`] belongs to a transfer. There are at most two of [`Work::Commit`], and one each of
/// [`Work::Install`], [`Work::EndWaits`], [`Work::KeepQueries`], [`Work::Hashed`], [`Work::Scrub`] and
/// [`Work::TryMigrations`]. Reports
/// and answers are limited by the work.
#[derive(Default)]
pub(crate) struct Queue {
    inner: Mutex<Inner>,
    /// The index of the last entry that the applier has applied.
    applied: AtomicU64,
    /// The driver's estimate of the current log time, in nanoseconds.
    log_time_nanos: AtomicU64,
    /// An index up to which the log is committed and on disk. The driver keeps it current only for a machine
    /// with a [`crate::Database`].
    durable: AtomicU64,
    /// Whether the applier has work that waits for a database commit.
    awaits_commit: AtomicBool,
    /// Whether the machine runs a migration, or the trial of one.
    is_migrating: AtomicBool,
    /// Is set only for a machine with a [`crate::Database`].
    database: OnceLock<Box<OfDatabase>>,
}

#[derive(Default)]
struct OfDatabase {
    latest_commit: LatestCommit,
    /// `None` if the node has no data directory.
    folder: Option<StateFolder>,
    /// Whether the database marks its failures, and has shown that it looks for damage itself.
    finds_own_damage: AtomicBool,
}

#[derive(Default)]
struct Inner {
    work: VecDeque<Work>,
    reports: Vec<Report>,
    answers: Vec<Answer>,
    idle: Option<Box<Applier>>,
    driver: Option<Waker>,
    closed: bool,
    /// Whether the applier is paused, because the first piece of work is a `Work::Restore` that must wait
    /// until the log is committed and on disk up to the last entry of the stored snapshot.
    is_paused: bool,
    /// The state of a stored snapshot, which the next `Work::Restore` need not read again.
    staged: Option<Box<Staged>>,
    /// The queries for the reader of the database.
    reads: VecDeque<Query>,
    /// The number of threads that answer `reads`.
    readers: u8,
    /// The queries that the database is answering now, each with the scope through which the driver can end
    /// that query early.
    scopes: Vec<(QueryId, ReadScope)>,
    /// The version in force at the latest commit of the database, which may still be in progress.
    committed_version: u32,
    /// The log time at that commit.
    committed_time: Duration,
}

impl Inner {
    fn wake_later(&mut self, cx: &mut Context<'_>) {
        self.driver.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
    }
}

pub(crate) struct Progress {
    /// Whether the applier and its readers are idle. If so, no more answers arrive until the applier is started
    /// again.
    pub(crate) is_idle: bool,
    pub(crate) has_reports: bool,
}

/// The driver's side.
impl Queue {
    pub(crate) fn push(&self, work: Work) {
        let Inner { work: queued, reads, .. } = &mut *lock(&self.inner);
        match work {
            // The snapshot covers the queued entries, so they are removed. Otherwise the queue would grow while
            // snapshots arrive faster than a slow machine restores them. The answers to queued queries must
            // still reflect the removed entries, so the restore goes to the front of the queue.
            Work::Restore(_) => {
                queued
                    .retain(|old| !matches!(old, Work::Restore(_) | Work::Apply(..) | Work::Save));
                queued.push_front(work);
            }
            // The snapshot covers the queued entries, so the applier will skip them.
            Work::Install(..) if !matches!(queued.front(), Some(Work::Restore(_))) => {
                queued.push_front(work)
            }
            Work::Install(..) => queued.insert(1, work),
            Work::EndWaits if queued.iter().any(|old| matches!(old, Work::EndWaits)) => {}
            // The queued queries are removed here, because the machine may hang. A newer list takes the place
            // of a queued one, so that an applier with a backlog reaches it.
            Work::KeepQueries(ids) => {
                queued.retain(|old| !matches!(old, Work::Query(query) if !query.is_among(&ids)));
                reads.retain(|query| query.is_among(&ids));
                match queued.iter().position(|old| matches!(old, Work::KeepQueries(_))) {
                    Some(at) => queued[at] = Work::KeepQueries(ids),
                    None => queued.push_back(Work::KeepQueries(ids)),
                }
            }
            // Of the queued `Work::Commit`s, only the oldest one stays, and the new one is added. If the
            // oldest one were removed too, the only queued commit would move to the end of the queue with
            // each push, and an applier with a backlog would never reach a commit.
            Work::Commit => {
                let mut is_first = true;
                queued.retain(|old| !matches!(old, Work::Commit) || mem::take(&mut is_first));
                queued.push_back(work);
            }
            Work::Freeze(_) => {
                queued.retain(|old| !matches!(old, Work::Freeze(to) if to.is_canceled()));
                queued.push_back(work);
            }
            Work::Apply(..)
            | Work::Query(_)
            | Work::Hashed(_)
            | Work::EndWaits
            | Work::Snapshot { .. }
            | Work::Stub
            | Work::Scrub
            | Work::TryMigrations { .. }
            | Work::Save => queued.push_back(work),
        }
    }

    /// Returns the state that `staged` replaces.
    pub(crate) fn set_staged(&self, staged: Box<Staged>) -> Option<Box<Staged>> {
        lock(&self.inner).staged.replace(staged)
    }

    pub(crate) fn push_queries(&self, queries: Vec<Query>) {
        lock(&self.inner).work.extend(queries.into_iter().map(Work::Query));
    }

    /// Returns the number of plain queries that have not begun.
    pub(crate) fn plain_queries(&self) -> usize {
        let inner = lock(&self.inner);
        let queued =
            inner.work.iter().filter(|work| matches!(work, Work::Query(it) if it.is_plain()));
        queued.count() + inner.reads.iter().filter(|query| query.is_plain()).count()
    }

    /// Removes the queries whose callers have timed out.
    pub(crate) fn expire_queries(&self, now: Duration) {
        let is_late = |work: &Work| matches!(work, Work::Query(query) if query.deadline <= now);
        let mut inner = lock(&self.inner);
        inner.work.retain(|work| !is_late(work));
        inner.reads.retain(|query| query.deadline > now);
    }

    /// Tells each running query to end, unless `waits` says that its caller still waits for it.
    pub(crate) fn abandon_queries(&self, waits: impl Fn(QueryId) -> bool) {
        let inner = lock(&self.inner);
        for (id, scope) in &inner.scopes {
            if !waits(*id) {
                scope.abandon();
            }
        }
    }

    /// Returns the applier if it is idle and has work. The caller must run it. Also returns the
    /// number of queued entries and queries, or `None` if some work needs the disk.
    pub(crate) fn take_idle(&self) -> Option<(Box<Applier>, Option<usize>)> {
        let Inner { work, idle, driver, is_paused, .. } = &mut *lock(&self.inner);
        let applier = idle.take_if(|_| !work.is_empty() && !*is_paused)?;
        // The waker is not needed: the driver is running now, and takes the answers before it sleeps.
        *driver = None;
        Some((applier, work.iter().map(Work::items).sum()))
    }

    /// Returns the number of queued entries and queries, or `None` if there is other work too.
    pub(super) fn items(&self) -> Option<usize> {
        lock(&self.inner).work.iter().map(Work::items).sum()
    }

    /// Swaps the queued answers with the list `empty`, so that both allocations are reused. The next report or
    /// urgent answer wakes the driver.
    pub(crate) fn take_answers(&self, cx: &mut Context<'_>, empty: &mut Vec<Answer>) -> Progress {
        let mut inner = lock(&self.inner);
        mem::swap(&mut inner.answers, empty);
        inner.wake_later(cx);
        Progress {
            is_idle: inner.idle.is_some() && inner.readers == 0,
            has_reports: !inner.reports.is_empty(),
        }
    }

    /// Moves the queued reports to `reports`. Returns `Ready` if there are any. The next report or urgent
    /// answer wakes the driver. Answers that are queued already cause no wake-up, so the driver must call
    /// [`Queue::take_answers`] afterwards.
    pub(crate) fn poll_reports(&self, cx: &mut Context<'_>, reports: &mut Vec<Report>) -> Poll<()> {
        let mut inner = lock(&self.inner);
        inner.wake_later(cx);
        if inner.reports.is_empty() {
            return Poll::Pending;
        }
        reports.append(&mut inner.reports);
        Poll::Ready(())
    }

    /// Moves the queued reports to `reports` if each is a [`Report::Applied`]. Returns whether it has moved any.
    pub(crate) fn take_only_applied(&self, reports: &mut Vec<Report>) -> bool {
        let queued = &mut lock(&self.inner).reports;
        let is_applied = |report: &Report| matches!(report, Report::Applied { .. });
        let takes = reports.is_empty() && !queued.is_empty() && queued.iter().all(is_applied);
        if takes {
            reports.append(queued);
        }
        takes
    }

    pub(crate) fn free_empty_lists(&self) {
        let Inner { work, reports, answers, .. } = &mut *lock(&self.inner);
        if work.is_empty() && reports.is_empty() && answers.is_empty() {
            (*work, *reports, *answers) = Default::default();
        }
    }

    pub(crate) fn shrink(&self) {
        let Inner { work, reports, answers, idle, reads, .. } = &mut *lock(&self.inner);
        reads.shrink_to_fit();
        if let Some(applier) = idle {
            applier.shrink();
        }
        work.shrink_to_fit();
        reports.shrink_to_fit();
        answers.shrink_to_fit();
    }

    pub(crate) fn is_idle(&self) -> bool {
        lock(&self.inner).idle.is_some()
    }

    /// Returns the index of the last applied entry. The applier updates this index after each entry, whereas
    /// it sends `Report::Applied` only once per batch.
    pub(crate) fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Relaxed))
    }

    pub(crate) fn set_log_time(&self, time: Duration) {
        self.log_time_nanos.store(nanos(time), Ordering::Relaxed);
    }

    pub(crate) fn set_durable(&self, index: LogIndex) {
        self.durable.store(index.0, Ordering::Relaxed);
    }

    /// Ends the pause after a [`Report::WaitsForLog`]. The log is committed and on disk up to `index`.
    pub(crate) fn resume(&self, index: LogIndex) {
        self.set_durable(index);
        lock(&self.inner).is_paused = false;
    }

    pub(crate) fn awaits_commit(&self) -> bool {
        self.awaits_commit.load(Ordering::Relaxed)
    }

    /// Closes the queue, and drops all work except `Work::Commit`. Returns the applier if it is idle.
    pub(crate) fn close(&self) -> Option<Box<Applier>> {
        let mut inner = lock(&self.inner);
        inner.closed = true;
        inner.driver = None;
        inner.work.retain(|work| matches!(work, Work::Commit));
        inner.reads.clear();
        inner.reports.drain(..).for_each(log_unread);
        inner.scopes.iter().for_each(|(_, scope)| scope.abandon());
        inner.idle.take()
    }
}

/// The applier's side.
impl Queue {
    pub(super) fn log_time(&self) -> Duration {
        Duration::from_nanos(self.log_time_nanos.load(Ordering::Relaxed))
    }

    pub(super) fn durable(&self) -> LogIndex {
        LogIndex(self.durable.load(Ordering::Relaxed))
    }

    pub(super) fn set_awaits_commit(&self, awaits: bool) {
        self.awaits_commit.store(awaits, Ordering::Relaxed);
    }

    pub(super) fn set_committed(&self, version: u32, time: Duration) {
        let mut inner = lock(&self.inner);
        inner.committed_version = version;
        inner.committed_time = time;
    }

    pub(super) fn latest_commit(&self) -> &LatestCommit {
        &self.database.get_or_init(Box::default).latest_commit
    }

    /// Must precede [`Queue::latest_commit`].
    pub(super) fn set_state_folder(&self, folder: Option<StateFolder>) {
        self.database.get_or_init(|| Box::new(OfDatabase { folder, ..OfDatabase::default() }));
    }

    pub(super) fn finds_own_damage(&self) -> Option<&AtomicBool> {
        Some(&self.database.get()?.finds_own_damage)
    }

    pub(super) fn state_folder(&self) -> Option<&StateFolder> {
        self.database.get()?.folder.as_ref()
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.inner).closed
    }

    /// Runs the query `id` in a [`ReadScope`]. If `pins` is true, also returns the log index of the database
    /// commit that the query has read.
    pub(super) fn in_scope<T>(
        &self,
        id: QueryId,
        pins: bool,
        query: impl FnOnce() -> T,
    ) -> (T, Option<LogIndex>) {
        let scope = ReadScope::new(pins.then(|| self.latest_commit().clone()));
        let mut inner = lock(&self.inner);
        if inner.closed {
            scope.abandon();
        }
        inner.scopes.push((id, scope.clone()));
        drop(inner);
        let _end =
            DropGuard::new((), |()| lock(&self.inner).scopes.retain(|(other, _)| *other != id));
        (scope.enter(query), scope.index())
    }

    pub(super) fn committed_version(&self) -> u32 {
        lock(&self.inner).committed_version
    }

    /// Queues a query for the reader. Returns whether the caller must start another thread, which calls
    /// [`Queue::next_read`] until no query is left.
    pub(super) fn push_read(&self, query: Query) -> bool {
        let mut inner = lock(&self.inner);
        inner.reads.push_back(query);
        let starts = inner.readers < READERS_MAX;
        if starts {
            inner.readers += 1;
        }
        starts
    }

    /// Returns the next query for the reader, with the current log time. After `None`, the calling thread no
    /// longer counts as a reader, and must end.
    pub(super) fn next_read(&self) -> Option<(Query, Duration)> {
        let mut inner = lock(&self.inner);
        let Some(query) = inner.reads.pop_front() else {
            inner.readers -= 1;
            return None;
        };
        Some((query, inner.committed_time.max(self.log_time())))
    }

    /// Returns the applier and the number of queued pieces of work. If no work is queued or the applier is
    /// paused, returns `None`, and the queue keeps the applier until [`Queue::take_idle`]. A closed queue
    /// drops the applier instead of keeping it. In all cases, the driver is woken to take the queued answers.
    pub(super) fn park(&self, applier: Box<Applier>) -> Option<(Box<Applier>, usize)> {
        let mut inner = lock(&self.inner);
        let mut applier = Some(applier);
        let count = if inner.is_paused { 0 } else { inner.work.len() };
        if count == 0 && !inner.closed {
            inner.idle = applier.take();
        }
        let wakes = !inner.answers.is_empty();
        unlock(inner, wakes);
        Some((applier.filter(|_| count > 0)?, count))
    }

    pub(super) fn pop(&self) -> Option<Work> {
        let mut inner = lock(&self.inner);
        if inner.is_paused { None } else { inner.work.pop_front() }
    }

    /// Delays the restore of `wanted` and all later work, until the log on disk has reached `index`.
    pub(super) fn pause_restore(&self, wanted: SnapshotMeta, index: LogIndex) {
        let mut inner = lock(&self.inner);
        // The driver may have queued a restore that replaces this one.
        if !matches!(inner.work.front(), Some(Work::Restore(_))) {
            inner.work.push_front(Work::Restore(wanted));
        }
        inner.is_paused = true;
        inner.reports.push(Report::WaitsForLog(index));
        unlock(inner, true);
    }

    /// Returns the staged state, unless it ends after `index`.
    pub(super) fn take_staged(&self, index: LogIndex) -> Option<Box<Staged>> {
        lock(&self.inner).staged.take_if(|staged| staged.meta.last.index <= index)
    }

    /// Returns unfinished work to the front of the queue. On a host, the applier may run on another thread than
    /// the driver, so the driver may have queued a `Work::Restore` meanwhile. The unfinished work then
    /// precedes that `Work::Restore`. This cannot happen while the applier runs in the driver's task.
    pub(super) fn put_back(&self, work: Work) {
        lock(&self.inner).work.push_front(work);
    }

    /// Queues an answer. Unless `is_urgent`, the driver takes it later, together with others.
    pub(super) fn answer(&self, answer: Answer, is_urgent: bool) {
        let mut inner = lock(&self.inner);
        // A stopping node may have interrupted the query, so the answer is dropped. The caller learns that
        // the node has stopped.
        let may_be_interrupted = inner.closed && matches!(answer, Answer::Query(..));
        if !may_be_interrupted {
            inner.answers.push(answer);
        }
        unlock(inner, is_urgent);
    }

    pub(super) fn report(&self, report: Report) {
        let mut inner = lock(&self.inner);
        if inner.closed {
            drop(inner);
            return log_unread(report);
        }
        inner.reports.push(report);
        unlock(inner, true);
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.is_migrating.load(Ordering::Relaxed)
    }

    pub(super) fn set_migrating(&self, is_migrating: bool) {
        self.is_migrating.store(is_migrating, Ordering::Relaxed);
    }

    pub(super) fn set_applied(&self, index: LogIndex) {
        self.applied.store(index.0, Ordering::Relaxed);
    }
}

/// A driver that stops takes no more reports, but the last commit of a database can still fail.
#[cold]
fn log_unread(report: Report) {
    if let Report::Stop(reason) = report {
        tracing::warn!(%reason, "a failure has occurred during the stop");
    }
}

/// Releases the lock before it wakes the driver, because the driver needs the lock at once.
fn unlock(mut inner: MutexGuard<'_, Inner>, wakes: bool) {
    if let Some(driver) = inner.driver.take_if(|_| wakes) {
        drop(inner);
        driver.wake();
    }
}

#[cfg(test)]
mod tests;
