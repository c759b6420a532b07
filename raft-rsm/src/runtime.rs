//! The [`Runtime`] trait, which a node uses to run tasks and blocking work, to read the time, and to draw
//! random numbers. [`ThreadRuntime`] implements it on plain threads. A program without an async runtime can use
//! [`block_on`] to wait for the result of a call.

// `threads.rs` and `tokio.rs` implement the trait. Both use `pool.rs` for blocking work, `random.rs` for random
// numbers, and `suspension.rs` for their clock. `timer.rs` implements `sleep` for `ThreadRuntime`.
// `event_loop.rs` is a private runtime, on which a node's sockets and its driver share a thread. `job.rs` lists
// the kinds of blocking work. `background.rs` runs many small jobs in one task.

mod background;
pub(crate) mod event_loop;
mod job;
mod pool;
pub(crate) mod random;
mod suspension;
mod threads;
mod timer;
#[cfg(feature = "tokio")]
mod tokio;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use futures::channel::oneshot;
/// Runs a future on the calling thread. It is for programs without an async runtime.
#[doc(inline)]
pub use futures::executor::block_on;
use futures::future::{BoxFuture, Either, select};

pub(crate) use self::background::Background;
pub(crate) use self::job::Job;
pub use self::threads::ThreadRuntime;
#[cfg(feature = "tokio")]
pub use self::tokio::TokioRuntime;
use crate::panics::{log, message_of};

/// Runs tasks and blocking work, and provides time and random numbers. Replicas, clients and
/// storages get all of these only through this trait, so a simulator can control them. TLS is the
/// exception: it starts a thread that watches its files, and uses the clocks and random numbers of the
/// system.
///
/// The conformance suite `testing::runtime` tests each rule in the documentation of the methods
/// below.
pub trait Runtime: Send + Sync + 'static {
    /// Runs `task` concurrently with the caller until the task completes. A task may run as long as
    /// the node, but never blocks its thread for long.
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>);

    /// Runs `work`, which may block for any time, even as long as the node runs. The runtime must run any
    /// number of such calls at the same time, and must not let one of them wait for another.
    ///
    /// A [host](crate::guide::hosts) limits its own calls of this method: it runs the work of its replicas in four
    /// pools, each with at most 32 calls at a time.
    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>);

    /// Like [`Runtime::spawn_blocking`], but also tells the runtime what kind of work this is. Only this
    /// crate's own runtimes override it.
    #[doc(hidden)]
    fn spawn_job(&self, job: Job, work: Box<dyn FnOnce() + Send>) {
        self.spawn_blocking(job.name(), work);
    }

    /// Completes after `duration` has passed on the clock of [`Runtime::now`], never earlier.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// The time since a fixed origin, which the runtime chooses. This clock never goes back.
    fn now(&self) -> Duration;

    /// Returns whether the clock of [`Runtime::now`] also runs while the computer is suspended.
    ///
    /// The default is `false`, which is always safe. The leader then does not use its lease, and confirms
    /// even a [`Consistency::Lease`](crate::Consistency::Lease) query with a heartbeat round. If a runtime
    /// wraps an inner runtime and uses the inner runtime's clock, the wrapper should return the inner
    /// runtime's result.
    fn counts_suspension(&self) -> bool {
        false
    }

    /// Returns the date and time. The default is the clock of the operating system.
    ///
    /// A running node calls this method for the dates that a leader writes into its entries (`Context::date`).
    /// A [recovery](crate::storage::Recovery) calls it to choose the indexes of the new cluster.
    fn wall_time(&self) -> SystemTime {
        SystemTime::now()
    }

    /// Returns whether the driver must check, whenever a driver pass skips the duties, that the duties really
    /// had no work. Only the simulator returns `true`.
    #[doc(hidden)]
    fn audits_steps(&self) -> bool {
        false
    }

    /// Returns whether the runtime has shut down, and so drops each new task. Clients then stop retrying.
    #[doc(hidden)]
    fn has_ended(&self) -> bool {
        false
    }

    /// Returns a random number. All of its bits are equally random.
    fn random(&self) -> u64;
}

/// The runtime did not finish blocking work, because it is shutting down or the work panicked. The message of
/// a panic is in the log.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the runtime did not finish the work: it is shutting down, or the work panicked")]
pub struct WorkLost;

/// A [`WorkLost`] with its cause.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unfinished {
    #[error("the runtime has dropped the work: it is shutting down, or cannot start a thread")]
    Dropped,
    #[error("the work has panicked: {0}")]
    Panicked(String),
}

/// Runs `work` through [`Runtime::spawn_blocking`], and returns its result.
///
/// # Errors
/// [`WorkLost`] if the work did not finish. A part of the work may have been done.
pub async fn blocking<T: Send + 'static>(
    runtime: &dyn Runtime,
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, WorkLost> {
    blocking_with_cause(runtime, name, work).await.map_err(|_| WorkLost)
}

/// Like [`blocking`], but the error has the message of a panic.
pub(crate) async fn blocking_with_cause<T: Send + 'static>(
    runtime: &dyn Runtime,
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Unfinished> {
    let (sender, receiver) = oneshot::channel();
    runtime.spawn_blocking(name, with_result(work, sender));
    receiver.await.unwrap_or(Err(Unfinished::Dropped))
}

/// Returns a closure that runs `work` in the caller's tracing span, and sends the result to `sender`.
fn with_result<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
    sender: oneshot::Sender<Result<T, Unfinished>>,
) -> Box<dyn FnOnce() + Send> {
    let span = tracing::Span::current();
    Box::new(move || {
        // Sending fails if the caller has stopped waiting. The result is not needed then.
        match catch_unwind(AssertUnwindSafe(|| span.in_scope(work))) {
            Ok(result) => drop(sender.send(Ok(result))),
            Err(panic) => {
                span.in_scope(|| log("blocking work", &panic));
                drop(sender.send(Err(Unfinished::Panicked(message_of(&panic)))));
                resume_unwind(panic)
            }
        }
    })
}

/// Returns the output of `future`, or `None` after `timeout`. The future must not block.
pub(crate) async fn within<F: Future>(
    runtime: &dyn Runtime,
    timeout: Duration,
    future: F,
) -> Option<F::Output> {
    match select(pin!(future), runtime.sleep(timeout)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// After the end of its runtime, each call of a client fails at once. A task that repeats failed calls must still
/// yield, because tokio cannot drop a running task, and its shutdown would never end.
pub(crate) async fn yield_if_ended(runtime: &dyn Runtime) {
    if runtime.has_ended() {
        yield_now().await;
    }
}

/// Lets the runtime run the other tasks that are ready.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
