//! The checks that every request passes.

use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;

use axum::extract::{MatchedPath, Request};
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse, Response};
use axum::routing::Route;
use futures::FutureExt;
use futures::future::BoxFuture;
use raft_rsm::{Access, Principal};
use tower_service::Service;

use super::connections::Connections;
use super::context::Context;
use super::error::HttpError;
use super::guard::{Peer, Rule};
use super::metrics::{InFlight, Metrics};
use super::origins::{Origins, forbid_embedding, is_browser};
use super::server::Node;
use super::{head, json, machine, probes, subscriptions};

const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// The state of an HTTP port, whether it belongs to a node or to a host.
pub(crate) struct Port {
    pub(super) connections: Arc<Connections>,
    pub(crate) metrics: Arc<Metrics>,
    /// Whether the port also serves plain HTTP although it has TLS.
    pub(super) accepts_plain: bool,
    /// The origins whose web pages may use the port.
    pub(crate) origins: Origins,
}

impl Port {
    /// Checks a request's head (request line and headers), its web origin and the client's role. Returns the
    /// client's principal, or `None` if the request needs no authentication.
    pub(crate) fn admit(
        &self,
        peer: &Peer,
        request: &Request,
        rule: Rule,
        is_browser: bool,
    ) -> Result<Option<Principal>, HttpError> {
        head::check(request)?;
        self.origins.check(request, rule, peer.is_tls, is_browser)?;
        self.connections.guard.check(peer, request, rule, self.accepts_plain)
    }
}

/// The pattern of the route that a request matches, such as `/items/{item}`.
pub(crate) enum RouteName {
    Fixed(&'static str),
    Matched(MatchedPath),
}

impl RouteName {
    pub(crate) fn of(request: &Request) -> RouteName {
        request.extensions().get().cloned().map_or(RouteName::Fixed("other"), RouteName::Matched)
    }

    pub(crate) fn as_str(&self) -> &str {
        match self {
            RouteName::Fixed(name) => name,
            RouteName::Matched(path) => path.as_str(),
        }
    }
}

/// Checks a request with [`Port::admit`], and calls `handle` if it passes. Also counts the request in the
/// metrics, and forbids caching of the response.
///
/// This function is not an `async fn`, because the future of an `async fn` would have to store the request,
/// and so be larger.
pub(super) fn checked<F: Future<Output = Response> + Unpin>(
    node: &Arc<Node>,
    peer: Arc<Peer>,
    route: RouteName,
    request: Request,
    handle: &mut dyn FnMut(Arc<Context>, Request) -> F,
) -> impl Future<Output = Result<Response, Infallible>> + use<F> {
    let in_flight = InFlight::begin(&node.port.metrics, request.method());
    let is_browser = is_browser(request.headers());
    let rule = rule(node, route.as_str(), request.method());
    let handling = node
        .port
        .admit(&peer, &request, rule, is_browser)
        .map(|principal| Context::new(Arc::clone(node), peer, principal, request.headers()))
        .and_then(|context| {
            let response = catch_unwind(AssertUnwindSafe(|| handle(Arc::clone(&context), request)));
            Ok((response.map_err(|_| HttpError::panicked("the handler"))?, context))
        });
    let mut handling = handling.map_err(Box::new);
    async move {
        let response = match &mut handling {
            Ok((response, context)) => match AssertUnwindSafe(response).catch_unwind().await {
                Ok(response) => json::finish(response, context),
                Err(_) => context.with_effect(HttpError::panicked("the handler")).into_response(),
            },
            Err(error) => HttpError::clone(error).into_response(),
        };
        Ok(finish(response, in_flight, &route, is_browser))
    }
}

/// Adds the headers that every response has, and counts the request.
pub(crate) fn finish(
    mut response: Response,
    in_flight: InFlight,
    route: &RouteName,
    is_browser: bool,
) -> Response {
    if is_browser {
        forbid_embedding(response.headers_mut());
    }
    // A cache that answered instead of the node would return old values.
    response.headers_mut().insert(CACHE_CONTROL, NO_STORE);
    in_flight.end(route.as_str(), response.status());
    response
}

/// Returns the access rule that a client must satisfy to use this route and method.
fn rule(node: &Node, route: &str, method: &Method) -> Rule {
    match route {
        machine::QUERIES if method == Method::POST => Rule::Role(Access::Read),
        subscriptions::PATH if method == Method::POST || method.is_safe() => Rule::EventSource,
        _ if !method.is_safe() => Rule::Role(Access::Write),
        _ if probes::PATHS.contains(&route) => Rule::Probe,
        "/" => Rule::Page,
        "/cluster" | "/cluster/" if node.extras.front_page.is_some() => Rule::Page,
        _ if node.extras.event_sources.contains(&route) => Rule::EventSource,
        _ => Rule::Role(Access::Read),
    }
}

/// An axum route that is wrapped in the checks of `checked`. Unlike `axum::middleware::from_fn`, it does not
/// clone and box the route again for each request.
#[derive(Clone)]
pub(super) struct CheckedRoute {
    pub(super) node: Arc<Node>,
    pub(super) route: Route,
}

impl Service<Request> for CheckedRoute {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    /// A [`Route`] is always ready.
    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let name = RouteName::of(&request);
        let peer = request.extensions_mut().remove().unwrap_or_default();
        Box::pin(checked(&self.node, peer, name, request, &mut |context, mut request| {
            request.extensions_mut().insert(context);
            self.route.call(request).map(|Ok(response)| response)
        }))
    }
}
