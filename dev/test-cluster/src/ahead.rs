//! A runtime with a clock that can be put ahead, so that tests need not wait for an election
//! timeout. Otherwise the clock runs slowly, so that a busy machine does not cause timeouts.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use raft_rsm::Runtime;
use test_support::TIME_LIMIT;

use crate::simulated::block_on;

/// The clock needs this many real seconds for one of its own.
const SLOWDOWN: u32 = 4;

/// Wraps another runtime. Its clock follows the clock of that runtime, and jumps on request.
pub struct Ahead {
    inner: Arc<dyn Runtime>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The time by which this clock is ahead of the inner one.
    ahead: Duration,
    /// The wakers of the sleeping tasks, by the time at which to wake them.
    sleepers: BTreeMap<(Duration, u64), Waker>,
    last_id: u64,
}

impl State {
    fn now(&self, inner: &dyn Runtime) -> Duration {
        inner.now() / SLOWDOWN + self.ahead
    }
}

impl Ahead {
    pub fn new(inner: Arc<dyn Runtime>) -> Ahead {
        Ahead { inner, state: Arc::default() }
    }

    /// Returns the runtime whose clock is never put ahead.
    pub fn real(&self) -> &dyn Runtime {
        &*self.inner
    }

    /// Puts the clock ahead, and wakes each sleep that has ended by the new time.
    pub fn put_ahead(&self, by: Duration) {
        let due = {
            let mut state = self.state.lock().unwrap();
            state.ahead += by;
            let now = state.now(&*self.inner);
            let later = state.sleepers.split_off(&(now, u64::MAX));
            std::mem::replace(&mut state.sleepers, later)
        };
        due.into_values().for_each(Waker::wake);
    }

    /// Waits for `future`, and puts the clock ahead by `step` every few milliseconds.
    pub fn in_steps_of<T>(&self, step: Duration, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        let deadline = self.inner.now() + TIME_LIMIT;
        while self.inner.now() < deadline {
            self.put_ahead(step);
            let pause = self.sleep(Duration::from_millis(1));
            if let Either::Left((value, _)) = block_on(select(future.as_mut(), pause)) {
                return value;
            }
        }
        panic!("no answer in time")
    }
}

impl Runtime for Ahead {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.inner.spawn(name, task);
    }

    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        self.inner.spawn_blocking(name, work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let inner = Arc::clone(&self.inner);
        let state = Arc::clone(&self.state);
        let mut slept = inner.sleep(duration.saturating_mul(SLOWDOWN));
        let sleeper = {
            let mut locked = self.state.lock().unwrap();
            locked.last_id += 1;
            let wake_at = locked.now(&*inner).saturating_add(duration);
            Sleeper { state, key: (wake_at, locked.last_id) }
        };
        let passed = poll_fn(move |cx| {
            {
                let mut state = sleeper.state.lock().unwrap();
                if state.now(&*inner) >= sleeper.key.0 {
                    return Poll::Ready(());
                }
                state.sleepers.insert(sleeper.key, cx.waker().clone());
            }
            slept.poll_unpin(cx)
        });
        Box::pin(passed)
    }

    fn now(&self) -> Duration {
        // The inner clock is read under the lock of `ahead`. Otherwise `put_ahead` could run
        // between the two reads, and this clock could go back.
        self.state.lock().unwrap().now(&*self.inner)
    }

    fn counts_suspension(&self) -> bool {
        self.inner.counts_suspension()
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

/// Removes a sleep from the list when it ends or is dropped.
struct Sleeper {
    state: Arc<Mutex<State>>,
    key: (Duration, u64),
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        self.state.lock().unwrap().sleepers.remove(&self.key);
    }
}
