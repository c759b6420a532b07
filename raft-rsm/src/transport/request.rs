//! One request to one node of any release. Both clients and replicas send such requests.

use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;

use super::{CallError, Connector, IdentifyError};
use crate::codec::protocol;
use crate::status::Status;
use crate::{ClusterId, Identity};

/// Sends `request` by `call`. A node that knows no versions of state machines cannot read a request
/// that names versions, and refuses it. This function then sends the request again without them.
pub(crate) async fn call_any_release<F: Future<Output = Result<Bytes, CallError>>>(
    request: &Bytes,
    call: impl Fn(Bytes) -> F,
) -> Result<Bytes, CallError> {
    let answer = call(request.clone()).await?;
    if protocol::is_unreadable(&answer)
        && let Some(plain) = protocol::without_versions(request)
    {
        let again = call(plain).await?;
        // The first refusal names the node's version, if the node knows it.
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

/// Calls [`Connector::identify`], but fails for a node that has no data yet. The library's transports refuse
/// such a connection, whereas a transport of the user returns the placeholder of its cluster.
pub(crate) async fn identify(
    connector: &dyn Connector,
    address: &str,
    deadline: Duration,
) -> Result<Identity, IdentifyError> {
    let identity = connector.identify(address, deadline).await?;
    if identity.cluster == ClusterId::NO_DATA {
        let reason = format!("node {} has no data yet", identity.node);
        return Err(IdentifyError { address: address.to_owned(), reason });
    }
    Ok(identity)
}
