//! Small tools by which tasks and threads share data.

#[cfg(test)]
pub(crate) mod interleavings;
mod pace;
mod permits;
mod watch;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use self::pace::Pace;
#[cfg(feature = "hosts")]
pub(crate) use self::permits::Permit;
pub(crate) use self::permits::Permits;
pub(crate) use self::watch::{Watch, Watcher};

/// Locks a mutex, even if a thread has panicked while it held the lock. So code that holds such a lock
/// must leave the data valid at every point at which it can panic.
pub(crate) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    #[cfg(test)]
    interleavings::await_turn_at(mutex);
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
