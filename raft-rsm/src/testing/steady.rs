//! A runtime whose clock leaves out the time in which the process stands still, as on a busy machine or in a
//! debugger. Otherwise each such stall would end calls, close connections and start elections.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;

use crate::Runtime;
use crate::runtime::{Job, ThreadRuntime};
use crate::sync::lock;

/// Each sleep reads the clock at least this often.
const READ_INTERVAL: Duration = Duration::from_millis(50);

/// The most time that counts between two readings of the clock. It is well below an election timeout.
const GAP_MAX: Duration = READ_INTERVAL.saturating_mul(2);

/// Replaces the clock of another runtime, by default a [`ThreadRuntime`]. Nodes may rely on leases only if they
/// all share one such clock.
#[derive(Clone)]
pub(crate) struct SteadyRuntime {
    inner: Arc<dyn Runtime>,
    latest: Arc<Mutex<Reading>>,
}

#[derive(Default)]
struct Reading {
    real: Duration,
    steady: Duration,
}

impl SteadyRuntime {
    pub(crate) fn over(inner: Arc<dyn Runtime>) -> SteadyRuntime {
        SteadyRuntime { inner, latest: Arc::default() }
    }
}

impl Default for SteadyRuntime {
    fn default() -> SteadyRuntime {
        SteadyRuntime::over(Arc::new(ThreadRuntime::new()))
    }
}

impl Runtime for SteadyRuntime {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.inner.spawn(name, task);
    }

    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        self.inner.spawn_blocking(name, work);
    }

    fn spawn_job(&self, job: Job, work: Box<dyn FnOnce() + Send>) {
        self.inner.spawn_job(job, work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let runtime = self.clone();
        let end = self.now().saturating_add(duration);
        Box::pin(async move {
            while let Some(left) = end.checked_sub(runtime.now()).filter(|left| !left.is_zero()) {
                runtime.inner.sleep(left.min(READ_INTERVAL)).await;
            }
        })
    }

    fn now(&self) -> Duration {
        let mut latest = lock(&self.latest);
        let real = self.inner.now();
        let steady = latest.steady + real.saturating_sub(latest.real).min(GAP_MAX);
        *latest = Reading { real, steady };
        steady
    }

    fn counts_suspension(&self) -> bool {
        self.inner.counts_suspension()
    }

    fn wall_time(&self) -> SystemTime {
        self.inner.wall_time()
    }

    fn has_ended(&self) -> bool {
        self.inner.has_ended()
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    crate::runtime_conformance!(Arc::new(SteadyRuntime::default()));

    #[test]
    fn clock_leaves_out_a_stall() {
        let runtime = SteadyRuntime::default();
        let before = runtime.now();
        std::thread::sleep(2 * GAP_MAX);
        assert_eq!(runtime.now(), before + GAP_MAX);
    }
}
