//! Uses the crate `shuttle` to run a test under many interleavings of its threads.
//!
//! `shuttle` runs all threads of a test on one real thread, and may switch between them before each call of
//! [`super::lock`]. It does not switch at atomics, or within the channels of `futures`.

use std::cell::Cell;
use std::mem::DropGuard;
use std::sync::{Mutex, TryLockError};
use std::time::Duration;

use shuttle::scheduler::RandomScheduler;
use shuttle::{Config, FailurePersistence, Runner};

/// The stack size of each test thread. A driver pass needs a large stack in an unoptimised build.
const STACK_BYTES: usize = 1024 * 1024;

thread_local! {
    static IS_EXPLORING: Cell<bool> = const { Cell::new(false) };
}

/// Runs `test` under `orders` random thread interleavings, drawn from a fixed seed. Panics on a deadlock.
pub(crate) fn explore(orders: usize, test: impl Fn() + Send + Sync + 'static) {
    let mut config = Config::new();
    config.stack_size = STACK_BYTES;
    config.failure_persistence = FailurePersistence::None;
    IS_EXPLORING.set(true);
    let _end = DropGuard::new((), |()| IS_EXPLORING.set(false));
    Runner::new(RandomScheduler::new_from_seed(0, orders), config).run(test);
}

/// Lets other threads run, and returns when `mutex` is free.
pub(super) fn await_turn_at<T: ?Sized>(mutex: &Mutex<T>) {
    while IS_EXPLORING.get() && !std::thread::panicking() {
        shuttle::thread::sleep(Duration::ZERO);
        if !matches!(mutex.try_lock(), Err(TryLockError::WouldBlock)) {
            return;
        }
    }
}
