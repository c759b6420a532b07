//! How addresses spread: changed peer lists, addresses that peers report, and addresses that
//! clients learn. A return connection is one that a node opens because the other node has dialled
//! it and asked to be dialled back.

use super::harness::HungPeer;
use super::*;

const THREE: NodeId = NodeId(3);

on_all_backends! {
    removed_peer_receives_no_packets
    empty_listed_address_keeps_known_one
    node_without_peers_answers_dialling_node
    new_peer_list_keeps_return_connection
    disconnected_unlisted_peer_is_forgotten
    nodes_that_remove_each_other_disconnect
    moved_peer_is_dialled_at_reported_address
    newer_listed_address_replaces_reported_one
    unreachable_address_alternates_with_other_one
    given_address_is_dialled_until_peer_answers
    return_connection_uses_advertised_address
    unlisted_peers_are_bounded
    client_identifies_node_at_address
    identify_of_silent_server_ends_at_deadline
    client_reaches_learned_nodes
    client_falls_back_on_given_addresses
    client_stays_with_selected_cluster
}

fn removed_peer_receives_no_packets(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let two = Node::start(backend, TWO, limits());
    let three = Node::start(backend, THREE, limits());
    node.set_peers(&[(TWO, &two), (THREE, &three)]);
    // Wait until the peers have also dialled the node back. `accepted` counts these connections.
    // After that, only a new peer list changes the connections.
    wait_until(|| node.counters().connects == 2 && node.counters().accepted == 2);
    node.set_peers(&[(THREE, &three)]);
    wait_until(|| two.disconnected() == [ONE]);
    node.send(packet_to(TWO, 1));
    assert_eq!(node.counters().dropped_unknown, 1);
    node.send(packet_to(THREE, 2));
    wait_until(|| three.terms() == [2]);
    assert!(two.terms().is_empty() && three.disconnected().is_empty());
}

fn empty_listed_address_keeps_known_one(backend: &Backend) {
    let first = HungPeer::listen(TWO);
    let later = Node::start(backend, TWO, limits());
    let first_peers = cluster_of(&[(TWO, first.address())]);
    let node = Node::start_with(backend, ONE, limits(), |options| options.peers = first_peers);
    let without = [(TWO, String::new()), (THREE, String::new())];
    wait_until(|| node.counters().connects == 1);
    node.set_peer_addresses(&[]);
    node.set_peer_addresses(&without);
    wait_until(|| node.counters().connects == 2);
    node.set_peers(&[(TWO, &later)]);
    wait_until(|| node.counters().connects == 3);
    node.set_peer_addresses(&without);
    node.send(packet_to(TWO, 1));
    wait_until(|| later.terms() == [1]);
    assert_eq!(node.counters().connects, 3);
}

fn node_without_peers_answers_dialling_node(backend: &Backend) {
    let leader = Node::start(backend, ONE, limits());
    let joiner = Node::start(backend, TWO, limits());
    joiner.send(packet(TWO, 1));
    assert_eq!(joiner.counters().dropped_unknown, 1);
    leader.set_peers(&[(TWO, &joiner)]);
    wait_until(|| joiner.counters().connects == 1);
    joiner.send(packet(TWO, 2));
    wait_until(|| leader.terms() == [2]);
}

fn new_peer_list_keeps_return_connection(backend: &Backend) {
    let leader = Node::start(backend, ONE, limits());
    let joiner = Node::start(backend, TWO, limits());
    let three = Node::start(backend, THREE, limits());
    leader.set_peers(&[(TWO, &joiner)]);
    wait_until(|| joiner.counters().connects == 1);
    // The joiner has dialled the leader only because the leader has asked to be dialled back. This
    // connection must survive a peer list that does not contain the leader yet, and later a list
    // that no longer contains it.
    joiner.set_peers(&[(THREE, &three)]);
    joiner.send(packet(TWO, 1));
    wait_until(|| leader.terms() == [1]);
    joiner.set_peers(&[(ONE, &leader)]);
    joiner.set_peers(&[]);
    send_until_received(&joiner, &leader, 2, |term| packet(TWO, term));
    assert_eq!(joiner.counters().dropped_unknown, 0);
}

fn disconnected_unlisted_peer_is_forgotten(backend: &Backend) {
    let leader = Node::start(backend, ONE, limits());
    let joiner = Node::start(backend, TWO, quick_to_forget());
    leader.set_peers(&[(TWO, &joiner)]);
    wait_until(|| joiner.counters().connects == 1);
    leader.set_peers(&[]);
    wait_until(|| {
        joiner.send(packet(TWO, 1));
        joiner.counters().dropped_unknown > 0
    });
    wait_until(|| leader.disconnected().contains(&TWO));
    // The joiner has forgotten the address of the leader, and learns the address again when the
    // leader dials.
    leader.set_peers(&[(TWO, &joiner)]);
    send_until_received(&joiner, &leader, 2, |term| packet(TWO, term));
}

fn nodes_that_remove_each_other_disconnect(backend: &Backend) {
    let one = Node::start(backend, ONE, quick_to_forget());
    let two = Node::start(backend, TWO, quick_to_forget());
    one.set_peers(&[(TWO, &two)]);
    two.set_peers(&[(ONE, &one)]);
    wait_until(|| {
        one.send(packet_to(TWO, 1));
        two.send(packet(TWO, 1));
        one.terms().contains(&1) && two.terms().contains(&1)
    });
    one.set_peers(&[]);
    two.set_peers(&[]);
    wait_until(|| {
        one.send(packet_to(TWO, 2));
        two.send(packet(TWO, 2));
        one.counters().dropped_unknown > 0 && two.counters().dropped_unknown > 0
    });
}

fn moved_peer_is_dialled_at_reported_address(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let before = Node::start(backend, TWO, limits());
    let list = [(TWO, before.address())];
    node.set_peer_addresses(&list);
    wait_until(|| node.counters().connects == 1);
    before.shutdown();
    let after = Node::start(backend, TWO, limits());
    after.set_peers(&[(ONE, &node)]);
    wait_until(|| {
        // The list still contains the old address.
        node.set_peer_addresses(&list);
        node.send(packet_to(TWO, 1));
        after.terms().contains(&1)
    });
}

fn newer_listed_address_replaces_reported_one(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let listed = Node::start(backend, TWO, limits());
    let said = HungPeer::listen_as(TWO, listed.run());
    let _peer = Raw::accepted_as(&node, peer_at(TWO, &said.address()), listed.run());
    wait_until(|| node.counters().connects == 1);
    node.set_peers(&[(TWO, &listed)]);
    send_until_received(&node, &listed, 1, |term| packet_to(TWO, term));
}

fn unreachable_address_alternates_with_other_one(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let two = Node::start(backend, TWO, limits());
    let _peer = Raw::accepted_as(&node, peer_at(TWO, NOWHERE), two.run());
    wait_until(|| node.counters().failed_dials > 0);
    node.set_peers(&[(TWO, &two)]);
    // Wait until node 2 has dialled the node back, because node 2 then reports its address. If this
    // report came after the connection that the test opens next, the node would dial once more than
    // expected.
    wait_until(|| node.counters().connects == 1 && node.counters().accepted == 2);
    let _peer = Raw::accepted_as(&node, peer_at(TWO, NOWHERE), two.run());
    wait_until(|| node.counters().connects == 2);
    node.send(packet_to(TWO, 1));
    wait_until(|| two.terms() == [1]);
}

/// All nodes have moved while they were stopped. The peer list comes from the log, so it has only
/// the old addresses. The options have the new ones, but the network is not up yet.
fn given_address_is_dialled_until_peer_answers(backend: &Backend) {
    let moved = HungPeer::listen_unreachable(TWO);
    let given = cluster_of(&[(TWO, moved.address())]);
    let node = Node::start_with(backend, ONE, limits(), |options| options.peers = given);
    node.set_peer_addresses(&[(TWO, NOWHERE.to_owned())]);
    let before = node.counters().failed_dials;
    wait_until(|| node.counters().failed_dials >= before + 4);
    moved.become_reachable();
    wait_until(|| node.counters().connects == 1);
}

fn return_connection_uses_advertised_address(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let silent = Node::start_at(backend, TWO, "0.0.0.0:0", limits());
    silent.set_peers(&[(ONE, &node)]);
    silent.send(packet(TWO, 1));
    wait_until(|| node.terms() == [1]);
    node.send(packet_to(TWO, 1));
    assert_eq!(node.counters().dropped_unknown, 1);
    let seen_there = HungPeer::listen(THREE);
    let three = Node::start_with(backend, THREE, limits(), |options| {
        options.listen = "0.0.0.0:0".to_owned();
        options.advertise = Some(seen_there.address());
        // With the same incarnation, the other process would count as a clone.
        options.identity.incarnation = Incarnation(301);
    });
    three.set_peers(&[(ONE, &node)]);
    wait_until(|| node.counters().connects == 1);
}

fn unlisted_peers_are_bounded(backend: &Backend) {
    let node = Node::start(backend, ONE, TcpLimits { connections_max: 2, ..limits() });
    let peer = |id: u64| Raw::accepted(&node, peer_at(NodeId(id), NOWHERE));
    let is_known = |id: u64| {
        let before = node.counters().dropped_unknown;
        node.send(packet_to(NodeId(id), 1));
        node.counters().dropped_unknown == before
    };
    let two = peer(2);
    let _three = peer(3);
    wait_until(|| is_known(2) && is_known(3));
    drop(two);
    let mut four = Raw::new(&node);
    wait_until(|| {
        let is_accepted = four.shake_hands(peer_at(NodeId(4), NOWHERE)).verdict.is_ok();
        if !is_accepted {
            four = Raw::new(&node);
        }
        is_accepted
    });
    wait_until(|| is_known(4));
    assert!(!is_known(2) && is_known(3));
}

fn client_identifies_node_at_address(backend: &Backend) {
    let node = Node::start(backend, TWO, limits());
    // `identify` must work although the connector has no reachable node and belongs to another
    // cluster.
    let nodes = cluster_of(&[(ONE, NOWHERE.to_owned())]);
    let connector = backend.connector(nodes, Some(ClusterId(8)), limits());
    for _ in 0..3 {
        assert_eq!(block_on(connector.identify(&node.address(), LONG)), Ok(identity(TWO)));
    }
    for address in [NOWHERE, "nonsense"] {
        let error = block_on(connector.identify(address, LONG)).unwrap_err();
        assert!(error.to_string().contains(address), "{error}");
    }
}

fn identify_of_silent_server_ends_at_deadline(backend: &Backend) {
    // The operating system accepts the connection, but no process answers.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let connector = backend.connector(cluster_of(&[(ONE, NOWHERE.to_owned())]), None, limits());
    let started = std::time::Instant::now();
    let error = block_on(connector.identify(&address, Duration::from_millis(20))).unwrap_err();
    assert!(error.to_string().contains("deadline"), "{error}");
    assert!(started.elapsed() < LONG, "the call took {:?}", started.elapsed());
}

fn client_reaches_learned_nodes(backend: &Backend) {
    let one = Node::start(backend, ONE, limits());
    let two = Node::start(backend, TWO, limits());
    let connector = backend.connector(cluster_of(&[(ONE, NOWHERE.to_owned())]), None, limits());
    let call = |to| block_on(connector.call(to, Bytes::from("x"), LONG));
    assert!(call(ONE).is_err() && call(TWO).is_err());
    connector.learn(&[(ONE, one.address()), (TWO, two.address())]);
    assert_eq!(connector.nodes(), [ONE, TWO]);
    assert_eq!(call(ONE), Ok(Bytes::from("x")));
    assert_eq!(call(TWO), Ok(Bytes::from("x")));
    // Node 1 moves to another address.
    one.shutdown();
    let moved = Node::start(backend, ONE, limits());
    connector.learn(&[(ONE, moved.address())]);
    assert_eq!(call(ONE), Ok(Bytes::from("x")));
}

fn client_falls_back_on_given_addresses(backend: &Backend) {
    let one = Node::start(backend, ONE, limits());
    let two = Node::start(backend, TWO, limits());
    let connector = backend.connector(cluster_of(&[(ONE, one.address())]), None, limits());
    for stale in [NOWHERE.to_owned(), two.address()] {
        connector.learn(&[(ONE, stale)]);
        let answer = block_on(connector.call(ONE, Bytes::from("x"), LONG));
        assert_eq!(answer, Ok(Bytes::from("x")));
    }
    assert_eq!(one.counters().requests, 2);
}

/// An address without a listener: port 1 belongs to an obsolete service.
const NOWHERE: &str = "127.0.0.1:1";

fn peer_at(node: NodeId, address: &str) -> Hello {
    let incarnation = Incarnation(node.0 * 100);
    let address = Some(address.to_owned());
    Hello { dialler: Dialler::Peer { node, incarnation, address }, ..PEER }
}

fn quick_to_forget() -> TcpLimits {
    let keep_alive = Duration::from_millis(5);
    let forget_after = Duration::from_millis(20);
    TcpLimits { keep_alive, forget_after, ..limits() }
}

/// Models a cluster that lost its majority and was recovered from one node, under a new cluster id.
/// Another node of the old cluster is running again, with the old id.
fn client_stays_with_selected_cluster(backend: &Backend) {
    let one = Node::start(backend, ONE, limits());
    let two = Node::start(backend, TWO, limits());
    let left_behind = Node::start_with(backend, THREE, limits(), |options| {
        options.identity.cluster = ClusterId(CLUSTER.0 + 1);
    });
    let nodes = [(ONE, one.address()), (TWO, two.address()), (THREE, left_behind.address())];
    let connector = backend.connector(cluster_of(&nodes), None, limits());
    let call = |to| block_on(connector.call(to, Bytes::from("hello"), LONG));
    let is_refused = |call: Result<Bytes, CallError>| matches!(&call, Err(CallError::NotSent { reason, .. }) if reason.contains("this is cluster"));
    assert!(call(THREE).is_ok() && call(ONE).is_ok(), "no cluster is selected yet");
    connector.stay_with(Some(ONE));
    assert!(is_refused(call(THREE)), "the old connection is not used");
    assert!(call(ONE).is_ok() && call(TWO).is_ok());
    connector.stay_with(None);
    assert!(call(THREE).is_ok());
    connector.stay_with(Some(THREE));
    assert!(is_refused(call(TWO)));
}
