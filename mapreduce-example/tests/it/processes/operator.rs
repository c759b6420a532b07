//! Tests of what the program has from `raft-service`: the operator's commands, probes and JSON.

use std::process::Command;

use serde_json::Value;
use test_support::http::ask;
use test_support::{Process, Ran, is_ignored, wait_until};

use super::PROGRAM;
use super::cluster::{Cluster, job_of};

fn command(cluster: &Cluster, line: &str) -> Command {
    cluster.command(&line.split(' ').collect::<Vec<_>>())
}

/// Returns the status code of the response.
fn request(address: &str, line: &str) -> u16 {
    let (method, path) = line.split_once(' ').unwrap();
    ask(address, method, path, &[], b"").status
}

#[test]
fn coordinator_rejoins_with_its_jobs_after_loss_of_disk() {
    let mut cluster = Cluster::of(PROGRAM, 3);
    let run = |cluster: &Cluster, line: &str| Ran::of(&mut command(cluster, line));
    let ready = format!("ready: node 3 of the coordinator listens on {}", cluster.address(3));
    assert_eq!(cluster.node(3).line(0), ready);
    run(&cluster, "generate text --files 1 --bytes 100").ok();
    let job =
        job_of(&run(&cluster, "submit --job word-count --input text --output out --json").ok());

    cluster.lose(3);
    cluster.refused_start(3, &[]).fails(2, &["--rejoin"]);
    let mut rejoin = command(&cluster, "coordinator --id 3 --data node{id} --rejoin");
    cluster.start(3, &mut rejoin);
    let advice = cluster.node(3).line(1);
    let add = advice.split_once("waits to be added: mapreduce-example ").unwrap().1;
    run(&cluster, add).ok();
    cluster.make_leader(3);
    assert_eq!(cluster.status()[2]["reachable"], true);
    assert_eq!(cluster.job(&job)["name"], "word-count");
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn coordinator_page_is_read_only_and_plain_without_tokens() {
    let cluster = Cluster::new(PROGRAM, 1);
    let command = |line: &str| command(&cluster, line);
    let start = |line: &str| {
        let process = Process::start(&mut command(&format!("{line} --json")));
        let ready: Value = process.line(0).parse().unwrap();
        (process, ready)
    };
    Ran::of(&mut command("certs --out certs")).ok();
    Ran::of(&mut command("token --file tokens --role read --name page")).ok();
    let line = "coordinator --id 1 --data node --tls certs/node1 --http 127.0.0.1:0";
    let (mut node, ready) = start(&format!("{line} --init"));
    let http = ready["http"].as_str().unwrap();
    wait_until("a leader", || request(http, "GET /leaderz") == 200);
    for path in ["/", "/cluster", "/cluster/metrics", "/metrics", "/healthz", "/v1/members"] {
        assert_eq!(request(http, &format!("GET {path}")), 200, "{path}");
    }
    assert_eq!(request(http, "POST /v1/commands"), 404);
    assert_eq!(start("worker --slots 2 --folder . --tls certs/write").1["slots"], 2);
    node.signal(if is_ignored(1) || !cfg!(target_os = "linux") { "TERM" } else { "HUP" });
    assert_eq!(node.wait(), 0);

    let start_with_https = |line: &str| {
        let (node, ready) = start(line);
        let http = ready["http"].as_str().unwrap();
        let codes = ["GET /v1/status", "GET /cluster/metrics", "GET /healthz"];
        assert_eq!(codes.map(|line| request(http, line)), [403, 403, 200], "{line}");
        node
    };
    drop(start_with_https(&format!("{line} --http-tokens tokens")));
    let mut node = start_with_https(&line.replace("coordinator", "node"));
    node.signal("HUP");
    node.hears(|line| line.contains("TLS files are in use").then_some(()));
    node.signal("TERM");
    assert_eq!(node.wait(), 0);
}
