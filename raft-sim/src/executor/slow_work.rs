//! Lets virtual time pass in the middle of blocking work, so that each call of a state machine can take time.
//!
//! Such work needs a stack of its own, so it gets a thread. Invariant: this thread runs only while the executor
//! waits for it. Otherwise the operating system would decide the order of events, and a seed could not be replayed.

use std::cell::{Cell, OnceCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tracing::dispatcher;

use super::{Executor, ProcessId};
use crate::random::Random;

/// The time that the calls of all state machines take.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Costs {
    pub(crate) command: Duration,
    pub(crate) query: Duration,
    /// This many further calls first wait for the time `stall_ends_at`.
    pub(crate) stalled_calls: usize,
    pub(crate) stall_ends_at: Duration,
    /// No call lasts beyond this time.
    pub(crate) ends_at: Option<Duration>,
    /// The time of a command that a single node replays, if it differs from `command`.
    pub(crate) replay: Option<Duration>,
    /// A command that states its own cost takes that time instead of `command`, but at most this long.
    pub(crate) stated_max: Duration,
}

#[derive(Copy, Clone, Default, PartialEq)]
enum Phase {
    #[default]
    Running,
    /// The work waits for this much virtual time.
    Waiting(Duration),
    Killed,
    Ended,
}

/// Passes control between the executor and a thread. A channel would be much slower on a busy computer, because its
/// receiver yields to other processes several times before it sleeps.
#[derive(Default)]
struct Link {
    phase: Mutex<Phase>,
    changed: Condvar,
}

impl Link {
    fn set(&self, phase: Phase) {
        *self.phase.lock().unwrap_or_else(PoisonError::into_inner) = phase;
        self.changed.notify_all();
    }

    /// Blocks until `phase` is over, and returns the next one.
    fn after(&self, phase: Phase) -> Phase {
        let current = self.phase.lock().unwrap_or_else(PoisonError::into_inner);
        *self.changed.wait_while(current, |it| *it == phase).unwrap_or_else(PoisonError::into_inner)
    }
}

thread_local! {
    static LINK: OnceCell<Arc<Link>> = const { OnceCell::new() };
    static IS_KILLED: Cell<bool> = const { Cell::new(false) };
}

/// Work that has begun on its thread. Dropping this value kills the work.
struct SlowWork {
    link: Arc<Link>,
    thread: Option<JoinHandle<thread::Result<()>>>,
}

impl SlowWork {
    fn begin(work: Box<dyn FnOnce() + Send>) -> SlowWork {
        let link = Arc::<Link>::default();
        let own = Arc::clone(&link);
        let logs = dispatcher::get_default(Clone::clone);
        let thread = thread::spawn(move || {
            LINK.with(|link| drop(link.set(Arc::clone(&own))));
            let result = dispatcher::with_default(&logs, || catch_unwind(AssertUnwindSafe(work)));
            own.set(Phase::Ended);
            result
        });
        SlowWork { link, thread: Some(thread) }
    }

    /// Blocks until the work ends or waits. If it waits, schedules its next turn.
    fn finish_turn(mut self, executor: &Executor, process: ProcessId, name: &str) {
        if let Phase::Waiting(time) = self.link.after(Phase::Running) {
            let own_executor = executor.clone();
            let own_name = name.to_owned();
            let next_turn = move || {
                self.link.set(Phase::Running);
                self.finish_turn(&own_executor, process, &own_name);
            };
            executor.work_after(process, name, time, Box::new(next_turn));
        } else if let Some(Ok(Err(panic))) = self.thread.take().map(JoinHandle::join) {
            resume_unwind(panic);
        }
    }
}

impl Drop for SlowWork {
    fn drop(&mut self) {
        self.link.set(Phase::Killed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Unwinds slow work whose process is dead. A node catches the panic of a query, so the clock calls this function
/// too: the applier reads the clock before it does anything other than a query.
pub(crate) fn end_if_killed() {
    if IS_KILLED.get() && !thread::panicking() {
        resume_unwind(Box::new("the process was killed"));
    }
}

impl Executor {
    /// With `None`, calls take no time, and blocking work needs no thread.
    pub(crate) fn set_costs(&self, costs: Option<Costs>) {
        self.lock().costs = costs;
    }

    pub(crate) fn costs(&self) -> Option<Costs> {
        self.lock().costs
    }

    /// Makes all machines so slow, up to the time `until`, that a few commands cause a snapshot. A replay is quicker,
    /// because few nodes would otherwise get to new commands before their next crash.
    pub(crate) fn slow_down(&self, mut random: Random, until: Duration) {
        let command = Duration::from_millis(*random.choose(&[1000, 2000, 3000]));
        self.set_costs(Some(Costs {
            command,
            query: command / 500,
            replay: Some(command / 20),
            ends_at: Some(until),
            ..Costs::default()
        }));
        let executor = self.clone();
        self.call_at(until, move || executor.set_costs(None));
    }

    /// Wraps work that may call [`Executor::charge`].
    pub(crate) fn chargeable(
        &self,
        process: ProcessId,
        name: &str,
        work: Box<dyn FnOnce() + Send>,
    ) -> Box<dyn FnOnce() + Send> {
        if self.lock().costs.is_none() {
            return work;
        }
        let executor = self.clone();
        let name = name.to_owned();
        Box::new(move || SlowWork::begin(work).finish_turn(&executor, process, &name))
    }

    /// Blocks [chargeable](Executor::chargeable) work for the time of one call, and has no effect elsewhere. All
    /// other tasks run meanwhile, so the caller must hold no lock.
    pub(crate) fn charge(&self, cost: impl Fn(&Costs) -> Duration) {
        end_if_killed();
        LINK.with(|link| {
            if let Some(link) = link.get()
                && let Some(time) = self.time_of_call(cost)
            {
                link.set(Phase::Waiting(time));
                IS_KILLED.set(link.after(Phase::Waiting(time)) == Phase::Killed);
                end_if_killed();
            }
        });
    }

    fn time_of_call(&self, cost: impl Fn(&Costs) -> Duration) -> Option<Duration> {
        let state = &mut *self.lock();
        let costs = state.costs.as_mut()?;
        let mut time = cost(costs);
        if costs.stalled_calls > 0 {
            costs.stalled_calls -= 1;
            time += costs.stall_ends_at.saturating_sub(state.now);
        }
        Some(costs.ends_at.map_or(time, |end| time.min(end.saturating_sub(state.now))))
    }

    /// Plants a fault: the clock stands still for slow work, so each node believes that its machine is fast.
    #[cfg(test)]
    pub(crate) fn hide_costs(&self) {
        self.lock().hides_costs = true;
    }

    #[cfg(test)]
    pub(crate) fn is_clock_hidden(&self) -> bool {
        LINK.with(|link| link.get().is_some()) && self.lock().hides_costs
    }
}
