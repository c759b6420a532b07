//! A runtime on tokio (feature `tokio`).

use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{BoxFuture, maybe_done};
use tokio::runtime::{Handle, TryCurrentError};
use tokio::time::{Instant, Sleep};

use super::Runtime;
use super::pool::Pool;
use super::random::Random;
use super::suspension::Suspension;
use super::timer::OwnedTimer;

/// Runs tasks on a tokio runtime, either multi-threaded or `current_thread`. The time driver of the
/// tokio runtime must be enabled. The TCP transport on tokio also needs the I/O driver.
///
/// Blocking work may run as long as the node. So it runs on a separate pool of threads, not on the
/// blocking threads of tokio: tokio limits their number, and dropping a tokio runtime waits until its
/// blocking threads have ended.
///
/// The clock follows tokio's clock, which tests can pause. On Linux, Android and Windows, it also counts the
/// time for which the computer is suspended.
///
/// After the tokio runtime has shut down, the calls of nodes and clients on it return errors.
pub struct TokioRuntime {
    handle: Handle,
    origin: Instant,
    suspension: Suspension,
    pool: Pool,
    random: Random,
    lifetime: Arc<Lifetime>,
}

/// Notices the end of the tokio runtime. A sleep of tokio panics if it is polled after that, but the futures of
/// nodes and clients may outlive the runtime, because any thread can poll them.
struct Lifetime {
    /// A task on tokio holds the receiver. Tokio drops its tasks before it stops its timer.
    /// `AssertUnwindSafe` keeps [`TokioRuntime`] `UnwindSafe`.
    sentinel: AssertUnwindSafe<oneshot::Sender<()>>,
    /// Replaces the timer of tokio after the end. It has no thread before then.
    timer: OwnedTimer,
}

impl Lifetime {
    fn has_ended(&self) -> bool {
        self.sentinel.is_canceled()
    }

    async fn sleep(self: Arc<Self>, sleep: Sleep) {
        let mut sleep = pin!(sleep);
        let has_slept = poll_fn(|cx| {
            if self.has_ended() {
                return Poll::Ready(false);
            }
            // The runtime may end between the check and this poll.
            let polled = catch_unwind(AssertUnwindSafe(|| sleep.as_mut().poll(cx)));
            polled.map_or(Poll::Ready(false), |poll| poll.map(|()| true))
        })
        .await;
        if !has_slept {
            self.timer.sleep(sleep.deadline().saturating_duration_since(Instant::now())).await;
        }
    }
}

impl TokioRuntime {
    /// Creates a runtime that uses the tokio runtime of `handle`.
    #[must_use]
    pub fn new(handle: Handle) -> TokioRuntime {
        let (sentinel, watched) = oneshot::channel();
        handle.spawn(watched);
        let lifetime = Lifetime { sentinel: AssertUnwindSafe(sentinel), timer: OwnedTimer::new() };
        TokioRuntime {
            handle,
            origin: Instant::now(),
            suspension: Suspension::new(),
            pool: Pool::default(),
            random: Random::new(),
            lifetime: Arc::new(lifetime),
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
        // `maybe_done` allows a poll after the end of the sleep, as the sleeps of the other runtimes do.
        Box::pin(maybe_done(Arc::clone(&self.lifetime).sleep(tokio::time::sleep(duration))))
    }

    fn now(&self) -> Duration {
        let suspended = self.suspension.total();
        self.origin.elapsed() + suspended
    }

    fn counts_suspension(&self) -> bool {
        Suspension::IS_COUNTED
    }

    fn has_ended(&self) -> bool {
        self.lifetime.has_ended()
    }

    fn random(&self) -> u64 {
        self.random.next()
    }
}
