//! Nodes with a low limit on open files, and more clients than it allows.

#![cfg(target_os = "linux")]

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use raft_rsm::{Client, NodeId, block_on};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use test_support::http::get;
use test_support::{NodeProcess, Ran, TIME_LIMIT, eventually, free_address};

use crate::process::{Cluster, PROGRAM};

const LIMIT: usize = 128;

/// Returns the arguments of a shell that runs node 1 after the shell commands `prepare`.
fn in_shell(cluster: &Cluster, prepare: &str) -> Vec<String> {
    let shell = ["-c".to_owned(), format!("{prepare}; exec \"$0\" \"$@\""), PROGRAM.to_owned()];
    [&shell[..], &cluster.command(1, false)].concat()
}

/// Restarts node 1 with [`LIMIT`], and with `foreign` descriptors that it does not know of.
fn restart_limited(cluster: &mut Cluster, foreign: usize) -> NodeProcess {
    cluster.kill(1);
    let prepare =
        format!("ulimit -n {LIMIT}; for ((n = 0; n < {foreign}; n++)); do exec {{fd}}<&0; done");
    let args = in_shell(cluster, &prepare);
    let log = cluster.dir().join("limited.log");
    let node = NodeProcess::spawn(Command::new("bash").args(args), &log);
    assert!(node.becomes_ready(), "{}", node.logged());
    node
}

fn address(cluster: &Cluster) -> &str {
    cluster.members.split([',', '=']).nth(1).unwrap()
}

/// Sends a request on a new connection, and returns the connection when the response begins.
fn http_client(address: &str, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIME_LIMIT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n\r\n")
        .unwrap();
    // The node may reset a connection that it refuses.
    let _ = stream.read(&mut [0; 1024]);
    stream
}

fn native_client(cluster: &Cluster) -> Client<kv_example::store::Store> {
    let client = raft_rsm::connect(&format!("1={}", address(cluster)).parse().unwrap());
    block_on(client.status(NodeId(1))).unwrap();
    client
}

fn assert_descriptors_are_free(node: &NodeProcess) {
    eventually("the node has free descriptors", || {
        let open = std::fs::read_dir(format!("/proc/{}/fd", node.id())).unwrap().count();
        (open < LIMIT - 16).then_some(())
    });
    assert!(!node.logged().contains("waits for a free"), "{}", node.logged());
}

#[test]
fn clients_of_all_kinds_leave_files_to_storage_and_peers() {
    let http = free_address();
    let mut cluster = Cluster::start(2, &[]);
    cluster.options = vec!["--http".to_owned(), http.clone()];
    let node = restart_limited(&mut cluster, 0);
    cluster.options.clear();
    for part in ["of 16384 client connections", "of 1024 HTTP connections"] {
        eventually(part, || node.logged().find(part));
    }
    cluster.run(&["put", "key", "before"]).ok();

    let _watches: Vec<_> = (0..LIMIT).map(|_| http_client(&http, "/v1/watch?key=key")).collect();
    let _pages: Vec<_> = (0..LIMIT).map(|_| http_client(&http, "/v1/status")).collect();
    get(&http, "/healthz").is(200);
    let _idle: Vec<_> = (0..LIMIT).map(|_| http_client(&http, "/healthz")).collect();
    let _native: Vec<_> = (0..LIMIT / 4).map(|_| native_client(&cluster)).collect();
    let _silent: Vec<_> =
        (0..LIMIT).map(|_| TcpStream::connect(address(&cluster)).unwrap()).collect();

    // A write needs both nodes, so the node must accept its peer and dial it again.
    cluster.kill(2);
    cluster.restart(2);
    cluster.run(&["put", "key", "after"]).ok();
    cluster.run(&["snapshot"]).ok();
    assert_descriptors_are_free(&node);
}

#[test]
fn clients_leave_files_if_the_program_has_many_of_its_own() {
    let mut cluster = Cluster::start(1, &[]);
    let node = restart_limited(&mut cluster, LIMIT / 2);
    let _clients: Vec<_> = (0..LIMIT / 2).map(|_| native_client(&cluster)).collect();
    cluster.run(&["put", "key", "value"]).ok();
    cluster.run(&["snapshot"]).ok();
    assert_descriptors_are_free(&node);
}

#[test]
fn storage_waits_for_a_free_descriptor() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.run(&["put", "key", "value"]).ok();
    let client = native_client(&cluster);
    let pid = Pid::from_raw(cluster.node(1).id().try_into().unwrap());
    let limit = |files| Rlimit { current: Some(files), maximum: Some(256) };
    prlimit(pid, Resource::Nofile, limit(3)).unwrap();
    std::thread::scope(|scope| {
        let snapshot = scope.spawn(|| block_on(client.snapshot(NodeId(1), TIME_LIMIT)));
        eventually("the snapshot waits", || {
            cluster
                .node(1)
                .logged()
                .lines()
                .find(|line| line.contains("waits for a free") && line.contains(".tmp"))
                .map(drop)
        });
        prlimit(pid, Resource::Nofile, limit(256)).unwrap();
        snapshot.join().unwrap().unwrap();
    });
    cluster.run(&["put", "key", "after"]).ok();
}

#[test]
fn limit_that_is_too_low_for_a_node_is_refused() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.kill(1);
    Ran::of(Command::new("bash").args(in_shell(&cluster, "ulimit -n 40")))
        .fails(2, &["may open only 40 files", "ulimit -n"]);
}
