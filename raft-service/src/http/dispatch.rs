//! Takes a request to its handler.
//!
//! The router of axum allocates and copies a lot for each request. So the most frequent requests take
//! a shortcut, which calls the same checks and the same handler directly.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use futures::future::{BoxFuture, Either};
use tower_service::Service;

use super::checks::{RouteName, checked};
use super::context::Context;
use super::guard::Peer;
use super::server::Node;

pub(super) type Handler =
    Box<dyn Fn(Arc<Context>, Request) -> BoxFuture<'static, Response> + Send + Sync>;

/// The handler of one method of one route: see [`Routes::shortcut`](super::Routes::shortcut).
pub(super) struct Shortcut {
    method: Method,
    route: &'static str,
    /// The part of `route` before its wildcard, if it has one.
    prefix: Option<&'static str>,
    handler: Handler,
}

impl Shortcut {
    pub(super) fn new(method: Method, route: &'static str, handler: Handler) -> Shortcut {
        let prefix = route.split_once("{*").map(|(prefix, _)| prefix);
        assert!(!prefix.unwrap_or(route).contains('{'), "the shortcut {route} has a parameter");
        Shortcut { method, route, prefix, handler }
    }

    fn matches(&self, method: &Method, path: &str) -> bool {
        // As in the router, a wildcard needs at least one character.
        let has_prefix = |prefix: &str| path.len() > prefix.len() && path.starts_with(prefix);
        *method == self.method && self.prefix.map_or(path == self.route, has_prefix)
    }
}

/// The handlers of a server.
pub(super) struct Dispatcher {
    /// All routes, also those that have a shortcut.
    router: Router,
    shortcuts: Option<(Arc<Node>, Vec<Shortcut>)>,
}

impl Dispatcher {
    pub(super) fn new(router: Router) -> Dispatcher {
        // `with_state` makes the router build the layers of each route once, now. Without this call, the
        // router would build them again for each request.
        Dispatcher { router: router.with_state(()), shortcuts: None }
    }

    pub(super) fn with_shortcuts(self, node: Arc<Node>, shortcuts: Vec<Shortcut>) -> Dispatcher {
        // A shortcut bypasses the router, and only the router adds CORS headers. So use shortcuts only if the
        // server allows no cross-origin requests.
        let is_possible = node.port.origins.allowed.is_empty();
        Dispatcher { shortcuts: is_possible.then_some((node, shortcuts)), ..self }
    }

    pub(super) fn call(
        &self,
        peer: Arc<Peer>,
        mut request: Request,
    ) -> impl Future<Output = Result<Response, Infallible>> + use<> {
        let method = request.method();
        let path = request.uri().path();
        if let Some((node, shortcuts)) = &self.shortcuts
            && let Some(shortcut) = shortcuts.iter().find(|it| it.matches(method, path))
        {
            let name = RouteName::Fixed(shortcut.route);
            return Either::Left(checked(node, peer, name, request, &mut &shortcut.handler));
        }
        request.extensions_mut().insert(peer);
        // Box the router's future, so that it does not enlarge the future of requests that take a shortcut.
        Either::Right(Box::pin(self.router.clone().call(request)))
    }
}
