//! Tests that the node refuses invalid requests, and answers them with the usual JSON error.

use serde_json::json;
use test_support::free_members;
use test_support::http::{ask, connect, get, put, read, send};

use super::lone_node;
use crate::process::run;

#[test]
fn invalid_requests_get_common_error_response() {
    let (_cluster, node) = &lone_node(&[]);
    for (method, path, status, code) in [
        ("GET", "/index.html", 404, "no-route"),
        ("GET", "/v1", 404, "no-route"),
        ("GET", "/v1/kv/a/b", 400, "bad-key"),
        ("PUT", "/v1/kv/a/b", 400, "bad-key"),
        ("GET", "/v1/kv/%ff", 400, "bad-key"),
        ("DELETE", "/v1/kv/%C3", 400, "bad-key"),
        ("GET", "/v1/kv/%zz", 400, "bad-key"),
        ("POST", "/v1/kv/k", 405, "no-method"),
        ("DELETE", "/v1/kv", 405, "no-method"),
        ("PATCH", "/v1/transactions", 405, "no-method"),
        ("NONSENSE", "/metrics", 405, "no-method"),
        ("GET", "/v1/kv/k?consistency=eventual", 400, "bad-query"),
        ("GET", "/v1/kv/k?consistency=stale&consistency=stale", 400, "bad-query"),
        ("GET", "/v1/kv/k?version=1", 400, "bad-query"),
        ("PUT", "/v1/kv/k?ttl=1", 400, "bad-query"),
        ("PUT", "/v1/kv/k?lease=x", 400, "bad-query"),
        ("DELETE", "/v1/kv/k?x", 400, "bad-query"),
        ("GET", "/v1/kv?limit=0", 400, "bad-query"),
        ("GET", "/v1/kv?limit=1001", 400, "bad-query"),
        ("GET", "/v1/kv?limit=-1", 400, "bad-query"),
        ("GET", "/v1/kv?prefx=a", 400, "bad-query"),
        ("GET", "/v1/watch?from=yesterday", 400, "bad-query"),
        ("GET", "/v1/watch?from=1.2.3", 400, "bad-query"),
        ("GET", "/v1/watch?from=%2B1", 400, "bad-query"),
    ] {
        let error = ask(node, method, path, &[], b"").fails(status, code);
        assert_eq!(error["may_take_effect"], json!(false), "{method} {path}");
    }
    assert_eq!(ask(node, "POST", "/v1/kv/k", &[], b"").header("allow"), "GET,HEAD,PUT,DELETE");
    assert_eq!(get(node, "/v1/kv").is(200).json()["entries"], json!([]));
}

#[test]
fn ambiguous_or_partial_request_changes_nothing() {
    let (_cluster, node) = &lone_node(&[]);
    put(node, "/v1/kv/k", b"0123456789").is(201);
    for headers in [
        "",
        "host: a\r\nhost: b\r\n",
        "host: a b\r\n",
        "host: x\r\ncontent-range: bytes 0-1/10\r\n",
    ] {
        let request = format!("PUT /v1/kv/k HTTP/1.1\r\n{headers}content-length: 2\r\n\r\nab");
        send(node, request.as_bytes()).fails(400, "bad-header");
    }
    assert_eq!(get(node, "/v1/kv/k").text(), "0123456789");
}

/// The request has both `Content-Length` and `Transfer-Encoding`. A proxy and the node may then
/// disagree about where its body ends. So the node must not treat the following bytes as another
/// request.
#[test]
fn connection_ends_after_request_with_two_lengths() {
    let (_cluster, node) = &lone_node(&[]);
    let request = "PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 6\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n";
    let next = "PUT /v1/kv/smuggled HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nv";
    let response = send(node, format!("{request}{next}").as_bytes());
    assert_eq!(response.header("connection"), "close", "{response:?}");
    get(node, "/v1/kv/smuggled").fails(404, "no-key");
}

#[test]
fn options_lists_the_methods_of_a_route() {
    let (_cluster, node) = &lone_node(&[]);
    let options = |path| ask(node, "OPTIONS", path, &[], b"").is(204).header("allow").to_owned();
    assert_eq!(options("/v1/kv/k"), "GET,HEAD,PUT,DELETE");
    assert_eq!(options("/v1/transactions"), "POST");
}

#[test]
fn node_refuses_invalid_http_options() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let members = free_members(1);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let base = ["node", "--id", "1", "--cluster", &members, "--data", data.to_str().unwrap()];
    for options in [
        &["--http", "nowhere"][..],
        &["--http", &taken],
        &["--http", "127.0.0.1:0", "--http-connections-max", "0"],
        &["--http", "127.0.0.1:0", "--http-advertise", "0.0.0.0:80"],
        &["--http", "127.0.0.1:0", "--http-origin", "https://app.example/"],
    ] {
        let value = options.last().unwrap();
        run(&[&base[..], &["--init"], options].concat()).fails(2, &[value]);
    }
    for option in [["--http-advertise", "h:1"], ["--http-connections-max", "9"]] {
        assert_eq!(run(&[&base[..], &["--init"], &option].concat()).code, Some(2), "{option:?}");
    }
    assert!(!data.exists());
}

#[test]
fn invalid_condition_is_refused_without_a_write() {
    let (_cluster, node) = &lone_node(&[]);
    for method in ["PUT", "DELETE"] {
        for (name, value) in [
            ("if-match", "3"),
            ("if-match", "\"three\""),
            ("if-match", "\"0\""),
            ("if-match", "\"1\", \"2\""),
            ("if-match", "W/\"1\""),
            ("if-match", "*"),
            ("if-match", "\"18446744073709551616\""),
            ("if-none-match", "\"1\""),
        ] {
            ask(node, method, "/v1/kv/k", &[(name, value)], b"v").fails(400, "bad-condition");
        }
        let both = [("if-match", "\"1\""), ("if-none-match", "*")];
        ask(node, method, "/v1/kv/k", &both, b"v").fails(400, "bad-condition");
        let twice = [("if-match", "\"1\""), ("if-match", "\"2\"")];
        ask(node, method, "/v1/kv/k", &twice, b"v").fails(400, "bad-header");
    }
    ask(node, "DELETE", "/v1/kv/k", &[("if-none-match", "*")], b"").fails(400, "bad-condition");
    get(node, "/v1/kv/k").fails(404, "no-key");
}

#[test]
fn requests_above_limits_are_refused() {
    let (_cluster, node) = &lone_node(&["--value-bytes-max", "1000", "--key-bytes-max", "10"]);
    put(node, "/v1/kv/k", &[b'x'; 1000]).is(201);
    put(node, "/v1/kv/k", &[b'x'; 1001]).fails(413, "body-too-large");
    put(node, "/v1/kv/k", &vec![b'x'; 20_000_000]).fails(413, "body-too-large");
    put(node, "/v1/kv/elevenbytes", b"v").fails(413, "key-too-large");
    // With chunked encoding, the length is known only when the body has arrived.
    let chunk = format!("3e8\r\n{}\r\n", "x".repeat(1000));
    let head = "PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n";
    send(node, format!("{head}{chunk}0\r\n\r\n").as_bytes()).is(200);
    send(node, format!("{head}{chunk}{chunk}0\r\n\r\n").as_bytes()).fails(413, "body-too-large");
    // A client that sends `Expect` gets the response before it sends the body.
    let head = "PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 99999999999\r\nexpect: 100-continue\r\n\r\n";
    send(node, head.as_bytes()).fails(413, "body-too-large");
    assert_eq!(get(node, "/v1/kv/k").is(200).header("etag"), "\"2\"");

    let values = "x".repeat(600);
    let puts: Vec<_> =
        ["a", "b"].map(|key| json!({ "put": { "key": key, "value": values } })).into();
    let transaction = json!({ "writes": puts }).to_string();
    ask(node, "POST", "/v1/transactions", &[], transaction.as_bytes())
        .fails(413, "value-too-large");
    ask(node, "POST", "/v1/transactions", &[], &[b' '; 100_000]).fails(413, "body-too-large");
}

#[test]
fn too_large_head_is_refused() {
    let (_cluster, node) = &lone_node(&[]);
    let long = "x".repeat(40_000);
    ask(node, "GET", "/v1/kv/k", &[("x", &long)], b"").fails(431, "head-too-large");
    get(node, &format!("/v1/kv/{long}")).fails(431, "head-too-large");
    // With `Host` and `Connection`, these are the most headers that the parser accepts.
    let many = [("x", "y"); 123];
    ask(node, "GET", "/v1/kv/k", &many, b"").fails(431, "head-too-large");
    // The HTTP parser itself refuses a much larger head, so the test checks only the status.
    for (name, count, len) in [("x", 1, 1_000_000), ("x", 10_000, 1)] {
        let value = "y".repeat(len);
        ask(node, "GET", "/v1/kv/k", &vec![(name, &*value); count], b"").is(431);
    }
    get(node, "/healthz").is(200);
}

#[test]
fn node_survives_malformed_http() {
    let (mut cluster, node) = lone_node(&[]);
    for bytes in
        [&b"GET\r\n\r\n"[..], b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc", b"GET / HTTP/9.9\r\n\r\n"]
    {
        assert!(send(&node, bytes).status >= 400);
    }
    // An incomplete body must not be stored.
    let mut stream = connect(&node);
    let head = b"PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 10\r\n\r\nhalf";
    std::io::Write::write_all(&mut stream, head).unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let mut rest = Vec::new();
    let _ = std::io::Read::read_to_end(&mut stream, &mut rest);
    // An invalid request must not affect the next request on the same connection.
    let requests =
        "PUT /v1/kv/a/b HTTP/1.1\r\nhost: x\r\n\r\nGET /healthz HTTP/1.1\r\nhost: x\r\n\r\n";
    let mut stream = connect(&node);
    std::io::Write::write_all(&mut stream, requests.as_bytes()).unwrap();
    let mut stream = std::io::BufReader::new(stream);
    read(&mut stream).fails(400, "bad-key");
    read(&mut stream).is(200);
    get(&node, "/v1/kv/k").fails(404, "no-key");
    assert!(cluster.node(1).runs());
}
