//! The paths and their handlers.

use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRequestParts, MatchedPath, Query, Request, State};
use axum::http::header::CACHE_CONTROL;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error::HttpError;
use super::guard::Peer;
use super::origins::{forbid_embedding, is_browser};
use super::{Node, dashboard, head, keys, leases, metrics, pages, probes, transactions, watches};

pub(super) fn router(node: Arc<Node>) -> Router {
    let origins = node.origins.clone();
    let key = || get(keys::get).put(keys::put).delete(keys::delete);
    let lease = get(leases::get).delete(leases::revoke);
    let router = Router::new()
        .route("/v1/kv", get(pages::get))
        .route("/v1/kv/", key())
        .route("/v1/kv/{*key}", key())
        .route("/v1/transactions", post(transactions::post))
        .route("/v1/leases", post(leases::grant))
        .route("/v1/leases/{id}", lease)
        .route("/v1/leases/{id}/keep-alive", post(leases::keep_alive))
        .route("/v1/watch", get(watches::get))
        .route("/v1/status", get(dashboard::status))
        .route("/", get(dashboard::page))
        .route("/healthz", get(probes::healthz))
        .route("/readyz", get(probes::readyz))
        .route("/metrics", get(metrics::get))
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .layer(from_fn_with_state(Arc::clone(&node), middleware))
        .with_state(node);
    origins.admit_to(router)
}

async fn no_route(request: Request) -> HttpError {
    let message = format!("there is nothing at {}", request.uri().path());
    HttpError::new(StatusCode::NOT_FOUND, "no-route", message)
}

/// Refuses a method that the route does not support. The router adds the header `Allow`.
async fn no_method(method: Method, request: Request) -> Result<StatusCode, HttpError> {
    if method == Method::OPTIONS {
        return Ok(StatusCode::NO_CONTENT);
    }
    let message = format!("{} takes no {method}", request.uri().path());
    Err(HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "no-method", message))
}

/// The middleware for every request: checks its head, its origin and its role, counts the request,
/// and forbids caching of the response.
async fn middleware(State(node): State<Arc<Node>>, request: Request, next: Next) -> Response {
    let route = request.extensions().get::<MatchedPath>().cloned();
    let method = request.method().clone();
    let under_way = node.metrics.begin();
    let peer = request.extensions().get::<Arc<Peer>>().cloned().unwrap_or_default();
    let is_browser = is_browser(request.headers());
    let checked = head::check(&request)
        .and_then(|()| node.origins.check(&request, peer.is_tls))
        .and_then(|()| node.connections.guard.check(&peer, &request, node.accepts_plain));
    let mut response = match checked {
        Ok(()) => next.run(request).await,
        Err(error) => error.into_response(),
    };
    if is_browser {
        forbid_embedding(response.headers_mut());
    }
    // A cache that answered instead of the node would return old values.
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let route = route.as_ref().map_or("other", MatchedPath::as_str);
    under_way.end(route, &method, response.status());
    response
}

/// The parameters of a query string. Unknown parameters are refused.
pub(super) struct Parameters<T>(pub(super) T);

/// An empty set of parameters.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoParameters {}

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Parameters<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Parameters<T>, HttpError> {
        match Query::<T>::from_request_parts(parts, state).await {
            Ok(Query(parameters)) => Ok(Parameters(parameters)),
            Err(rejection) => Err(HttpError::bad("bad-query", rejection.body_text())),
        }
    }
}
