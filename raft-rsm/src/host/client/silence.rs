//! Keeps a host that hangs from delaying each of many concurrent operations.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::NodeId;

use crate::Runtime;
use crate::host::GroupError;
use crate::host::protocol::Outcome;
use crate::sync::lock;

/// The hosts whose latest call has failed after a long wait, each with its error. A call that tries the host
/// again holds a second reference to the error.
#[derive(Default)]
pub(super) struct Silence(Mutex<BTreeMap<NodeId, Arc<GroupError>>>);

impl Silence {
    /// Awaits `call`. Fails at once if the host is silent, and another call waits for it already.
    pub(super) async fn guard(
        &self,
        host: NodeId,
        runtime: &dyn Runtime,
        long_wait: Duration,
        call: impl Future<Output = Outcome>,
    ) -> Outcome {
        let _trying = match lock(&self.0).get(&host) {
            Some(error) if Arc::strong_count(error) > 1 => return Err(GroupError::clone(error)),
            error => error.cloned(),
        };
        let late_at = runtime.now().saturating_add(long_wait);
        let outcome = call.await;
        match &outcome {
            Err(error @ GroupError::Unavailable(_)) if runtime.now() >= late_at => {
                lock(&self.0).entry(host).or_insert_with(|| Arc::new(error.clone()));
            }
            Ok(_) | Err(_) => _ = lock(&self.0).remove(&host),
        }
        outcome
    }
}
