//! A pool of threads for blocking work. An idle thread ends after a while.
//!
//! Waking a thread takes longer than short work, and so does waking the task that needs the result.
//! So while short work arrives in quick succession, one idle thread polls for the next work instead
//! of sleeping. A caller that gives work to this thread waits a moment for the result.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The time that an idle thread waits for new work before it ends. A busy node reuses its threads
/// and rarely starts new ones, and the additional threads of a peak end soon.
const IDLE: Duration = Duration::from_secs(10);

/// Work is short if it takes less than this time. A caller polls this long for the result.
const SHORT: Duration = Duration::from_micros(10);

/// How long a thread polls for the next work.
const POLL: Duration = Duration::from_micros(50);

pub(super) type Work = Box<dyn FnOnce() + Send>;

/// Runs work on idle threads. If no thread is idle, the pool starts another one, so no work waits
/// for other work.
pub(super) struct Pool {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// Counts the work that callers have given to a polling thread.
    offered: AtomicU64,
    /// Counts the finished work. A change of either counter only ends a wait: a thread always checks the
    /// queue under the lock.
    finished: AtomicU64,
}

#[derive(Default)]
struct State {
    /// Work for which an idle thread was woken. The queue is never longer than the number of idle
    /// threads.
    queue: VecDeque<Work>,
    idle: usize,
    closed: bool,
    /// Whether one of the idle threads polls. This thread checks the queue before it sleeps.
    is_polled: bool,
    backoff: Backoff,
}

/// Keeps threads from polling while work is rare, or while other threads need the processors.
#[derive(Default)]
struct Backoff {
    /// A failed poll causes a pause of this many times its own length.
    factor: u32,
    paused_until: Option<Instant>,
}

impl Backoff {
    const FACTOR_MAX: u32 = 200;

    fn allows(&self, now: Instant) -> bool {
        self.paused_until.is_none_or(|until| until <= now)
    }

    fn polled(&mut self, began: Instant, ended: Instant) {
        let took = ended - began;
        if took < POLL {
            self.factor = self.factor.saturating_sub(1);
        } else {
            self.factor = (2 * self.factor + 1).min(Backoff::FACTOR_MAX);
            self.paused_until = Some(ended + took.saturating_mul(self.factor).min(IDLE));
        }
    }
}

impl Pool {
    pub(super) fn new() -> Pool {
        Pool {
            shared: Arc::new(Shared {
                state: Mutex::new(State::default()),
                changed: Condvar::new(),
                offered: AtomicU64::new(0),
                finished: AtomicU64::new(0),
            }),
        }
    }

    /// Runs `work` on an idle thread, or on a new one if all are busy. If no thread can be started,
    /// the work is dropped.
    pub(super) fn run(&self, work: Work) {
        let mut state = self.shared.lock();
        if state.idle > state.queue.len() {
            state.queue.push_back(work);
            if state.is_polled && state.queue.len() == 1 {
                self.shared.offer(state);
            } else {
                drop(state);
                self.shared.changed.notify_one();
            }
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
        self.shared.lock().closed = true;
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Only code of this file runs under the lock, so the state is valid even after a panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the polling thread of the work in the queue, and waits briefly for its end.
    fn offer(&self, state: MutexGuard<'_, State>) {
        let finished = self.finished.load(Ordering::Relaxed);
        drop(state);
        self.offered.fetch_add(1, Ordering::Relaxed);
        let began = Instant::now();
        poll(&self.finished, finished, began + SHORT);
        let ended = Instant::now();
        if ended - began >= POLL {
            // Another thread has taken this processor meanwhile.
            self.lock().backoff.polled(began, ended);
        }
    }

    fn serve(&self, first: Work) {
        let mut next = Some(first);
        while let Some(work) = next {
            let began = Instant::now();
            // If the work panics, the panic hook reports the panic. The caller that waits for the
            // result learns that the work was dropped.
            let _ = catch_unwind(AssertUnwindSafe(work));
            next = self.wait_for_work(began);
        }
    }

    /// Returns the next work, or `None` if the thread should end. The previous work began at `began`.
    fn wait_for_work(&self, began: Instant) -> Option<Work> {
        let now = Instant::now();
        let nothing_to_do = |state: &mut State| state.queue.is_empty() && !state.closed;
        let mut state = self.lock();
        state.idle += 1;
        self.finished.fetch_add(1, Ordering::Relaxed);
        let may_poll = now - began < SHORT && !state.is_polled && state.backoff.allows(now);
        if may_poll && nothing_to_do(&mut state) {
            state.is_polled = true;
            let offered = self.offered.load(Ordering::Relaxed);
            drop(state);
            poll(&self.offered, offered, now + POLL);
            state = self.lock();
            state.is_polled = false;
            state.backoff.polled(now, Instant::now());
        }
        let (mut state, _) = self
            .changed
            .wait_timeout_while(state, IDLE, nothing_to_do)
            .unwrap_or_else(PoisonError::into_inner);
        state.idle -= 1;
        state.queue.pop_front()
    }
}

/// Returns when `counter` differs from `seen`, or at `until`.
fn poll(counter: &AtomicU64, seen: u64, until: Instant) {
    while counter.load(Ordering::Relaxed) == seen && Instant::now() < until {
        // The other thread may need this processor.
        thread::yield_now();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn failed_polls_take_less_than_one_percent_of_the_time() {
        let (mut backoff, start) = (Backoff::default(), Instant::now());
        let mut polls = 0;
        for now in (0..100_000).map(|step| start + POLL * step) {
            if backoff.allows(now) {
                backoff.polled(now, now + POLL);
                polls += 1;
            }
        }
        assert!((1..1000).contains(&polls), "{polls}");
    }

    #[test]
    fn successful_polls_shorten_the_next_pause() {
        let (mut backoff, now) = (Backoff::default(), Instant::now());
        (0..20).for_each(|_| backoff.polled(now, now + POLL));
        assert!(!backoff.allows(now + 2 * POLL));
        (0..Backoff::FACTOR_MAX).for_each(|_| backoff.polled(now, now));
        backoff.polled(now, now + POLL);
        assert!(backoff.allows(now + 2 * POLL));
    }

    /// The first work of each pair waits for the second, so a polling thread must not get both.
    #[test]
    fn work_in_quick_succession_never_waits_for_other_work() {
        let pool = Pool::new();
        for _ in 0..2000 {
            let ((give, take), (done, is_done)) = (mpsc::channel(), mpsc::channel());
            pool.run(Box::new(move || done.send(take.recv()).unwrap()));
            pool.run(Box::new(move || give.send(()).unwrap()));
            assert_eq!(is_done.recv_timeout(IDLE / 2), Ok(Ok(())));
        }
    }
}
