//! A runtime on the simulator's executor. All tasks run on the thread of the test, in virtual time, so
//! the speed of the machine cannot change the result.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use raft_rsm::Runtime;
use raft_sim::Random;
use raft_sim::executor::{Executor, Step, WORLD};
use raft_sim::runtime::{Clock, ProcessRuntime};

/// The virtual time that each piece of blocking work takes.
const WORK_TIME: Duration = Duration::from_micros(50);

thread_local! {
    static EXECUTOR: RefCell<Option<Executor>> = const { RefCell::new(None) };
}

/// Returns a new runtime. Its tasks run while this thread is in [`block_on`], in an order that follows
/// from [`test_support::seed`].
pub fn runtime() -> Arc<dyn Runtime> {
    let seed = test_support::seed();
    let executor = Executor::new(Random::new(seed));
    EXECUTOR.set(Some(executor.clone()));
    let clock = Clock { origin: Duration::ZERO, drift_ppm: 0 };
    let work_time = Arc::new(|_: &str| WORK_TIME);
    Arc::new(ProcessRuntime::new(executor, WORLD, clock, Random::new(seed), work_time))
}

pub(crate) fn is_on() -> bool {
    EXECUTOR.with_borrow(Option::is_some)
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Waits for `future`. If this thread has called [`runtime`], this runs the other tasks meanwhile, and
/// advances the clock.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let Some(executor) = EXECUTOR.with_borrow(Clone::clone) else {
        return futures::executor::block_on(future);
    };
    let woken = Arc::new(Woken(AtomicBool::new(true)));
    let waker = Waker::from(Arc::clone(&woken));
    let mut future = pin!(future);
    loop {
        if woken.0.swap(false, Ordering::SeqCst)
            && let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker))
        {
            return value;
        }
        // As on a real runtime, a panic ends only its own task.
        let step = executor.step();
        assert!(!matches!(step, Step::Idle | Step::Livelock), "the simulation is stuck: {step:?}");
    }
}
