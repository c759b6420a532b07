use super::*;

/// Returns the links that deliver messages: `12` is the link from node 1 to node 2.
fn reached(harness: &Harness) -> Vec<u64> {
    let nodes = [ONE, TWO, THREE];
    let pairs = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
    let pairs: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
    for node in nodes {
        harness.notes(node).packets.clear();
    }
    for (from, to) in &pairs {
        harness.send(*from, *to, from.0 * 10 + to.0);
    }
    harness.run();
    let mut reached: Vec<u64> = nodes.iter().flat_map(|node| harness.numbers(*node)).collect();
    reached.sort_unstable();
    let open = |(from, to): &&(NodeId, NodeId)| {
        !harness.network.is_cut(Site::Node(*from), Site::Node(*to))
    };
    let said: Vec<u64> = pairs.iter().filter(open).map(|(from, to)| from.0 * 10 + to.0).collect();
    assert_eq!(reached, said);
    reached
}

#[test]
fn cut_closes_only_one_direction() {
    let harness = Harness::new(1);
    harness.network.cut(A, B);
    assert_eq!(reached(&harness), [13, 21, 23, 31, 32]);
    assert_eq!(harness.losses(), ["the way is cut"]);
    harness.network.mend(A, B);
    assert_eq!(reached(&harness), [12, 13, 21, 23, 31, 32]);
}

#[test]
fn partitioned_sites_reach_only_their_group() {
    let harness = Harness::new(1);
    harness.network.partition(&[&[A, B], &[C, CLIENT]]);
    assert_eq!(reached(&harness), [12, 21]);
    assert!(harness.network.is_cut(CLIENT, A) && !harness.network.is_cut(CLIENT, C));
    // A site (a node or a client) that is in no group reaches no other site.
    harness.network.partition(&[&[B, C]]);
    assert_eq!(reached(&harness), [23, 32]);
    assert!(harness.network.is_cut(CLIENT, A) && harness.network.is_cut(B, CLIENT));
    harness.network.heal();
    assert_eq!(reached(&harness).len(), 6);
}

#[test]
fn isolated_site_reaches_no_other_until_it_rejoins() {
    let harness = Harness::new(1);
    harness.network.isolate(B);
    assert_eq!(reached(&harness), [13, 31]);
    assert!(harness.network.is_cut(CLIENT, B) && harness.network.is_cut(B, Site::Client(99)));
    harness.network.isolate(A);
    assert_eq!(reached(&harness), [0; 0]);
    harness.network.rejoin(B);
    assert_eq!(reached(&harness), [23, 32]);
}

#[test]
fn bridge_reaches_both_separated_groups() {
    let harness = Harness::new(1);
    harness.network.separate(&[A], &[C]);
    assert_eq!(reached(&harness), [12, 21, 23, 32]);
    harness.network.heal();
    assert_eq!(reached(&harness).len(), 6);
}

#[test]
fn cuts_partitions_and_isolations_are_independent() {
    let harness = Harness::new(1);
    harness.network.cut(A, B);
    harness.network.isolate(C);
    harness.network.partition(&[&[A, B, C]]);
    assert_eq!(reached(&harness), [21]);
    harness.network.rejoin(C);
    assert_eq!(reached(&harness), [13, 21, 23, 31, 32]);
}

#[test]
fn link_must_be_open_at_departure_and_at_arrival() {
    let harness = Harness::new(1);
    harness.send(ONE, TWO, 1);
    harness.network.isolate(B);
    harness.run();
    harness.send(ONE, TWO, 2);
    harness.network.heal();
    harness.run();
    assert!(harness.numbers(TWO).is_empty());
    assert_eq!(harness.losses(), ["the way is cut"; 2]);
}
