//! Serves the live page of the cluster, and the status, the members and the version of the node.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use raft_dashboard::Page;
use raft_dashboard::labels::is_witness;
use serde_json::{Value, json};

use super::error::HttpError;
use super::json::{NoParameters, Parameters, json_response};
use super::server::Node;
use crate::report::{add_findings, own_findings, status_json};

pub(super) async fn page(State(node): State<Arc<Node>>) -> Response {
    node.page.html()
}

/// If the header `Accept` lists `text/event-stream` first, returns the event stream of the live page.
/// Otherwise returns this node's status as JSON.
pub(super) async fn status(
    State(node): State<Arc<Node>>,
    _: Parameters<NoParameters>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    match wants_events(&headers) {
        true => events(&node.page),
        false => Ok(json_response(StatusCode::OK, &own_status(&node))),
    }
}

pub(crate) fn wants_events(headers: &HeaderMap) -> bool {
    let accepted = headers.get(ACCEPT).and_then(|types| types.to_str().ok()?.split(',').next());
    accepted.is_some_and(|first| first.trim().eq_ignore_ascii_case("text/event-stream"))
}

pub(crate) fn events(page: &Page) -> Result<Response, HttpError> {
    page.events()
        .ok_or_else(|| HttpError::unavailable("busy", "too many pages are open; close one"))
}

/// Returns the same JSON as the command `status --json`, for this node. No other node is asked.
fn own_status(node: &Node) -> Value {
    let status = node.replica.status();
    let member = status.configuration.member(status.id);
    let address = member.map_or("-", |member| &*member.address);
    let mut object = status_json(address, &status);
    add_findings(&mut object, &own_findings(&status));
    object["cluster"] = json!(node.replica.cluster_id().map(|cluster| cluster.to_string()));
    object
}

/// Returns the members in the latest configuration that this node knows.
pub(super) async fn members(
    State(node): State<Arc<Node>>,
    _: Parameters<NoParameters>,
) -> Response {
    let status = node.replica.status();
    let configuration = &status.configuration;
    let members = configuration.members().into_iter().map(|member| {
        // After a node has lost its disk, the configuration may have two incarnations with its id.
        let is_voter = match member.incarnation {
            Some(incarnation) => configuration.is_voter_as(member.id, incarnation),
            None => configuration.is_voter(member.id),
        };
        json!({ "id": member.id.0, "address": &*member.address, "voter": is_voter, "witness": is_witness(member) })
    });
    let object = json!({
        "members": Value::from_iter(members),
        "leader": status.leader.map(|leader| leader.0),
        "changing": configuration.is_joint(),
    });
    json_response(StatusCode::OK, &object)
}

pub(super) async fn version(
    State(node): State<Arc<Node>>,
    _: Parameters<NoParameters>,
) -> Response {
    let status = node.replica.status();
    let (program, version) = node.program.clone().unzip();
    let object = json!({
        "program": program,
        "version": version,
        "raft_service": env!("CARGO_PKG_VERSION"),
        "machine": { "active": status.version, "known": status.version_known },
        "library": { "active": status.library_version, "known": status.library_version_known },
    });
    json_response(StatusCode::OK, &object)
}
