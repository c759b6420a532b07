//! Tests of requests from web pages.

use test_support::Browser;
use test_support::http::{Response, ask, get, send};

use super::{cluster, leader, lone_node};

const APP: &str = "https://app.example";

/// Sends a request as a browser does for a page of this origin.
fn from_page(node: &str, origin: &str, method: &str, path: &str, body: &[u8]) -> Response {
    let headers = [("origin", origin), ("content-type", "text/plain")];
    ask(node, method, path, &headers, body)
}

#[test]
fn pages_of_unknown_origins_are_refused() {
    let (_cluster, node) = &lone_node(&["--http-origin", APP]);
    let transaction = br#"{"writes": [{"put": {"key": "k", "value": "v"}}]}"#;
    for origin in ["http://evil.example", "null", "https://app.example:444"] {
        for (method, path) in [
            ("POST", "/v1/transactions"),
            ("PUT", "/v1/kv/k"),
            ("GET", "/v1/kv"),
            ("GET", "/v1/watch"),
        ] {
            let refused = from_page(node, origin, method, path, transaction);
            assert_eq!(refused.header("access-control-allow-origin"), "", "{refused:?}");
            refused.fails(403, "unknown-origin");
        }
    }
    get(node, "/v1/kv/k").fails(404, "no-key");
}

#[test]
fn page_of_known_origin_can_read_and_write() {
    let (_cluster, node) =
        &lone_node(&["--http-origin", "http://other.example", "--http-origin", APP]);
    let asks = [
        ("origin", APP),
        ("access-control-request-method", "PUT"),
        ("access-control-request-headers", "if-match"),
    ];
    let allowed = ask(node, "OPTIONS", "/v1/kv/k", &asks, b"").is(200);
    assert!(allowed.header("access-control-allow-methods").contains("PUT"), "{allowed:?}");
    assert!(allowed.header("access-control-allow-headers").contains("if-match"), "{allowed:?}");
    for (method, status) in [("GET", 404), ("PUT", 201), ("GET", 200), ("DELETE", 204)] {
        let response = from_page(node, APP, method, "/v1/kv/k", b"v").is(status);
        assert_eq!(response.header("access-control-allow-origin"), APP, "{response:?}");
        assert!(response.header("access-control-expose-headers").contains("etag"), "{response:?}");
    }
}

#[test]
fn page_of_the_node_needs_no_option() {
    let (_cluster, node) = &lone_node(&[]);
    from_page(node, &format!("http://{node}"), "PUT", "/v1/kv/k", b"v").is(201);
}

#[test]
fn browser_must_use_a_name_of_the_node() {
    let read = |node: &str, host: &str, headers: &str| {
        send(node, format!("GET /v1/kv HTTP/1.1\r\nhost: {host}\r\n{headers}\r\n").as_bytes())
    };
    let mut cluster = cluster(1, &["--http-advertise", "kv.example:80"]);
    let node = leader(&cluster);
    for sign in
        ["accept-language: *\r\n", "user-agent: Mozilla/5.0\r\n", "sec-fetch-site: none\r\n"]
    {
        for host in ["evil.example:8101", "localhost.evil.example", "127.0.0.1.evil.example"] {
            read(node, host, sign).fails(403, "unknown-host");
        }
        for host in [node, "localhost:1", "[::1]", "KV.example"] {
            assert_eq!(
                read(node, host, sign).is(200).header("cross-origin-resource-policy"),
                "same-origin"
            );
        }
    }
    // curl and Node.js may use any name.
    read(node, "proxy.example", "").is(200);
    read(node, "proxy.example", "accept-language: *\r\nsec-fetch-mode: cors\r\n").is(200);

    cluster.restart_with(1, &["--http-host", "proxy.example"]);
    read(leader(&cluster), "proxy.example", "accept-language: en\r\n").is(200);
    read(leader(&cluster), "other.example", "").fails(403, "unknown-host");
}

#[test]
fn post_of_a_browser_needs_json_type() {
    let (_cluster, node) = &lone_node(&["--http-origin", APP]);
    let grant = |headers: &[_]| ask(node, "POST", "/v1/leases", headers, br#"{"ttl_seconds": 9}"#);
    for sign in [("origin", APP), ("sec-fetch-site", "cross-site")] {
        grant(&[sign]).fails(415, "bad-content-type");
        for form in ["text/plain; application/json", "application/x-www-form-urlencoded"] {
            grant(&[sign, ("content-type", form)]).fails(415, "bad-content-type");
        }
        grant(&[sign, ("content-type", "Application/JSON; charset=utf-8")]).is(201);
    }
    grant(&[("content-type", "application/x-www-form-urlencoded")]).is(201);
}

/// The browser resolves a foreign host name to the node, as in a DNS rebinding attack.
#[test]
fn page_under_a_foreign_name_cannot_use_the_node() {
    let Some(browser) =
        Browser::with(&["--host-resolver-rules=MAP evil.test 127.0.0.1", "--no-proxy-server"])
    else {
        return;
    };
    let (_cluster, node) = &lone_node(&[]);
    browser.open(&format!("http://{}/healthz", node.replace("127.0.0.1", "evil.test")));
    browser.shows("body", "healthy");
    browser.evaluate(&format!(
        r#"const headers = {{ "accept-language": "", "user-agent": "curl", "sec-fetch-mode": "cors" }};
           const body = '{{"writes": [{{"put": {{"key": "k", "value": "v"}}}}]}}';
           Promise.all([
             fetch("/v1/kv", {{ headers }}),
             fetch("/v1/kv/k", {{ headers, method: "PUT" }}),
             fetch("http://{node}/v1/transactions", {{ method: "POST", mode: "no-cors", body }}).catch(() => 0),
           ]).then(([read, write]) => window.result = `${{read.status}} ${{write.status}}`)"#
    ));
    browser.wait_for("result === '403 403'");
    get(node, "/v1/kv/k").fails(404, "no-key");
}

/// With an allowed origin, all requests pass through the router. Otherwise most take a shortcut.
#[test]
fn router_and_shortcuts_give_the_same_responses() {
    let requests: [(_, _, &[_], &[u8]); _] = [
        ("GET", "/v1/kv/a", &[], b""),
        ("PUT", "/v1/kv/a", &[("if-none-match", "*")], b"1"),
        ("PUT", "/v1/kv/a", &[("if-none-match", "*")], b"2"),
        ("PUT", "/v1/kv/a%2Fb/%C3%A4", &[("idempotency-key", "k")], b"3"),
        ("GET", "/v1/kv/a/b/%C3%A4", &[], b""),
        ("GET", "/v1/kv/a?consistency=stale", &[], b""),
        ("GET", "/v1/kv/a?consistency=other", &[], b""),
        ("GET", "/v1/kv/a?other=1", &[], b""),
        ("GET", "/v1/kv/%FF", &[], b""),
        ("GET", "/v1/kv//", &[], b""),
        ("PUT", "/v1/kv/a", &[("if-match", "text")], b"4"),
        ("PUT", "/v1/kv/a", &[("origin", "http://other.example")], b"5"),
    ];
    let responses = |options| {
        let (_cluster, node) = &lone_node(options);
        // Revisions and addresses differ between two clusters.
        let without_digits = |text: &str| text.replace(|it: char| it.is_ascii_digit(), "");
        requests.map(|(method, path, headers, body)| {
            let Response { status, mut headers, body, .. } = ask(node, method, path, headers, body);
            headers.retain(|name, _| name != "date" && name != "vary");
            headers.retain(|name, _| !name.starts_with("access-control-"));
            let text = format!("{headers:?} {}", String::from_utf8_lossy(&body));
            (status, without_digits(&text))
        })
    };
    assert_eq!(responses(&[]), responses(&["--http-origin", APP]));
}
