//! One call to one node, and its result.

use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ClientError;
use crate::StateMachine;
use crate::codec::protocol::{self, Failure, Kind, ProtocolError, RequestVersions};
use crate::error::{DISK_FULL, ProposeError, SnapshotError};
use crate::status::Status;
use crate::transport::request::call_any_release;
use crate::transport::{BUSY, CallError, Connector, DENIED};
use crate::versions::FIRST;

/// The result of one call to one node.
pub(super) enum Try {
    Answered(Bytes),
    /// The call had no effect. The called node names the given node as the leader.
    Elsewhere(NodeId),
    /// The call had no effect, because the node cannot be reached.
    Unreachable(String),
    /// The call had no effect, because the node has too many connections.
    Crowded(String),
    /// The call had no effect, because the node requires TLS, or one side refuses a certificate.
    Denied(String),
    /// The call had no effect. Another node may carry out the request.
    Next(String),
    /// The call had no effect. The same node may carry out the request a little later.
    Later(String),
    /// The call had no effect, because the cluster has no room for another session, name or
    /// response, or because its disks are full.
    NoRoom(String),
    /// The call may have taken effect, or may do so later. `is_answer` is `true` if the node
    /// answered that the outcome is not known, and `false` if no answer arrived.
    Maybe {
        reason: String,
        is_answer: bool,
    },
    /// The call had no effect, because the node cannot read the request. Perhaps another node can:
    /// the state machine of the client is newer than version 1, so the cluster may be in an
    /// upgrade.
    Unfit(ClientError),
    Fatal(ClientError),
}

/// Returns the status of `node`, with its view of the cluster.
pub(crate) async fn status_of(
    connector: &dyn Connector,
    node: NodeId,
    timeout: Duration,
) -> Result<Status, ClientError> {
    ask_once(connector, node, protocol::encode_status_request(), timeout).await
}

/// Calls `node` once, and no other node.
pub(super) async fn ask_once<T: DeserializeOwned>(
    connector: &dyn Connector,
    node: NodeId,
    request: Bytes,
    timeout: Duration,
) -> Result<T, ClientError> {
    match try_once(connector, node, request, timeout).await {
        Try::Answered(answer) => decode(&answer),
        Try::Elsewhere(other) => {
            Err(ClientError::Unavailable { reason: format!("redirected to node {other}") })
        }
        Try::Unreachable(reason)
        | Try::Crowded(reason)
        | Try::Denied(reason)
        | Try::Next(reason)
        | Try::Later(reason)
        | Try::NoRoom(reason)
        | Try::Maybe { reason, is_answer: _ } => Err(ClientError::Unavailable { reason }),
        Try::Unfit(error) | Try::Fatal(error) => Err(error),
    }
}

pub(super) async fn try_once(
    connector: &dyn Connector,
    node: NodeId,
    request: Bytes,
    timeout: Duration,
) -> Try {
    let versions = protocol::versions_of(&request);
    let tried = classify(node, call_any_release(connector, node, request, timeout).await);
    if let Some(RequestVersions { client, body }) = versions
        && let Try::Fatal(ClientError::Refused { reason }) = &tried
    {
        // The body of a new variant names version 1 if it has no later field.
        let version = if body > FIRST { body } else { client };
        let reason = format!(
            "node {node} cannot read this request of version {version} of the state machine: {reason}"
        );
        return Try::Unfit(ClientError::Refused { reason });
    }
    tried
}

fn classify(node: NodeId, result: Result<Bytes, CallError>) -> Try {
    let answer = match result {
        Ok(answer) => answer,
        Err(CallError::NotSent { reason, .. }) if reason.starts_with(BUSY) => {
            return Try::Crowded(why_not_sent(node, &reason));
        }
        Err(CallError::NotSent { reason, .. }) if reason.starts_with(DENIED) => {
            return Try::Denied(why_not_sent(node, &reason));
        }
        Err(error @ CallError::NotSent { .. }) => return Try::Unreachable(error.to_string()),
        Err(error @ CallError::MaybeSent { .. }) => {
            return Try::Maybe { reason: error.to_string(), is_answer: false };
        }
    };
    match protocol::decode_response(&answer) {
        Ok(Ok(_)) => Try::Answered(answer),
        Ok(Err(failure)) => failed(node, failure),
        Err(error) => Try::Fatal(ClientError::Unreadable { reason: error.to_string() }),
    }
}

/// Turns the reason of a [`CallError::NotSent`] into a sentence that names the node.
pub(super) fn why_not_sent(node: NodeId, reason: &str) -> String {
    match reason.strip_prefix(BUSY) {
        Some(why) => format!("node {node} is busy: {why}"),
        None if reason.starts_with(DENIED) => format!("node {node}: {reason}"),
        None => CallError::NotSent { to: node, reason: reason.to_owned() }.to_string(),
    }
}

/// Returns `error`, or [`ClientError::Maybe`] if an earlier call may have taken effect. In that
/// case, `maybe` contains the reason.
pub(super) fn unless(maybe: Option<String>, error: ClientError) -> ClientError {
    maybe.map_or(error, |reason| ClientError::Maybe { reason })
}

fn failed(node: NodeId, failure: Failure) -> Try {
    match failure {
        Failure::NotLeader { leader: Some(leader) } => Try::Elsewhere(leader),
        Failure::NotLeader { leader: None } => Try::Next(format!("node {node} knows no leader")),
        Failure::Busy => Try::Later(format!("node {node} is busy")),
        Failure::TooLarge { len, max } => Try::Fatal(ClientError::TooLarge { len, max }),
        Failure::Superseded => Try::Next(format!("node {node} lost leadership")),
        Failure::Stopped => Try::Next(format!("node {node} has stopped")),
        Failure::Maybe(why) => {
            Try::Maybe { reason: format!("node {node}: {why}"), is_answer: true }
        }
        Failure::TimedOut => {
            Try::Maybe { reason: format!("node {node} could not answer in time"), is_answer: true }
        }
        Failure::NotAdmitted { problem } if problem == DISK_FULL => Try::NoRoom(problem),
        Failure::NotAdmitted { problem } if problem == SnapshotError::DiskFull.to_string() => {
            Try::Fatal(ClientError::Snapshot(SnapshotError::DiskFull))
        }
        Failure::NotAdmitted { problem } => {
            Try::Fatal(ClientError::NotAdmitted { reason: problem })
        }
        Failure::Unreadable { problem } => Try::Fatal(ClientError::Refused { reason: problem }),
        Failure::Membership(error) => Try::Fatal(ClientError::Membership(error)),
        Failure::Transfer(error) => Try::Fatal(ClientError::Transfer(error)),
        Failure::Snapshot(error) => Try::Fatal(ClientError::Snapshot(error)),
        Failure::SessionExpired => Try::Fatal(ClientError::SessionExpired),
        Failure::SessionsFull => Try::NoRoom(ProposeError::SessionsFull.to_string()),
        Failure::SessionBusy => Try::Later("the session has too many commands".to_owned()),
        Failure::ResponseForgotten => Try::Fatal(ClientError::Maybe {
            reason:
                "an earlier transmission took effect or was given up, and its response is not kept"
                    .to_owned(),
        }),
        Failure::NameTaken => Try::Fatal(ClientError::NameTaken),
    }
}

pub(super) fn encode<T: Serialize>(kind: Kind, body: &T) -> Result<Bytes, ClientError> {
    protocol::encode_request(kind, Some(body))
        .map_err(|error| ClientError::Refused { reason: error.to_string() })
}

/// Encodes a request without a body.
pub(super) fn encode_bare(kind: Kind) -> Result<Bytes, ClientError> {
    protocol::encode_request::<()>(kind, None)
        .map_err(|error| ClientError::Refused { reason: error.to_string() })
}

/// Encodes a request whose body contains a command or query of the state machine `M`.
pub(super) fn encode_for<M: StateMachine>(
    kind: Kind,
    body: &impl Serialize,
) -> Result<Bytes, ClientError> {
    protocol::encode_machine_request(kind, M::version(), body)
        .map_err(|error| ClientError::Refused { reason: error.to_string() })
}

/// Decodes a successful answer.
pub(super) fn decode<T: DeserializeOwned>(answer: &[u8]) -> Result<T, ClientError> {
    let value = protocol::decode_response(answer).and_then(|answer| match answer {
        Ok((version, body)) => protocol::read(version, body),
        Err(failure) => Err(ProtocolError::Body(format!("it is an error: {failure:?}"))),
    });
    value.map_err(|error| ClientError::Unreadable { reason: error.to_string() })
}
