//! Serves the live page of the cluster, and the status of the node.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::ACCEPT;
use axum::response::Response;

use super::error::HttpError;
use super::routes::{NoParameters, Parameters};
use super::{Node, probes};

pub(super) async fn page(State(node): State<Arc<Node>>) -> Response {
    node.page.html()
}

/// Returns the status as the event stream of the live page if `Accept` lists that media type first.
/// Otherwise returns the status as JSON.
pub(super) async fn status(
    node: State<Arc<Node>>,
    parameters: Parameters<NoParameters>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let accepted = headers.get(ACCEPT).and_then(|types| types.to_str().ok()?.split(',').next());
    if !accepted.is_some_and(|first| first.trim().eq_ignore_ascii_case("text/event-stream")) {
        return Ok(probes::status(node, parameters).await);
    }
    let busy = || HttpError::unavailable("busy", "too many pages are open; close one");
    node.page.events().ok_or_else(busy)
}
