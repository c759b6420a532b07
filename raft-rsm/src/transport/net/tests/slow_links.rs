//! A connection that carries a long frame slowly is alive.

use std::mem::replace;
use std::thread::sleep;
use std::time::Instant;

use raft_core::LogIndex;

use super::harness::{HungPeer, chunk, packet_frame};
use super::*;

on_all_backends! {
    heartbeat_is_repeated_during_a_long_frame
    heartbeat_is_not_repeated_during_a_short_frame
    receiver_of_a_long_frame_sends_keep_alives
    write_continues_while_the_peer_sends_keep_alives
}

/// Connects as a peer, and sends a heartbeat of term 9.
fn leader_of(node: &Node) -> Raw {
    let mut peer = Raw::accepted(node, PEER);
    let Packet::Raft(envelope) = packet(TWO, 9) else { unreachable!() };
    let message = Message::Heartbeat { commit: LogIndex(0), round: Some(1) };
    peer.send_packet(&Packet::Raft(Envelope { message, ..envelope }));
    wait_until(|| node.terms() == [9]);
    peer
}

/// Sends a long frame piece by piece until `is_done`, and never completes it.
fn trickle(peer: &mut Raw, is_done: impl Fn() -> bool) {
    let frame = packet_frame(&chunk(TWO, ONE, 900_000));
    let mut pieces = frame[..frame.len() - 1].chunks(25);
    wait_until(|| {
        peer.stream.write_all(pieces.next().unwrap()).unwrap();
        is_done()
    });
}

fn heartbeat_is_repeated_during_a_long_frame(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    trickle(&mut leader_of(&node), || node.terms().starts_with(&[9, 9, 9]));
}

/// A former leader must not seem to lead, only because its other packets arrive in pieces.
fn heartbeat_is_not_repeated_during_a_short_frame(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let mut peer = leader_of(&node);
    for piece in packet_frame(&packet(TWO, 10)).chunks(25) {
        sleep(Duration::from_millis(110));
        peer.stream.write_all(piece).unwrap();
    }
    wait_until(|| node.terms().contains(&10));
    assert_eq!(node.terms(), [9, 10]);
}

fn receiver_of_a_long_frame_sends_keep_alives(backend: &Backend) {
    let keep_alive = Duration::from_millis(10);
    let node = Node::start(backend, ONE, TcpLimits { keep_alive, ..limits() });
    trickle(&mut Raw::accepted(&node, PEER), || node.counters().frames_out >= 3);
}

fn write_continues_while_the_peer_sends_keep_alives(backend: &Backend) {
    let write_timeout = Duration::from_secs(1);
    let node = Node::start(backend, ONE, TcpLimits { write_timeout, ..limits() });
    let peer = HungPeer::listen(TWO);
    node.set_peer_addresses(&[(TWO, peer.address())]);
    wait_until(|| node.counters().connects == 1);
    // A timeout is right if the machine stalls between two frames of the peer.
    let silence_max = write_timeout * 3 / 4;
    let mut was_silent = false;
    let mut sent_at = Instant::now();
    (0..100).for_each(|_| node.send(chunk(ONE, TWO, 256 << 10)));
    for _ in 0..200 {
        peer.send_keep_alive();
        sleep(write_timeout / 50);
        was_silent |= replace(&mut sent_at, Instant::now()).elapsed() > silence_max;
    }
    assert!(node.disconnected().is_empty() || was_silent || sent_at.elapsed() > silence_max);
    wait_until(|| node.disconnected().contains(&TWO));
}
