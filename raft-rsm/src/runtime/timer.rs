//! The timer of [`ThreadRuntime`](super::ThreadRuntime). One thread serves all sleeps. It starts
//! with the first sleep, and ends some time after the last one.

use std::collections::BTreeMap;
use std::pin::Pin;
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
const WAIT_MAX: Duration = Duration::from_secs(3600);

pub(super) struct Timer {
    origin: Instant,
    suspension: Suspension,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The waker of each [`Sleep`] that was polled. The key is the time at which to wake it, and
    /// the id of the sleep. Dropping the sleep removes the entry.
    sleepers: BTreeMap<(Duration, u64), Waker>,
    last_id: u64,
    running: bool,
}

impl Timer {
    pub(super) fn new() -> Arc<Timer> {
        Arc::new(Timer {
            origin: Instant::now(),
            suspension: Suspension::new(),
            state: Mutex::new(State::default()),
            changed: Condvar::new(),
        })
    }

    pub(super) fn now(&self) -> Duration {
        let suspended = self.suspension.total();
        self.origin.elapsed() + suspended
    }

    pub(super) fn sleep(self: &Arc<Self>, duration: Duration) -> Sleep {
        let wake_at = self.now().saturating_add(duration);
        Sleep { timer: Arc::clone(self), wake_at, id: None }
    }

    /// Registers `waker` under `id`, or under a new id if there is none. Returns the id.
    fn register(self: &Arc<Self>, wake_at: Duration, id: Option<u64>, waker: &Waker) -> u64 {
        let mut state = lock(&self.state);
        let id = id.unwrap_or_else(|| {
            state.last_id += 1;
            state.last_id
        });
        state.sleepers.insert((wake_at, id), waker.clone());
        let is_first = state.sleepers.keys().next() == Some(&(wake_at, id));
        if !state.running {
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
                    drop(state);
                    waker.wake_by_ref();
                }
            }
        } else if is_first {
            drop(state);
            self.changed.notify_one();
        }
        id
    }

    fn serve(&self) {
        let mut due: Vec<Waker> = Vec::new();
        let mut state = lock(&self.state);
        loop {
            let now = self.now();
            while let Some(entry) = state.sleepers.first_entry().filter(|it| it.key().0 <= now) {
                due.push(entry.remove());
            }
            if !due.is_empty() {
                // A waker may panic or poll a sleep, so it is called without the lock.
                drop(state);
                due.drain(..).for_each(Waker::wake);
                state = lock(&self.state);
                continue;
            }
            let first = state.sleepers.keys().next().map(|(wake_at, _)| *wake_at);
            let wait = first.map_or(IDLE, |wake_at| (wake_at - now).min(WAIT_MAX));
            let (guard, waited) =
                self.changed.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner);
            state = guard;
            if first.is_none() && waited.timed_out() && state.sleepers.is_empty() {
                state.running = false;
                return;
            }
        }
    }
}

/// Completes once the timer's clock has reached `wake_at`.
pub(super) struct Sleep {
    timer: Arc<Timer>,
    wake_at: Duration,
    id: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.timer.now() >= self.wake_at {
            return Poll::Ready(());
        }
        let id = self.timer.register(self.wake_at, self.id, context.waker());
        self.id = Some(id);
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            lock(&self.timer.state).sleepers.remove(&(self.wake_at, id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_sleep_is_removed_from_the_timer() {
        let timer = Timer::new();
        let mut sleep = Box::pin(timer.sleep(Duration::from_secs(3600)));
        let mut context = Context::from_waker(Waker::noop());
        assert!(sleep.as_mut().poll(&mut context).is_pending());
        assert!(sleep.as_mut().poll(&mut context).is_pending());
        assert_eq!(lock(&timer.state).sleepers.len(), 1);
        drop(sleep);
        assert!(lock(&timer.state).sleepers.is_empty());
    }
}
