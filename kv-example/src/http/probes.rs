//! Reports the state of the node, for operators, load balancers and supervisors.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use raft_rsm::Consistency;
use serde_json::json;

use super::Node;
use super::error::{HttpError, json_response};
use super::routes::{NoParameters, Parameters};
use crate::report::{status_json, warnings};
use crate::store::Query;

/// If the state machine takes longer than this to answer a query, the node is not ready.
const READY_WITHIN: Duration = Duration::from_secs(1);

/// Returns the same JSON as `kv-example status --json`, for this node.
pub(super) async fn status(State(node): State<Arc<Node>>, _: Parameters<NoParameters>) -> Response {
    let status = node.raft.status();
    let member = status.configuration.member(status.id);
    let address = member.map_or("-", |member| &*member.address);
    let mut object = status_json(address, &status);
    object["warnings"] = json!(warnings(&status));
    object["cluster"] = json!(node.raft.cluster_id().map(|cluster| cluster.to_string()));
    json_response(StatusCode::OK, &object)
}

/// Succeeds as long as the process runs.
pub(super) async fn healthz() -> Response {
    json_response(StatusCode::OK, &json!({ "healthy": true }))
}

/// Succeeds if the node knows a leader, and its state machine answers a query within
/// `READY_WITHIN`.
pub(super) async fn readyz(State(node): State<Arc<Node>>) -> Result<Response, HttpError> {
    let status = node.raft.status();
    if !status.running {
        return Err(HttpError::unavailable("stopped", "the node is stopping"));
    }
    if status.is_removed() {
        return Err(HttpError::unavailable("removed", "the cluster has removed this node"));
    }
    if let Some(text) = &status.waits_for {
        return Err(HttpError::unavailable("waiting", format!("the node waits for {text}")));
    }
    if status.lost.is_some() {
        return Err(HttpError::unavailable("repairing", "the node is replacing lost entries"));
    }
    if status.disk_full && status.durable < status.commit {
        return Err(HttpError::unavailable(
            "disk-full",
            "the node has no room for committed entries",
        ));
    }
    let Some(leader) = status.leader else {
        return Err(HttpError::unavailable("no-leader", "no leader is known"));
    };
    // The state machine answers a query only after it has applied all entries that were queued
    // before. So a late answer means that the state machine lags behind.
    let applies = node.raft.query_with(Query::About, Consistency::Stale);
    match tokio::time::timeout(READY_WITHIN, applies).await {
        Ok(Ok(_)) => {
            Ok(json_response(StatusCode::OK, &json!({ "ready": true, "leader": leader.0 })))
        }
        Ok(Err(error)) => Err(HttpError::of_read(error, &node).await),
        Err(_) => {
            Err(HttpError::unavailable("does-not-apply", "the state machine does not keep up"))
        }
    }
}
