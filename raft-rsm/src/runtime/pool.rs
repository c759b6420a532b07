//! A pool of threads for blocking work. An idle thread ends after a while.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::thread::{self, Thread, ThreadId};
use std::time::{Duration, Instant};

use crate::sync::lock;

/// How long an idle thread waits for new work before it exits. This is long enough for a busy node to reuse its
/// threads, and short enough for the extra threads to exit soon after a load peak.
const IDLE: Duration = Duration::from_secs(10);

pub(super) type Work = Box<dyn FnOnce() + Send>;

/// Runs work on idle threads. If no thread is idle, the pool starts another one, so no work waits
/// for other work.
#[derive(Default)]
pub(super) struct Pool {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The idle threads, used as a stack. The most recently used thread gets the next work, because its data is
    /// still in the CPU cache. So surplus threads stay at the bottom, time out and exit.
    idle: Vec<Thread>,
    /// The work for each thread that was woken.
    assigned: Vec<(ThreadId, Work)>,
    /// Whether the pool was dropped. Idle threads then end at once.
    closed: bool,
}

impl Pool {
    /// Runs `work` on an idle thread, or on a new one if all are busy. If no thread can be started,
    /// the work is dropped.
    pub(super) fn run(&self, work: Work) {
        let mut state = lock(&self.shared.state);
        if let Some(idle) = state.idle.pop() {
            state.assigned.push((idle.id(), work));
            drop(state);
            return idle.unpark();
        }
        drop(state);
        let shared = Arc::clone(&self.shared);
        let started = thread::Builder::new()
            .name("raft-blocking".to_owned())
            .spawn(move || shared.serve(work));
        if let Err(error) = started {
            tracing::error!(%error, "cannot start a thread: blocking work is dropped");
        }
    }
}

impl Drop for Pool {
    /// Ends the idle threads at once. Running work continues until it is done.
    fn drop(&mut self) {
        let mut state = lock(&self.shared.state);
        state.closed = true;
        state.idle.iter().for_each(Thread::unpark);
    }
}

impl Shared {
    fn serve(&self, first: Work) {
        let mut next = Some(first);
        while let Some(work) = next {
            // If the work panics, the panic hook reports the panic. The caller that waits for the
            // result learns that the work was dropped.
            let _ = catch_unwind(AssertUnwindSafe(work));
            next = self.wait_for_work();
        }
    }

    fn wait_for_work(&self) -> Option<Work> {
        let own = thread::current();
        let idle_since = Instant::now();
        let id = own.id();
        let mut left = IDLE;
        let mut state = lock(&self.state);
        state.idle.push(own);
        while !state.closed && !left.is_zero() {
            drop(state);
            thread::park_timeout(left);
            state = lock(&self.state);
            if let Some(at) = state.assigned.iter().position(|(to, _)| *to == id) {
                return Some(state.assigned.swap_remove(at).1);
            }
            left = IDLE.saturating_sub(idle_since.elapsed());
        }
        state.idle.retain(|idle| idle.id() != id);
        None
    }
}
