//! Keeps a host that hangs from delaying each of many concurrent operations.
//!
//! Each operation asks all hosts about its group. Suppose that a drain moves thousands of groups away from a
//! host that hangs. Each move would wait for a whole timeout of this host. So after such a timeout, only one
//! call at a time tries the host again, and the other calls fail at once with the remembered error.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::NodeId;

use crate::Runtime;
use crate::host::GroupError;
use crate::host::protocol::Outcome;
use crate::sync::lock;

/// The hosts whose latest call has failed after a long wait.
#[derive(Default)]
pub(super) struct Silence(Mutex<BTreeMap<NodeId, Silent>>);

struct Silent {
    /// The error of the failed call. A call that tries the host again holds a second reference to it, so the
    /// count of references shows whether such a call is in progress.
    error: Arc<GroupError>,
    /// From this time on, the error is too old to be returned in place of a new call.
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
            Err(error @ GroupError::Unavailable(_))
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
