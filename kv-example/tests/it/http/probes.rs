//! Tests of the status, the probes and the metrics.

use std::collections::BTreeSet;
use std::time::Instant;

use test_support::http::{ask, get, put};
use test_support::{eventually, wait_until};

use super::{cluster, leader, lone_node};

#[test]
fn http_status_equals_command_line_status() {
    let (cluster, node) = &lone_node(&[]);
    put(node, "/v1/kv/k", b"v").is(201);
    // The node may answer a write before it updates its status.
    let said = eventually("both statuses are equal", || {
        let over_http = get(node, "/v1/status").is(200).json();
        (over_http == cluster.status()[0]).then_some(over_http)
    });
    assert_eq!(said["role"], "leader");
    get(node, "/healthz").is(200);
    assert_eq!(get(node, "/readyz").is(200).json()["leader"], 1);
}

#[test]
fn probe_gives_each_method_of_a_checker_the_same_verdict() {
    for options in [&[][..], &["--http-origin", "https://app.example"]] {
        let cluster = cluster(3, options);
        let leader = leader(&cluster);
        for node in [1, 2, 3].map(|id| cluster.http(id)) {
            for method in ["GET", "HEAD", "OPTIONS"] {
                ask(node, method, "/leaderz", &[], b"").is(if node == leader { 200 } else { 503 });
            }
        }
    }
}

#[test]
fn removed_node_shows_its_removal() {
    let cluster = cluster(3, &[]);
    leader(&cluster);
    cluster.remove(3);
    wait_until("node 3 knows that it was removed", || cluster.status()[2]["removed"] == true);
    get(cluster.http(3), "/readyz").fails(503, "removed");
    // Over the network, the removal shows only while the node hears no leader. A last heartbeat may still arrive.
    wait_until("only the row of node 3 shows the removal", || {
        let table = cluster.run(&["status"]).ok();
        table.text().lines().map(|row| row.contains("removed")).eq([false, false, false, true])
    });
}

#[test]
fn metrics_have_prometheus_text_format() {
    let (_cluster, node) = &lone_node(&[]);
    let begun = Instant::now();
    put(node, "/v1/kv/k", b"v").is(201);
    for path in ["/v1/kv/k", "/v1/kv/other", "/nowhere/\"x", "/elsewhere"] {
        get(node, path);
    }
    let metrics = get(node, "/metrics").is(200);
    assert_eq!(metrics.header("content-type"), "text/plain; version=0.0.4; charset=utf-8");
    let mut families = Vec::new();
    for line in metrics.text().lines() {
        if let Some(name) = line.strip_prefix("# TYPE ") {
            families.push(name.split(' ').next().unwrap());
        } else if !line.starts_with("# HELP ") {
            let (series, value) = line.rsplit_once(' ').unwrap();
            assert!(value.parse::<f64>().unwrap() >= 0.0, "{line}");
            let name = series.split('{').next().unwrap();
            let of_histogram = |end| name.strip_suffix(end).filter(|name| families.contains(name));
            let name =
                ["_bucket", "_sum", "_count"].into_iter().find_map(of_histogram).unwrap_or(name);
            assert_eq!(families.last(), Some(&name), "{line}");
            assert!(!series.contains('{') || series.ends_with("\"}"), "{line}");
        }
    }
    let unique: BTreeSet<_> = families.iter().collect();
    assert_eq!(unique.len(), families.len(), "a family comes once: {families:?}");
    for line in [
        "raft_role{role=\"leader\"} 1",
        "raft_leader_id 1",
        "raft_members 1",
        "raft_refused_total{reason=\"requests\"} 0",
        "kv_http_requests_total{route=\"/v1/kv/{*key}\",method=\"PUT\",status=\"201\"} 1",
        "kv_http_requests_total{route=\"/v1/kv/{*key}\",method=\"GET\",status=\"404\"} 1",
        "kv_http_requests_total{route=\"other\",method=\"GET\",status=\"404\"} 2",
        "kv_http_requests_in_flight 1",
        "kv_http_request_seconds_bucket{route=\"other\",le=\"+Inf\"} 2",
        "kv_http_request_seconds_count{route=\"other\"} 2",
        "kv_leases 0",
    ] {
        assert!(metrics.text().lines().any(|other| other == line), "{line} in {}", metrics.text());
    }
    let age = metrics.text().lines().find_map(|line| line.strip_prefix("kv_history_seconds "));
    assert!(age.unwrap().parse::<u64>().unwrap() <= begun.elapsed().as_secs(), "{age:?}");
}

#[test]
fn metrics_count_requests_of_both_protocols() {
    let (cluster, node) = &lone_node(&[]);
    put(node, "/v1/kv/k", b"v").is(201);
    get(node, "/v1/kv/k").is(200);
    cluster.run(&["put", "other", "v"]).ok();
    cluster.run(&["get", "k"]).ok();
    let value = |name: &str| -> f64 {
        let metrics = get(node, "/metrics").is(200);
        metrics
            .text()
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
            .unwrap()
    };
    wait_until("each proposal has a latency", || {
        value("raft_proposal_seconds_count") == value("raft_proposals_total")
    });
    for name in
        ["proposals_total", "queries_total", "read_seconds_count", "log_write_seconds_count"]
    {
        assert!(value(&format!("raft_{name}")) >= 2.0, "{name}");
    }
    assert!(value("raft_proposal_seconds_sum") > 0.0 && value("raft_log_write_seconds_sum") > 0.0);
}

#[test]
fn metrics_show_age_of_newest_snapshot() {
    let (cluster, node) = &lone_node(&[]);
    let has_age = || {
        let metrics = get(node, "/metrics").is(200);
        metrics.text().lines().any(|line| line.starts_with("raft_snapshot_age_seconds "))
    };
    assert!(!has_age());
    put(node, "/v1/kv/k", b"v").is(201);
    cluster.run(&["snapshot"]).ok();
    wait_until("the snapshot has an age", has_age);
}

#[test]
fn metrics_page_names_all_metrics() {
    let cluster = cluster(1, &["--quota-bytes", "1MiB"]);
    let metrics = get(leader(&cluster), "/metrics").is(200);
    let text = metrics.text();
    let served = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let page = include_str!("../../../../docs/metrics.md");
    // In the tables of `docs/metrics.md`, the first cell of a row has the names of one or more metrics.
    // Labels may follow a name.
    let cells = page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let names = cells.flat_map(|(names, _)| names.split("`, `")).filter_map(|name| {
        let name = name.split('{').next()?;
        let is_word = name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
        (is_word && (name.starts_with("raft_") || name.starts_with("kv_"))).then_some(name)
    });
    assert_eq!(served.collect::<BTreeSet<_>>(), names.collect::<BTreeSet<_>>());
}
