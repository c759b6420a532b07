//! Runs the state machine. The [`Applier`] applies entries, answers queries, and takes and restores
//! snapshots. The driver starts it on another thread, so that a slow command delays no heartbeat.

mod apply;
pub(crate) mod bookmark;
mod snapshot;

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::{Applies, Configuration, EntryId, LogIndex};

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
use crate::replica::watch::lock;
use crate::replica::work_queue::{Work, WorkQueue};
use crate::{Runtime, Storage, versions};

/// If an entry takes less time, local callers get their responses together, from the driver.
const QUICK: Duration = Duration::from_micros(20);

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
    /// The number of entries and queries in the current work so far.
    items: usize,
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
            items: 0,
            response: Vec::new(),
            shared,
        }
    }

    /// Returns how long the machine will probably take for this many entries and queries.
    pub(crate) fn expects(&self, items: usize) -> Duration {
        self.pace.saturating_mul(u32::try_from(items).unwrap_or(u32::MAX).max(1))
    }

    /// Works until the queue is empty or the node must stop.
    pub(crate) fn run(mut self: Box<Self>) {
        let queue = Arc::clone(&self.shared.work);
        while let Some((applier, work)) = queue.take(self) {
            self = applier;
            let began_at = self.shared.runtime.now();
            if let Err(reason) = self.watched(String::new, |applier| applier.carry_out(work)) {
                return self.shared.intake.complete(Completion::Stop(reason));
            }
            let items = u32::try_from(mem::take(&mut self.items)).unwrap_or(u32::MAX).max(1);
            self.pace = self.shared.runtime.now().saturating_sub(began_at) / items;
        }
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

    fn carry_out(&mut self, work: VecDeque<Work>) -> Result<(), StopReason> {
        for work in work {
            if self.shared.work.is_closed() {
                return Ok(());
            }
            match work {
                Work::Restore(meta) => self.restore(meta)?,
                Work::Apply(applies) => self.apply(applies)?,
                Work::Answer(group) => self.answer(group),
                Work::AnswerLate => self.answer_late(),
                Work::Snapshot { after } => self.snapshot(after)?,
                Work::Save => self.save_with_stub()?,
            }
        }
        Ok(())
    }

    fn apply(&mut self, applies: Applies) -> Result<(), StopReason> {
        let Applies { entries, configuration } = applies;
        let has_callers = lock(&self.shared.waiters).len() > 0;
        self.items += entries.len();
        for entry in &entries {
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
            self.shared.intake.complete(Completion::Applied {
                last: last.id,
                time: self.time,
                due: self.machine.due(),
                fill: self.sessions.fill(),
                version: self.version,
            });
            self.answer_waiting();
        }
        Ok(())
    }

    /// Answers a group of queries. The state must already contain all entries that the answers
    /// depend on. If the machine is not ready for a query, the query waits, but only for the time
    /// that its caller allows.
    fn answer(&mut self, group: u64) {
        let queries = &self.shared.queries;
        let mut next = lock(queries).begin(group);
        while let Some(NextQuery { query, may_wait }) = next {
            self.items += 1;
            if may_wait && !self.machine.is_ready(&query, LogIndex::ZERO) {
                let mut queries = lock(queries);
                if let Some(number) = queries.wait() {
                    self.waiting.insert(number, query);
                    next = queries.begin(group);
                    continue;
                }
            }
            let answer = self.machine.query(query);
            let respond;
            (respond, next) = {
                let mut queries = lock(queries);
                (queries.finish(), queries.begin(group))
            };
            if let (Some(respond), Some(answer)) = (respond, answer) {
                respond.limited_to(self.version).answer(Ok(answer));
            }
        }
        self.shared.intake.queries_answered();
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
