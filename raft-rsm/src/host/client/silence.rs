//! Keeps one unresponsive host from delaying every one of many concurrent operations.
//!
//! Each operation asks all hosts about its group. Suppose that a drain moves thousands of groups away from a
//! host that hangs. Each move would have to wait until its request to that host timed out. So after such a
//! timeout, only one call at a time tries the host again, and the other calls fail at once with the
//! remembered error.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::NodeId;

use crate::Runtime;
use crate::host::GroupError;
use crate::host::protocol::Outcome;
use crate::sync::lock;

/// The hosts that seem to hang: the latest call to each of them has failed after a long wait.
#[derive(Default)]
pub(super) struct Silence(Mutex<BTreeMap<NodeId, Silent>>);

struct Silent {
    /// The error from the failed call. A call that retries the host holds a clone of this `Arc`, so the
    /// reference count shows whether a retry is in progress.
    error: Arc<GroupError>,
    /// When the cached error expires. After that, calls go to the host again instead of failing with this
    /// error.
    until: Duration,
}

impl Silence {
    /// Awaits `call`, which ends within `timeout`. Fails at once instead if a recent call to `host` has timed
    /// out, and another call is already trying this host again.
    pub(super) async fn guard(
        &self,
        host: NodeId,
        runtime: &dyn Runtime,
        timeout: Duration,
        call: impl Future<Output = Outcome>,
    ) -> Outcome {
        let began_at = runtime.now();
        let _trying = match lock(&self.0).get(&host).filter(|it| began_at < it.until) {
            Some(it) if Arc::strong_count(&it.error) > 1 => return Err((*it.error).clone()),
            silent => silent.map(|it| Arc::clone(&it.error)),
        };
        let outcome = call.await;
        let now = runtime.now();
        match &outcome {
            Err(error @ GroupError::Unavailable(..))
                if now.saturating_sub(began_at) >= timeout / 4 =>
            {
                let until = now.saturating_add(timeout.saturating_mul(2));
                let new = Silent { error: Arc::new(error.clone()), until };
                lock(&self.0).entry(host).or_insert(new).until = until;
            }
            Ok(_) | Err(_) => _ = lock(&self.0).remove(&host),
        }
        outcome
    }
}
