//! Nodes with a low limit on open files, and more clients than it allows.

#![cfg(target_os = "linux")]

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;

use raft_rsm::{Client, NodeId, block_on};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use test_support::http::{connect, get};
use test_support::{NodeProcess, Ran, TIME_LIMIT, free_address, wait_until};

use crate::process::{Cluster, PROGRAM, patient_client, start_cluster};

const LIMIT: usize = 128;

/// Returns a shell that runs node 1 after the shell commands `prepare`.
fn in_shell(cluster: &Cluster, prepare: &str, flags: &[&str]) -> Command {
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("{prepare}; exec \"$0\" \"$@\""), PROGRAM]);
    shell.args(cluster.node_args(1, flags));
    shell
}

/// Restarts node 1 with [`LIMIT`], and with `foreign` descriptors that it does not know of.
fn restart_limited(cluster: &mut Cluster, foreign: usize, flags: &[&str]) {
    cluster.kill(1);
    let prepare =
        format!("ulimit -n {LIMIT}; for ((n = 0; n < {foreign}; n++)); do exec {{fd}}<&0; done");
    let mut shell = in_shell(cluster, &prepare, flags);
    cluster.start(1, &mut shell);
}

/// Sends a request on a new connection, and returns the connection when the response begins.
fn http_client(address: &str, path: &str) -> TcpStream {
    let mut stream = connect(address);
    write!(stream, "GET {path} HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n\r\n")
        .unwrap();
    // The node may reset a connection that it refuses.
    let _ = BufReader::new(&stream).read_line(&mut String::new());
    stream
}

fn native_client(cluster: &Cluster) -> Client<kv_example::store::Store> {
    let client = patient_client(&format!("1={}", cluster.address(1)));
    block_on(client.status(NodeId(1))).unwrap();
    client
}

fn assert_descriptors_are_free(node: &NodeProcess) {
    wait_until("the node has free descriptors", || {
        let open = std::fs::read_dir(format!("/proc/{}/fd", node.id())).unwrap().count();
        open < LIMIT - 16
    });
    assert!(!node.logged().contains("waits for a free"), "{}", node.logged());
}

#[test]
fn clients_of_all_kinds_leave_files_to_storage_and_peers() {
    let http = free_address();
    let mut cluster = start_cluster(2, &[]);
    restart_limited(&mut cluster, 0, &["--http", &http]);
    for part in ["of 16384 client connections", "of 1024 HTTP connections"] {
        cluster.node(1).logs(&[part]);
    }
    cluster.run(&["put", "key", "before"]).ok();

    let _watches: Vec<_> = (0..LIMIT).map(|_| http_client(&http, "/v1/watch?key=key")).collect();
    let _pages: Vec<_> = (0..LIMIT).map(|_| http_client(&http, "/v1/status")).collect();
    get(&http, "/healthz").is(200);
    let _idle: Vec<_> = (0..LIMIT).map(|_| http_client(&http, "/healthz")).collect();
    let _native: Vec<_> = (0..LIMIT / 4).map(|_| native_client(&cluster)).collect();
    let _silent: Vec<_> =
        (0..LIMIT).map(|_| TcpStream::connect(cluster.address(1)).unwrap()).collect();

    // A write needs both nodes, so the node must accept its peer and dial it again.
    cluster.restart(2);
    cluster.run(&["put", "key", "after"]).ok();
    cluster.run(&["snapshot"]).ok();
    assert_descriptors_are_free(cluster.node(1));
}

#[test]
fn clients_leave_files_if_the_program_has_many_of_its_own() {
    let mut cluster = start_cluster(1, &[]);
    restart_limited(&mut cluster, LIMIT / 2, &[]);
    let _clients: Vec<_> = (0..LIMIT / 2).map(|_| native_client(&cluster)).collect();
    cluster.run(&["put", "key", "value"]).ok();
    cluster.run(&["snapshot"]).ok();
    assert_descriptors_are_free(cluster.node(1));
}

#[test]
fn storage_waits_for_a_free_descriptor() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "key", "value"]).ok();
    let client = native_client(&cluster);
    let pid = Pid::from_raw(cluster.node(1).id().try_into().unwrap());
    let limit = |files| Rlimit { current: Some(files), maximum: Some(256) };
    prlimit(pid, Resource::Nofile, limit(3)).unwrap();
    std::thread::scope(|scope| {
        let snapshot = scope.spawn(|| block_on(client.snapshot(NodeId(1), TIME_LIMIT)));
        cluster.node(1).logs(&["waits for a free", ".tmp"]);
        prlimit(pid, Resource::Nofile, limit(256)).unwrap();
        snapshot.join().unwrap().unwrap();
    });
    cluster.run(&["put", "key", "after"]).ok();
}

#[test]
fn limit_that_is_too_low_for_a_node_is_refused() {
    let mut cluster = start_cluster(1, &[]);
    cluster.kill(1);
    Ran::of(&mut in_shell(&cluster, "ulimit -n 40", &[]))
        .fails(2, &["may open only 40 files", "ulimit -n"]);
}
