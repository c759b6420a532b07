//! Tests of `node --auto`. `names.rs`, `stored.rs` and `released.rs` have further ones.

mod nodes;
mod rounds;

use test_support::{eventually, free_address};

use self::nodes::Nodes;

#[track_caller]
fn assert_has_key(nodes: &Nodes) {
    assert_eq!(nodes.run(&["get", "k"]).ok().text(), "v\n");
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn founding_waits_for_all_nodes_and_names_the_missing() {
    let mut nodes = Nodes::new(3);
    nodes.start(1);
    nodes.assert_waits_for(1, &["node 2 does not answer", "node 3 does not answer"]);
    // Two of three nodes must not bootstrap a cluster, because the third node could have the data
    // of an existing one.
    nodes.start(2);
    nodes.assert_waits_for(2, &["(node 3 does not answer"]);
    nodes.assert_waits_for(1, &["(node 3 does not answer"]);
    nodes.terminate(2);
    nodes.start(2);
    nodes.start(3);
    nodes.wait_for_one_cluster();
    eventually("the node is ready", || (nodes.get(1, "/readyz")?.status == 200).then_some(()));
}

#[test]
fn nodes_with_different_lists_found_no_cluster() {
    let mut nodes = Nodes::new(2);
    nodes.start(1);
    nodes.members = format!("{},3={}", nodes.members, free_address());
    nodes.start(2);
    nodes.assert_waits_for(1, &["node 2 has no data, and another list"]);
}

#[test]
fn removed_node_stays_out_after_a_wipe() {
    let mut nodes = Nodes::founded(3);
    nodes.remove(3);
    nodes.wipe(3);
    nodes.start(3);
    nodes.assert_waits_for(3, &["has no node 3"]);
    assert_has_key(&nodes);
}

#[test]
fn wiped_majority_founds_no_second_cluster() {
    let mut nodes = Nodes::founded(3);
    [1, 2].into_iter().for_each(|id| nodes.wipe(id));
    // While the node that kept its data is down, the wiped nodes see no sign of the existing
    // cluster.
    nodes.kill(3);
    [1, 2].into_iter().for_each(|id| nodes.start(id));
    nodes.assert_waits_for(1, &["(node 3 does not answer"]);
    nodes.start(3);
    nodes.assert_waits_for(1, &["a leader", "recover"]);
    nodes.assert_waits_for(2, &["a leader", "recover"]);
}

#[test]
fn pinned_id_allows_a_return_and_forbids_a_founding() {
    let mut nodes = Nodes::founded(3);
    let cluster = nodes.cluster_id(1).unwrap();
    nodes.options = vec!["--cluster-id".to_owned(), cluster.clone()];
    nodes.wipe(1);
    nodes.start(1);
    assert_eq!(nodes.wait_for_one_cluster(), cluster);
    assert_has_key(&nodes);

    (1..=3).for_each(|id| nodes.wipe(id));
    (1..=3).for_each(|id| nodes.start(id));
    nodes.assert_waits_for(1, &[&cluster, "node 2 has no data", "node 3 has no data"]);

    nodes.options.clear();
    (1..=3).for_each(|id| nodes.kill(id));
    (1..=3).for_each(|id| nodes.start(id));
    assert_ne!(nodes.wait_for_one_cluster(), cluster);
}

#[test]
fn wiped_node_ignores_foreign_cluster_at_listed_address() {
    let mut nodes = Nodes::founded(5);
    let cluster = nodes.cluster_id(1);
    (1..=4).for_each(|id| nodes.kill(id));
    nodes.wipe(5);
    let mut foreign = Nodes::new(1);
    foreign.members = format!("1={}", nodes.address(1));
    foreign.start(1);
    let foreign_cluster = foreign.wait_for_one_cluster();

    nodes.start(5);
    nodes.assert_waits_for(5, &[&foreign_cluster]);
    (2..=4).for_each(|id| nodes.start(id));
    nodes.wait_until_ready(5);
    assert_eq!(nodes.cluster_id(5), cluster);
    assert_has_key(&nodes);
    assert_eq!(foreign.wait_for_one_cluster(), foreign_cluster);
}

#[test]
fn new_nodes_wait_until_they_are_added() {
    let mut nodes = Nodes::founded(3);
    let cluster = nodes.cluster_id(1).unwrap();
    // The first three nodes keep running with the old `--cluster` list.
    nodes.members = format!("{},4={},5={}", nodes.members, free_address(), free_address());
    [4, 5].into_iter().for_each(|id| nodes.start(id));
    for id in [4, 5] {
        nodes.assert_waits_for(id, &[&format!("has no node {id}"), "add"]);
        nodes.add(id, nodes.address(id));
    }
    assert_eq!(nodes.wait_for_one_cluster(), cluster);
    nodes.wipe(4);
    nodes.start(4);
    assert_eq!(nodes.wait_for_one_cluster(), cluster);
    // The majority now needs both new nodes.
    [1, 2].into_iter().for_each(|id| nodes.kill(id));
    assert_has_key(&nodes);
}
