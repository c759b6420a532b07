//! The event loop of a node.
//!
//! In each round, `Driver::round` takes all inputs that have arrived, steps the protocol core
//! (`raft_core::Node`) with them, collects the core's effects, and starts these effects. The
//! loop waits only for the next input. Writes to disk, the state machine, snapshots and reads of
//! old entries run in other tasks and report their results as inputs. Old entries are log entries
//! that the core no longer keeps in memory.
//!
//! `inputs.rs` passes inputs to the core, and `carry_out.rs` starts the effects. `apply_stall.rs`
//! notices a state machine that hangs, and `room.rs` a full disk. `batching.rs` gathers work, and
//! may run a quick machine in this task. `large.rs` lets short commands overtake large ones.
//! `meter.rs` counts requests and measures latencies. `storage_check.rs` notices deleted files. `peers.rs` keeps the node out of other
//! histories than its own.

mod apply_stall;
mod batching;
mod carry_out;
mod divergence;
mod inputs;
mod inquiry;
mod large;
mod log_clock;
mod meter;
mod new_voters;
mod operations;
mod peers;
mod room;
mod routes;
mod snapshots;
mod storage_check;
mod versions;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use raft_core::{Effects, Fetch, LogIndex, Node, NodeId, Role, SnapshotMeta, WriteId};

use self::apply_stall::ApplyStall;
use self::batching::Batching;
use self::divergence::Comparison;
use self::log_clock::LogClock;
use self::meter::Meter;
use self::operations::Operations;
use self::peers::Peers;
pub(crate) use self::peers::{is_wait_of_driver, was_member};
use self::room::Room;
use self::routes::Routes;
use self::snapshots::{Database, Snapshots};
use self::storage_check::StorageCheck;
use self::versions::MemberVersions;
use crate::error::{StopReason, Uncertain};
use crate::options::Options;
use crate::replica::applier::{Applier, Bookmark, Shared};
use crate::replica::intake::{Batch, Completion, Intake, Pending, Refusal};
use crate::replica::machine::Machine;
use crate::replica::metrics::Metrics;
use crate::replica::queries::Queries;
use crate::replica::sessions::TableUsage;
use crate::replica::tasks::Tasks;
use crate::replica::waiters::Waiters;
use crate::replica::work_queue::{Work, WorkQueue};
use crate::runtime::yield_now;
use crate::status::{Refused, Status};
use crate::storage::StorageError;
use crate::sync::{Watch, lock};
use crate::{Runtime, Storage, Transport};

/// The shortest time between two checks for expired deadlines.
const SWEEP_EACH: Duration = Duration::from_millis(20);

/// While the applier works, the driver passes its responses to the callers at least this often.
const RESPONSES_EACH: Duration = Duration::from_millis(5);

/// The driver lets other tasks run after this many rounds, even if it always has inputs.
const ROUNDS_IN_A_ROW_MAX: u32 = 16;

/// If a node has known no leader for this many election timeouts, it stops waiting for the outcome
/// of entries that it proposed as a leader. In a healthy network, another node usually leads after
/// two election timeouts at most, and its entries then decide the outcome.
const LEADERLESS_TIMEOUTS: u32 = 5;

/// The queues, storage, transport and runtime that a driver works with.
pub(crate) struct Parts {
    pub(crate) intake: Arc<Intake>,
    pub(crate) metrics: Arc<Mutex<Metrics>>,
    pub(crate) status: Arc<Watch<Status>>,
    pub(crate) stopped: Arc<Watch<Option<StopReason>>>,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) runtime: Arc<dyn Runtime>,
}

/// The state that a node has found at its start, apart from its log.
pub(crate) struct Found {
    /// The newest snapshot in storage.
    pub(crate) snapshot: Option<SnapshotMeta>,
    /// The state of the machine's own database, if it has one.
    pub(crate) bookmark: Option<Bookmark>,
    /// The result of [`Storage::room_bytes`].
    pub(crate) room_bytes: Option<u64>,
}

/// The event loop of one node.
pub(crate) struct Driver {
    node: Node,
    options: Options,
    parts: Parts,
    tasks: Tasks,
    /// The time at which the current round began, on the runtime's clock.
    now: Duration,
    /// The result of [`Storage::log_bytes`] when the current round began.
    log_bytes: u64,

    batch: Batch,
    batching: Batching,
    /// The number of rounds since other tasks last had their turn.
    rounds_in_a_row: u32,
    /// The write in progress.
    writing: Option<Writing>,
    /// The start time and the result of a finished write, which the next round passes to the core.
    written: Option<(WriteId, Duration, Result<(), StorageError>)>,
    timer: Option<Timer>,

    work: Arc<WorkQueue>,
    /// Callers whose proposals are not committed yet.
    waiters: Waiters,
    /// Callers whose proposals are committed and were passed to the applier, but are not applied
    /// yet.
    handed_out: Arc<Mutex<Waiters>>,
    queries: Arc<Mutex<Queries>>,
    operations: Operations,
    /// Whether a configuration in this node's log has contained the node, and the node has not been
    /// reported as removed since.
    was_member: bool,
    /// The nodes that the core has named as forgetful in the latest round.
    forgetful: Vec<NodeId>,
    routes: Routes,
    peers: Option<Peers>,
    /// The next time to check the deadlines of the callers, on the runtime's clock.
    sweep_at: Option<Duration>,
    /// Since when this node has known no leader, on the runtime's clock. `None` if it knows one.
    leaderless_since: Option<Duration>,
    applied: LogIndex,
    /// The last entry that the state will contain once the applier has finished its queue.
    queued_up_to: LogIndex,
    apply_stall: ApplyStall,
    room: Room,
    storage_check: StorageCheck,
    clock: LogClock,
    /// How full the session table was at `applied`.
    fill: TableUsage,
    comparison: Comparison,
    versions: MemberVersions,

    /// The number of reads of old entries in progress.
    fetching: usize,
    /// Reads of old entries that wait because the maximum number of reads is in progress.
    fetches_later: VecDeque<Fetch>,

    snapshots: Snapshots,
    refused: Refused,
    meter: Meter,
    /// Whether the event loop has ended and has answered all callers. If the driver is dropped
    /// before that, `drop` answers them.
    ended: bool,
}

struct Writing {
    id: WriteId,
    /// When the write began, on the runtime's clock.
    since: Duration,
    entry_bytes: u64,
    done: BoxFuture<'static, Result<(), StorageError>>,
}

struct Timer {
    at: Duration,
    due: BoxFuture<'static, ()>,
}

impl Driver {
    /// Creates the driver of `node`, and starts its receiver of snapshots.
    /// `machine` has the version `own_version`.
    pub(crate) fn new(
        node: Node,
        options: Options,
        machine: Box<dyn Machine>,
        own_version: u32,
        Found { snapshot, bookmark, room_bytes }: Found,
        parts: Parts,
    ) -> Driver {
        let tasks = {
            let intake = Arc::clone(&parts.intake);
            Tasks::new(move || intake.complete(Completion::Stop(StopReason::Dropped)))
        };
        let work = Arc::new(WorkQueue::default());
        let handed_out = Arc::new(Mutex::new(Waiters::new()));
        let queries = Arc::new(Mutex::new(Queries::new()));
        let is_new = node.last().index == LogIndex::ZERO && node.lost().is_none();
        let database =
            bookmark.as_ref().map(|_| Database::new(&options, machine.version(), is_new));
        let mut applier = Applier::new(
            machine,
            own_version,
            options.divergence_check_entries,
            Shared {
                work: Arc::clone(&work),
                waiters: Arc::clone(&handed_out),
                queries: Arc::clone(&queries),
                intake: Arc::clone(&parts.intake),
                storage: Arc::clone(&parts.storage),
                runtime: Arc::clone(&parts.runtime),
                tasks: tasks.clone(),
            },
        );
        let snapshots = Snapshots::new(&options, snapshot, database);
        if let Some(bookmark) = bookmark {
            applier.continue_from(bookmark);
        }
        // The queue is empty, so `run` only stores the idle applier in it.
        Box::new(applier).run(None);
        let apply_stall =
            ApplyStall::new(options.apply_stall_max.max(options.core.election_timeout));
        let receiver = snapshots.receiver(node.id(), &options, &parts);
        tasks.spawn(&*parts.runtime, "snapshot receiver", receiver.run());
        Driver {
            meter: Meter::new(Arc::clone(&parts.metrics)),
            comparison: Comparison::new(node.id()),
            versions: MemberVersions::new(own_version),
            node,
            options,
            parts,
            tasks,
            now: Duration::ZERO,
            log_bytes: 0,
            batch: Batch::default(),
            batching: Batching::default(),
            rounds_in_a_row: 0,
            writing: None,
            written: None,
            timer: None,
            work,
            waiters: Waiters::new(),
            handed_out,
            queries,
            operations: Operations::new(),
            was_member: false,
            forgetful: Vec::new(),
            routes: Routes::default(),
            peers: None,
            sweep_at: None,
            leaderless_since: None,
            applied: LogIndex::ZERO,
            queued_up_to: LogIndex::ZERO,
            apply_stall,
            room: Room::new(room_bytes),
            storage_check: StorageCheck::default(),
            clock: LogClock::default(),
            fill: TableUsage::default(),
            snapshots,
            fetching: 0,
            fetches_later: VecDeque::new(),
            refused: Refused::default(),
            ended: false,
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(mut self) {
        let mut effects = Effects::default();
        let reason = loop {
            if let Err(reason) = poll_fn(|cx| Poll::Ready(self.round(cx, &mut effects))).await {
                break reason;
            }
            self.start_applier();
            self.rounds_in_a_row += 1;
            if self.pass_responses() > 1 || self.rounds_in_a_row >= ROUNDS_IN_A_ROW_MAX {
                self.rounds_in_a_row = 0;
                // If the answered callers run first, their next commands form one batch.
                yield_now().await;
            }
            self.wait().await;
        };
        if reason == StopReason::Shutdown {
            tracing::info!(node = %self.node.id(), "shut down");
        } else {
            tracing::error!(node = %self.node.id(), %reason, "stopped");
        }
        self.send_notices();
        if let Some(applier) = self.work.close() {
            // Dropping a large machine takes long.
            self.tasks.spawn_blocking(&*self.parts.runtime, "drop machine", || drop(applier));
        }
        self.abandon();
        self.end().await;
        self.ended = true;
        // The storage is released before the node publishes why it has stopped: a caller that sees
        // this reason may open the storage again.
        let stopped = Arc::clone(&self.parts.stopped);
        drop(self);
        publish_reason(&stopped, reason);
    }

    /// Takes the inputs that have arrived, steps the core with them, and starts the core's effects.
    fn round(&mut self, cx: &mut Context<'_>, effects: &mut Effects) -> Result<(), StopReason> {
        self.step_time_and_disk()?;
        self.check_storage()?;
        self.step_completions()?;
        self.step_answers();
        self.step_packets()?;
        self.release_held();
        if !self.is_founding() {
            self.advance_version();
        }
        self.watch_room();
        self.take_requests();
        self.settle_inquiry();
        self.check_new_voters();
        if !self.is_founding() {
            self.mark_time_if_due();
        }
        self.watch_machine();
        let queued_before = self.queued_up_to;
        self.carry_out(cx, effects);
        if self.written.is_some() {
            // The storage has finished the write at once, so its result needs no round of its own.
            self.step_time_and_disk()?;
            self.carry_out(cx, effects);
        } else if queued_before < self.queued_up_to && self.is_behind() {
            // This starts the read of the next old entries.
            self.carry_out(cx, effects);
        }
        self.give_up_without_leader();
        self.sweep();
        self.settle_operations()?;
        self.report_removal();
        self.report_forgetful();
        self.begin_snapshot_if_due();
        self.follow_addresses();
        self.ask_peers();
        self.publish();
        Ok(())
    }

    fn step_time_and_disk(&mut self) -> Result<(), StopReason> {
        // The clock is read after the inputs were taken, and the core gets the new time before it
        // gets any input. If the process was paused, the core therefore does not rely on a lease
        // that has expired during the pause.
        self.now = self.parts.runtime.now();
        self.tick();
        self.log_bytes = self.parts.storage.log_bytes();
        self.step_written()
    }

    /// Waits for the next input or the next deadline. Each round checks all deadlines, so a driver
    /// that has inputs needs no timer.
    async fn wait(&mut self) {
        poll_fn(|cx| {
            if self.poll_inputs(cx).is_ready() || self.poll_timer(cx).is_ready() {
                return Poll::Ready(());
            }
            self.rounds_in_a_row = 0;
            Poll::Pending
        })
        .await;
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.set_timer();
        let Some(timer) = &mut self.timer else { return Poll::Pending };
        ready!(timer.due.poll_unpin(cx));
        self.timer = None;
        Poll::Ready(())
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) {
        if let Some(writing) = &mut self.writing
            && let Poll::Ready(result) = writing.done.poll_unpin(cx)
        {
            self.written = Some((writing.id, writing.since, result));
            self.room.written(writing.entry_bytes);
            self.writing = None;
        }
    }

    fn poll_inputs(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut ready = self.room.poll(cx).is_ready();
        ready |= self.storage_check.poll(cx).is_ready();
        self.poll_write(cx);
        ready |= self.written.is_some();
        let mut waiting = self.waiters.len() + lock(&self.handed_out).len();
        if let Some(peers) = &mut self.peers {
            ready |= peers.poll(cx).is_ready();
            waiting += peers.held_len();
        }
        let snapshots = self.snapshots.callers_len();
        let queries = lock(&self.queries).load();
        let pending =
            Pending { queries, others: waiting + snapshots + self.batching.proposals_len() };
        ready |= self.parts.intake.poll_take(cx, &mut self.batch, pending).is_ready();
        if ready { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Sets a timer for the next deadline. If the current timer fires before that deadline, it is
    /// kept: a follower's election deadline moves with each heartbeat, and a new timer for each
    /// heartbeat would cost more than an occasional round without work.
    fn set_timer(&mut self) {
        let mut at = self.node.next_tick().min(self.operations.next_deadline());
        at = at.min(self.routes.next_deadline()).min(self.snapshots.next_deadline());
        at = at.min(self.batching.next_deadline()).min(self.storage_check.next_deadline());
        if let Some(peers) = &self.peers {
            at = at.min(peers.next_deadline(&self.node));
        }
        if !lock(&self.handed_out).is_settled() {
            // If a command turns out to be slow, the responses before it must not wait for it.
            at = at.min(self.now.saturating_add(RESPONSES_EACH));
        }
        let proposes = self.node.role() == Role::Leader && !self.is_founding();
        if proposes && self.clock.runs_in(self.node.term()) {
            let mark_at = self.clock.mark_at(self.node.term()).unwrap_or(Duration::MAX);
            at = at.min(mark_at).min(self.versions.next_deadline());
        }
        let gives_up_at = self.leaderless_until().filter(|_| self.waiters.len() > 0);
        for deadline in [self.sweep_at, gives_up_at].into_iter().flatten() {
            at = at.min(deadline);
        }
        if at == Duration::MAX || self.timer.as_ref().is_some_and(|timer| timer.at <= at) {
            return;
        }
        let runtime = &self.parts.runtime;
        let due = runtime.sleep(at.saturating_sub(runtime.now()));
        self.timer = Some(Timer { at, due });
    }

    /// Answers the callers of uncommitted entries if this node has known no leader for a long time.
    /// The node has then lost the leadership under which it proposed these entries, and is probably
    /// cut off from the majority that decides about them.
    fn give_up_without_leader(&mut self) {
        self.leaderless_since = match self.node.leader() {
            Some(_) => None,
            None => self.leaderless_since.or(Some(self.now)),
        };
        if self.leaderless_until().is_some_and(|until| until <= self.now) {
            self.waiters.give_up(Uncertain::LostLead);
        }
    }

    fn leaderless_until(&self) -> Option<Duration> {
        let patience = self.options.core.election_timeout.saturating_mul(LEADERLESS_TIMEOUTS);
        self.leaderless_since.map(|since| since.saturating_add(patience))
    }

    /// Answers callers whose deadline has passed.
    fn sweep(&mut self) {
        if self.sweep_at.is_none_or(|at| at > self.now) {
            return;
        }
        let waiting = self.waiters.sweep(self.now);
        let handed_out = lock(&self.handed_out).sweep(self.now);
        let (have_waited, queries) = {
            let mut queries = lock(&self.queries);
            (queries.end_waits(self.now), queries.sweep(self.now))
        };
        if have_waited {
            self.work.push(Work::AnswerLate);
            self.batching.has_urgent_work = true;
        }
        let snapshots = self.snapshots.sweep(self.now);
        let earliest = [waiting, handed_out, queries, snapshots].into_iter().flatten().min();
        self.sweep_at = earliest.map(|at| at.max(self.now + SWEEP_EACH));
    }

    /// Updates the status that the handles of this node read.
    fn publish(&mut self) {
        let waits_for = self.members_without(self.versions.own);
        let node = &self.node;
        let time = self.clock.time(node.term(), self.now);
        self.parts.status.change(|status| {
            let before = (status.role, status.term, status.leader);
            let diverged = self.comparison.found();
            let is_news = status.diverged != diverged;
            status.diverged = diverged;
            status.role = node.role();
            status.term = node.term();
            status.leader = node.leader();
            status.commit = node.commit();
            status.applied = self.applied;
            status.last = node.last();
            status.lost = node.lost();
            status.disk_full = self.room.is_full;
            status.durable = node.durable();
            status.log_bytes = self.log_bytes;
            status.tail_bytes = node.tail_bytes() as u64;
            status.remembered.update(&self.fill, time);
            status.refused = self.refused;
            status.version = self.versions.in_force;
            status.version_waits_for = waits_for;
            status.transferring = node.transferring();
            self.snapshots.publish(status);
            status.counters = *node.counters();
            if status.configuration != *node.configuration() {
                status.configuration = node.configuration().clone();
            }
            let changed = before != (status.role, status.term, status.leader);
            if changed {
                tracing::info!(
                    node = %status.id, term = %status.term, role = ?status.role,
                    leader = ?status.leader.map(|leader| leader.0), "changed"
                );
            }
            changed || is_news
        });
    }

    /// Answers all callers, refuses new requests, and publishes that the node neither leads nor
    /// follows. This does not wait for the tasks in progress.
    fn abandon(&mut self) {
        self.parts.status.change(|status| {
            status.running = false;
            status.role = Role::Follower;
            status.leader = None;
            status.transferring = None;
            true
        });
        self.parts.status.close();
        let left = self.parts.intake.close();
        for request in self.batch.requests.drain(..).chain(left.requests) {
            request.refuse(Refusal::Stopped);
        }
        self.waiters.give_up(Uncertain::Stopped);
        lock(&self.handed_out).give_up(Uncertain::Stopped);
        self.pass_responses();
        self.batching.stop();
        if let Some(peers) = &mut self.peers {
            peers.stop();
        }
        lock(&self.queries).stop();
        self.operations.stop();
        self.work.close();
        self.snapshots.stop();
    }

    /// Waits until the tasks in progress have ended, for at most `Options::shutdown_timeout`.
    async fn end(&mut self) {
        let transport = Arc::clone(&self.parts.transport);
        let tasks = self.tasks.clone();
        let waits_for_room = self.waits_for_room();
        let writing = self.writing.take().filter(|_| !waits_for_room);
        let checking = self.storage_check.running.take();
        let mut ended = Box::pin(async move {
            transport.shutdown().await;
            if let Some(writing) = writing {
                // No caller waits for this write, so its result does not matter.
                let _ = writing.done.await;
            }
            if let Some(checking) = checking {
                // The check keeps the data directory locked.
                let _ = checking.await;
            }
            tasks.ended().await;
        });
        let mut timeout = self.parts.runtime.sleep(self.options.shutdown_timeout);
        poll_fn(|cx| {
            if ended.poll_unpin(cx).is_ready() { Poll::Ready(()) } else { timeout.poll_unpin(cx) }
        })
        .await;
    }
}

impl Drop for Driver {
    /// Answers all callers when the runtime shuts down and drops this task.
    fn drop(&mut self) {
        if !self.ended {
            self.abandon();
            publish_reason(&self.parts.stopped, StopReason::Dropped);
        }
    }
}

fn publish_reason(stopped: &Watch<Option<StopReason>>, reason: StopReason) {
    stopped.change(|stopped| {
        *stopped = Some(reason);
        true
    });
}
