//! Tests the quota on real nodes.

use test_support::http::{ask, get, put};

use super::{cluster, leader};

#[test]
fn full_store_takes_writes_again_at_once_after_a_deletion() {
    let cluster = cluster(3, &["--quota-bytes", "1KiB"]);
    let leader = leader(&cluster);
    for id in 1..=3 {
        let node = cluster.http(id);
        put(node, "/v1/kv/large", &[7; 1024]).is(201);
        let error = put(node, "/v1/kv/more", b"v").fails(400, "not-admitted");
        assert!(error.to_string().contains("--quota-bytes"), "{error}");
        cluster.run(&["put", "more", "v"]).fails(1, &["the store is full"]);
        let metrics = get(leader, "/metrics").is(200);
        for line in ["kv_used_bytes 1229", "kv_quota_bytes 1024"] {
            assert!(metrics.text().lines().any(|other| other == line), "{line}");
        }
        ask(node, "DELETE", "/v1/kv/large", &[], b"").is(204);
        put(node, "/v1/kv/large", b"v").is(201);
        ask(node, "DELETE", "/v1/kv/large", &[], b"").is(204);
    }
}
