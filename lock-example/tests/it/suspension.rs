//! A test of a lock whose holder was suspended together with its machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use raft_rsm::Runtime;
use raft_rsm::runtime::TokioRuntime;
use test_support::TIME_LIMIT;

use crate::process::Nodes;

/// The runtime of a machine that can be suspended. During a suspension, its clock keeps running,
/// but its timers stand still.
struct Suspended {
    runtime: TokioRuntime,
    seconds: AtomicU64,
}

impl Runtime for Suspended {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(name, task);
    }

    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        self.runtime.spawn_blocking(name, work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.runtime.sleep(duration)
    }

    fn now(&self) -> Duration {
        self.runtime.now() + Duration::from_secs(self.seconds.load(Ordering::Relaxed))
    }

    fn random(&self) -> u64 {
        self.runtime.random()
    }
}

#[test]
fn holder_notices_loss_soon_after_machine_suspension() {
    let nodes = Nodes::start();
    nodes.with_clerk(async |clerk| {
        let runtime = TokioRuntime::current().unwrap();
        let runtime = Arc::new(Suspended { runtime, seconds: AtomicU64::new(0) });
        let locks = lock_example::fenced::FencedLock::new(clerk, runtime.clone());
        // The lease is renewed every eight hours. If the keeper relied on a timer, it would notice
        // the loss only at the next renewal.
        let day = Duration::from_hours(24);
        let guard = locks.acquire("l", day, TIME_LIMIT).await.unwrap();
        runtime.seconds.store(day.as_secs(), Ordering::Relaxed);
        tokio::time::timeout(TIME_LIMIT, guard.lost()).await.expect("the lock is lost");
    });
}
