//! Nodes that cannot find their place in a cluster.

use std::fs;

use test_support::ProcessCluster;

use super::{
    operate, recover, third_refuses, third_returns, wait_for_total, with_sole_voter, without_third,
};
use crate::processes::{Programs, Run};

#[test]
fn joining_node_gets_its_addresses_right() {
    let mut site = with_sole_voter(3);
    let first = site.first_members(1);
    let own = site.address(2).to_owned();
    let foreign = format!("3={}", site.address(3));
    site.launch_ready(&[1], &format!("--cluster {first}"));
    site.launch_ready(&[3], &format!("--init --cluster {foreign}"));
    let refuses = |options: String, remedy| {
        site.node_command(2, &format!("--join {options}")).fails(2, remedy);
    };
    let wildcard = own.replace("127.0.0.1", "0.0.0.0");
    refuses(format!("--cluster 2={own}"), "add the addresses of nodes that run");
    refuses(format!("--cluster {}", site.first_members(3)), "check the addresses");
    refuses(format!("--cluster {first}"), "use --listen");
    refuses(format!("--cluster {first} --listen {wildcard}"), "set --advertise");
    let options =
        format!("--join --cluster {first} --listen {wildcard} --advertise {own} --insecure");
    site.launch_ready(&[2], &options);
    operate(&site, 1, &format!("add --id 2 --address {own} --json"));
    wait_for_total(&site, 2, "");
}

#[test]
fn one_of_two_voters_returns_after_a_recovery() {
    let mut site = ProcessCluster::with_directories(2);
    (1..=2).for_each(|id| site.launch(id, "--auto"));
    operate(&site, 2, "propose 5 --idempotency-key k");
    site.kill_all();

    fs::write(site.path("node2/identity"), "damaged").unwrap();
    let remedy = "if the other nodes lack a majority, first recover the cluster from one of them";
    site.node_command(2, "").fails(2, remedy);
    site.wipe(2);
    recover(&site, 1, "");
    site.launch_ready(&[1], "");
    site.launch_ready(&[2], "--rejoin");
    operate(&site, 2, "add --id 2 --json");
    wait_for_total(&site, 2, "");
    site.kill_all();

    // After its restart, node 1 cannot become the leader without the vote of node 2.
    site.wipe(2);
    site.launch_ready(&[1], "");
    site.launch(2, "--auto");
    site.node(2).logs(&["recover the cluster from another node"]);
    site.kill(1);
    recover(&site, 1, "");
    site.launch_ready(&[1], "");
    site.node(2).logs(&["which has no node 2; add the node"]);
    operate(&site, 2, "add --id 2 --json");
    wait_for_total(&site, 2, "");
}

#[test]
fn node_of_another_cluster_returns_or_replaces_it() {
    let mut site = without_third();
    // Without a pinned id, the error would depend on how fast the other nodes answer.
    let inspected = site.raftctl("inspect --data node3 --json").json();
    let pinned = format!("--auto --cluster-id {}", inspected["cluster"].as_str().unwrap());
    recover(&site, 3, "");
    third_refuses(&site, &pinned, "otherwise empty this one");
    site.wipe(3);
    third_returns(&mut site, &pinned);

    recover(&site, 3, "");
    third_refuses(&site, &pinned, "stop the other nodes and empty their directories");
    (1..=2).for_each(|id| site.wipe(id));
    [3, 1, 2].into_iter().for_each(|id| site.launch(id, "--auto"));
    operate(&site, 3, "add --all --json");
    (1..=3).for_each(|id| wait_for_total(&site, id, ""));
}

#[test]
fn empty_node_at_a_new_address_returns_when_added() {
    let mut site = without_third();
    site.wipe(3);
    site.change_address(3);
    site.launch(3, "--auto");
    site.node(3).logs(&["add the node with its new address"]);
    operate(&site, 3, "add --id 3 --json");
    wait_for_total(&site, 3, "");
}

#[test]
fn node_between_two_clusters_joins_the_chosen_one() {
    let mut site = with_sole_voter(3);
    let third = site.address(3).to_owned();
    let other = format!("--cluster 2={}", site.address(2));
    site.launch_ready(&[2], &format!("--init {other}"));
    site.service(&format!("propose 7 --idempotency-key k {other}")).json();
    site.kill(2);
    // Both clusters get node 3 as a learner.
    let [chosen, _] = [1, 2].map(|id| recover(&site, id, &format!(",3={third}")));
    site.launch_ready(&[1], &format!("--cluster {}", site.first_members(1)));
    site.launch_ready(&[2], &other);
    let start_undecided = |site: &mut ProcessCluster| {
        site.wipe(3);
        site.launch(3, "--auto");
        site.node(3).logs(&["stop the wrong nodes, or set the cluster id"]);
    };

    start_undecided(&mut site);
    let id = chosen["cluster"].as_str().unwrap();
    site.launch_ready(&[3], &format!("--auto --cluster-id {id}"));
    wait_for_total(&site, 3, "");

    start_undecided(&mut site);
    site.kill(2);
    wait_for_total(&site, 3, "");
}
