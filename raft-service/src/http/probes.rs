//! The probes, for load balancers and supervisors.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::State;
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{MethodRouter, get};
use raft_rsm::{Consistency, NodeId, QueryError, Status, Trouble};
use serde_json::json;
use tokio::time::timeout;

use super::error::HttpError;
use super::json::json_response;
use super::server::Node;

/// If a query takes longer than this, the node is not ready. A query that asks the leader may also take a third
/// of the election timeout, which is more than three round trips.
const READY_WITHIN: Duration = Duration::from_secs(1);

pub(super) const PATHS: [&str; 3] = ["/healthz", "/readyz", "/leaderz"];

/// Routes a probe. HAProxy asks with `OPTIONS` by default, and takes each success for health.
pub(crate) fn probe<T: 'static, S: Clone + Send + Sync + 'static>(
    handler: impl Handler<T, S>,
) -> MethodRouter<S> {
    get(handler.clone()).options(handler)
}

/// Succeeds as long as the process runs.
pub(crate) async fn healthz() -> Response {
    json_response(StatusCode::OK, &json!({ "healthy": true }))
}

/// Succeeds if the node knows a leader, has caught up with it, and answers queries.
pub(super) async fn readyz(State(node): State<Arc<Node>>) -> Result<Response, HttpError> {
    let status = node.replica.status();
    let leader = leader_if_taking_part(&status)
        .inspect_err(|_| node.caught_up_in_term.store(0, Ordering::Relaxed))?;
    if status.is_witness() {
        return Err(HttpError::unavailable(
            "witness",
            "the node is a witness, and serves no clients",
        ));
    }
    // Only a linearizable query proves that a follower has caught up with the leader. But such a query
    // costs a heartbeat round. So after one success in a term, later probes use a stale query, which checks
    // only that the state machine answers.
    let (consistency, problem) = if node.replica.leadership().is_some()
        || node.caught_up_in_term.load(Ordering::Relaxed) == status.term.0
    {
        (Consistency::Stale, "the state machine does not keep up")
    } else {
        (Consistency::Linearizable, "the node has not caught up with the leader")
    };
    let limit = match consistency == Consistency::Stale {
        true => READY_WITHIN,
        false => READY_WITHIN.max(node.election_timeout / 3),
    };
    match timeout(limit, node.replica.query_nothing(consistency)).await {
        Ok(Ok(())) => node.caught_up_in_term.store(status.term.0, Ordering::Relaxed),
        Ok(Err(error @ (QueryError::Busy | QueryError::Stopped))) => {
            return Err(HttpError::of_read(error, &node).await);
        }
        Ok(Err(_)) | Err(_) => return Err(HttpError::unavailable("does-not-apply", problem)),
    }
    Ok(json_response(StatusCode::OK, &json!({ "ready": true, "leader": leader.0 })))
}

fn leader_if_taking_part(status: &Status) -> Result<NodeId, HttpError> {
    let unready = status.troubles().find_map(|it| Some((it, it.unready_code()?)));
    let (code, text) = match (unready, &status.waits_for, status.leader) {
        (None, _, Some(leader)) => return Ok(leader),
        (Some((Trouble::Waits, code)), Some(text), _) => (code, format!("waits for {text}")),
        (Some((trouble, code)), ..) => (code, trouble.to_string()),
        (None, _, None) => ("no-leader", Trouble::NoLeader.to_string()),
    };
    Err(HttpError::unavailable(code, format!("the node {text}")))
}

/// Succeeds if the node leads. A leader that is cut off steps down within an election timeout.
pub(super) async fn leaderz(State(node): State<Arc<Node>>) -> Result<Response, HttpError> {
    let status = node.replica.status();
    if node.replica.leadership().is_some() {
        return Ok(json_response(StatusCode::OK, &json!({ "leader": status.id.0 })));
    }
    // With TLS, do not name the leader or its address. Any client may send a probe, even without a role,
    // and such a client must not learn the addresses of the nodes.
    if status.tls.is_some() {
        return Err(HttpError::unavailable("not-leader", "this node is not the leader"));
    }
    Err(node.not_leader(status.leader.filter(|leader| *leader != status.id)).await)
}
