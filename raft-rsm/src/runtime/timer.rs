//! The timer of [`ThreadRuntime`](super::ThreadRuntime). A single thread wakes all sleeping tasks. The thread
//! starts with the first sleep, and exits some time after the last one, or at once if the runtime is gone. An event
//! loop can take the place of this thread.
//!
//! Each pending sleep must have its waker in `State::sleepers`, and a thread must be watching that map. To
//! save work, a sleep remembers that it has registered, and does not register again on each poll. So if any
//! code removes pending wakers, or leaves the map unwatched, it must make the sleeps register again. It does
//! so by incrementing `Timer::generation` and calling their wakers. Otherwise, for example, a sleep that
//! outlives its event loop would never end.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use super::suspension::Suspension;
use crate::sync::lock;

/// How long the thread keeps running after the last sleep has ended.
const IDLE: Duration = Duration::from_secs(10);

/// The longest single wait of the thread. For a longer sleep, the thread waits several times,
/// because some operating systems refuse very long waits.
const WAIT_MAX: Duration = Duration::from_hours(1);

pub(super) struct Timer {
    origin: Instant,
    suspension: Suspension,
    state: Mutex<State>,
    /// Interrupts the timer thread's wait.
    changed: Condvar,
    /// Incremented whenever all pending sleeps must register again.
    generation: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The waker of each [`Sleep`] that has been polled, keyed by the sleep's deadline and id. Dropping the
    /// sleep removes the entry.
    sleepers: BTreeMap<(Duration, u64), Waker>,
    last_id: u64,
    /// The time until which the timer thread or the event loop waits. A new timer interrupts this wait if
    /// the timer is due earlier, or if this time has already passed.
    waits_until: Duration,
    /// Whether the timer thread is running.
    running: bool,
    /// Whether the [`OwnedTimer`] was dropped. Sleeps still end, but the thread waits for no further ones.
    is_abandoned: bool,
    /// The event loop's waker, while a loop takes the place of the timer thread.
    event_loop: Option<Waker>,
}

/// A runtime's reference to its timer.
pub(super) struct OwnedTimer(Arc<Timer>);

impl Deref for OwnedTimer {
    type Target = Arc<Timer>;

    fn deref(&self) -> &Arc<Timer> {
        &self.0
    }
}

impl Drop for OwnedTimer {
    fn drop(&mut self) {
        lock(&self.state).is_abandoned = true;
        self.changed.notify_one();
    }
}

impl OwnedTimer {
    pub(super) fn new() -> OwnedTimer {
        OwnedTimer(Arc::new(Timer {
            origin: Instant::now(),
            suspension: Suspension::new(),
            state: Mutex::new(State::default()),
            changed: Condvar::new(),
            generation: AtomicU64::new(0),
        }))
    }
}

impl Timer {
    pub(super) fn now(&self) -> Duration {
        let suspended = self.suspension.total();
        self.origin.elapsed() + suspended
    }

    pub(super) fn sleep(self: &Arc<Self>, duration: Duration) -> Sleep {
        let wake_at = self.now().saturating_add(duration);
        Sleep { timer: Arc::clone(self), wake_at, id: None, registered: None }
    }

    /// Registers `waker` under `id`, or under a new id if there is none. Returns the id.
    fn register(
        self: &Arc<Self>,
        now: Duration,
        wake_at: Duration,
        id: Option<u64>,
        waker: &Waker,
    ) -> u64 {
        let mut state = lock(&self.state);
        let id = id.unwrap_or_else(|| {
            state.last_id += 1;
            state.last_id
        });
        state.sleepers.insert((wake_at, id), waker.clone());
        // Interrupt the current wait if this sleep ends earlier, and also if the wait should have ended
        // already. The latter happens after the computer was suspended: the operating system's timeout does
        // not count suspended time, so the wait could go on for much longer.
        let must_interrupt = wake_at < state.waits_until || state.waits_until <= now;
        state.waits_until = state.waits_until.min(wake_at);
        if let Some(event_loop) = &state.event_loop {
            let event_loop = must_interrupt.then(|| event_loop.clone());
            drop(state);
            if let Some(event_loop) = event_loop {
                event_loop.wake();
            }
        } else if !state.running {
            let timer = Arc::clone(self);
            let started =
                thread::Builder::new().name("raft-timer".to_owned()).spawn(move || timer.serve());
            match started {
                Ok(_) => state.running = true,
                // The thread could not be started. Wake the task of this sleep, so that it polls
                // the sleep again. That poll tries again to start the thread. The sleep may
                // complete late.
                Err(error) => {
                    tracing::error!(%error, "cannot start the timer thread");
                    self.generation.fetch_add(1, Ordering::SeqCst);
                    drop(state);
                    waker.wake_by_ref();
                }
            }
        } else if must_interrupt {
            drop(state);
            self.changed.notify_one();
        }
        id
    }

    /// Wakes the sleeps that have ended.
    pub(super) fn wake_due(&self) {
        let now = self.now();
        let mut due = Vec::new();
        let mut state = lock(&self.state);
        while let Some(entry) = state.sleepers.first_entry().filter(|it| it.key().0 <= now) {
            due.push(entry.remove());
        }
        // A waker may panic or poll a sleep, so it is called without the lock.
        drop(state);
        for waker in due {
            // A panic in one waker must not kill this thread, because all other sleeps depend on the thread.
            let _ = catch_unwind(AssertUnwindSafe(|| waker.wake()));
        }
    }

    fn serve(&self) {
        loop {
            self.wake_due();
            let mut state = lock(&self.state);
            if state.event_loop.is_some() || state.is_over() {
                state.running = false;
                return;
            }
            let first = state.begin_wait(self.now());
            let waited = self.changed.wait_timeout(state, first.unwrap_or(IDLE));
            let (mut state, waited) = waited.unwrap_or_else(PoisonError::into_inner);
            if first.is_none() && waited.timed_out() && state.sleepers.is_empty() {
                state.running = false;
                return;
            }
        }
    }
}

impl Timer {
    /// Lets the caller's event loop take the place of the timer thread. The timer wakes `event_loop` whenever a
    /// new sleep ends sooner than the timeout that [`Timer::next_wait`] last returned.
    pub(super) fn attach(&self, event_loop: Waker) {
        lock(&self.state).event_loop = Some(event_loop);
        self.changed.notify_one();
    }

    /// Returns how long the event loop may wait before it calls [`Timer::wake_due`].
    pub(super) fn next_wait(&self) -> Duration {
        lock(&self.state).begin_wait(self.now()).unwrap_or(WAIT_MAX)
    }

    /// Undoes [`Timer::attach`]. The caller must wake the returned wakers. The remaining sleeps then register
    /// again, which starts the timer's thread.
    pub(super) fn detach(&self) -> impl Iterator<Item = Waker> + use<> {
        let mut state = lock(&self.state);
        state.event_loop = None;
        state.waits_until = Duration::MAX;
        self.generation.fetch_add(1, Ordering::SeqCst);
        std::mem::take(&mut state.sleepers).into_values()
    }
}

impl State {
    fn is_over(&self) -> bool {
        self.is_abandoned && self.sleepers.is_empty()
    }

    /// Returns the time until the first sleep ends, or `None` if there is no sleep.
    fn begin_wait(&mut self, now: Duration) -> Option<Duration> {
        let first = self.sleepers.keys().next().map(|(wake_at, _)| *wake_at);
        self.waits_until = first.unwrap_or(Duration::MAX);
        first.map(|wake_at| wake_at.saturating_sub(now).min(WAIT_MAX))
    }
}

/// Completes once the timer's clock has reached `wake_at`.
pub(super) struct Sleep {
    timer: Arc<Timer>,
    wake_at: Duration,
    id: Option<u64>,
    /// The timer's generation and the waker at the last registration. While both stay the same, a poll does
    /// not register again. That saves a search in the timer's map, which may hold thousands of sleeps.
    registered: Option<(u64, Waker)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let now = self.timer.now();
        if now >= self.wake_at {
            return Poll::Ready(());
        }
        let generation = self.timer.generation.load(Ordering::SeqCst);
        let waker = context.waker();
        let is_registered =
            self.registered.as_ref().is_some_and(|(known_generation, known_waker)| {
                *known_generation == generation && known_waker.will_wake(waker)
            });
        if !is_registered {
            self.id = Some(self.timer.register(now, self.wake_at, self.id, waker));
            self.registered = Some((generation, waker.clone()));
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            let mut state = lock(&self.timer.state);
            state.sleepers.remove(&(self.wake_at, id));
            if state.is_over() {
                self.timer.changed.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_sleep_is_removed_from_the_timer() {
        let timer = OwnedTimer::new();
        let mut sleep = Box::pin(timer.sleep(Duration::from_hours(1)));
        let mut context = Context::from_waker(Waker::noop());
        assert!(sleep.as_mut().poll(&mut context).is_pending());
        assert!(sleep.as_mut().poll(&mut context).is_pending());
        assert_eq!(lock(&timer.state).sleepers.len(), 1);
        drop(sleep);
        assert!(lock(&timer.state).sleepers.is_empty());
    }

    /// Without the runtime's end, the thread would wait for an hour.
    #[test]
    fn thread_ends_with_the_runtime_and_its_last_sleep() {
        for is_sleep_last in [false, true] {
            let timer = OwnedTimer::new();
            let shared = Arc::downgrade(&timer);
            let mut sleep = timer.sleep(WAIT_MAX);
            assert!(
                Pin::new(&mut sleep).poll(&mut Context::from_waker(Waker::noop())).is_pending()
            );
            let waits = || lock(&timer.state).waits_until == sleep.wake_at;
            test_support::wait_until("the wait", waits);
            if is_sleep_last {
                drop((timer, sleep))
            } else {
                drop((sleep, timer))
            }
            test_support::wait_until("the end", || shared.strong_count() == 0);
        }
    }

    #[test]
    fn only_an_earlier_sleep_interrupts_the_wait() {
        struct Count(Mutex<u32>);

        impl std::task::Wake for Count {
            fn wake(self: Arc<Self>) {
                *lock(&self.0) += 1;
            }
        }

        let timer = OwnedTimer::new();
        let interruptions = Arc::new(Count(Mutex::new(0)));
        timer.attach(Arc::clone(&interruptions).into());
        timer.next_wait();
        let mut sleeps = [2, 3, 1].map(|hours| timer.sleep(Duration::from_secs(hours * 3600)));
        let counts = [0, 0, 1, 2, 2].map(|at| {
            let mut context = Context::from_waker(Waker::noop());
            assert!(Pin::new(&mut sleeps[at]).poll(&mut context).is_pending());
            *lock(&interruptions.0)
        });
        assert_eq!(counts, [1, 1, 1, 2, 2]);
    }
}
