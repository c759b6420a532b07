//! A runtime on tokio (feature `tokio`).

use std::fmt;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::{Handle, TryCurrentError};
use tokio::time::Instant;

use super::Runtime;
use super::pool::Pool;
use super::random::Random;
use super::suspension::Suspension;

/// Runs tasks on a tokio runtime, either multi-threaded or `current_thread`. The time driver of the
/// tokio runtime must be enabled. The TCP transport on tokio also needs the I/O driver.
///
/// Blocking work may run as long as the node. So it runs on a separate pool of threads, not on the
/// blocking threads of tokio: tokio limits their number, and dropping a tokio runtime waits until its
/// blocking threads have ended.
///
/// The clock follows tokio's clock, which tests can pause. On Linux, Android and Windows, it also counts the
/// time for which the computer is suspended.
pub struct TokioRuntime {
    handle: Handle,
    origin: Instant,
    suspension: Suspension,
    pool: Pool,
    random: Random,
}

impl TokioRuntime {
    /// Creates a runtime that uses the tokio runtime of `handle`.
    #[must_use]
    pub fn new(handle: Handle) -> TokioRuntime {
        TokioRuntime {
            handle,
            origin: Instant::now(),
            suspension: Suspension::new(),
            pool: Pool::default(),
            random: Random::new(),
        }
    }

    /// Creates a runtime that uses the tokio runtime of the caller.
    ///
    /// # Errors
    /// The caller does not run on a tokio runtime.
    pub fn current() -> Result<TokioRuntime, TryCurrentError> {
        Handle::try_current().map(TokioRuntime::new)
    }

    /// The handle of the tokio runtime.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl fmt::Debug for TokioRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokioRuntime").field("handle", &self.handle).finish_non_exhaustive()
    }
}

impl Runtime for TokioRuntime {
    fn spawn(&self, _name: &str, task: BoxFuture<'static, ()>) {
        self.handle.spawn(task);
    }

    fn spawn_blocking(&self, _name: &str, work: Box<dyn FnOnce() + Send>) {
        let handle = self.handle.clone();
        self.pool.run(Box::new(move || {
            // The work runs in the context of the tokio runtime. So it can call functions of tokio,
            // as it could on tokio's own blocking threads.
            let _entered = handle.enter();
            work();
        }));
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let _entered = self.handle.enter();
        Box::pin(tokio::time::sleep(duration))
    }

    fn now(&self) -> Duration {
        let suspended = self.suspension.total();
        self.origin.elapsed() + suspended
    }

    fn counts_suspension(&self) -> bool {
        Suspension::IS_COUNTED
    }

    fn random(&self) -> u64 {
        self.random.next()
    }
}
