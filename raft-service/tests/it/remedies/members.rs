//! Nodes that cannot find their place in a cluster.

use std::fs;

use test_support::free_address;

use super::Cluster;
use crate::processes::Site;

#[test]
fn joining_node_gets_its_addresses_right() {
    let site = Site::with_sole_voter(3);
    let first = site.list(1);
    let own = &site.addresses[1];
    let foreign = format!("3={}", site.addresses[2]);
    let _first = site.ready(1, &format!("--cluster {first}"));
    let _foreign = site.ready(3, &format!("--init --cluster {foreign}"));
    let refuses = |options: String, remedy| {
        site.fails(&mut site.node(2, &format!("--join {options}")), 2, remedy);
    };
    let wildcard = own.replace("127.0.0.1", "0.0.0.0");
    refuses(format!("--cluster 2={own}"), "add the addresses of nodes that run");
    refuses(format!("--cluster {}", site.list(3)), "check the addresses");
    refuses(format!("--cluster {first}"), "use --listen");
    refuses(format!("--cluster {first} --listen {wildcard}"), "set --advertise");
    let options = format!("--join --cluster {first} --listen {wildcard} --advertise {own}");
    let _second = site.ready(2, &options);
    site.operate(1, &format!("add --id 2 --address {own} --json"));
    site.wait_for_total(own);
}

#[test]
fn one_of_two_voters_returns_after_a_recovery() {
    let site = Site::new(2);
    let auto = format!("--auto --cluster {}", site.list(2));
    let restart = format!("--cluster {}", site.list(2));
    let nodes = [1, 2].map(|id| site.launch(id, &auto));
    site.operate(2, "propose 5 --idempotency-key k");
    drop(nodes);

    fs::write(site.path("node2/identity"), "damaged").unwrap();
    let remedy = "if the other nodes lack a majority, first recover the cluster from one of them";
    site.fails(&mut site.node(2, &restart), 2, remedy);
    site.empty("node2");
    site.recover(1, "");
    let nodes = [site.ready(1, &restart), site.ready(2, &format!("--rejoin {restart}"))];
    site.operate(2, "add --id 2 --json");
    site.wait_for_total(&site.addresses[1]);
    drop(nodes);

    // After its restart, node 1 cannot become the leader without the vote of node 2.
    site.empty("node2");
    let survivor = site.ready(1, &restart);
    let _empty = site.launch(2, &auto);
    site.wait_for("node2.log", "recover the cluster from another node");
    drop(survivor);
    site.recover(1, "");
    let _survivor = site.ready(1, &restart);
    site.wait_for("node2.log", "which has no node 2; add the node");
    site.operate(2, "add --id 2 --json");
    site.wait_for_total(&site.addresses[1]);
}

#[test]
fn node_of_another_cluster_returns_or_replaces_it() {
    let mut cluster = Cluster::new();
    // Without a pinned id, the error would depend on how fast the other nodes answer.
    let inspected = cluster.site.json(&mut cluster.site.raftctl("inspect --data node3 --json"));
    let pinned = format!("--auto --cluster-id {}", inspected["cluster"].as_str().unwrap());
    cluster.site.recover(3, "");
    cluster.refuses(&pinned, "otherwise empty this one");
    cluster.empty_directory();
    cluster.returns(&pinned);

    cluster.site.recover(3, "");
    cluster.refuses(&pinned, "stop the other nodes and empty their directories");
    cluster.others.clear();
    ["node1", "node2"].into_iter().for_each(|directory| cluster.site.empty(directory));
    let _nodes = [3, 1, 2].map(|id| cluster.start(id, "--auto"));
    cluster.run("add --all --json");
    cluster.site.addresses.iter().for_each(|address| cluster.site.wait_for_total(address));
}

#[test]
fn empty_node_at_a_new_address_returns_when_added() {
    let mut cluster = Cluster::new();
    cluster.empty_directory();
    cluster.site.addresses[2] = free_address();
    let _node = cluster.start(3, "--auto");
    cluster.site.wait_for("node3.log", "add the node with its new address");
    cluster.run("add --id 3 --json");
    cluster.site.wait_for_total(&cluster.site.addresses[2]);
}

#[test]
fn node_between_two_clusters_joins_the_chosen_one() {
    let site = Site::with_sole_voter(3);
    let second = &site.addresses[1];
    let third = &site.addresses[2];
    let other = format!("--cluster 2={second}");
    let founder = site.ready(2, &format!("--init {other}"));
    site.json(&mut site.service(&format!("propose 7 --idempotency-key k --timeout 60s {other}")));
    drop(founder);
    // Both clusters get node 3 as a learner.
    let [chosen, _] = [1, 2].map(|id| site.recover(id, &format!(",3={third}")));
    let _right = site.ready(1, &format!("--cluster {}", site.list(1)));
    let wrong = site.ready(2, &other);
    let auto = format!("--auto --cluster {}", site.list(3));
    let undecided = || {
        site.empty("node3");
        let node = site.launch(3, &auto);
        site.wait_for("node3.log", "stop the wrong nodes, or pin the cluster id");
        node
    };

    drop(undecided());
    let id = chosen["cluster"].as_str().unwrap();
    let pinned = site.ready(3, &format!("{auto} --cluster-id {id}"));
    site.wait_for_total(third);
    drop(pinned);

    let _node = undecided();
    drop(wrong);
    site.wait_for_total(third);
}
