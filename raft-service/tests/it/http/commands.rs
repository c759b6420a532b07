//! Tests of commands, queries, and the routes that describe a node.

use std::process::Command;

use raft_rsm::NodeId;
use raft_service::http::Routes;
use serde_json::json;

use super::Service;

const STOCK: &str = r#"{"Stock": {"item": "nail", "count": 1}}"#;

#[test]
fn command_takes_effect_once_through_any_node() {
    let mut service = Service::electing(3);
    let ids = service.cluster.ids();
    for (count, id) in (1..).zip(&ids) {
        assert_eq!(service.at(*id).stock(&format!("key {id}"), 1), count);
    }
    let leader = service.cluster.wait_for_leader();
    service.cluster.stop(leader);
    service.at(leader).post("/v1/commands", STOCK).refused(503, "stopped");
    for id in ids.into_iter().filter(|id| *id != leader) {
        let node = service.at(id);
        assert_eq!(node.stock("key 2", 1), 2);
        let other = node.with("idempotency-key", "key 2").insist("/v1/commands", r#""Pair""#);
        other.refused(422, "idempotency-key-taken");
        assert_eq!(node.count("nail"), 3);
    }
}

#[test]
fn command_with_an_unknown_field_has_no_effect() {
    let service = Service::electing(1);
    let node = service.at(NodeId(1));
    node.stock("key", 1);
    let misspelt = r#"{"Stock": {"item": "nail", "count": 1, "ifCount": 0}}"#;
    node.post("/v1/commands", misspelt).refused(400, "bad-json");
    assert_eq!(node.count("nail"), 1);
}

#[test]
fn removed_node_says_that_it_was_removed() {
    let service = Service::electing(2);
    let id = service.follower();
    let change = raft_rsm::MembershipChange::Remove(id);
    let remove = || service.client.change_membership(&change, test_support::TIME_LIMIT);
    service.cluster.wait_until("the removal", || raft_rsm::block_on(remove()).is_ok());
    let answer = || service.at(id).post("/v1/commands", STOCK);
    service.cluster.wait_until("the message", || answer().text().contains("has removed this node"));
}

#[test]
fn node_without_leader_answers_only_stale_queries() {
    let mut service = Service::electing(3);
    let id = service.follower();
    let node = service.at(id);
    node.stock("key", 5);
    assert_eq!(node.count("nail"), 5);
    service.cluster.cut_off(id);
    service.cluster.wait_until("no leader", || service.cluster.node(id).status().leader.is_none());
    node.post("/v1/commands", STOCK).refused(503, "no-leader");
    node.get("/leaderz").refused(503, "no-leader");
    let stale = node.get("/v1/queries?consistency=stale&query=%7B%22Count%22:%22nail%22%7D");
    assert_eq!(stale.json(200), json!({ "Ok": 5 }));
    service.cluster.heal();
    assert_eq!(node.count("nail"), 5);
}

#[test]
fn bad_request_is_told_what_is_wrong() {
    let service =
        Service::start_with(1, Routes::new, |_| (), |server| server.command_bytes_max = 9);
    let node = service.first();
    let long = format!(r#"{{"Stock": {{"count": "{}"}}}}"#, "ä".repeat(20_000));
    for (body, text) in [
        (&br#"{"Stok": 1}"#[..], "expected one of `Stock`, `Clear`, `Pair` at line 1 column 7"),
        (b"{\"Stock\":\n{\"item\": \"a\"}}", "missing field `count` at line 2"),
        (b"\"Pair\" x", "trailing characters"),
        (b"", "the request has no JSON"),
        (b"\xff\xfe1\0", "UTF-16"),
        (long.as_bytes(), "ä\", expected u64 at line 1"),
    ] {
        let message = node.post("/v1/commands", body).refused(400, "bad-json");
        assert!(message.contains(text) && message.len() < 2000, "{message}");
    }
    node.post("/v1/commands", " ".repeat(70_000)).refused(413, "body-too-large");
    let none = node.post("/v1/commands", STOCK.replace('1', "0"));
    assert_eq!(none.refused(400, "not-admitted"), "the count is 0");
    node.with("idempotency-key", "")
        .post("/v1/commands", STOCK)
        .refused(400, "bad-idempotency-key");
    node.get("/v1/commands").refused(405, "no-method");
    node.post("/v1/queries?consistency=eventual", "").refused(400, "bad-query");
    node.post("/v1/queries?query=1", "").refused(400, "bad-query");
    assert_eq!(node.post("/v1/commands", format!("\u{feff}{STOCK}")).json(200), json!({ "Ok": 1 }));
}

#[test]
fn form_is_accepted_from_programs_but_not_from_pages() {
    let service = Service::start(1);
    let form = service.first().with("content-type", "application/x-www-form-urlencoded");
    let own = format!("http://{}", form.address);
    let foreign = "http://other.example";
    form.with("origin", foreign).post("/v1/commands", STOCK).refused(403, "unknown-origin");
    form.with("origin", &own).post("/v1/commands", STOCK).refused(415, "bad-content-type");
    assert_eq!(form.post("/v1/commands", STOCK).json(200), json!({ "Ok": 1 }));
}

#[test]
fn result_without_json_form_says_whether_it_took_effect() {
    let service = Service::start(1);
    let node = service.first();
    let message = node.post("/v1/queries", r#""Pairs""#).refused(500, "not-json");
    assert!(message.contains("key must be a string"), "{message}");
    let error = &node.post("/v1/commands", r#""Pair""#).json(500)["error"];
    assert_eq!((&error["code"], &error["may_take_effect"]), (&json!("not-json"), &json!(true)));
    assert_eq!(node.count("pair"), 1);
}

#[test]
fn nodes_report_leader_members_and_version() {
    let service = Service::start_with(2, || Routes::new().version("shop", "1.2"), |_| (), |_| ());
    service.cluster.wait_until("only the leader passes the probe", || {
        let leader = service.cluster.wait_for_leader();
        let [own, other] = [leader, NodeId(3 - leader.0)].map(|id| service.at(id).get("/leaderz"));
        let members = service.at(leader).get("/v1/members").json(200);
        assert_eq!(
            members["members"][1],
            json!({ "id": 2, "address": "", "voter": true, "witness": false })
        );
        (own.status, other.status) == (200, 503) && members["leader"] == leader.0
    });
    let version = service.first().get("/v1/version").json(200);
    assert_eq!((&version["program"], &version["version"]), (&json!("shop"), &json!("1.2")));
    assert_eq!(version["machine"]["known"], 1);
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn examples_of_manual_work_with_curl() {
    if Command::new("curl").arg("--version").output().is_err() {
        return test_support::skip("curl is not on the PATH");
    }
    let service = Service::start(1);
    let blocks = include_str!("../../../../docs/http.md").split("```console").skip(1);
    let examples =
        blocks.flat_map(|block| block.split("```").next().unwrap().split("\n$ ").skip(1));
    let mut count = 0;
    for (line, documented) in examples.map(|example| example.split_once('\n').unwrap()) {
        // A stream does not end by itself. `sed` quits after the first event, and curl when it
        // writes the next one.
        let stock = format!("curl -s $NODE/v1/commands -d '{STOCK}' >/dev/null");
        let script = match line.contains("subscriptions") {
            true => format!("{line} | {{ sed /^id/q; exec <&-; {stock}; }}"),
            false => line.to_owned(),
        };
        let node = format!("http://{}", service.first().address);
        let output = Command::new("sh").args(["-c", &script]).env("NODE", node).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert!(printed.starts_with(documented.split("...").next().unwrap()), "{line}\n{printed}");
        count += 1;
    }
    assert!(count >= 4);
}
