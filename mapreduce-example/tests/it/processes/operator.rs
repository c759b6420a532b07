//! Tests of what the program has from `raft-service`: the operator's commands, probes and JSON.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use test_support::{Process, Ran, TIME_LIMIT, eventually, free_members, is_ignored};

use super::PROGRAM;

/// Returns the command `line`, which runs in `dir` and finds its cluster in the environment.
fn command(dir: &Path, cluster: &str, line: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.current_dir(dir).args(line.split(' '));
    command.env("RAFT_CLUSTER", cluster).env("RAFT_TIMEOUT", "120").env_remove("RUST_LOG");
    command
}

/// Returns the status code of the response.
fn request(address: &str, line: &str) -> u16 {
    let mut stream = TcpStream::connect(address).unwrap();
    let mut response = String::new();
    stream.set_read_timeout(Some(TIME_LIMIT)).unwrap();
    let head = format!("{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn coordinator_rejoins_with_its_jobs_after_loss_of_disk() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = free_members(3);
    let run = |line: &str| Ran::of(&mut command(dir.path(), &cluster, line));
    let repeat =
        |line: &str| eventually(line, || Some(run(line)).filter(|ran| ran.code == Some(0)));
    let start = |id: u64, how: &str| {
        let line = format!("coordinator --id {id} --data node{{id}} {how}");
        Process::start(&mut command(dir.path(), &cluster, &line))
    };
    let [_one, _two, three] = [1, 2, 3].map(|id| start(id, "--init"));
    let address = cluster.rsplit('=').next().unwrap();
    assert_eq!(three.line(0), format!("ready: node 3 of the coordinator listens on {address}"));
    run("generate text --files 1 --bytes 100").ok();
    let job = run("submit --job word-count --input text --output out --json").ok().json();

    drop(three);
    std::fs::remove_dir_all(dir.path().join("node3")).unwrap();
    run("coordinator --id 3 --data node3").fails(2, &["--rejoin"]);
    let three = start(3, "--rejoin");
    repeat(three.line(1).split_once("waits to be added: mapreduce-example ").unwrap().1);
    repeat("transfer --to 3");
    assert_eq!(run("status --json").ok().json()[2]["reachable"], true);
    assert_eq!(run(&format!("status {} --json", job["job"])).ok().json()["name"], "word-count");
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn coordinator_page_is_read_only_and_plain_without_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = free_members(1);
    let command = |line: &str| command(dir.path(), &cluster, line);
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
    eventually("a leader", || (request(http, "GET /leaderz") == 200).then_some(()));
    for path in ["/", "/cluster", "/cluster/metrics", "/metrics", "/healthz", "/v1/members"] {
        assert_eq!(request(http, &format!("GET {path}")), 200, "{path}");
    }
    assert_eq!(request(http, "POST /v1/commands"), 404);
    assert_eq!(start("worker --slots 2 --tls certs/write").1["slots"], 2);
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
