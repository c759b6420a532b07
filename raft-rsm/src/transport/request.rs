//! Single requests to a node that may run an older release. Both clients and replicas send such requests.

use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;

use super::{CallError, Connector, IdentifyError};
use crate::codec::protocol;
use crate::codec::refusal::NO_DATA;
use crate::status::Status;
use crate::{ClusterId, Identity};

/// Sends `request` through `call`. An older node that does not support state machine versions cannot read a
/// request that has version fields. If the node refuses the request as unreadable, this function sends the
/// request again without these fields.
pub(crate) async fn call_any_release<F: Future<Output = Result<Bytes, CallError>>>(
    request: &Bytes,
    call: impl Fn(Bytes) -> F,
) -> Result<Bytes, CallError> {
    let answer = call(request.clone()).await?;
    if protocol::is_unreadable(&answer)
        && let Some(plain) = protocol::without_versions(request)
    {
        let again = call(plain).await?;
        // If the node cannot read the request without versions either, return the first refusal instead of the
        // second. Only the first one can say which version the node runs.
        if !protocol::is_unreadable(&again) {
            return Ok(again);
        }
    }
    Ok(answer)
}

/// Returns the status of `node`, or `None` if the node does not answer with one.
pub(crate) async fn status_of(
    connector: &dyn Connector,
    node: NodeId,
    timeout: Duration,
) -> Option<Status> {
    let request = protocol::encode_status_request();
    let answer = call_any_release(&request, |it| connector.call(node, it, timeout)).await.ok()?;
    let (version, body) = protocol::decode_response(&answer).ok()?.ok()?;
    protocol::read(version, body).ok()
}

/// Calls [`Connector::identify`], but fails for a node that has no data yet. The library's transports already
/// refuse a connection to such a node. A user's transport instead returns an identity with the placeholder
/// `ClusterId::NO_DATA`.
pub(crate) async fn identify(
    connector: &dyn Connector,
    address: &str,
    deadline: Duration,
) -> Result<Identity, IdentifyError> {
    let identity = connector.identify(address, deadline).await?;
    if identity.cluster == ClusterId::NO_DATA {
        let reason = format!("node {} {NO_DATA}", identity.node);
        return Err(IdentifyError { address: address.to_owned(), reason });
    }
    Ok(identity)
}
