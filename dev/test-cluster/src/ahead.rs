//! A runtime with a clock that can be put ahead, so that tests need not wait for an election
//! timeout. Otherwise the clock runs slowly, and leaves out the time in which the process stands
//! still, so that a busy machine does not cause timeouts.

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

/// Each sleep reads the clock at least once in this real time.
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// The most real time that counts between two readings of the clock.
const GAP_MAX: Duration = READ_INTERVAL.saturating_mul(2);

/// Wraps another runtime. Its clock follows the clock of that runtime, and jumps on request.
pub struct Ahead {
    inner: Arc<dyn Runtime>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The time of the inner clock at the latest reading.
    inner_now: Duration,
    /// The part of that time which counts.
    counted: Duration,
    /// The sum of all jumps.
    ahead: Duration,
    /// The wakers of the sleeping tasks, by the time at which to wake them.
    sleepers: BTreeMap<(Duration, u64), Waker>,
    last_id: u64,
}

impl State {
    fn now(&mut self, inner: &dyn Runtime) -> Duration {
        let before = std::mem::replace(&mut self.inner_now, inner.now());
        self.counted += (self.inner_now - before).min(GAP_MAX);
        self.counted / SLOWDOWN + self.ahead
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
        let mut pause = inner.sleep(until_reading(duration));
        let sleeper = {
            let mut locked = self.state.lock().unwrap();
            locked.last_id += 1;
            let wake_at = locked.now(&*inner).saturating_add(duration);
            Sleeper { state, key: (wake_at, locked.last_id) }
        };
        let passed = poll_fn(move |cx| {
            let left = {
                let mut state = sleeper.state.lock().unwrap();
                let left = sleeper.key.0.saturating_sub(state.now(&*inner));
                if left.is_zero() {
                    return Poll::Ready(());
                }
                state.sleepers.insert(sleeper.key, cx.waker().clone());
                left
            };
            if pause.poll_unpin(cx).is_ready() {
                pause = inner.sleep(until_reading(left));
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        });
        Box::pin(passed)
    }

    fn now(&self) -> Duration {
        self.state.lock().unwrap().now(&*self.inner)
    }

    fn counts_suspension(&self) -> bool {
        self.inner.counts_suspension()
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

/// Returns the real time until a sleep reads the clock again, if this much of it is left.
fn until_reading(left: Duration) -> Duration {
    left.saturating_mul(SLOWDOWN).min(READ_INTERVAL)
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
