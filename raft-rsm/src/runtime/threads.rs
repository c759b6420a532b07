//! The runtime on plain threads.

use std::fmt;
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use futures::future::BoxFuture;

use super::Runtime;
use super::pool::Pool;
use super::random::Random;
use super::suspension::Suspension;
use super::timer::OwnedTimer;

/// A runtime for programs without an async runtime. It runs each task on its own thread, and
/// blocking work on a pool of threads. It needs only the standard library and `futures`.
///
/// A node has about a dozen tasks, so a thread for each costs little. Dropping the runtime does not
/// stop running tasks, and does not wait for them.
///
/// On Linux, Android and Windows, the clock also runs while the computer is suspended.
pub struct ThreadRuntime {
    pool: Pool,
    timer: OwnedTimer,
    random: Random,
}

impl ThreadRuntime {
    /// Creates a runtime. Its threads start with the first task or work.
    #[must_use]
    pub fn new() -> ThreadRuntime {
        ThreadRuntime { pool: Pool::default(), timer: OwnedTimer::new(), random: Random::new() }
    }
}

impl Default for ThreadRuntime {
    fn default() -> ThreadRuntime {
        ThreadRuntime::new()
    }
}

impl fmt::Debug for ThreadRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ThreadRuntime")
    }
}

impl Runtime for ThreadRuntime {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        // The standard library panics if the name of a thread contains a NUL.
        let name = format!("raft-{}", name.replace('\0', ""));
        if let Err(error) = thread::Builder::new().name(name).spawn(move || block_on(task)) {
            tracing::error!(%error, "cannot start a thread: a task is dropped");
        }
    }

    fn spawn_blocking(&self, _name: &str, work: Box<dyn FnOnce() + Send>) {
        self.pool.run(work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.timer.sleep(duration))
    }

    fn now(&self) -> Duration {
        self.timer.now()
    }

    fn counts_suspension(&self) -> bool {
        Suspension::IS_COUNTED
    }

    fn random(&self) -> u64 {
        self.random.next()
    }
}
