//! Refuses to start a copy of a host's directory while the original is running. The other hosts would mistake
//! the copy for the original at a new address, so each of its voters would exist twice. `start/copy.rs` does
//! the same for a single node.

use std::time::Duration;

use crate::start::copy::ANSWER_WAIT;
use crate::transport::Connector;
use crate::{Identity, Runtime, ServeError};

/// Fails if a process with the identity `own` answers at one of `addresses`. These are this host's addresses
/// according to its groups' configurations.
///
/// The original host may itself still be starting. Its port is then already open, but the host does not
/// answer yet. `silence` is the longest time that this phase can last, so an `identify` call that times out
/// is retried for that long.
pub(crate) async fn refuse_copy(
    own: Identity,
    addresses: impl IntoIterator<Item = String>,
    silence: Duration,
    connector: &dyn Connector,
    runtime: &dyn Runtime,
) -> Result<(), ServeError> {
    let silent_until = runtime.now().saturating_add(silence);
    for address in addresses {
        let found = loop {
            let began_at = runtime.now();
            let found = connector.identify(&address, ANSWER_WAIT).await;
            let now = runtime.now();
            let has_timed_out = found.is_err() && now >= began_at.saturating_add(ANSWER_WAIT);
            if !has_timed_out || now >= silent_until {
                break found;
            }
            tracing::info!(
                address,
                "no answer from an address of this host; asking again in case it is starting there"
            );
        };
        if found == Ok(own) {
            return Err(ServeError::Copied { id: own.node, incarnation: own.incarnation, address });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::testing::fakes::{Identifying, Inline};
    use crate::{ClusterId, Incarnation, NodeId};

    const OWN: Identity =
        Identity { cluster: ClusterId(1), node: NodeId(1), incarnation: Incarnation(1) };

    #[test]
    fn copy_of_a_host_waits_for_an_original_that_is_starting() {
        let runtime = Arc::new(Inline::default());
        let clock = Arc::clone(&runtime);
        let was_asked = AtomicBool::new(false);
        // The original answers only the second `identify` call.
        let original = Identifying::new(move |wait| {
            if was_asked.swap(true, Ordering::Relaxed) {
                return Ok(OWN);
            }
            clock.advance(wait);
            Err("no answer")
        });
        let check = refuse_copy(OWN, [String::new()], Duration::MAX, &original, &*runtime);
        assert_matches!(crate::block_on(check), Err(ServeError::Copied { .. }));
    }
}
