//! Tests of writes that are sent twice with an `Idempotency-Key`.

use test_support::http::{ask, get, put};
use test_support::{assert_contains, wait_until};

use super::{cluster, leader, lone_node};

const NAME: &str = "idempotency-key";

#[test]
fn repeated_write_with_idempotency_key_is_made_once() {
    let (_cluster, node) = &lone_node(&[]);
    let write = |method, value: &[u8], name| ask(node, method, "/v1/kv/k", &[(NAME, name)], value);
    for _ in 0..2 {
        // The repeated request gets the first response, which says that it created the key.
        assert_eq!(write("PUT", b"one", "first").is(201).header("etag"), "\"1\"");
    }
    assert_eq!(get(node, "/v1/kv/k").header("etag"), "\"1\"");
    assert_eq!(write("PUT", b"two", "second").is(200).header("etag"), "\"2\"");
    // The repeated request gets its first response even after a later write, and does not write
    // again.
    write("PUT", b"one", "first").is(201);
    assert_eq!(get(node, "/v1/kv/k").text(), "two");
    write("DELETE", b"", "third").is(204);
    write("DELETE", b"", "third").is(204);
    write("DELETE", b"", "fourth").fails(404, "no-key");
}

#[test]
fn repeated_write_never_gets_etag_of_another_client() {
    let cluster = cluster(1, &[]);
    let node = leader(&cluster);
    let take = |name| {
        let response = ask(node, "PUT", "/v1/kv/lock", &[(NAME, name)], b"taken");
        response.is(201).header("etag").to_owned()
    };
    let release = |tag: &str| ask(node, "DELETE", "/v1/kv/lock", &[("if-match", tag)], b"");
    release(&take("first")).is(204);
    let second = take("second");
    release(&take("first")).fails(412, "version-mismatch");
    release(&second).is(204);
}

#[test]
fn write_is_repeated_after_upgrade_of_store() {
    let old = ["--version-max", "1"];
    let mut cluster = cluster(1, &old);
    let write = |node: &str, tag: &str| {
        let headers = [(NAME, tag), ("if-match", tag)];
        ask(node, "PUT", "/v1/kv/k", &headers, tag.as_bytes())
    };
    let create = |node: &str| ask(node, "PUT", "/v1/kv/k", &[(NAME, "create")], b"v");
    create(leader(&cluster)).is(201);
    assert_eq!(write(leader(&cluster), "\"1\"").is(200).header("etag"), "\"2\"");
    cluster.options.retain(|option| !old.contains(&option.as_str()));
    cluster.restart(1);
    wait_until("version 3 is in force", || cluster.status()[0]["version"] == 3);
    create(leader(&cluster)).is(201);
    assert_eq!(write(leader(&cluster), "\"1\"").is(200).header("etag"), "\"2\"");
    assert_eq!(write(leader(&cluster), "\"2\"").is(200).header("etag"), "\"3\"");
}

#[test]
fn idempotency_key_is_refused_for_another_request() {
    let (_cluster, node) = &lone_node(&[]);
    let write = |path, value: &[u8], name| ask(node, "PUT", path, &[(NAME, name)], value);
    write("/v1/kv/k", b"one", "name").is(201);
    for (path, value) in [("/v1/kv/k", &b"other"[..]), ("/v1/kv/other", b"one")] {
        let error = write(path, value, "name").fails(422, "idempotency-key-taken");
        assert_eq!(error["may_take_effect"], false);
    }
    let [longest, longer] = [255, 256].map(|bytes| "x".repeat(bytes));
    let write = |path, value: &[u8], name| ask(node, "PUT", path, &[(NAME, name)], value);
    write("/v1/kv/k", b"one", &longest).is(200);
    write("/v1/kv/k", b"one", &longer).fails(400, "bad-idempotency-key");
    write("/v1/kv/k", b"one", "").fails(400, "bad-idempotency-key");
    let twice = [(NAME, "a"), (NAME, "b")];
    ask(node, "PUT", "/v1/kv/k", &twice, b"one").fails(400, "bad-header");
}

#[test]
fn full_table_of_idempotency_keys_names_time_and_option() {
    let limits = ["--idempotency-keys-max", "2", "--idempotency-key-age", "3600"];
    let (cluster, node) = &lone_node(&limits);
    let write = |name| ask(node, "PUT", "/v1/kv/k", &[(NAME, name)], b"v");
    write("first").is(201);
    write("second").is(200);
    let refused = write("third");
    let retry_after: u64 = refused.header("retry-after").parse().unwrap();
    assert!((2..=3600).contains(&retry_after), "{refused:?}");
    let error = refused.fails(503, "idempotency-full");
    assert_eq!(error["may_take_effect"], false);
    assert_eq!(get(node, "/v1/kv/k").header("etag"), "\"2\"");
    let message = error["message"].as_str().unwrap();
    assert_contains(&message, &[&format!("{retry_after} s"), "--idempotency-keys-max"]);
    // Duplicates of earlier writes still succeed, and so do writes without an `Idempotency-Key`.
    write("first").is(201);
    put(node, "/v1/kv/k", b"v").is(200);
    let metrics = get(node, "/metrics").is(200);
    for line in ["raft_names 2", "raft_names_max 2", "kv_http_idempotency_keys_refused_total 1"] {
        assert!(metrics.text().lines().any(|other| other == line), "{line}: {}", metrics.text());
    }
    assert_eq!(cluster.status()[0]["names"]["count_max"], 2);
}

#[test]
fn idempotency_key_is_forgotten_after_its_age() {
    let limits = ["--idempotency-keys-max", "1", "--idempotency-key-age", "0.1"];
    let (_cluster, node) = &lone_node(&limits);
    for name in ["first", "second", "first"] {
        wait_until("there is room", || {
            let response =
                ask(node, "POST", "/v1/leases", &[(NAME, name)], br#"{"ttl_seconds":9}"#);
            response.status == 201
        });
    }
}

#[test]
fn idempotency_key_survives_loss_of_leader() {
    let mut cluster = cluster(3, &[]);
    let write = |node: &str| ask(node, "PUT", "/v1/kv/k", &[(NAME, "name")], b"v").is(201);
    write(leader(&cluster));
    let first = cluster.leader();
    cluster.kill(first);
    assert_eq!(write(leader(&cluster)).header("etag"), "\"1\"");
}
