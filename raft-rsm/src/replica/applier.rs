//! Runs the state machine. The driver starts the [`Applier`] outside its own task, so that a slow
//! command stops no heartbeat. With `StateMachine::never_blocks`, the driver runs short work in its
//! own task.
//!
//! The applier does one piece of work after the other, so the machine needs no lock. The applier knows no
//! callers: it returns each result to the driver.
//!
//! | file | job |
//! |---|---|
//! | `queue.rs` | the way from the driver to the applier and back |
//! | `apply.rs` | applies entries, and calls [`crate::StateMachine::apply`] |
//! | `query.rs` | answers queries |
//! | `stopwatch.rs` | times the calls of the machine |
//! | `snapshot.rs` | takes and restores snapshots |
//! | `checks.rs` | measures the results at each check, and judges them |
//! | `replay.rs` | compares a replay with the baseline |
//! | `database.rs` | saves and commits the state of a machine that has a database |
//! | `failure.rs` | records a failure of the database for the next start |
//! | `install.rs` | replaces a database by the leader's snapshot, without a stored copy |
//! | `try_restore.rs` | tries to restore a backup into a machine, without a node |

mod apply;
mod checks;
mod database;
mod failure;
mod install;
mod query;
mod queue;
mod replay;
mod snapshot;
mod stopwatch;
pub(crate) mod try_restore;

use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::{Configuration, EntryId, LogIndex};

use self::checks::Checks;
pub(crate) use self::checks::{Checked, Hashed};
pub(crate) use self::database::Opened;
use self::database::{Commits, Read};
pub(crate) use self::install::{Installed, Staged};
pub(crate) use self::query::PollResult;
pub(crate) use self::queue::{Answer, Progress, Query, QueryId, Queue, Report, Summary, Work};
use self::replay::Replay;
pub(crate) use self::snapshot::Frozen;
use self::stopwatch::Stopwatch;
use crate::error::StopReason;
use crate::panics::{Panic, message_of};
use crate::replica::checksum::RunningChecksum;
use crate::replica::lookup;
use crate::replica::machine::Machine;
use crate::replica::metrics::Recorded;
use crate::replica::sessions::Sessions;
use crate::replica::tasks::Tasks;
use crate::versions::Rules;
use crate::{ClusterId, Context, Storage, versions};

/// While the average time per item ([`Applier::pace`]) is below this value, the applier wakes the driver only
/// once for a whole batch of answers.
const QUICK: Duration = Duration::from_micros(20);

/// The initial estimate of [`Applier::pace`] for a machine that never blocks. It is low enough that a new
/// group applies its first few entries in the driver's task.
const FIRST_PACE: Duration = Duration::from_micros(100);

/// While the machine is quick, the applier reads the clock once per this many entries and queries.
const CLOCK_EACH_ITEMS: usize = 8;

/// Owns the state machine and the rest of the replicated state, for example the sessions.
pub(crate) struct Applier {
    machine: Box<dyn Machine>,
    /// The version of the machine at this node.
    own_version: u32,
    /// The active version of the machine at `applied`, or [`versions::UNKNOWN`].
    version: u32,
    /// The version of the library that is in force at `applied`, and the offset from the log time to the date.
    rules: Rules,
    /// The number that the applier adds to a log index before the machine sees it. Each recovery after the loss
    /// of a majority raises this number. Otherwise the machine could see an index that the lost nodes have
    /// already used, for example as a fencing number.
    skipped: u64,
    /// The last entry that the state contains.
    applied: EntryId,
    /// The log time at `applied`. Log time is the clock of the replicated state: leaders write it
    /// into the entries.
    time: Duration,
    /// The value of [`Summary::has_new_time`] for the next summary.
    has_new_time: bool,
    /// The checksum of all commands and responses of the machine up to `applied`.
    checksum: RunningChecksum,
    checks: Checks,
    /// `None` if the node keeps no baseline.
    replay: Option<Box<Replay>>,
    sessions: Sessions,
    /// The configuration in force at `applied`.
    configuration: Configuration,
    /// The queries that wait for the machine to become ready, in the order of their arrival.
    waiting: Vec<Query>,
    /// The value of `applied` at the latest check whether the queries in `waiting` can be answered.
    waited_for: LogIndex,
    /// The last entry that may have changed the machine. A check changes it only if a deadline has passed.
    changed_at: LogIndex,
    /// The last entry that the core has handed out to be applied or restored. The state may be ahead of this
    /// entry for a while, because the applier always restores the newest stored snapshot, which may be newer
    /// than the snapshot that the core has requested. The machine's own database may be ahead too.
    handed_out: LogIndex,
    /// A witness applies no command, and its snapshots are stubs.
    pub(crate) is_witness: bool,
    /// Whether the machine keeps its state in a database of its own.
    has_database: bool,
    /// The cluster id that the applier writes into each bookmark. The box keeps a replica without a database small.
    cluster: Option<Box<ClusterId>>,
    /// The state of the database commits. `None` unless the machine has a [`crate::Database`].
    commits: Option<Box<Commits>>,
    /// The average time that one entry or query took in the latest batch of work.
    pace: Duration,
    /// The result of [`Machine::due`] after the latest entries.
    due: Option<Duration>,
    /// The number of entries and queries in the current work so far.
    items: usize,
    stopwatch: Stopwatch,
    /// Whether the latest run has ended because of `until`.
    has_yielded: bool,
    /// Whether this run may be in the driver's task.
    may_be_inline: bool,
    /// The time at which the applier must yield, because it runs in the driver's task, or on a thread that it
    /// shares with other replicas. `None` if the applier may run until its queue is empty.
    until: Option<Duration>,
    /// A reused buffer for a serialized response.
    response: Vec<u8>,
    shared: Shared,
}

/// The objects that the applier shares with the driver.
pub(crate) struct Shared {
    pub(crate) queue: Arc<Queue>,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) tasks: Tasks,
    pub(crate) metrics: Arc<Mutex<Recorded>>,
}

impl Applier {
    /// Creates the applier of a machine. `own_version` is the machine version that this node offers to the
    /// cluster. [`crate::Options`] describes `divergence_check_entries`.
    pub(crate) fn new(
        machine: Box<dyn Machine>,
        own_version: u32,
        divergence_check_entries: u64,
        shared: Shared,
    ) -> Applier {
        let pace = if machine.never_blocks() { FIRST_PACE } else { Duration::MAX };
        Applier {
            machine,
            own_version,
            version: versions::UNKNOWN,
            rules: Rules { library: 0, date_offset: 0 },
            skipped: 0,
            applied: EntryId::ZERO,
            time: Duration::ZERO,
            has_new_time: false,
            checksum: RunningChecksum::new(divergence_check_entries > 0),
            checks: Checks::default(),
            replay: None,
            sessions: Sessions::default(),
            configuration: Configuration::default(),
            waiting: Vec::new(),
            waited_for: LogIndex::ZERO,
            changed_at: LogIndex::ZERO,
            handed_out: LogIndex::ZERO,
            is_witness: false,
            has_database: false,
            cluster: None,
            commits: None,
            pace,
            due: None,
            items: 0,
            stopwatch: Stopwatch::default(),
            has_yielded: false,
            may_be_inline: false,
            until: None,
            response: Vec::new(),
            shared,
        }
    }

    /// Returns how long the machine will probably take for this many entries and queries.
    pub(crate) fn expects(&self, items: usize) -> Duration {
        // `StateMachine::advance` may take long when a deadline of the machine passes, so that call must not
        // run in the driver's task. If a deadline is less than `SOON` away, the estimate is therefore
        // `Duration::MAX`. Before a deadline passes, the leader's tick entries advance the log time to
        // within `SOON` of it. So the check misses a deadline only if the cluster has stalled.
        const SOON: Duration = Duration::from_secs(2);
        if self.due.is_some_and(|due| due.saturating_sub(self.time) < SOON) {
            return Duration::MAX;
        }
        let items = items + self.waiting.len();
        self.pace.saturating_mul(u32::try_from(items).unwrap_or(u32::MAX).max(1))
    }

    /// Returns whether the queued work will probably take less time than the wake-up of a thread. A database never
    /// counts as brief, because any of its calls may wait for the disk.
    pub(crate) fn is_brief(&self) -> bool {
        !self.has_database
            && self.shared.queue.items().is_some_and(|items| self.expects(items) < QUICK)
    }

    /// Works until the queue is empty or the node must stop. If the time `until` passes first, returns the
    /// applier, which the caller must then run again.
    pub(crate) fn run(mut self: Box<Self>, until: Option<Duration>) -> Option<Box<Applier>> {
        let queue = Arc::clone(&self.shared.queue);
        self.until = until;
        let has_yielded = mem::take(&mut self.has_yielded);
        self.may_be_inline = until.is_some() && !has_yielded;
        self.start_stopwatch(has_yielded);
        loop {
            let count;
            (self, count) = queue.park(self)?;
            let began_at = self.lap_began_at();
            let work = std::iter::from_fn(|| queue.pop()).take(count);
            if let Err(reason) = self.watched(String::new, |applier| applier.carry_out(work)) {
                queue.report(Report::Stop(reason));
                return None;
            }
            let items = u32::try_from(mem::take(&mut self.items)).unwrap_or(u32::MAX).max(1);
            self.end_lap();
            let now = self.lap_began_at();
            self.pace = now.saturating_sub(began_at) / items;
            if self.has_yielded || until.is_some_and(|until| now >= until) {
                self.has_yielded = true;
                return Some(self);
            }
        }
    }

    /// Does the work. Stops early when the time `until` has passed.
    fn carry_out(&mut self, work: impl IntoIterator<Item = Work>) -> Result<(), StopReason> {
        for work in work {
            let call = work.call();
            self.begin_work(call);
            let goes_to_reader = self.has_reader()
                && matches!(&work, Work::Query(query) if query.is_plain())
                && self.machine.wants_reader();
            match work {
                Work::Restore(meta) => self.restore(meta)?,
                Work::Install(staged, done) => self.install(*staged, done)?,
                Work::Apply(applies, callers) => {
                    if let Some(rest) = self.apply(applies, callers)? {
                        self.shared.queue.put_back(rest);
                        break;
                    }
                }
                Work::Hashed(hashed) => self.take_hash(hashed),
                Work::Query(query) if self.checks.is_outvoted => {
                    self.answer(Answer::Outvoted(query.id));
                }
                Work::Query(ref query) if let Some(lookup) = query.value.get() => {
                    let output = lookup::output(self.look_up(lookup, query.form), query.form);
                    self.answer(Answer::Query(query.id, Ok(output)));
                    self.count_item();
                }
                Work::Query(query) if goes_to_reader => {
                    self.after_commit(Read::Query(query))?;
                    self.end_lap();
                    self.count_overhead();
                }
                Work::Query(query) => {
                    self.stopwatch.calls += u8::from(query.is_plain());
                    self.query(query);
                    self.count_item();
                    if self.must_yield() {
                        break;
                    }
                }
                Work::EndWaits => self.end_waits(),
                Work::KeepQueries(ids) => self.waiting.retain(|query| query.is_among(&ids)),
                Work::Snapshot { .. } if self.is_witness => self.save_with_stub()?,
                Work::Snapshot { after } => self.snapshot(after)?,
                Work::Stub => self.save_with_stub()?,
                // At startup, the database already contained the entries that the core has handed out so far.
                // So the applier has skipped these entries, and has nothing to save.
                Work::Save if self.applied.index > self.handed_out => {}
                Work::Save => _ = self.save_if_room()?,
                Work::Commit => {
                    self.commit()?;
                    self.count_overhead();
                }
                Work::Scrub => self.scrub()?,
                Work::Freeze(sender) => self.after_commit(Read::Freeze(sender))?,
                Work::TryMigrations { version, time, rules } => {
                    self.try_migrations(version, time, rules)
                }
            }
            if call.is_none() {
                self.restart_lap();
            }
        }
        Ok(())
    }

    /// Runs `work`, which calls the state machine, and [reports](report_panic) a panic.
    #[inline(always)]
    fn watched<T>(
        &mut self,
        place: impl FnOnce() -> String,
        work: impl FnOnce(&mut Applier) -> T,
    ) -> T {
        // After a panic, the node stops and does not use the state machine again.
        catch_unwind(AssertUnwindSafe(|| work(self)))
            .unwrap_or_else(|panic| report_panic(&self.shared.queue, &place(), panic))
    }

    /// Returns the context of the entry `id` at the present log time.
    #[inline]
    fn context(&self, id: EntryId) -> Context {
        Context {
            index: self.machine_index(id.index),
            term: id.term,
            time: self.time,
            version: self.version.max(versions::FIRST),
            date: self.rules.date_at(self.time),
        }
    }

    fn answer(&self, answer: Answer) {
        self.shared.queue.answer(answer, self.pace >= QUICK);
    }

    fn shrink(&mut self) {
        self.checksum.shrink();
        self.waiting.shrink_to_fit();
        self.response = Vec::new();
    }

    fn summary(&mut self) -> Summary {
        self.due = self.machine.due();
        let Applier { time, due, version, skipped, .. } = *self;
        let has_new_time = mem::take(&mut self.has_new_time);
        Summary {
            time,
            has_new_time,
            due,
            usage: self.sessions.usage(),
            version,
            library_version: self.rules.library,
            skipped,
            last_command: self.checks.last_command,
            busy_micros: mem::take(&mut self.stopwatch.busy_micros),
        }
    }
}

/// Tells the node to stop, with the message of a panic in the state machine and the `place` where it
/// happened. The panic then continues, so that the runtime reports it too.
fn report_panic(queue: &Queue, place: &str, panic: Panic) -> ! {
    let problem = format!("it panicked{place}: {}", message_of(&panic));
    let problem = queue.record_panic(&panic, problem);
    queue.report(Report::Stop(StopReason::Machine { problem }));
    resume_unwind(panic)
}

#[cfg(test)]
mod tests;
