//! Refuses to start a copy of a data directory while the original runs.
//!
//! The copy would look like a node that has moved: it would dial the addresses in its configuration,
//! and the nodes there would take it for the original.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{Configuration, Restored};

use crate::codec::protocol;
use crate::transport::Connector;
use crate::{Cluster, Identity, Runtime, ServeError, Storage};

/// The longest wait for the original. Usually no process listens at the address, which shows at once.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Asks the address that the configuration in `storage` records for the node. The node must not
/// listen yet.
pub(super) async fn refuse_copy(
    own: Identity,
    storage: &dyn Storage,
    cluster: &Cluster,
    connector: &dyn Connector,
) -> Result<(), ServeError> {
    let Identity { node: id, incarnation, .. } = own;
    // `load_partial` starts a task, so it is used only if `load` fails, as it does during a repair.
    let restored = match storage.load().await {
        Ok(restored) => restored,
        Err(_) => storage.load_partial().await?.0,
    };
    let Some(address) = latest(&restored).member(id).map(|member| member.address.clone()) else {
        return Ok(());
    };
    if connector.identify(&address, ANSWER_WAIT).await != Ok(own) {
        return Ok(());
    }
    let notice: protocol::CopyNotice =
        (incarnation, cluster.address(id).unwrap_or_default().to_owned());
    if let Ok(body) = postcard::to_allocvec(&notice) {
        connector.learn(&[(id, address.clone())]);
        let request = Bytes::from([&protocol::encode_status_request()[..], &body].concat());
        // Tells the original about the copy. The start fails even if this request is lost.
        let _ = connector.call(id, request, ANSWER_WAIT).await;
    }
    Err(ServeError::Copied { id, incarnation, address })
}

/// Like [`refuse_copy`], for a host. Its groups may record several addresses. An original that is
/// starting has opened its port, but may not answer for the time `silence`.
pub(crate) async fn refuse_copy_of_host(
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
            if found.is_ok() || now < began_at.saturating_add(ANSWER_WAIT) || now >= silent_until {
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

fn latest(restored: &Restored) -> &Configuration {
    let Restored { snapshot, terms, configurations, start, .. } = restored;
    match (snapshot, configurations.last()) {
        (Some(snapshot), _) if snapshot.last > terms.last() => &snapshot.configuration,
        (_, Some((_, configuration))) => configuration,
        (_, None) => &start.configuration,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::runtime::ThreadRuntime;
    use crate::transport::{CallError, IdentifyError};
    use crate::{ClusterId, Incarnation, NodeId};

    const OWN: Identity =
        Identity { cluster: ClusterId(1), node: NodeId(1), incarnation: Incarnation(1) };

    /// Reaches an original that answers only the second question.
    struct Starting(AtomicBool);

    #[async_trait::async_trait]
    impl Connector for Starting {
        async fn call(&self, _: NodeId, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
            panic!("a call")
        }

        fn nodes(&self) -> Vec<NodeId> {
            Vec::new()
        }

        async fn identify(&self, address: &str, wait: Duration) -> Result<Identity, IdentifyError> {
            if self.0.swap(true, Ordering::Relaxed) {
                return Ok(OWN);
            }
            std::thread::sleep(wait);
            Err(IdentifyError { address: address.to_owned(), reason: "no answer".to_owned() })
        }
    }

    #[test]
    fn copy_of_a_host_waits_for_an_original_that_is_starting() {
        let original = Starting(false.into());
        let runtime = ThreadRuntime::new();
        let check = refuse_copy_of_host(OWN, [String::new()], Duration::MAX, &original, &runtime);
        assert!(matches!(crate::block_on(check), Err(ServeError::Copied { .. })));
    }
}
