//! Small tools by which tasks and threads share data.

mod watch;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use self::watch::{Watch, Watcher};

/// Locks a mutex, even if a thread has panicked while it held the lock. The critical sections of
/// this crate are short, and each of them leaves its data consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
