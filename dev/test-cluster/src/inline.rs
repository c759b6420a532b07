//! A runtime for the tests of storage.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use raft_rsm::Runtime;

/// Runs blocking work at once, on the thread of the caller. The task that syncs the log's sync
/// marker never runs, so each power failure may lose the marker's latest change.
#[derive(Debug, Default)]
pub struct InlineRuntime {
    drawn: AtomicU64,
    /// A sleep ends at once, and advances this time.
    now: Mutex<Duration>,
    /// The name of blocking work that never runs.
    omitted: Option<&'static str>,
}

impl InlineRuntime {
    pub fn without(name: &'static str) -> InlineRuntime {
        InlineRuntime { omitted: Some(name), ..InlineRuntime::default() }
    }
}

impl Runtime for InlineRuntime {
    fn spawn(&self, name: &str, _task: BoxFuture<'static, ()>) {
        assert_eq!(name, "mark");
    }

    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        if self.omitted != Some(name) {
            work();
        }
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        *self.now.lock().unwrap() += duration;
        Box::pin(async {})
    }

    fn now(&self) -> Duration {
        *self.now.lock().unwrap()
    }

    fn random(&self) -> u64 {
        mix(self.drawn.fetch_add(1, Ordering::Relaxed))
    }
}

/// Returns the number that SplitMix64 generates from `seed`.
pub fn mix(seed: u64) -> u64 {
    let z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
