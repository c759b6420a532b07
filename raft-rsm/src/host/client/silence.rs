//! Keeps a host that hangs from delaying each of many concurrent operations.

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
    /// A call that tries the host again holds a second reference.
    error: Arc<GroupError>,
    /// From this time on, the error is too old to replace a call.
    until: Duration,
}

impl Silence {
    /// Awaits `call`, which ends within `timeout`. Fails at once if the host was silent a moment ago, and
    /// another call waits for it already.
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
