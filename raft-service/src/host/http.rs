//! The routes of a host of many groups. They are read-only, and wake no group.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use raft_dashboard::hosts::{Group, host_json, own_findings, own_status, unready};
use raft_dashboard::{Exporter, Page};
use raft_rsm::Access;
use raft_rsm::host::Host;
use serde_json::{Value, json};

use crate::http::HttpError;
use crate::http::checks::{Port, RouteName, finish};
use crate::http::guard::{Peer, Rule};
use crate::http::json::{NoParameters, Parameters, json_response};
use crate::http::metrics::{InFlight, of_port};
use crate::http::origins::is_browser;
use crate::http::probes::{healthz, probe};
use crate::http::routes::{no_method, no_route};
use crate::http::status::{events, wants_events};

/// A host that has started, and its page.
pub(crate) struct Started {
    pub(crate) host: Host,
    pub(crate) page: Page,
}

/// The state that all requests share.
pub(crate) struct Served {
    /// Empty while the host starts.
    pub(crate) started: OnceLock<Started>,
    pub(crate) port: Port,
    /// The maximum number of browsers that watch the page.
    pub(crate) streams_max: usize,
    /// The name and the version of the program.
    pub(crate) program: Option<(String, String)>,
}

impl Served {
    pub(crate) fn attach(&self, host: &Host) {
        let page = Page::of_host(host);
        page.limit_streams(self.streams_max);
        let _ = self.started.set(Started { host: host.clone(), page });
    }

    fn started(&self) -> Result<&Started, HttpError> {
        let text = "the host reads its data, or waits for room on its disk; see its log";
        self.started.get().ok_or_else(|| HttpError::unavailable("waiting", text))
    }
}

type Shared = State<Arc<Served>>;

pub(crate) fn router(served: &Arc<Served>) -> Router {
    let router = Router::new()
        .route("/", get(async |served: Shared| served.started().map(|it| it.page.html())))
        .route("/v1/status", get(status))
        .route("/v1/groups/{id}", get(group))
        .route("/v1/version", get(version))
        .route("/healthz", probe(healthz))
        .route("/readyz", probe(readyz))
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
    let Started { host, page } = served.started()?;
    if wants_events(&headers) {
        return events(page);
    }
    let status = own_status(host).await;
    let mut json = host_json(&status);
    json["findings"] = Value::from_iter(own_findings(&status).iter().map(|it| it.json()));
    Ok(json_response(StatusCode::OK, &json))
}

async fn group(
    served: Shared,
    _: Parameters<NoParameters>,
    Path(id): Path<String>,
) -> Result<Response, HttpError> {
    match Group::get(&served.started()?.host.client(), &id).await {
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
    let status = own_status(&served.started()?.host).await;
    if let Some((code, text)) = unready(&status) {
        return Err(HttpError::unavailable(code, format!("the host {text}")));
    }
    let mut json = json!({ "ready": true });
    if let Some(other) = status.details.unheard.first() {
        json["warning"] = json!(format!(
            "host {other} has not answered, and may count on replicas that this host lacks"
        ));
    }
    Ok(json_response(StatusCode::OK, &json))
}

async fn metrics(served: Shared) -> Result<Exporter, HttpError> {
    let mut text = Exporter::of_host(&served.started()?.host).await;
    of_port(&mut text, &served.port, "raft");
    Ok(text)
}
