//! The routes of a host of many groups. They are read-only, and wake no group.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use raft_dashboard::hosts::{Group, host_json, own_status, unready};
use raft_dashboard::{Exporter, Page};
use raft_rsm::Access;
use raft_rsm::host::Host;
use serde_json::json;

use crate::http::HttpError;
use crate::http::checks::{Port, RouteName, finish};
use crate::http::guard::{Peer, Rule};
use crate::http::json::{NoParameters, Parameters, json_response};
use crate::http::metrics::{InFlight, of_port};
use crate::http::origins::is_browser;
use crate::http::probes::healthz;
use crate::http::routes::{no_method, no_route};
use crate::http::status::{events, wants_events};

/// The state that all requests share.
pub(crate) struct Served {
    pub(crate) host: Host,
    pub(crate) port: Port,
    pub(crate) page: Page,
    /// The name and the version of the program.
    pub(crate) program: Option<(String, String)>,
}

type Shared = State<Arc<Served>>;

pub(crate) fn router(served: &Arc<Served>) -> Router {
    let router = Router::new()
        .route("/", get(async |served: Shared| served.page.html()))
        .route("/v1/status", get(status))
        .route("/v1/groups/{id}", get(group))
        .route("/v1/version", get(version))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(Arc::clone(served))
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .layer(from_fn_with_state(Arc::clone(served), checked));
    served.port.origins.admit_to(router, &[])
}

async fn checked(served: Shared, mut request: Request, next: Next) -> Response {
    let in_flight = InFlight::begin(&served.port.metrics, request.method());
    let route = RouteName::of(&request);
    let is_browser = is_browser(request.headers());
    let peer: Arc<Peer> = request.extensions_mut().remove().unwrap_or_default();
    let rule = match route.as_str() {
        "/healthz" | "/readyz" => Rule::Probe,
        "/" => Rule::Page,
        _ => Rule::Role(Access::Read),
    };
    let response = match served.port.admit(&peer, &request, rule, is_browser) {
        Ok(_) => next.run(request).await,
        Err(error) => error.into_response(),
    };
    finish(response, in_flight, &route, is_browser)
}

async fn status(
    served: Shared,
    _: Parameters<NoParameters>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    match wants_events(&headers) {
        true => events(&served.page),
        false => Ok(json_response(StatusCode::OK, &host_json(&own_status(&served.host).await))),
    }
}

async fn group(
    served: Shared,
    _: Parameters<NoParameters>,
    Path(id): Path<String>,
) -> Result<Response, HttpError> {
    match Group::get(&served.host.client(), &id).await {
        Ok(group) => Ok(json_response(StatusCode::OK, &group)),
        Err((status, code, message)) => Err(HttpError::new(status, code, message)),
    }
}

async fn version(served: Shared, _: Parameters<NoParameters>) -> Response {
    let (program, version) = served.program.clone().unzip();
    let own = env!("CARGO_PKG_VERSION");
    json_response(
        StatusCode::OK,
        &json!({ "program": program, "version": version, "raft_service": own }),
    )
}

async fn readyz(served: Shared) -> Result<Response, HttpError> {
    if let Some((code, text)) = unready(&own_status(&served.host).await) {
        return Err(HttpError::unavailable(code, format!("the host {text}")));
    }
    Ok(json_response(StatusCode::OK, &json!({ "ready": true })))
}

async fn metrics(served: Shared) -> Exporter {
    let mut text = Exporter::of_host(&served.host).await;
    of_port(&mut text, &served.port, "raft");
    text
}
