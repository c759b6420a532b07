//! Limits how much blocking work of one kind runs at the same time.
//!
//! A pool owns no threads. It borrows up to `running_max` of them from the runtime, and each borrowed thread
//! runs queued jobs until the queue is empty.

use std::collections::VecDeque;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::Runtime;
use crate::sync::lock;

pub(crate) type Work = Box<dyn FnOnce() + Send>;

pub(crate) struct Pool {
    runtime: Arc<dyn Runtime>,
    running_max: usize,
    state: Mutex<State>,
}

struct State {
    /// How many more threads the pool may borrow.
    free: usize,
    /// Whether the pool has requested a thread from the runtime, and that thread has not started yet.
    is_starting: bool,
    /// The queued jobs, with their names. The queue needs no explicit limit, because each replica has only a
    /// few jobs at a time.
    waiting: VecDeque<(String, Work)>,
}

impl Pool {
    pub(crate) fn new(runtime: &Arc<dyn Runtime>, running_max: usize) -> Arc<Pool> {
        let state =
            Mutex::new(State { free: running_max, is_starting: false, waiting: VecDeque::new() });
        Arc::new(Pool { runtime: Arc::clone(runtime), running_max, state })
    }

    pub(crate) fn run(self: &Arc<Self>, name: &str, work: Work) {
        let mut state = lock(&self.state);
        state.waiting.push_back((name.to_owned(), work));
        self.start_thread(state);
    }

    /// Asks the runtime for another thread, if a job is queued and `running_max` allows it.
    ///
    /// The pool requests no further thread until the previous one has started, so a burst of short jobs uses
    /// only a few threads. Each thread calls this method again before it runs a job, so queued jobs do not
    /// wait behind a slow job as long as the pool is below its limit.
    fn start_thread(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let next = state.waiting.front().filter(|_| state.free > 0 && !state.is_starting);
        let Some(name) = next.map(|(name, _)| name.clone()) else { return };
        state.free -= 1;
        state.is_starting = true;
        drop(state);
        let worker = Worker { pool: Arc::clone(self), has_started: false };
        self.runtime.spawn_blocking(&name, Box::new(move || worker.run()));
    }
}

/// One borrowed thread. It counts against `running_max` until it is dropped, which also happens if a job
/// panics.
struct Worker {
    pool: Arc<Pool>,
    has_started: bool,
}

impl Worker {
    fn run(mut self) {
        let mut state = lock(&self.pool.state);
        self.has_started = true;
        state.is_starting = false;
        while let Some((_, work)) = state.waiting.pop_front() {
            self.pool.start_thread(state);
            work();
            state = lock(&self.pool.state);
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let mut state = lock(&self.pool.state);
        state.free += 1;
        if self.has_started {
            return self.pool.start_thread(state);
        }
        // The runtime has dropped this worker without running it, because the runtime has shut down or cannot
        // spawn a thread. If the pool has no other thread, drop the waiting jobs too, so that their callers
        // do not wait for ever.
        state.is_starting = false;
        let dropped = (state.free == self.pool.running_max).then(|| mem::take(&mut state.waiting));
        drop((state, dropped));
    }
}

#[test]
fn pool_queues_work_beyond_its_limit_and_survives_a_panic() {
    use std::sync::mpsc::channel;
    let pool = Pool::new(&(Arc::new(crate::runtime::ThreadRuntime::new()) as _), 1);
    let (release, released) = channel::<()>();
    let (done, order) = channel();
    pool.run("", Box::new(move || released.recv().expect("a planned panic")));
    for (number, done) in std::iter::repeat_n(done, 3).enumerate() {
        pool.run("", Box::new(move || done.send(number).unwrap()));
    }
    assert!(lock(&pool.state).waiting.len() >= 3);
    drop(release);
    assert_eq!(order.iter().collect::<Vec<_>>(), [0, 1, 2]);
}
