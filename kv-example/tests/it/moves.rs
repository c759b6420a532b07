//! Tests of nodes that restart with another address, or with another `--cluster` text.

use test_support::{free_address, free_members};

use crate::process::{run, start_cluster};

#[test]
fn nodes_find_member_at_new_address() {
    let mut cluster = start_cluster(3, &[]);
    cluster.run(&["put", "k", "before"]).ok();
    cluster.kill(2);
    let address = free_address();
    cluster.restart_with(2, &["--listen", &address]);
    cluster.kill(3);
    // Only nodes 1 and 2 run now, so the majority needs both. Node 1 still has the old address of
    // node 2 in its `--cluster` text. The client gets the current addresses of both, because either
    // node may lead.
    let first = cluster.members.split(',').next().unwrap();
    let both = format!("{first},2={address}");
    run(&["put", "--cluster", &both, "k", "after"]).ok();
    assert_eq!(run(&["get", "--cluster", &both, "k"]).ok().text(), "after\n");
}

#[test]
fn restarted_node_ignores_changed_cluster_text() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    cluster.kill(1);
    // The new `--cluster` text omits this node, and names two nodes that do not exist.
    let address = free_address();
    cluster.members = free_members(2).replacen("1=", "7=", 1);
    cluster.restart_with(1, &["--listen", &address, "--advertise", "localhost:1"]);
    let moved = format!("1={address}");
    assert_eq!(run(&["get", "--cluster", &moved, "k"]).ok().text(), "v\n");
    cluster.kill(1);
    cluster.members = free_members(1);
    cluster.restart(1);
    assert_eq!(cluster.run(&["get", "k"]).ok().text(), "v\n");
}

#[test]
fn node_outside_cluster_text_starts_with_listen_option() {
    let mut cluster = start_cluster(1, &[]);
    let address = cluster.join(9, "--join");
    let status = run(&["status", "--json", "--cluster", &format!("9={address}")]).ok().json();
    let own = status.as_array().unwrap().iter().find(|status| status["id"] == 9).unwrap();
    assert_eq!(own["role"], "follower");
    // Node 9 is not a member of the cluster, and must not disturb it.
    cluster.run(&["put", "k", "v"]).ok();
}
