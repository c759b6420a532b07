//! Each test brings a node into a state in which it refuses to start, and follows the advice of the error.
//!
//! `raft-rsm` has such tests for the errors that only its library reaches.

mod directories;
mod hosts;
mod members;
mod options;

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use serde_json::Value;
use test_support::{ProcessCluster, wait_until};

use crate::processes::{Programs, Run, empty, line, start};

/// Returns a cluster with the total 5. Its node 3 does not run.
fn without_third() -> ProcessCluster {
    let mut site = ProcessCluster::with_directories(3);
    site.launch_ready(&[1, 2, 3], "--auto");
    operate(&site, 3, "propose 5 --idempotency-key k");
    wait_for_total(&site, 3, "");
    site.terminate(3);
    site
}

#[track_caller]
fn third_refuses(site: &ProcessCluster, options: &str, remedy: &str) {
    site.node_command(3, options).fails(2, remedy);
}

/// Starts node 3, checks that it has the data and can lead, and stops it again.
#[track_caller]
fn third_returns(site: &mut ProcessCluster, options: &str) {
    site.launch_ready(&[3], options);
    if options == "--rejoin" {
        assert!(line(site.node(3), 1).contains("waits to be added"));
        operate(site, 3, "add --id 3 --json");
    }
    assert_eq!(site.service(&format!("query Total --cluster {}", site.address(3))).json(), 5);
    let transfer = format!("transfer --to 3 --cluster {}", site.first_members(3));
    wait_until("node 3 leads", || site.service(&transfer).run().code == Some(0));
    site.terminate(3);
}

/// Returns a cluster with the total 5 and the sole voter 1, which does not run.
fn with_sole_voter(addresses: usize) -> ProcessCluster {
    let mut site = ProcessCluster::with_directories(addresses);
    site.launch_ready(&[1], &format!("--init --cluster {}", site.first_members(1)));
    operate(&site, 1, "propose 5 --idempotency-key k");
    site.kill(1);
    site
}

/// Runs `command` as the sole voter until it shows its data.
#[track_caller]
fn serves(site: &mut ProcessCluster, command: Command) {
    start(site, 1, command);
    assert_eq!(operate(site, 1, "query Total"), 5);
    site.kill(1);
}

/// Sends a command to the first nodes.
#[track_caller]
fn operate(site: &ProcessCluster, nodes: usize, command: &str) -> Value {
    site.service(&format!("{command} --cluster {}", site.first_members(nodes))).json()
}

/// Makes a stopped node the only voter of a new cluster. `options` follows the node in `--members`.
#[track_caller]
fn recover(site: &ProcessCluster, id: usize, options: &str) -> Value {
    let own = format!("{id}={}", site.address(id));
    site.raftctl(&format!("recover --data node{id} --yes --json --members {own}{options}")).json()
}

/// Waits until the node has the total 5 in its own state.
fn wait_for_total(site: &ProcessCluster, id: usize, options: &str) {
    let line = format!("query Total --consistency stale --cluster {} {options}", site.address(id));
    wait_until("the total", || site.service(&line).run().text().trim() == "5");
}

#[test]
fn node_with_its_data_returns() {
    let mut site = without_third();
    for flag in ["--init", "--join", "--rejoin"] {
        third_refuses(&site, flag, "leave out --init");
    }
    third_returns(&mut site, "");

    let port = TcpListener::bind(site.address(3)).unwrap();
    third_refuses(&site, "", site.address(3));
    drop(port);
    third_refuses(&site, "--cluster-id 0123456789abcdef", "the given cluster id");
    site.rename("node3/identity", "identity");
    third_refuses(&site, "--auto", "put it back");
    site.rename("identity", "node3/identity");
    site.rename("node3", "moved");
    third_refuses(&site, "--auto", "check the path");
    site.rename("moved", "node3");
    third_returns(&mut site, "--auto");

    site.kill(1);
    site.launch(3, "--verify-start");
    site.node(3).logs(&["or start this node without verification"]);
    third_returns(&mut site, "");
}

#[test]
fn node_without_data_returns() {
    let mut site = without_third();
    site.wipe(3);
    third_refuses(&site, "", "--rejoin for a node that has lost its data");
    third_refuses(&site, "--init", "must join the cluster again (--rejoin)");
    third_returns(&mut site, "--rejoin");

    fs::remove_dir_all(site.path("node3")).unwrap();
    third_refuses(&site, "--auto", "or create it");
    fs::create_dir(site.path("node3")).unwrap();
    fs::write(site.path("node3/notes"), "").unwrap();
    third_refuses(&site, "--auto", "in an empty directory");
    site.wipe(3);
    third_returns(&mut site, "--auto");
}

#[test]
fn node_with_unusable_data_returns() {
    let mut site = without_third();
    fs::write(site.path("node3/identity"), "damaged").unwrap();
    third_refuses(&site, "", "restore a backup; to join again, use --rejoin");
    fs::write(site.path("node3/identity"), "format 99\n").unwrap();
    third_refuses(&site, "", "restore a backup; to join again, use --rejoin");
    site.wipe(3);
    third_returns(&mut site, "--rejoin");

    empty(&site, "node3/log");
    third_refuses(&site, "", "may have lost a vote; replace the data directory by an empty one");
    site.wipe(3);
    fs::write(site.path("node3/identity.tmp"), "").unwrap();
    third_refuses(&site, "", "or join with --rejoin");
    third_returns(&mut site, "--rejoin");

    fs::write(site.path("node3/copy-incomplete"), "").unwrap();
    third_refuses(&site, "--auto", "or empty the directory");
    site.wipe(3);
    third_returns(&mut site, "--auto");
}

#[test]
fn automatic_founder_does_not_serve_a_second_cluster() {
    found_a_second_cluster("--auto");
}

#[test]
fn founder_with_init_does_not_serve_a_second_cluster() {
    found_a_second_cluster("--init");
}

/// The founder of a grown cluster loses its disk, and starts with `flag` and its first list.
fn found_a_second_cluster(flag: &str) {
    let mut site = ProcessCluster::with_directories(3);
    let alone = format!("--cluster {}", site.first_members(1));
    site.launch_ready(&[1], &format!("--auto {alone}"));
    (2..=3).for_each(|id| site.launch(id, "--auto"));
    operate(&site, 3, "add --all --json");
    assert_eq!(operate(&site, 3, "propose 5 --idempotency-key k"), 5);
    site.wipe(1);
    site.launch(1, &format!("{flag} {alone}"));
    site.node(1).logs(&["start it with an empty one and a list of all members"]);
    site.wipe(1);
    site.launch_ready(&[1], "--auto");
    assert_eq!(site.service(&format!("query Total --cluster {}", site.address(1))).json(), 5);
}
