//! Tests of a node behind nginx, under the prefix `/kv`.

mod round_robin;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::json;
use test_support::Browser;
use test_support::http::{ask, connect, get, put, read_head};
use test_support::proxy::{Configuration, Proxy};

use super::{cluster, leader, lone_node};

fn nginx_of_manual(node: &str) -> Option<Proxy> {
    Configuration::with_prefixes("127.0.0.1:8101", node).start()
}

fn open_stream(proxy: &str, path: &str) -> BufReader<TcpStream> {
    let mut stream = connect(proxy);
    let head = format!("GET {path} HTTP/1.1\r\nhost: {proxy}\r\naccept: text/event-stream");
    write!(stream, "{head}\r\n\r\n").unwrap();
    let mut stream = BufReader::new(stream);
    read_head(&mut stream).is(200);
    stream
}

#[track_caller]
fn read_until(stream: &mut BufReader<TcpStream>, text: &str) {
    assert!(stream.lines().any(|line| line.unwrap().contains(text)), "no {text} in the stream");
}

#[test]
fn streams_and_location_work_behind_nginx() {
    let (_cluster, node) = &lone_node(&[]);
    let by_default = Configuration::with_defaults("/kv/", &format!("http://{node}/")).start();
    for nginx in by_default.into_iter().chain(nginx_of_manual(node)) {
        let proxy = &nginx.address;
        let mut watch = open_stream(proxy, "/kv/v1/watch");
        put(proxy, "/kv/v1/kv/k", b"v");
        read_until(&mut watch, "event: put");
        read_until(&mut open_stream(proxy, "/kv/v1/status"), "\"members\"");

        let granted = ask(proxy, "POST", "/kv/v1/leases", &[], br#"{"ttl_seconds": 3600}"#).is(201);
        // A relative reference replaces the last segment of the request's path.
        let lease = get(proxy, &format!("/kv/v1/{}", granted.header("location"))).is(200);
        assert_eq!(lease.json()["id"], granted.json()["id"]);

        assert_eq!(get(proxy, "/kv").is(301).header("location"), format!("http://{proxy}/kv/"));
    }
}

#[test]
fn nginx_of_manual_passes_all_keys_and_largest_requests() {
    let (_cluster, node) = &lone_node(&[]);
    let Some(nginx) = nginx_of_manual(node) else { return };
    let proxy = &nginx.address;
    for key in ["a%2Fb", "a%2F%2Fb", "a%2F..%2Fb", "100%25", "a%20b%3F%23", &"%C3%A4".repeat(2048)]
    {
        put(proxy, &format!("/kv/v1/kv/{key}"), key.as_bytes()).is(201);
        assert_eq!(get(node, &format!("/v1/kv/{key}")).is(200).text(), key);
    }
    let page = get(proxy, "/kv/v1/kv?prefix=a%2F%2F").is(200).json();
    assert_eq!(page["entries"][0]["key"], "a//b");
    get(proxy, "/kv/v1/kv/..%2F..%2F..%2Fjobs%2F").is(400);

    let value = "AAAA".repeat(1024 * 1024 / 3);
    let body = json!({ "writes": [{ "put": { "key": "large", "value_base64": value } }] });
    ask(proxy, "POST", "/kv/v1/transactions", &[], body.to_string().as_bytes()).is(200);

    let mut stream = connect(proxy);
    stream.write_all(b"GET /kv/v1/kv HTTP/1.1\r\nhost: other.example\r\n\r\n").unwrap();
    read_head(&mut BufReader::new(stream)).is(421);
}

#[test]
fn follower_names_leader_with_its_prefix() {
    let cluster = cluster(2, &["--http-advertise", "proxy.example:80/node{id}"]);
    leader(&cluster);
    let id = cluster.leader();
    let error = get(cluster.http(3 - id), "/leaderz").fails(503, "not-leader");
    assert_eq!((&error["may_take_effect"], &error["leader"]["id"]), (&json!(false), &json!(id)));
    let address = error["leader"]["address"].as_str().unwrap();
    assert!(cluster.members.contains(&format!("{id}={address}")), "{error}");
    assert_eq!(error["leader"]["http"], format!("proxy.example:80/node{id}"));
}

#[test]
fn page_behind_nginx_is_live_until_its_node_dies() {
    let mut cluster = cluster(1, &[]);
    let Some(nginx) = nginx_of_manual(leader(&cluster)) else { return };
    let Some(browser) = Browser::start() else { return };
    browser.open(&format!("http://{}/kv", nginx.address));
    browser.shows("#connection", "Live");
    browser.wait_for("document.title === 'Node 1, leader · Raft cluster'");
    cluster.kill(1);
    browser.shows("#connection", "No connection (status 502). The figures are from");
    assert_eq!(browser.evaluate("document.title"), "Node 1, no connection · Raft cluster");
}
