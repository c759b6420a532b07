//! Runs the tasks, timers and sockets of a node on one thread.
//!
//! The loop works in iterations: it waits for sockets and timers, and then runs the tasks that are ready.
//! So a message passes from the reading task through the driver to the writing task in one iteration, without a
//! thread switch.
//!
//! A task may call user code that blocks, or many tasks may need the CPU at once. Neither must stop the
//! heartbeats. So if an iteration lasts too long, a *standby* thread takes over the loop. If its first iteration lasts
//! too long as well, each ready task runs on a thread of its own for a while. One long iteration is not enough for
//! that, because a busy computer often causes one. Dozens of new threads, each with new memory, would then cause
//! the next long iteration.
//!
//! Each thread that runs the loop has a number, its *generation*, and only the thread of the current
//! generation may continue. A takeover increases the current generation, which the old thread checks after
//! each task. Without this check, the old thread would continue the loop when its task returns, and two
//! threads would wait for the same sockets.
//!
//! `poller.rs` waits for the sockets, and `task.rs` polls one task. `lone_write.rs` explains when an iteration ends
//! with a write to the disk.

mod lone_write;
mod poller;
mod task;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;
use std::{io, mem};

use futures::future::BoxFuture;
use mio::Events;

use self::lone_write::WriteTime;
use self::poller::{EVENTS_MAX, Poller};
pub(crate) use self::poller::{Registered, Side};
use self::task::Task;
use super::pool::Work;
use super::suspension::Suspension;
use super::timer::OwnedTimer;
use super::{Job, Runtime};
use crate::sync::lock;

/// The standby thread checks the loop's progress at this interval. So that thread takes over once an iteration has
/// lasted between one and two intervals.
const ITERATION_MAX: Duration = Duration::from_millis(10);

/// Replaces [`ITERATION_MAX`] after [`EventLoop::expect_long_iterations`].
const LONG_ITERATION_MAX: Duration = Duration::from_millis(50);

/// How long the tasks run on separate threads after two takeovers in a row.
const THREAD_PER_TASK_FOR: Duration = Duration::from_millis(100);

/// The pause before the next attempt to start the standby thread.
const STANDBY_AGAIN: Duration = Duration::from_secs(1);

/// The maximum number of sweeps over the ready tasks in one iteration, and again after its lone write. Without this
/// limit, tasks that are always ready would starve the sockets and timers. The sweeps must suffice to take a
/// message from its reader through the driver to its writer, which yields once.
const SWEEPS_MAX: usize = 5;

/// A runtime whose tasks share one thread. That thread and the standby thread run only while the loop has
/// tasks.
#[derive(Clone)]
pub(crate) struct EventLoop(Arc<Shared>);

struct Shared {
    /// The underlying runtime, which provides the loop's threads and random numbers.
    threads: Arc<dyn Runtime>,
    timer: OwnedTimer,
    poller: Poller,
    state: Mutex<State>,
    /// Wakes the standby thread.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// All tasks that have not ended, by their id.
    tasks: BTreeMap<u64, Arc<Task>>,
    last_id: u64,
    ready: VecDeque<Arc<Task>>,
    phase: Phase,
    /// Identifies the thread that runs the loop. A thread that was started for an earlier generation must
    /// leave the loop.
    generation: u64,
    /// Incremented for each iteration, and for each task that is handed to another thread. The standby thread takes
    /// over if an iteration is running and this counter has not changed since its previous check.
    progress: u64,
    /// Whether the standby thread sleeps until the next iteration begins.
    is_standby_parked: bool,
    /// Whether the latest iteration would go on if a task blocked.
    tasks_may_block: bool,
    /// Whether no iteration has ended since the latest takeover.
    is_taken_over: bool,
    /// Set by [`EventLoop::expect_long_iterations`].
    has_long_iterations: bool,
    /// The [`Job::LoneWrite`] that the loop's thread carries out once its tasks are idle.
    lone_write: Option<Work>,
    write_time: WriteTime,
}

/// The threads on which an iteration runs its work.
#[derive(Copy, Clone, PartialEq)]
enum Threads {
    /// The loop's thread runs the tasks and the lone write.
    Loop,
    /// The loop's thread runs only the tasks, because no standby thread could take over from a hanging write.
    LoopWithoutStandby,
    /// Each task runs on a separate thread, and so does the lone write.
    Separate,
}

#[derive(Copy, Clone, Default, PartialEq)]
enum Phase {
    /// The loop has no thread.
    #[default]
    Stopped,
    /// The thread is blocked waiting for sockets and timers. It must be interrupted before it can do any other
    /// work.
    Waiting,
    /// The thread will begin an iteration without waiting, so it needs no interruption.
    Awake,
    /// The thread runs tasks.
    Iteration,
}

impl EventLoop {
    /// Creates a loop, which gets its threads by calling [`Runtime::spawn_blocking`] on `threads`.
    ///
    /// # Errors
    /// The process cannot open the three file descriptors that the loop needs.
    pub(crate) fn new(threads: Arc<dyn Runtime>) -> io::Result<EventLoop> {
        let timer = OwnedTimer::new();
        let poller = Poller::new()?;
        let state = Mutex::default();
        let changed = Condvar::new();
        Ok(EventLoop(Arc::new(Shared { threads, timer, poller, state, changed })))
    }

    /// Makes the standby thread wait longer before it takes over. A busy host has long iterations although no
    /// task blocks. Takeovers would start further threads, which would only slow the host down.
    #[cfg(feature = "hosts")]
    pub(crate) fn expect_long_iterations(&self) {
        lock(&self.0.state).has_long_iterations = true;
    }
}

impl Runtime for EventLoop {
    fn spawn(&self, _name: &str, task: BoxFuture<'static, ()>) {
        if self.has_ended() {
            return;
        }
        let mut state = lock(&self.0.state);
        state.last_id += 1;
        let task = Task::new(state.last_id, task, Arc::clone(&self.0));
        state.tasks.insert(task.id, Arc::clone(&task));
        state.ready.push_back(task);
        if state.phase != Phase::Stopped {
            return self.0.interrupt(state);
        }
        state.phase = Phase::Awake;
        let shared = Arc::clone(&self.0);
        let generation = state.generation;
        drop(state);
        let abort = shared.abort_on_drop(generation);
        let work = move || {
            shared.run(generation, Duration::ZERO);
            drop(abort);
        };
        self.spawn_blocking("loop", Box::new(work));
    }

    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        self.0.threads.spawn_blocking(name, work);
    }

    fn spawn_job(&self, job: Job, work: Box<dyn FnOnce() + Send>) {
        if job == Job::BriefApply && lock(&self.0.state).tasks_may_block {
            // This task is not the driver's. So if the machine blocks, the standby thread keeps the driver running.
            return self.spawn(job.name(), Box::pin(async move { work() }));
        }
        if job != Job::LoneWrite {
            return self.spawn_blocking(job.name(), work);
        }
        let shared = Arc::clone(&self.0);
        let timed = Box::new(move || {
            let began = shared.timer.now();
            work();
            let took = shared.timer.now().saturating_sub(began);
            lock(&shared.state).write_time.add(took);
        });
        let mut state = lock(&self.0.state);
        // During an iteration, the loop needs no interruption, because `end_iteration` will see the write.
        if state.phase == Phase::Iteration
            && state.write_time.is_short()
            && state.lone_write.is_none()
        {
            state.lone_write = Some(timed);
        } else {
            drop(state);
            self.spawn_blocking(job.name(), timed);
        }
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.0.timer.sleep(duration))
    }

    fn now(&self) -> Duration {
        self.0.timer.now()
    }

    fn counts_suspension(&self) -> bool {
        Suspension::IS_COUNTED
    }

    fn has_ended(&self) -> bool {
        self.0.threads.has_ended()
    }

    fn random(&self) -> u64 {
        self.0.threads.random()
    }
}

impl Shared {
    fn schedule(&self, task: Arc<Task>) {
        let mut state = lock(&self.state);
        state.ready.push_back(task);
        self.interrupt(state);
    }

    fn remove(&self, id: u64) {
        let mut state = lock(&self.state);
        state.tasks.remove(&id);
        if state.tasks.is_empty() {
            self.interrupt(state);
        }
    }

    /// If the loop is waiting, wakes it so that it begins an iteration.
    fn interrupt(&self, mut state: MutexGuard<'_, State>) {
        if state.phase == Phase::Waiting {
            state.phase = Phase::Awake;
            drop(state);
            self.poller.interrupt();
        }
    }

    /// Runs the loop until no task is left, the underlying runtime has shut down, or another thread has taken
    /// over. Until the clock reaches `threads_until`, each ready task is handed to a separate thread.
    fn run(self: &Arc<Self>, generation: u64, threads_until: Duration) {
        self.timer.attach(Waker::from(Arc::clone(self)));
        let mut standby = self.start_standby(generation);
        let mut standby_at = Duration::ZERO;
        let mut events = Events::with_capacity(EVENTS_MAX);
        let mut uses_threads = !threads_until.is_zero();
        loop {
            let threads = match (uses_threads, standby.strong_count()) {
                (true, _) => Threads::Separate,
                (false, 0) => Threads::LoopWithoutStandby,
                (false, _) => Threads::Loop,
            };
            let Some(state) = self.run_iteration(generation, threads) else { return };
            if state.tasks.is_empty() || self.threads.has_ended() {
                return self.stop(state);
            }
            let is_idle = end_iteration(state) == Phase::Waiting;
            // `phase` must be set to `Waiting` before `next_wait` is called. If another thread registers a
            // sleep just after that call, `timeout` misses the sleep. But that thread then sees `Waiting`, and
            // interrupts the wait below.
            let timeout = if is_idle { self.timer.next_wait() } else { Duration::ZERO };
            if let Err(error) = self.poller.wait(&mut events, timeout) {
                return tracing::error!(%error, "cannot wait for the sockets");
            }
            lock(&self.state).phase = Phase::Awake;
            self.poller.wake(&events);
            self.timer.wake_due();
            uses_threads = uses_threads && self.timer.now() < threads_until;
            let lacks_standby = standby.strong_count() == 0;
            if lacks_standby && self.timer.now() >= standby_at {
                standby_at = self.timer.now() + STANDBY_AGAIN;
                standby = self.start_standby(generation);
            }
        }
    }

    /// Starts the standby thread. The returned `Weak` shows whether that thread is alive: its strong count
    /// drops to 0 when the thread ends, or at once if the thread cannot start.
    fn start_standby(self: &Arc<Self>, generation: u64) -> Weak<()> {
        let shared = Arc::clone(self);
        let alive = Arc::new(());
        let reference = Arc::downgrade(&alive);
        let work = move || {
            shared.stand_by(generation);
            drop(alive);
        };
        self.threads.spawn_blocking("standby", Box::new(work));
        reference
    }

    /// Runs the ready tasks, and then the lone write. Returns `None` if another thread has taken over
    /// meanwhile.
    fn run_iteration(&self, generation: u64, threads: Threads) -> Option<MutexGuard<'_, State>> {
        let mut state = lock(&self.state);
        state.phase = Phase::Iteration;
        state.progress += 1;
        state.tasks_may_block = threads != Threads::LoopWithoutStandby;
        if mem::take(&mut state.is_standby_parked) {
            self.changed.notify_all();
        }
        state = self.run_tasks(state, generation, threads)?;
        let Some(write) = state.lone_write.take() else { return Some(state) };
        // A task that is still ready may have a message to send, which must not wait for the disk.
        let writes_here = threads == Threads::Loop && state.ready.is_empty();
        drop(state);
        if writes_here {
            // After a panic, the caller of the write learns that the work was lost.
            let _ = catch_unwind(AssertUnwindSafe(write));
        } else {
            self.threads.spawn_blocking(Job::LoneWrite.name(), write);
        }
        state = Some(lock(&self.state)).filter(|it| it.generation == generation)?;
        self.run_tasks(state, generation, threads)
    }

    fn run_tasks<'s>(
        &'s self,
        mut state: MutexGuard<'s, State>,
        generation: u64,
        threads: Threads,
    ) -> Option<MutexGuard<'s, State>> {
        let uses_threads = threads == Threads::Separate;
        for _ in 0..SWEEPS_MAX {
            // Take the tasks from the queue one at a time. If a task blocks, the others are then still in the
            // queue, where the standby thread can find them.
            for _ in 0..state.ready.len() {
                let Some(task) = state.ready.pop_front() else { break };
                drop(state);
                if uses_threads {
                    // Dropping `run` runs the task. So if no thread can start and the runtime drops the work,
                    // the task still runs, on this thread.
                    let run = DropGuard::new((), move |()| task.run());
                    self.threads.spawn_blocking("task", Box::new(move || drop(run)));
                } else {
                    task.run();
                }
                state = lock(&self.state);
                if state.generation != generation {
                    return None;
                }
                if uses_threads {
                    // Starting many threads takes a long time. Count each start as progress, so that the
                    // standby thread does not take over again.
                    state.progress += 1;
                }
            }
        }
        Some(state)
    }

    /// The body of the standby thread: watches this generation's loop thread, and takes over if an iteration lasts
    /// too long.
    fn stand_by(self: &Arc<Self>, generation: u64) {
        let mut state = lock(&self.state);
        loop {
            let progress = state.progress;
            let iteration_max =
                if state.has_long_iterations { LONG_ITERATION_MAX } else { ITERATION_MAX };
            let waited = self
                .changed
                .wait_timeout_while(state, iteration_max, |it| it.generation == generation);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if state.generation != generation {
                return;
            }
            if state.phase != Phase::Iteration {
                state.is_standby_parked = true;
                let is_parked =
                    |it: &mut State| it.is_standby_parked && it.generation == generation;
                state = self
                    .changed
                    .wait_while(state, is_parked)
                    .unwrap_or_else(PoisonError::into_inner);
            } else if state.progress == progress {
                break;
            }
        }
        state.phase = Phase::Awake;
        state.generation = generation + 1;
        let is_repeated = mem::replace(&mut state.is_taken_over, true);
        drop(state);
        let _abort = self.abort_on_drop(generation + 1);
        let threads_until =
            if is_repeated { self.timer.now() + THREAD_PER_TASK_FOR } else { Duration::ZERO };
        self.run(generation + 1, threads_until);
    }

    /// Returns a guard that stops the loop and drops all tasks if this generation's thread fails or cannot
    /// start. The guard acts when it is dropped, but only if `generation` is still the current one.
    fn abort_on_drop(self: &Arc<Self>, generation: u64) -> impl Send + use<> {
        let shared = Arc::clone(self);
        DropGuard::new((), move |()| {
            let state = lock(&shared.state);
            if state.generation == generation {
                shared.stop(state);
            }
        })
    }

    /// Ends the generation, and drops the remaining tasks. The next new task starts the loop again.
    fn stop(&self, mut state: MutexGuard<'_, State>) {
        state.phase = Phase::Stopped;
        state.generation += 1;
        let tasks = mem::take(&mut state.tasks);
        let ready = mem::take(&mut state.ready);
        let lone_write = state.lone_write.take();
        let sleepers = self.timer.detach();
        drop(state);
        self.changed.notify_all();
        drop(ready);
        drop(lone_write);
        tasks.values().for_each(|task| task.cancel());
        sleepers.for_each(Waker::wake);
    }
}

/// Returns the phase after an iteration. The loop may wait only if it has no work left.
fn end_iteration(mut state: MutexGuard<'_, State>) -> Phase {
    state.is_taken_over = false;
    let is_idle = state.ready.is_empty() && state.lone_write.is_none();
    state.phase = if is_idle { Phase::Waiting } else { Phase::Awake };
    state.phase
}

/// The timer uses this waker to interrupt the loop when a new sleep has the earliest deadline.
impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        self.interrupt(lock(&self.state));
    }
}
