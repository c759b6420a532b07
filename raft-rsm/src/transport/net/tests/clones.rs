//! Two processes have the same node id and the same incarnation, because one of them runs on a copy
//! of the other's data directory.

use super::super::runs::{NO_RUN_ID, RunId};
use super::*;

on_all_backends! {
    clone_that_dials_is_refused
    clone_at_listed_address_gets_no_packets
    run_id_that_arrives_late_is_no_clone
    peer_without_run_id_is_refused
}

fn clone_that_dials_is_refused(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let [original, clone] = [(); 2].map(|()| Node::start(backend, TWO, limits()));
    original.set_peers(&[(ONE, &node)]);
    wait_until(|| node.counters().connects == 1);
    clone.set_peers(&[(ONE, &node)]);
    wait_until(|| clone.counters().refused_dials > 0);
    clone.send(packet(TWO, 1));
    original.send(packet(TWO, 2));
    node.send(packet_to(TWO, 3));
    wait_until(|| node.terms() == [2] && original.terms() == [3]);
    assert!(node.disconnected().is_empty() && clone.terms().is_empty());

    let mut raw = Raw::new(&node);
    raw.greet(&PEER, Some(RunId(1)));
    let reason = raw.read_answer().verdict.unwrap_err().to_string();
    assert!(reason.contains("clone") && reason.contains(&original.address()), "{reason}");
    // Without the original, the copy is a node that has moved.
    original.shutdown();
    wait_until(|| clone.counters().connects == 1);
}

fn clone_at_listed_address_gets_no_packets(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let clone = Node::start(backend, TWO, limits());
    let _original = Raw::accepted_as(&node, PEER, RunId(1));
    node.set_peers(&[(TWO, &clone)]);
    node.send(packet_to(TWO, 1));
    wait_until(|| node.counters().refused_dials > 0);
    assert_eq!((node.counters().connects, clone.terms()), (0, vec![]));
}

fn run_id_that_arrives_late_is_no_clone(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let _first = Raw::accepted_as(&node, PEER, RunId(1));
    let frames_in = node.counters().frames_in;
    let mut second = Raw::new(&node);
    second.greet(&PEER, None);
    wait_until(|| node.counters().frames_in > frames_in);
    second.write_frame(FrameKind::KeepAlive, &[2, 1, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(second.read_answer().verdict, Ok(()));
}

fn peer_without_run_id_is_refused(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let mut raw = Raw::new(&node);
    raw.greet(&PEER, None);
    raw.write_frame(FrameKind::KeepAlive, &[]);
    assert_eq!(raw.read_answer().verdict.unwrap_err().reason, NO_RUN_ID);
}
