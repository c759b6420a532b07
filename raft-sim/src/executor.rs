//! The [`Executor`] runs all tasks of a simulation on one thread, in virtual time. The seed decides
//! which ready task is polled next.
//!
//! Time does not advance while a task is ready. When no task is ready, time jumps to the next
//! timer, scheduled call or blocking work. Each task belongs to a process. A process can be killed
//! between any two steps, paused and resumed. Blocking work, such as a write to a disk, is done in
//! a single step, at the time at which it would end. Only the work of a slow state machine takes
//! several steps: see `slow_work.rs`.

mod sleep;
mod slow_work;
mod tasks;

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::future::BoxFuture;

pub use self::sleep::Sleep;
pub(crate) use self::slow_work::{Costs, end_if_killed};
use self::tasks::{Ready, TaskId, Tasks};
use crate::random::Random;

/// The maximum number of steps within `MOMENT`. More steps mean that a task loops without waiting.
const STEPS_A_MOMENT_MAX: u64 = if cfg!(test) { 250_000 } else { 2_000_000 };

/// The span of virtual time within which steps are counted to detect a livelock.
const MOMENT: Duration = Duration::from_millis(100);

/// The id of a process, which is a group of tasks that can be killed together. A node gets a new
/// process at each start.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProcessId(usize);

impl ProcessId {
    pub(crate) fn is_odd(self) -> bool {
        self.0 % 2 == 1
    }
}

/// The process of the clients, the network and the faults. It is never killed.
pub const WORLD: ProcessId = ProcessId(0);

/// The result of one step.
#[derive(Debug)]
pub enum Step {
    /// A task was polled, or blocking work was done.
    Ran {
        /// The process of the task or the work.
        process: ProcessId,
        /// The name of the task or the work.
        name: Arc<str>,
    },
    /// A task or blocking work panicked and was dropped.
    Panicked {
        /// The process of the task or the work.
        process: ProcessId,
        /// The name of the task or the work.
        name: Arc<str>,
        /// The panic message.
        message: String,
    },
    /// Virtual time advanced to the next timer or scheduled call, which then ran.
    Time,
    /// No task is ready, and nothing is scheduled. Later steps will do nothing either.
    Idle,
    /// A task loops: there were too many steps, but hardly any time passed.
    Livelock,
}

/// The executor of one run. All clones refer to the same executor.
#[derive(Clone)]
pub struct Executor {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    ready: Arc<Ready>,
}

struct State {
    now: Duration,
    random: Random,
    due: BTreeMap<(Duration, u64), Due>,
    last_sequence: u64,
    processes: Vec<Process>,
    tasks: Tasks,
    steps: u64,
    steps_this_moment: u64,
    moment_began: Duration,
    /// The process and the name of the task or work that ran last.
    last_run: Option<(ProcessId, Arc<str>)>,
    costs: Option<Costs>,
    #[cfg(test)]
    hides_costs: bool,
}

/// An action that is scheduled for a point in time.
enum Due {
    Wake(Waker),
    Call(Box<dyn FnOnce() + Send>),
    Work(Work),
}

struct Work {
    process: ProcessId,
    name: Arc<str>,
    work: Box<dyn FnOnce() + Send>,
}

#[derive(Default)]
struct Process {
    is_dead: bool,
    is_paused: bool,
    /// The tasks that became ready while the process was paused. They continue when it resumes.
    parked: Vec<TaskId>,
    /// The work that became due while the process was paused, each with its key in `State::due`.
    parked_work: Vec<((Duration, u64), Work)>,
}

impl Executor {
    /// Creates an executor at virtual time zero, without any tasks.
    #[must_use]
    pub fn new(random: Random) -> Executor {
        let state = State {
            now: Duration::ZERO,
            random,
            due: BTreeMap::new(),
            last_sequence: 0,
            processes: vec![Process::default()],
            tasks: Tasks::default(),
            steps: 0,
            steps_this_moment: 0,
            moment_began: Duration::ZERO,
            last_run: None,
            costs: None,
            #[cfg(test)]
            hides_costs: false,
        };
        Executor { shared: Arc::new(Shared { state: Mutex::new(state), ready: Arc::default() }) }
    }

    /// Returns the virtual time. It is also called true time, in contrast to the time on a process's own
    /// clock, which can run faster or slower.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.lock().now
    }

    /// Advances the virtual time by `time`, as if the current step took that long. No other task runs
    /// meanwhile, so timers may fire late.
    pub(crate) fn stall(&self, time: Duration) {
        let mut state = self.lock();
        state.now = state.now.saturating_add(time);
    }

    /// Returns the number of steps so far.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.lock().steps
    }

    /// Returns the process and the name of the task or work that runs now, or that ran last.
    pub(crate) fn last_run(&self) -> Option<(ProcessId, Arc<str>)> {
        self.lock().last_run.clone()
    }

    /// Creates a new process.
    #[must_use]
    pub fn process(&self) -> ProcessId {
        let mut state = self.lock();
        state.processes.push(Process::default());
        ProcessId(state.processes.len() - 1)
    }

    /// Spawns `task` in `process`. If the process is dead, the task is dropped.
    pub fn spawn(&self, process: ProcessId, name: &str, task: BoxFuture<'static, ()>) {
        let mut state = self.lock();
        if state.processes[process.0].is_dead {
            drop(state);
            return drop(task);
        }
        let id = state.tasks.add(process, name, task, &self.shared.ready);
        drop(state);
        self.shared.ready.push(id);
    }

    /// Does `work` in `process` after `delay`, in one step. If the process is dead by then, the
    /// work is dropped.
    pub(crate) fn work_after(
        &self,
        process: ProcessId,
        name: &str,
        delay: Duration,
        work: Box<dyn FnOnce() + Send>,
    ) {
        let mut state = self.lock();
        if state.processes[process.0].is_dead {
            drop(state);
            return drop(work);
        }
        let name = state.tasks.name(name);
        let at = state.now.saturating_add(delay);
        state.add_due(at, Due::Work(Work { process, name, work }));
    }

    /// Calls `call` at the time `at`, or without delay if that time has passed. The call belongs to
    /// no process, so a crash or pause of a process does not prevent it.
    pub fn call_at(&self, at: Duration, call: impl FnOnce() + Send + 'static) {
        let mut state = self.lock();
        let at = at.max(state.now);
        state.add_due(at, Due::Call(Box::new(call)));
    }

    /// Returns a future that completes after `duration` of virtual time.
    #[must_use]
    pub fn sleep(&self, duration: Duration) -> Sleep {
        Sleep::new(self.clone(), self.now().saturating_add(duration))
    }

    /// Kills a process: its tasks never run again, and everything that they own is dropped.
    pub fn kill(&self, process: ProcessId) {
        let mut state = self.lock();
        let dying = &mut state.processes[process.0];
        dying.is_dead = true;
        dying.parked.clear();
        let parked = std::mem::take(&mut dying.parked_work);
        let tasks = state.tasks.remove_all(process);
        drop(state);
        // Dropping a task can wake or spawn other tasks, which takes the executor's lock. So the lock must be
        // released before the drop, or this thread would deadlock.
        drop(parked);
        drop(tasks);
    }

    /// Returns whether a process was killed.
    #[must_use]
    pub(crate) fn is_dead(&self, process: ProcessId) -> bool {
        self.lock().processes[process.0].is_dead
    }

    /// Pauses a process, while its clock goes on. Returns false if the process was already paused.
    pub fn pause(&self, process: ProcessId) -> bool {
        !std::mem::replace(&mut self.lock().processes[process.0].is_paused, true)
    }

    /// Resumes a paused process. Work that became due during the pause is done before any later
    /// work, in the order in which it was due. Returns false if the process was not paused.
    pub fn resume(&self, process: ProcessId) -> bool {
        let mut state = self.lock();
        let resumed = &mut state.processes[process.0];
        let was_paused = std::mem::take(&mut resumed.is_paused);
        let tasks = std::mem::take(&mut resumed.parked);
        let work = std::mem::take(&mut resumed.parked_work);
        // The keys contain the time at which the work was due, so this work is sorted before all
        // later work.
        state.due.extend(work.into_iter().map(|(key, work)| (key, Due::Work(work))));
        drop(state);
        tasks.into_iter().for_each(|id| self.shared.ready.push(id));
        was_paused
    }

    /// Does one step: polls a ready task, which the seed chooses, or advances the time if no task
    /// is ready.
    pub fn step(&self) -> Step {
        let mut state = self.lock();
        state.steps += 1;
        state.steps_this_moment += 1;
        if state.steps_this_moment > STEPS_A_MOMENT_MAX {
            return Step::Livelock;
        }
        while let Some(id) = self.shared.ready.take(&mut state.random) {
            let Some(process) = state.tasks.process(id) else { continue };
            if state.processes[process.0].is_paused {
                state.processes[process.0].parked.push(id);
                continue;
            }
            let Some((task, name, waker)) = state.tasks.take(id) else { continue };
            state.last_run = Some((process, Arc::clone(&name)));
            drop(state);
            return self.poll(id, process, name, task, &waker);
        }
        let Some((key, due)) = state.due.pop_first() else { return Step::Idle };
        let at = key.0;
        state.now = state.now.max(at);
        if state.now - state.moment_began >= MOMENT {
            state.moment_began = state.now;
            state.steps_this_moment = 0;
        }
        match due {
            Due::Wake(waker) => {
                drop(state);
                waker.wake();
            }
            Due::Call(call) => {
                drop(state);
                call();
            }
            Due::Work(work) => {
                let process = &mut state.processes[work.process.0];
                if process.is_paused && !process.is_dead {
                    process.parked_work.push((key, work));
                    return Step::Time;
                }
                let is_dead = process.is_dead;
                state.last_run = Some((work.process, Arc::clone(&work.name)));
                drop(state);
                return if is_dead { Step::Time } else { self.work(work) };
            }
        }
        Step::Time
    }

    fn poll(
        &self,
        id: TaskId,
        process: ProcessId,
        name: Arc<str>,
        mut task: BoxFuture<'static, ()>,
        waker: &Waker,
    ) -> Step {
        let mut context = Context::from_waker(waker);
        let polled = catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(&mut context)));
        match polled {
            Ok(Poll::Pending) => {
                let left = self.lock().tasks.put_back(id, task);
                // `put_back` returns the task if its process was killed during the poll. The task
                // must be dropped here, after the lock is released.
                drop(left);
            }
            Ok(Poll::Ready(())) => {
                self.lock().tasks.remove(id);
                drop(task);
            }
            Err(panic) => {
                self.lock().tasks.remove(id);
                let message = panic_message(&*panic);
                let _ = catch_unwind(AssertUnwindSafe(|| drop(task)));
                return Step::Panicked { process, name, message };
            }
        }
        Step::Ran { process, name }
    }

    fn work(&self, work: Work) -> Step {
        let Work { process, name, work } = work;
        match catch_unwind(AssertUnwindSafe(work)) {
            Ok(()) => Step::Ran { process, name },
            Err(panic) => Step::Panicked { process, name, message: panic_message(&*panic) },
        }
    }

    /// Drops all tasks and scheduled actions, so that the executor can be freed. Each of them can hold a
    /// reference to the executor, which forms a reference cycle.
    pub fn clear(&self) {
        loop {
            let mut state = self.lock();
            let due = std::mem::take(&mut state.due);
            let tasks: Vec<_> = (0..state.processes.len())
                .flat_map(|id| state.tasks.remove_all(ProcessId(id)))
                .collect();
            let mut parked = Vec::new();
            for process in &mut state.processes {
                parked.append(&mut process.parked_work);
                process.is_dead = true;
            }
            drop(state);
            if due.is_empty() && tasks.is_empty() && parked.is_empty() {
                return;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No task runs while the lock is held, so a panic of a task cannot leave the state half
        // changed.
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn add_due(&mut self, at: Duration, due: Due) -> (Duration, u64) {
        self.last_sequence += 1;
        let key = (at, self.last_sequence);
        self.due.insert(key, due);
        key
    }
}

pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    if let Some(message) = panic.downcast_ref::<&str>() {
        (*message).to_owned()
    } else if let Some(message) = panic.downcast_ref::<String>() {
        message.clone()
    } else if let Some(error) = panic.downcast_ref::<std::io::Error>() {
        error.to_string()
    } else {
        "it panicked".to_owned()
    }
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Executor").field("now", &self.now()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
