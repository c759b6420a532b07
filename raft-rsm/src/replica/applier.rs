//! Runs the state machine. The [`Applier`] applies entries, answers queries, and takes and restores
//! snapshots. The driver starts it on another thread, so that a slow command delays no heartbeat.
//! With `Options::apply_inline_max`, the driver runs it for short work in its own task.

mod apply;
pub(crate) mod bookmark;
mod snapshot;

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::{Applies, Configuration, EntryId, LogIndex};

use self::apply::WARM_ENTRIES;
pub(crate) use self::bookmark::Bookmark;
use crate::error::{StopReason, Uncertain};
use crate::replica::checksum::RunningChecksum;
use crate::replica::intake::{Completion, Intake};
use crate::replica::machine::{Machine, Value};
use crate::replica::queries::{NextQuery, Queries, WaitingId};
use crate::replica::responder::Proposer;
use crate::replica::sessions::Sessions;
use crate::replica::tasks::Tasks;
use crate::replica::waiters::{Unmet, Waiters};
use crate::replica::work_queue::{Work, WorkQueue};
use crate::sync::lock;
use crate::{Runtime, Storage, versions};

/// While [`Applier::pace`] is below this time, local callers get their responses together, from the driver.
const QUICK: Duration = Duration::from_micros(20);

/// In the driver's task, the applier reads the clock after this many entries and queries.
const CLOCK_EACH_ITEMS: usize = 8;

/// Owns the state machine and the rest of the replicated state, for example the sessions.
pub(crate) struct Applier {
    machine: Box<dyn Machine>,
    /// The version of the machine at this node.
    own_version: u32,
    /// The version of the machine that is in force at `applied`, or [`versions::UNKNOWN`].
    version: u32,
    /// How much greater the indexes are that the machine sees than those in the log. Each recovery
    /// after the loss of a majority makes it greater, so that the machine never sees an index again
    /// that the lost nodes have used.
    skipped: u64,
    /// The last entry that the state contains.
    applied: EntryId,
    /// The log time at `applied`. Log time is the clock of the replicated state: leaders write it
    /// into the entries.
    time: Duration,
    /// The checksum of all commands and responses of the machine up to `applied`.
    checksum: RunningChecksum,
    sessions: Sessions,
    /// The configuration in force at `applied`.
    configuration: Configuration,
    /// The queries that wait for the machine to become ready. The shared [`Queries`] keeps their
    /// callers and deadlines. Once a query has waited as long as it may, the machine must answer
    /// the query, ready or not.
    waiting: BTreeMap<WaitingId, Value>,
    /// The index of `applied` when the machine was last asked whether it is ready for the queries
    /// in `waiting`.
    waited_for: LogIndex,
    /// The last entry that the core has handed out to be applied or restored. The state may be
    /// ahead of this entry for a while, because a restore uses the newest stored snapshot, which
    /// may be newer than the requested one. The machine's own database may be ahead too.
    handed_out: LogIndex,
    /// Whether the machine keeps its state in a database of its own.
    has_database: bool,
    /// The average time for one entry or query in the latest work.
    pace: Duration,
    /// The result of [`Machine::due`] after the latest entries.
    due: Option<Duration>,
    /// The number of entries and queries in the current work so far.
    items: usize,
    /// When the applier must leave the driver's task. `None` on another thread.
    until: Option<Duration>,
    /// A reused buffer for a serialized response.
    response: Vec<u8>,
    shared: Shared,
}

/// The objects that the applier shares with the driver.
pub(crate) struct Shared {
    pub(crate) work: Arc<WorkQueue>,
    /// Callers whose proposals are committed and were passed to the applier, but are not applied
    /// yet.
    pub(crate) waiters: Arc<Mutex<Waiters>>,
    pub(crate) queries: Arc<Mutex<Queries>>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) tasks: Tasks,
}

impl Applier {
    /// Creates the applier of a machine, which has the version `own_version` at this node.
    /// [`crate::Options`] describes `divergence_check_entries`.
    pub(crate) fn new(
        machine: Box<dyn Machine>,
        own_version: u32,
        divergence_check_entries: u64,
        shared: Shared,
    ) -> Applier {
        Applier {
            machine,
            own_version,
            version: versions::UNKNOWN,
            skipped: 0,
            applied: EntryId::ZERO,
            time: Duration::ZERO,
            checksum: RunningChecksum::new(divergence_check_entries),
            sessions: Sessions::default(),
            configuration: Configuration::default(),
            waiting: BTreeMap::new(),
            waited_for: LogIndex::ZERO,
            handed_out: LogIndex::ZERO,
            has_database: false,
            pace: Duration::MAX,
            due: None,
            items: 0,
            until: None,
            response: Vec::new(),
            shared,
        }
    }

    /// Returns how long the machine will probably take for this many entries and queries.
    pub(crate) fn expects(&self, items: usize) -> Duration {
        // `advance` may take long at a deadline of the machine. The leader writes time marks, so the
        // log time comes this close before it passes a deadline.
        const SOON: Duration = Duration::from_secs(2);
        if self.due.is_some_and(|due| due.saturating_sub(self.time) < SOON) {
            return Duration::MAX;
        }
        self.pace.saturating_mul(u32::try_from(items).unwrap_or(u32::MAX).max(1))
    }

    /// Works until the queue is empty or the node must stop. Returns the applier if the time `until`
    /// passes first. The caller must then run it again.
    pub(crate) fn run(mut self: Box<Self>, until: Option<Duration>) -> Option<Box<Applier>> {
        let queue = Arc::clone(&self.shared.work);
        self.until = until;
        loop {
            let work;
            (self, work) = queue.take(self)?;
            let began_at = self.shared.runtime.now();
            if let Err(reason) = self.watched(String::new, |applier| applier.carry_out(work)) {
                self.shared.intake.complete(Completion::Stop(reason));
                return None;
            }
            let items = u32::try_from(mem::take(&mut self.items)).unwrap_or(u32::MAX).max(1);
            let now = self.shared.runtime.now();
            self.pace = now.saturating_sub(began_at) / items;
            if until.is_some_and(|until| now >= until) {
                return Some(self);
            }
        }
    }

    /// Counts an entry or a query. Returns whether the applier must leave the driver's task.
    fn count_item(&mut self) -> bool {
        self.items += 1;
        self.until.is_some_and(|until| {
            self.items.is_multiple_of(CLOCK_EACH_ITEMS) && self.shared.runtime.now() >= until
        })
    }

    /// Runs `work`, which calls the state machine, and [reports](report_panic) a panic.
    fn watched<T>(
        &mut self,
        place: impl FnOnce() -> String,
        work: impl FnOnce(&mut Applier) -> T,
    ) -> T {
        // After a panic, the node stops and does not use the state machine again.
        catch_unwind(AssertUnwindSafe(|| work(self)))
            .unwrap_or_else(|panic| report_panic(&self.shared.intake, &place(), panic))
    }

    fn carry_out(&mut self, mut queued: VecDeque<Work>) -> Result<(), StopReason> {
        while let Some(work) = queued.pop_front() {
            if self.shared.work.is_closed() {
                return Ok(());
            }
            let mut rest = None;
            match work {
                Work::Restore(meta) => self.restore(meta)?,
                Work::Apply(applies) => rest = self.apply(applies)?,
                Work::Answer(group) => rest = self.answer(group),
                Work::AnswerLate => self.answer_late(),
                Work::Snapshot { after } => self.snapshot(after)?,
                Work::Stub => self.save_with_stub()?,
                // The database is ahead of these entries, so it has no changes.
                Work::Save if self.applied.index > self.handed_out => {}
                Work::Save => self.save()?,
            }
            if let Some(rest) = rest {
                queued.push_front(rest);
                self.shared.work.put_back(queued);
                break;
            }
        }
        Ok(())
    }

    /// Applies entries. Returns the remaining work if the time in the driver's task is over.
    fn apply(&mut self, applies: Applies) -> Result<Option<Work>, StopReason> {
        let Applies { entries, configuration } = applies;
        let has_callers = lock(&self.shared.waiters).len() > 0;
        for (at, entry) in entries.iter().enumerate() {
            if self.count_item() {
                return Ok(Some(Work::Apply(Applies {
                    entries: entries.slice(at..entries.len()),
                    configuration,
                })));
            }
            if self.sessions.is_large() && at.is_multiple_of(WARM_ENTRIES) && entries.len() > 1 {
                self.warm_sessions(&entries[at..]);
            }
            if entry.id.index <= self.applied.index {
                self.passed_by_snapshot(entry.id.index);
            } else if entry.id.index == self.applied.index.next() {
                let place = || format!(" at entry {}", entry.id);
                self.watched(place, |applier| applier.apply_one(entry, has_callers))?;
                self.applied = entry.id;
                self.shared.work.set_applied(entry.id.index);
                if let Some(mark) = self.checksum.passed(entry.id.index) {
                    self.shared.intake.complete(Completion::Marked(mark));
                }
            } else {
                let problem = format!("entry {} follows {}", entry.id, self.applied);
                return Err(StopReason::Internal { problem });
            }
        }
        if let Some(last) = entries.last() {
            self.handed_out = last.id.index;
            if self.applied == last.id {
                self.configuration = configuration;
            }
            self.due = self.machine.due();
            self.shared.intake.complete(Completion::Applied {
                last: last.id,
                time: self.time,
                due: self.due,
                fill: self.sessions.usage(),
                version: self.version,
            });
            self.answer_waiting();
        }
        Ok(None)
    }

    /// Answers a group of queries. The state must already contain all entries that the answers
    /// depend on. If the machine is not ready for a query, the query waits, but only for the time
    /// that its caller allows. Returns the remaining work if the time in the driver's task is over.
    fn answer(&mut self, group: u64) -> Option<Work> {
        let (queries, mut is_late) = (&Arc::clone(&self.shared.queries), false);
        let mut next = lock(queries).begin(group);
        while let Some(NextQuery { query, may_wait }) = next {
            is_late = self.count_item();
            let begin_next =
                |queries: &mut Queries| if is_late { None } else { queries.begin(group) };
            if may_wait && !self.machine.is_ready(&query, LogIndex::ZERO) {
                let mut queries = lock(queries);
                if let Some(number) = queries.wait() {
                    self.waiting.insert(number, query);
                    next = begin_next(&mut queries);
                    continue;
                }
            }
            let answer = self.machine.query(query);
            let respond;
            (respond, next) = {
                let mut queries = lock(queries);
                (queries.finish(), begin_next(&mut queries))
            };
            if let (Some(respond), Some(answer)) = (respond, answer) {
                respond.limited_to(self.version).answer(Ok(answer));
            }
        }
        self.shared.intake.queries_answered();
        is_late.then_some(Work::Answer(group))
    }

    /// Answers the waiting queries for which the machine has become ready since the last call.
    fn answer_waiting(&mut self) {
        let since = mem::replace(&mut self.waited_for, self.applied.index);
        let since = LogIndex(since.0.saturating_add(self.skipped));
        // The shared queries are not locked while the machine is asked, so the driver can check all
        // deadlines meanwhile.
        let ready = self.waiting.iter().filter(|(_, query)| self.machine.is_ready(query, since));
        let ready: Vec<WaitingId> = ready.map(|(number, _)| *number).collect();
        self.answer_kept(ready);
    }

    fn answer_late(&mut self) {
        let late = lock(&self.shared.queries).take_late();
        self.answer_kept(late);
    }

    /// Answers these queries from `waiting`, even if the machine is not ready for them.
    fn answer_kept(&mut self, numbers: Vec<WaitingId>) {
        if numbers.is_empty() {
            return;
        }
        let queries = &self.shared.queries;
        for number in numbers {
            // If the machine became ready just before the query's time to wait was over, the query
            // was answered already.
            let Some(query) = self.waiting.remove(&number) else { continue };
            if !lock(queries).resume(number) {
                continue;
            }
            let answer = self.machine.query(query);
            let respond = lock(queries).finish();
            if let (Some(respond), Some(answer)) = (respond, answer) {
                respond.limited_to(self.version).answer(Ok(answer));
            }
        }
        self.shared.intake.queries_answered();
    }

    fn waiter(&self, index: LogIndex) -> Option<Proposer> {
        lock(&self.shared.waiters).take_up_to(index)
    }

    fn passed_by_snapshot(&self, index: LogIndex) {
        while let Some(respond) = self.waiter(index) {
            respond.fail(Unmet::Maybe(Uncertain::SnapshotPassed).into());
        }
    }
}

/// Tells the node to stop, with the message of a panic in the state machine and the `place` where it
/// happened. The panic then continues, so that the runtime reports it too.
fn report_panic(intake: &Intake, place: &str, panic: Box<dyn std::any::Any + Send>) -> ! {
    let text = panic.downcast_ref::<&str>().copied();
    let message = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    let message = message.unwrap_or("the panic has no message");
    let problem = format!("it panicked{place}: {message}");
    intake.complete(Completion::Stop(StopReason::Machine { problem }));
    resume_unwind(panic)
}

#[cfg(test)]
mod tests;
