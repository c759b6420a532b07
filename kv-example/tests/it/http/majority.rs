//! Tests of followers, and of nodes without a leader.

use serde_json::json;
use test_support::http::{ask, get, put};
use test_support::{eventually, wait_until};

use super::{cluster, leader};

#[test]
fn follower_answers_reads_and_forwards_all_writes() {
    let cluster = cluster(3, &[]);
    leader(&cluster);
    let node = cluster.http(cluster.leader() % 3 + 1);
    let send = |method, path: &str, body: &str| ask(node, method, path, &[], body.as_bytes());
    let lease = &send("POST", "/v1/leases", r#"{"ttl_seconds": 600}"#).is(201).json()["id"];
    send("POST", &format!("/v1/leases/{lease}/keep-alive"), "").is(200);
    put(node, "/v1/kv/k", b"v").is(201);
    for consistency in ["", "?consistency=linearizable"] {
        assert_eq!(get(node, &format!("/v1/kv/k{consistency}")).is(200).text(), "v");
    }
    send("POST", "/v1/transactions", r#"{"writes": [{"put": {"key": "k", "value": "w"}}]}"#)
        .is(200);
    assert_eq!(get(leader(&cluster), "/v1/kv/k").is(200).text(), "w");
    send("DELETE", "/v1/kv/k", "").is(204);
    send("DELETE", &format!("/v1/leases/{lease}"), "").is(204);
    get(leader(&cluster), "/v1/kv/k").fails(404, "no-key");
}

#[test]
fn write_at_follower_returns_etag_that_matches() {
    let cluster = cluster(2, &[]);
    wait_until("version 3 is in force", || {
        cluster.status().iter().all(|status| status["version"] == 3)
    });
    let node = cluster.http(3 - cluster.leader());
    // From the second round on, the new key has another version than 1.
    for _ in 0..10 {
        let created = put(node, "/v1/kv/k", b"v").is(201);
        ask(node, "DELETE", "/v1/kv/k", &[("if-match", created.header("etag"))], b"").is(204);
    }
}

#[test]
fn node_without_majority_is_healthy_but_not_ready() {
    let mut cluster = cluster(3, &[]);
    put(leader(&cluster), "/v1/kv/k", b"v").is(201);
    let survivor = cluster.leader();
    for id in (1..=3).filter(|id| *id != survivor) {
        cluster.kill(id);
    }
    let node = cluster.http(survivor);
    // The node may still believe that it is the leader. The outcome of the write is then unknown.
    let refused = eventually("the node knows no leader", || {
        let answer = put(node, "/v1/kv/k", b"w");
        match answer.status {
            504 => assert_eq!(answer.fails(504, "maybe")["may_take_effect"], true),
            _ => return Some(answer),
        }
        None
    });
    let error = refused.fails(503, "no-leader");
    assert_eq!((&error["may_take_effect"], &error["leader"]), (&json!(false), &json!(null)));
    get(node, "/readyz").fails(503, "no-leader");
    get(node, "/healthz").is(200);
    assert_eq!(get(node, "/v1/status").is(200).json()["leader"], json!(null));
    assert_eq!(get(node, "/v1/kv/k?consistency=stale").is(200).text(), "v");
    let read = get(node, "/v1/kv/k");
    assert!([503, 504].contains(&read.status), "{read:?}");
}
