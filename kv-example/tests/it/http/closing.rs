//! Tests that clients get responses that the node sends before it has read their whole request.

use std::io::{BufReader, Write};

use test_support::http::{Response, connect, open_stream, read};

use super::lone_node;

/// Sends a whole request, and only then reads the response. Unlike `http::send`, this function
/// fails on a write error, because many real clients discard the response after such an error.
fn send_all(node: &str, path: &str, body_bytes: usize) -> Response {
    let mut stream = connect(node);
    let head = format!("PUT {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {body_bytes}\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    for _ in 0..body_bytes / 1000 {
        stream.write_all(&[b'x'; 1000]).unwrap();
    }
    read(&mut BufReader::new(stream))
}

#[test]
fn client_that_sends_all_first_gets_early_response() {
    let (_cluster, node) = &lone_node(&["--value-bytes-max", "1000"]);
    for (path, body_bytes, status, code) in [
        ("/v1/kv/k", 30_000_000, 413, "body-too-large"),
        ("/v1/kv/a/b", 3_000_000, 400, "bad-key"),
        ("/v1/nowhere", 3_000_000, 404, "no-route"),
        ("/v1/status", 3_000_000, 405, "no-method"),
    ] {
        let response = send_all(node, path, body_bytes);
        assert_eq!(response.header("connection"), "close", "{response:?}");
        response.fails(status, code);
    }
}

#[test]
fn clients_of_refused_connections_get_503() {
    let (_cluster, node) = &lone_node(&["--http-connections-max", "1"]);
    let _watch = open_stream(node, "/v1/watch?from=1");
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| (0..25).for_each(|_| drop(send_all(node, "/v1/kv/k", 1000).is(503))));
        }
    });
}
