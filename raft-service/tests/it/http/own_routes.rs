//! Tests of the routes that a user adds.

use raft_rsm::{Access, Raft};
use raft_service::http::axum::Router;
use raft_service::http::axum::extract::Path;
use raft_service::http::axum::routing::{get, post};
use raft_service::http::{Caller, Exporter, HttpError, Json, Routes};
use serde_json::json;

use super::Service;
use super::inventory::{Command, Inventory, Outcome};

async fn stock(
    caller: Caller<Inventory>,
    Path(item): Path<String>,
    Json(count): Json<u64>,
) -> Result<Json<Outcome>, HttpError> {
    caller.propose(Command::Stock { item, count }).await.map(Json)
}

/// The second command is not admitted.
async fn stock_twice(caller: Caller<Inventory>) -> Result<(), HttpError> {
    for count in [1, 0] {
        caller.propose(Command::Stock { item: "nail".to_owned(), count }).await?;
    }
    Ok(())
}

async fn stock_and_panic(caller: Caller<Inventory>) {
    caller.propose(Command::Pair).await.unwrap();
    panic!("planted");
}

async fn operator(caller: Caller<Inventory>) -> Result<Json<Option<String>>, HttpError> {
    caller.require(Access::Operator)?;
    Ok(Json(caller.principal().map(|client| client.name.clone())))
}

async fn add_metric(raft: Raft<Inventory>, mut text: Exporter) -> Exporter {
    text.single("shop_node", "gauge", "The id.", raft.status().id.0);
    text
}

pub(super) fn router() -> Router {
    Router::new()
        .route("/items/{item}", post(stock))
        .route("/twice", post(stock_twice))
        .route("/panic", post(stock_and_panic))
        .route("/operator", get(operator))
}

#[test]
fn own_route_has_forwarding_keys_errors_and_metrics() {
    let routes = || {
        let routes = Routes::without_machine().merge(router());
        routes.metrics(|_, _| std::future::pending()).metrics(add_metric)
    };
    let service = Service::start_with(2, routes, |_| (), |_| ());
    let id = service.follower();
    let node = service.at(id).with("idempotency-key", "key");
    for _ in 0..2 {
        assert_eq!(node.insist("/items/nail", "4").json(200), json!({ "Ok": 4 }));
    }
    node.post("/items/nail", "four").refused(400, "bad-json");
    let page = node.with("origin", "http://other.example");
    page.post("/items/nail", "4").refused(403, "unknown-origin");
    node.get("/items/nail").refused(405, "no-method");
    node.post("/v1/commands", r#""Pair""#).refused(404, "no-route");
    let metrics = node.get("/metrics").text();
    for line in [
        &format!("shop_node {id}"),
        r#"raft_http_requests_total{route="/items/{item}",method="POST",status="200"} 2"#,
        "raft_http_subscriptions 0",
    ] {
        assert!(metrics.lines().any(|other| other == line), "{line} in {metrics}");
    }
}

#[test]
fn error_after_a_command_says_that_it_took_effect() {
    let service = Service::start_with(1, || Routes::new().merge(router()), |_| (), |_| ());
    let error = &service.first().post("/twice", "").json(400)["error"];
    assert_eq!((&error["code"], &error["may_take_effect"]), (&json!("not-admitted"), &json!(true)));
    let error = &service.first().post("/panic", "").json(422)["error"];
    assert_eq!((&error["code"], &error["may_take_effect"]), (&json!("failed"), &json!(true)));
}
