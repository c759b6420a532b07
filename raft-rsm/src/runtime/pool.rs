//! A pool of threads for blocking work. An idle thread ends after a while.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crate::sync::lock;

/// The time that an idle thread waits for new work before it ends. A busy node reuses its threads
/// and rarely starts new ones, and the additional threads of a peak end soon.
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
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Work for which an idle thread was woken. The queue is never longer than the number of idle
    /// threads.
    queue: VecDeque<Work>,
    idle: usize,
    closed: bool,
}

impl Pool {
    /// Runs `work` on an idle thread, or on a new one if all are busy. If no thread can be started,
    /// the work is dropped.
    pub(super) fn run(&self, work: Work) {
        let mut state = lock(&self.shared.state);
        if state.idle > state.queue.len() {
            state.queue.push_back(work);
            drop(state);
            self.shared.changed.notify_one();
            return;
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
        lock(&self.shared.state).closed = true;
        self.shared.changed.notify_all();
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
        let mut state = lock(&self.state);
        state.idle += 1;
        let nothing_to_do = |state: &mut State| state.queue.is_empty() && !state.closed;
        let (mut state, _) = self
            .changed
            .wait_timeout_while(state, IDLE, nothing_to_do)
            .unwrap_or_else(PoisonError::into_inner);
        state.idle -= 1;
        state.queue.pop_front()
    }
}
