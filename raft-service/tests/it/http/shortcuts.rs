//! Tests of the requests that bypass the router.

use raft_service::http::Routes;
use raft_service::http::axum::Router;
use raft_service::http::axum::http::Method;
use raft_service::http::axum::routing::get;

use super::Service;
use super::inventory::Inventory;

const ROUTE: &str = "/items/{*item}";

/// The two handlers differ, so that a response shows which way its request has taken.
fn routes() -> Routes<Inventory> {
    let router = Router::new().route(ROUTE, get(async || "router").post(async || "router"));
    Routes::new().merge(router).shortcut(Method::GET, ROUTE, |_, _| async { "shortcut" })
}

#[test]
fn shortcut_takes_only_its_method_and_route() {
    let service = Service::start_with(1, routes, |_| (), |_| ());
    let node = service.first();
    assert_eq!(node.get("/items/a/b?c").text(), "shortcut");
    assert_eq!(node.post("/items/a", "").text(), "router");
    for path in ["/items/", "/items", "/itemsa", "/v1/queries/", "/v1/queriesa"] {
        node.get(path).refused(404, "no-route");
    }
}

#[test]
fn shortcut_has_the_checks_and_metrics_of_the_router() {
    let service = Service::start_with(1, routes, |_| (), |_| ());
    let node = service.first();
    let response = node.with("sec-fetch-site", "none").get("/items/a");
    for header in ["cache-control: no-store", "x-content-type-options: nosniff"] {
        assert!(response.head.contains(header), "{header} in {}", response.head);
    }
    node.with("origin", "http://other.example").get("/items/a").refused(403, "unknown-origin");
    let metrics = node.get("/metrics").text();
    for status in [200, 403] {
        let line = format!(
            r#"raft_http_requests_total{{route="{ROUTE}",method="GET",status="{status}"}} 1"#
        );
        assert!(metrics.lines().any(|other| other == line), "{line} in {metrics}");
    }
}

#[test]
fn route_with_shortcut_has_cors_headers() {
    let origin = "http://app.example";
    let allowed = || vec![origin.parse().unwrap()];
    let service = Service::start_with(1, routes, |_| (), |options| options.origins = allowed());
    let head = service.first().with("origin", origin).get("/items/a").head;
    assert!(head.contains(&format!("access-control-allow-origin: {origin}")), "{head}");
}
