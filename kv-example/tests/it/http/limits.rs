//! Tests of clients that could use up the connections or the memory of a node.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use test_support::http::{ask, connect, get, open_stream, put, read};
use test_support::{TIME_LIMIT, eventually, wait_until};

use super::{cluster, leader, lone_node};
use crate::process::Cluster;

/// The maximum memory of a node with ten thousand idle connections, in KiB.
const RESIDENT_KIB_MAX: u64 = 300 * 1024;

/// Reads until the node closes the connection.
fn until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    match stream.read_to_end(&mut all) {
        Ok(_) => {}
        Err(error) => assert_ne!(error.kind(), ErrorKind::WouldBlock, "the connection stays open"),
    }
    all
}

/// Returns whether the node neither answers nor closes the connection within a short time.
fn is_silent(stream: &TcpStream) -> bool {
    stream.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    // A read with a timeout is interrupted if the process is stopped and continued.
    let waits = [ErrorKind::WouldBlock, ErrorKind::Interrupted];
    stream.peek(&mut [0]).is_err_and(|error| waits.contains(&error.kind()))
}

/// Returns a field of the node's status in `/proc`. Without `/proc`, reports a skip and returns `None`.
fn memory_kib(cluster: &mut Cluster, field: &str) -> Option<u64> {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{}/status", cluster.node(1).id()))
    else {
        test_support::skip("the check of the memory needs /proc");
        return None;
    };
    let value = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    Some(value.trim().trim_end_matches(" kB").parse().unwrap())
}

#[test]
fn incomplete_requests_time_out_and_others_are_served() {
    let (_cluster, node) = &lone_node(&[]);
    let begun = Instant::now();
    let [mut silent, mut head, mut body, mut slow] = std::array::from_fn(|_| connect(node));
    slow.write_all(b"PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 10000\r\n\r\n").unwrap();
    head.write_all(b"GET /v1/kv/k HTTP/1.1\r\nhost: x\r\nx: ").unwrap();
    body.write_all(b"PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\nhalf").unwrap();
    put(node, "/v1/kv/other", b"v").is(201);
    // A client cannot keep its connection open by sending the head of a request byte by byte.
    while head.write_all(b"y").is_ok() && begun.elapsed() < TIME_LIMIT && is_silent(&head) {
        let _ = slow.write_all(b"z");
    }
    // A client cannot keep its connection open by sending the body byte by byte either.
    while slow.write_all(b"z").is_ok() && begun.elapsed() < TIME_LIMIT && is_silent(&slow) {}
    slow.set_read_timeout(Some(TIME_LIMIT)).unwrap();
    read(&mut std::io::BufReader::new(slow)).fails(408, "body-too-slow");
    until_closed(&mut silent);
    read(&mut std::io::BufReader::new(body)).fails(408, "body-too-slow");
    assert!(begun.elapsed() < TIME_LIMIT / 4, "{:?}", begun.elapsed());
    get(node, "/v1/kv/k").fails(404, "no-key");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs a long queue of connections")]
fn ten_thousand_idle_connections_take_little_memory() {
    // For each connection beyond its limit, the node searches all open ones. So only the long form
    // combines the most connections with the default limit.
    flood(cluster(1, &["--http-connections-max", "32"]), 10_000, 32);
    flood(cluster(1, &[]), test_support::short_or_long(1500, 10_000), 1024);
}

/// Opens `count` idle connections to a node that keeps at most `open_max` of them.
fn flood(mut cluster: Cluster, count: usize, open_max: u64) {
    let node = leader(&cluster).to_owned();
    let mut idle = Vec::new();
    for number in 0..count {
        match TcpStream::connect(&node) {
            Ok(mut stream) => {
                // Every second client sends the beginning of a request.
                if number % 2 == 0 {
                    let _ = stream.write_all(b"GET /v1/");
                }
                idle.push(stream);
            }
            Err(error) => panic!("after {number}: {error}"),
        }
        // Wait for an answer, which shows that the node has accepted all connections so far.
        // Otherwise the queue of the listening socket overflows, and TCP retries the connection
        // only after a second.
        if number % 500 == 0 {
            put(&node, "/v1/kv/k", b"v");
        }
    }
    put(&node, "/v1/kv/k", b"v").is(200);
    assert_eq!(get(&node, "/v1/kv/k").is(200).text(), "v");
    let metrics = get(&node, "/metrics").is(200);
    let mut open = metrics.text().lines().filter_map(|l| l.strip_prefix("kv_http_connections "));
    assert!(open.next().unwrap().parse::<u64>().unwrap() <= open_max);
    // The first connection had to make room for later ones, so the node has closed it.
    let mut first = idle.swap_remove(0);
    first.set_read_timeout(Some(TIME_LIMIT)).unwrap();
    until_closed(&mut first);

    if let Some(kib) = memory_kib(&mut cluster, "VmRSS:") {
        assert!(kib < RESIDENT_KIB_MAX, "{kib} KiB");
    }
    cluster.run(&["get", "k"]).ok();
}

/// The declared lengths add up to more than the memory budget for request bodies. The test passes
/// only if the node reserves no memory for a declared length.
#[test]
fn declared_body_lengths_reserve_no_memory() {
    let (_cluster, node) = &lone_node(&[]);
    let waiting: Vec<_> = (0..200)
        .map(|number| {
            let mut stream = connect(node);
            let length = match number % 2 {
                0 => "content-length: 1048576\r\n\r\nbegun",
                _ => "transfer-encoding: chunked\r\n\r\n5\r\nbegun\r\n",
            };
            write!(stream, "PUT /v1/kv/slow HTTP/1.1\r\nhost: x\r\n{length}").unwrap();
            stream
        })
        .collect();
    eventually("all requests have started", || {
        let metrics = get(node, "/metrics").is(200);
        let mut lines = metrics.text().lines();
        let under_way = lines.find_map(|l| l.strip_prefix("kv_http_requests_in_flight "))?;
        (under_way.parse::<usize>().unwrap() > waiting.len()).then_some(())
    });
    put(node, "/v1/kv/k", &vec![b'x'; 1024 * 1024]).is(201);
}

/// The clients open watches, but do not read the events. The values have the maximum size and
/// consist of zero bytes. As JSON text they would be six times as large, so the node sends them
/// only as base64.
#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn watchers_that_do_not_read_hold_little_memory() {
    let (mut cluster, node) = lone_node(&[]);
    for _ in 0..8 {
        put(&node, "/v1/kv/zeros", &vec![0; 1024 * 1024]);
    }
    // The memory budget for responses is enough for about a dozen of these watches, and the others
    // must wait. Concurrent watches would get the memory in any order, so open the first ten one
    // after the other.
    let _watching: Vec<_> = (0..200)
        .map(|number| {
            let mut stream = connect(&node);
            let request = b"GET /v1/watch?from=1 HTTP/1.1\r\nhost: x\r\n\r\n";
            stream.write_all(request).unwrap();
            if number < 10 {
                let mut first = [0; 12];
                stream.read_exact(&mut first).unwrap();
                assert_eq!(&first, b"HTTP/1.1 200");
            }
            stream
        })
        .collect();
    wait_until("all watches are open", || {
        get(&node, "/metrics").is(200).text().contains("\nkv_http_watches 200\n")
    });
    put(&node, "/v1/kv/k", &vec![b'x'; 1024 * 1024]).is(201);
    get(&node, "/metrics").is(200);
    if let Some(kib) = memory_kib(&mut cluster, "VmHWM:") {
        println!("{kib} KiB at most");
        assert!(kib < 2 * RESIDENT_KIB_MAX, "{kib} KiB");
    }
}

#[test]
fn largest_requests_within_default_limits_succeed() {
    let (_cluster, node) = &lone_node(&[]);
    let key = "k".repeat(4096);
    let value = vec![b'v'; 1024 * 1024];
    let name = "n".repeat(255);
    let headers = [("idempotency-key", name.as_str())];
    ask(node, "PUT", &format!("/v1/kv/{key}"), &headers, &value).is(201);
    let writes = (0..128).map(|number| {
        let value = if number == 0 { "v".repeat(1024 * 1024) } else { String::new() };
        json!({ "put": { "key": format!("{number:04096}"), "value": value } })
    });
    let transaction = json!({ "writes": Value::from_iter(writes) }).to_string();
    let headers = [("idempotency-key", &name[1..])];
    ask(node, "POST", "/v1/transactions", &headers, transaction.as_bytes()).is(200);
}

/// These are the highest limits that a node accepts. Even the largest request within them must fit
/// into the log.
#[test]
fn largest_requests_within_highest_limits_succeed() {
    let limits = ["--key-bytes-max", "50000", "--value-bytes-max", "8388608"];
    let (_cluster, node) = &lone_node(&limits);
    let writes = (0..128).map(|number| {
        let value = if number == 0 { "v".repeat(8 * 1024 * 1024) } else { String::new() };
        json!({ "put": { "key": format!("{number:050000}"), "value": value } })
    });
    let transaction = json!({ "writes": Value::from_iter(writes) }).to_string();
    ask(node, "POST", "/v1/transactions", &[], transaction.as_bytes()).is(200);
}

#[test]
fn connection_above_limit_gets_503() {
    let (_cluster, node) = &lone_node(&["--http-connections-max", "2"]);
    let watches = [(); 2].map(|()| open_stream(node, "/v1/watch?from=1"));
    let mut refused = connect(node);
    let answer = String::from_utf8(until_closed(&mut refused)).unwrap();
    assert!(answer.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{answer}");
    assert!(answer.contains("\r\nretry-after: 1\r\n"), "{answer}");
    let (_, json) = answer.split_once("\r\n\r\n").unwrap();
    let json: Value = serde_json::from_str(json).unwrap();
    assert_eq!(
        (&json["error"]["code"], &json["error"]["may_take_effect"]),
        (&"busy".into(), &false.into())
    );
    drop(watches);
    wait_until("there is room again", || {
        let mut stream = connect(node);
        let request = b"GET /healthz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
        let _ = stream.write_all(request);
        until_closed(&mut stream).starts_with(b"HTTP/1.1 200")
    });
}
