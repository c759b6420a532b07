//! Two machines have the same node id. This happens if a node has lost its disk, was admitted again on
//! another machine, and the old machine returns. The configuration names the incarnation of one of the
//! machines, or no incarnation at all.

use raft_core::Member;

use super::*;

on_all_backends! {
    listed_incarnation_replaces_connected_one
    excluded_incarnation_is_refused
    excluded_incarnation_receives_no_packets
    address_from_excluded_incarnation_is_forgotten
    listing_connected_incarnation_keeps_connection
    incarnations_take_turns_while_none_is_listed
}

const OLD: Incarnation = Incarnation(200);
const NEW: Incarnation = Incarnation(201);

fn hello_as(incarnation: Incarnation, address: Option<String>) -> Hello {
    Hello { dialler: Dialler::Peer { node: TWO, incarnation, address }, ..PEER }
}

fn two_as(incarnation: Incarnation, address: &str) -> [Member; 1] {
    [Member::of_incarnation(TWO, incarnation, address)]
}

/// Starts node 2 with this incarnation.
fn start_two(backend: &Backend, incarnation: Incarnation) -> Node {
    Node::start_with(backend, TWO, limits(), |options| options.identity.incarnation = incarnation)
}

fn listed_incarnation_replaces_connected_one(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let old = Raw::accepted(&node, hello_as(OLD, None));
    assert_eq!(refused(&node, hello_as(NEW, None)), Refusal::DuplicateNode);
    node.set_members(&two_as(NEW, ""));
    assert_closed(old.stream);
    let mut new = Raw::accepted(&node, hello_as(NEW, None));
    new.send_packet(&packet(TWO, 5));
    wait_until(|| node.terms() == [5]);
    assert!(node.disconnected().is_empty(), "no packet of the valid incarnation was lost");
}

fn excluded_incarnation_is_refused(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    node.set_members(&two_as(NEW, ""));
    assert_eq!(refused(&node, hello_as(OLD, None)), Refusal::OtherIncarnation);
    let mut new = Raw::accepted(&node, hello_as(NEW, None));
    let mut raw = Raw::new(&node);
    let answer = raw.shake_hands(hello_as(OLD, None));
    let reason = answer.verdict.unwrap_err().to_string();
    assert!(reason.contains(&NEW.to_string()) && reason.contains(&OLD.to_string()), "{reason}");
    assert_eq!(node.counters().refused_incarnation, 2);
    new.send_packet(&packet(TWO, 5));
    wait_until(|| node.terms() == [5]);
}

fn excluded_incarnation_receives_no_packets(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let old = start_two(backend, OLD);
    let new = start_two(backend, NEW);
    node.set_members(&[Member::new(TWO, old.address())]);
    wait_until(|| node.counters().connects == 1);
    // The address of the new incarnation is not known yet, so the list still contains the address
    // of the old incarnation.
    node.set_members(&two_as(NEW, &old.address()));
    wait_until(|| node.counters().refused_dials > 0);
    node.send(packet_to(TWO, 1));
    node.set_members(&two_as(NEW, &new.address()));
    wait_until(|| {
        node.send(packet_to(TWO, 2));
        new.terms().contains(&2)
    });
    assert!(old.terms().is_empty());
}

fn address_from_excluded_incarnation_is_forgotten(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let old = start_two(backend, OLD);
    let new = start_two(backend, NEW);
    // No process listens at the address in the list, so the node uses the address that node 2
    // reports.
    node.set_members(&[Member::new(TWO, "127.0.0.1:1")]);
    let _old = Raw::accepted_as(&node, hello_as(OLD, Some(old.address())), old.run());
    wait_until(|| {
        node.send(packet_to(TWO, 1));
        old.terms().contains(&1)
    });
    node.set_members(&two_as(NEW, &new.address()));
    wait_until(|| {
        node.send(packet_to(TWO, 2));
        new.terms().contains(&2)
    });
    assert!(!old.terms().contains(&2));
}

fn listing_connected_incarnation_keeps_connection(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let two = start_two(backend, NEW);
    for _ in 0..10 {
        node.set_members(&[Member::new(TWO, two.address())]);
        wait_until(|| node.counters().connects == 1 && node.counters().accepted == 1);
        node.set_members(&two_as(NEW, &two.address()));
    }
    two.send(packet(TWO, 3));
    wait_until(|| node.terms() == [3]);
    assert!(node.disconnected().is_empty() && two.disconnected().is_empty());
    assert_eq!(node.counters().connects, 1);
}

fn incarnations_take_turns_while_none_is_listed(backend: &Backend) {
    let place_held = Duration::from_millis(20);
    let node = Node::start(backend, ONE, TcpLimits { place_held, ..limits() });
    let old = Raw::accepted(&node, hello_as(OLD, None));
    // The node refuses the new incarnation until the old one has been connected for `place_held`.
    // Then the new incarnation replaces the old one. After the same time, the old incarnation can
    // replace the new one.
    wait_until(|| Raw::new(&node).shake_hands(hello_as(NEW, None)).verdict.is_ok());
    assert_closed(old.stream);
    wait_until(|| Raw::new(&node).shake_hands(hello_as(OLD, None)).verdict.is_ok());
}
