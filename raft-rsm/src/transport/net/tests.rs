//! Connections to a node's port, on all kinds of sockets: foreign protocols, wrong nodes, hung
//! peers and slow clients.

use std::assert_matches;
use std::io::{self, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::FutureExt;
use futures::executor::block_on;
use raft_core::{Envelope, Message, NodeId};
use test_cluster::envelope;

use self::harness::{Answering, Backend, Node, Raw, backend, cluster_of, identity, wait_until};
use super::frame::{FrameKind, HEADER_BYTES, header};
use super::handshake::{Dialler, Hello, HelloAnswer, PROTOCOL_VERSION, Refusal};
use crate::runtime::ThreadRuntime;
use crate::testing::steady::SteadyRuntime;
use crate::transport::{CallError, Packet, TcpLimits};
use crate::{Client, ClientOptions, ClusterId, Incarnation};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const CLUSTER: ClusterId = ClusterId(7);
const LONG: Duration = test_support::TIME_LIMIT;

const PEER: Hello = Hello {
    version: PROTOCOL_VERSION,
    cluster: Some(CLUSTER),
    to: Some(ONE),
    dialler: Dialler::Peer { node: TWO, incarnation: Incarnation(200), address: None },
};
const CLIENT: Hello = Hello { dialler: Dialler::Client, ..PEER };
const VOTE: Message = Message::VoteResponse { candidate: Incarnation(0), granted: true };

/// Defines each test for each kind of sockets.
macro_rules! on_all_backends {
    ($($name:ident)*) => {
        mod std_net {
            $(#[test] fn $name() { super::$name(&super::backend::std()); })*
        }

        #[cfg(feature = "tokio")]
        mod tokio {
            $(#[test] fn $name() { super::$name(&super::backend::tokio()); })*
        }
    };
}

mod addresses;
mod clones;
mod harness;
mod incarnations;
mod one_thread;
mod slow_links;

on_all_backends! {
    foreign_protocol_closes_connection
    too_long_frame_closes_connection
    damaged_frame_closes_connection
    packet_from_wrong_sender_closes_connection
    node_refuses_other_protocol_version
    node_refuses_other_cluster
    node_refuses_peer_with_invalid_address
    node_refuses_hello_for_another_node
    node_refuses_peer_with_its_own_id
    node_refuses_second_peer_with_same_id
    new_connection_of_peer_replaces_old_one
    connection_without_handshake_times_out
    silent_connection_is_closed
    new_client_replaces_idle_one_at_limit
    node_refuses_clients_beyond_limit
    refused_client_pauses_its_dials
    new_handshake_replaces_oldest_one_at_limit
    listed_peer_is_accepted_beyond_limit
    node_stops_reading_requests_at_inflight_limit
    node_learns_which_calls_were_dropped
    client_that_reads_no_answers_is_disconnected
    client_learns_of_answers_dropped_at_limit
    hung_peer_does_not_delay_other_peers
    dropped_packets_are_counted
    peer_is_dialled_at_changed_listed_address
    client_of_other_cluster_sends_no_request
    client_without_cluster_id_is_served
    request_expired_during_dial_is_not_sent
    client_gives_up_hung_node
    dialler_refuses_connection_to_wrong_node
    keep_alive_frames_keep_idle_connection_open
    idle_client_disconnects_until_next_call
    dropped_transport_closes_its_connections
    peer_that_dials_is_dialled_back_at_once
    shutdown_closes_all_kinds_of_connections
    shutdown_releases_inbox_and_service
}

fn foreign_protocol_closes_connection(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    for bytes in [&b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..], &[0; 100], b"R!", &[0xff; 5_000]] {
        let before = node.counters().failed_handshakes;
        let mut stream = node.dial();
        // This write may fail, because the node may close the connection before all bytes are
        // written.
        let _ = stream.write_all(bytes);
        assert_closed(stream);
        assert_eq!(node.counters().failed_handshakes, before + 1);
    }
    node.assert_alive();
}

fn node_refuses_peer_with_invalid_address(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    for address in ["h", ":1", "h:65536", &format!("{}:65535", "h".repeat(254))] {
        let address = Some(address.to_owned());
        let dialler = Dialler::Peer { node: TWO, incarnation: Incarnation(200), address };
        let mut raw = Raw::new(&node);
        raw.greet(&Hello { dialler, ..PEER }, None);
        assert_closed(raw.stream);
    }
    assert_eq!(node.counters().failed_handshakes, 4);
}

fn too_long_frame_closes_connection(backend: &Backend) {
    let limits = TcpLimits { frame_bytes_max: 1_000, ..limits() };
    let node = Node::start(backend, ONE, limits);
    let mut before = Raw::new(&node);
    before.write_header(FrameKind::Hello, 5_000);
    assert_closed(before.stream);
    assert_eq!(node.counters().failed_handshakes, 1);
    for hello in [PEER, CLIENT] {
        let mut after = Raw::accepted(&node, hello);
        after.write_header(FrameKind::Packet, u32::MAX);
        assert_closed(after.stream);
    }
    wait_until(|| node.counters().bad_frames == 2);
    node.assert_alive();
}

fn damaged_frame_closes_connection(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let mut peer = Raw::accepted(&node, PEER);
    peer.send_packet(&packet(TWO, 1));
    wait_until(|| node.terms() == [1]);
    let mut bytes = harness::packet_frame(&packet(TWO, 2));
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    peer.stream.write_all(&bytes).unwrap();
    assert_closed(peer.stream);
    wait_until(|| node.counters().bad_frames == 1);
    let mut peer = Raw::accepted(&node, PEER);
    let body = b"no packet at all";
    peer.write_frame(FrameKind::Packet, body);
    assert_closed(peer.stream);
    wait_until(|| node.counters().bad_frames == 2);
    assert_eq!(node.terms(), [1]);
    wait_until(|| node.disconnected() == [TWO, TWO]);
}

fn packet_from_wrong_sender_closes_connection(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let mut peer = Raw::accepted(&node, PEER);
    peer.send_packet(&packet(NodeId(3), 1));
    assert_closed(peer.stream);
    wait_until(|| node.counters().bad_frames == 1);
    assert!(node.terms().is_empty());
}

fn node_refuses_other_protocol_version(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let mut raw = Raw::new(&node);
    let mut body = BytesMut::new();
    body.put_u16_le(0);
    body.put_slice(b"an older handshake");
    raw.write_frame(FrameKind::Hello, &body);
    let answer = raw.read_answer();
    assert_eq!(answer.version, PROTOCOL_VERSION);
    assert_eq!(refusal(&answer), Refusal::WrongVersion);
    assert_closed(raw.stream);
    assert_eq!(node.counters().refused_version, 1);
    node.assert_alive();
}

fn node_refuses_other_cluster(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    for hello in [PEER, CLIENT] {
        let hello = Hello { cluster: Some(ClusterId(8)), ..hello };
        assert_eq!(refused(&node, hello), Refusal::WrongCluster);
    }
    assert_eq!(node.counters().refused_cluster, 2);
    node.assert_alive();
}

fn node_refuses_hello_for_another_node(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    for hello in [PEER, CLIENT] {
        assert_eq!(refused(&node, Hello { to: Some(NodeId(3)), ..hello }), Refusal::WrongNode);
    }
    assert_eq!(node.counters().refused_node, 2);
    // A node with outdated addresses reaches the wrong node, and counts the refused dials.
    let stale = Node::start(backend, TWO, limits());
    stale.set_peers(&[(NodeId(3), &node)]);
    wait_until(|| stale.counters().refused_dials > 0);
    assert_eq!(stale.counters().connects, 0);
}

fn node_refuses_peer_with_its_own_id(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    for incarnation in [identity(ONE).incarnation, Incarnation(9)] {
        let dialler = Dialler::Peer { node: ONE, incarnation, address: None };
        assert_eq!(refused(&node, Hello { dialler, ..PEER }), Refusal::SameNode);
    }
    assert_eq!(node.counters().refused_same_node, 2);
}

fn node_refuses_second_peer_with_same_id(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let first = Raw::accepted(&node, PEER);
    let dialler = Dialler::Peer { node: TWO, incarnation: Incarnation(201), address: None };
    let second = Hello { dialler, ..PEER };
    assert_eq!(refused(&node, second.clone()), Refusal::DuplicateNode);
    assert_eq!(node.counters().refused_duplicate_node, 1);
    drop(first);
    wait_until(|| node.disconnected() == [TWO]);
    let mut second = Raw::accepted(&node, second);
    second.send_packet(&packet(TWO, 5));
    wait_until(|| node.terms() == [5]);
}

fn new_connection_of_peer_replaces_old_one(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let first = Raw::accepted(&node, PEER);
    // The node answers a handshake before it records the connection. Until then, the first one could count as newer.
    wait_until(|| node.counters().accepted == 1);
    let mut second = Raw::accepted(&node, PEER);
    assert_closed(first.stream);
    second.send_packet(&packet(TWO, 5));
    wait_until(|| node.terms() == [5]);
    wait_until(|| node.counters().accepted == 2);
}

fn connection_without_handshake_times_out(backend: &Backend) {
    let handshake_timeout = Duration::from_millis(50);
    let node = Node::start(backend, ONE, TcpLimits { handshake_timeout, ..limits() });
    assert_closed(node.dial());
    assert_eq!(node.counters().failed_handshakes, 1);
}

fn silent_connection_is_closed(backend: &Backend) {
    let silence_max = Duration::from_millis(50);
    let node = Node::start(backend, ONE, TcpLimits { silence_max, ..limits() });
    assert_closed(Raw::accepted(&node, PEER).stream);
    wait_until(|| node.disconnected() == [TWO]);
    assert_closed(Raw::accepted(&node, CLIENT).stream);
}

fn new_client_replaces_idle_one_at_limit(backend: &Backend) {
    let node = Node::start(backend, ONE, TcpLimits { connections_max: 2, ..limits() });
    let mut first = Raw::accepted(&node, CLIENT);
    let second = Raw::accepted(&node, CLIENT);
    first.send_request(1, b"request");
    assert_eq!(first.read_response().0, 1);
    let _third = Raw::accepted(&node, CLIENT);
    assert_closed(second.stream);
    first.send_request(2, b"request");
    assert_eq!(first.read_response().0, 2);
}

fn node_refuses_clients_beyond_limit(backend: &Backend) {
    let node = Node::start(backend, ONE, TcpLimits { connections_max: 2, ..limits() });
    node.answer(Answering::Hold);
    let mut first = Raw::accepted(&node, CLIENT);
    let mut second = Raw::accepted(&node, CLIENT);
    first.send_request(1, b"request");
    second.send_request(1, b"request");
    wait_until(|| node.held() == 2);
    assert_eq!(refused(&node, CLIENT), Refusal::Busy);
    assert_eq!(node.counters().refused_busy, 1);
    let _peer = Raw::accepted(&node, PEER);
    drop(first);
    wait_until(|| Raw::new(&node).shake_hands(CLIENT).verdict.is_ok());
}

fn refused_client_pauses_its_dials(backend: &Backend) {
    let node = Node::start(backend, ONE, TcpLimits { connections_max: 0, ..limits() });
    let patient = TcpLimits { reconnect_min: 100 * LONG, reconnect_max: 100 * LONG, ..limits() };
    let connector = backend.connector(cluster_of(&[(ONE, node.address())]), None, patient);
    for _ in 0..10 {
        let error = block_on(connector.call(ONE, Bytes::from("x"), LONG)).unwrap_err();
        assert!(error.to_string().contains("it is busy"), "{error}");
    }
    let client =
        Client::<()>::new(connector, Arc::new(SteadyRuntime::default()), ClientOptions::default());
    let error = block_on(client.status(ONE)).unwrap_err();
    assert!(error.to_string().contains("node 1 is busy") && error.is_busy(), "{error}");
    assert_eq!(node.counters().refused_busy, 1);
}

fn new_handshake_replaces_oldest_one_at_limit(backend: &Backend) {
    let node = Node::start(backend, ONE, TcpLimits { handshakes_max: 2, ..limits() });
    let oldest = Raw::new(&node);
    let waiting = [Raw::new(&node), Raw::new(&node)];
    assert_closed(oldest.stream);
    wait_until(|| node.counters().refused_busy == 1);
    for mut raw in waiting {
        assert_eq!(raw.shake_hands(CLIENT).verdict, Ok(()));
    }
}

fn listed_peer_is_accepted_beyond_limit(backend: &Backend) {
    let node = Node::start(backend, ONE, TcpLimits { connections_max: 1, ..limits() });
    node.set_peer_addresses(&[(TWO, "127.0.0.1:1".to_owned())]);
    let peer = |id| {
        let dialler = Dialler::Peer { node: id, incarnation: Incarnation(1), address: None };
        Hello { dialler, ..PEER }
    };
    let _unlisted = Raw::accepted(&node, peer(NodeId(3)));
    assert_eq!(refused(&node, peer(NodeId(4))), Refusal::Busy);
    let _listed = Raw::accepted(&node, peer(TWO));
}

fn node_learns_which_calls_were_dropped(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    node.answer(Answering::Hold);
    let limits = TcpLimits { keep_alive: Duration::from_millis(5), ..limits() };
    let connector = backend.connector(cluster_of(&[(ONE, node.address())]), None, limits);
    let begin = || {
        let mut call = connector.call(ONE, Bytes::new(), LONG);
        assert!((&mut call).now_or_never().is_none());
        call
    };
    drop(begin());
    let _awaited = begin();
    let dropped_later = begin();
    wait_until(|| node.held_are_gone() == [true, false, false]);
    drop(dropped_later);
    wait_until(|| node.held_are_gone() == [true, false, true]);
}

fn node_stops_reading_requests_at_inflight_limit(backend: &Backend) {
    const REQUESTS: u64 = 50;
    let node = Node::start(backend, ONE, TcpLimits { requests_inflight_max: 3, ..limits() });
    node.answer(Answering::Hold);
    let mut client = Raw::accepted(&node, CLIENT);
    for id in 0..REQUESTS {
        client.send_request(id, b"request");
    }
    wait_until(|| node.held() == 3);
    assert_eq!(node.counters().requests, 3);
    for answered in 0..REQUESTS {
        wait_until(|| node.held() > 0);
        assert!(node.held() <= 3);
        node.answer_one();
        assert_eq!(client.read_response(), (answered, Some(Bytes::from("request"))));
    }
    assert_eq!(node.counters().requests, REQUESTS);
}

fn client_that_reads_no_answers_is_disconnected(backend: &Backend) {
    let write_timeout = Duration::from_millis(100);
    let limits = TcpLimits { answers_bytes_max: 1 << 20, write_timeout, ..limits() };
    let node = Node::start(backend, ONE, limits);
    node.answer(Answering::Repeat(512 << 10));
    let mut client = Raw::accepted(&node, CLIENT);
    // The answers exceed the buffers of both sockets, so some of them must wait in the node.
    for id in 0..100 {
        if client.try_send_request(id, b"request").is_err() {
            break;
        }
    }
    wait_until(|| client.try_send_request(100, b"request").is_err());
    node.answer(Answering::Echo);
    node.assert_alive();
}

fn client_learns_of_answers_dropped_at_limit(backend: &Backend) {
    const REQUESTS: u64 = 100;
    const ANSWER_BYTES: usize = 512 << 10;
    let limits = TcpLimits { answers_bytes_max: 1 << 20, ..limits() };
    let node = Node::start(backend, ONE, limits);
    node.answer(Answering::Repeat(ANSWER_BYTES));
    let mut client = Raw::accepted(&node, CLIENT);
    // The answers exceed the buffers of both sockets, so some of them must wait in the node.
    for id in 0..REQUESTS {
        client.send_request(id, b"request");
    }
    wait_until(|| node.counters().requests == REQUESTS);
    let mut left_out = 0;
    let mut answered: Vec<u64> = (0..REQUESTS)
        .map(|_| {
            let (id, answer) = client.read_response();
            left_out += u64::from(answer.is_none());
            assert!(answer.is_none_or(|answer| answer.len() == ANSWER_BYTES));
            id
        })
        .collect();
    answered.sort_unstable();
    assert!(answered.into_iter().eq(0..REQUESTS), "each request ends once");
    wait_until(|| node.counters().dropped_answers == left_out);
    assert!(left_out > 0);
    node.answer(Answering::Echo);
    client.send_request(REQUESTS, b"and on");
    assert_eq!(client.read_response(), (REQUESTS, Some(Bytes::from("and on"))));
}

fn hung_peer_does_not_delay_other_peers(backend: &Backend) {
    let write_timeout = Duration::from_millis(100);
    let limits = TcpLimits { write_timeout, queue_bytes_max: 8 << 20, ..limits() };
    let node = Node::start(backend, ONE, limits);
    let other = Node::start(backend, NodeId(3), self::limits());
    let hung = harness::HungPeer::listen(TWO);
    node.set_peer_addresses(&[(TWO, hung.address()), (NodeId(3), other.address())]);
    wait_until(|| node.counters().connects == 2);
    for _ in 0..200 {
        node.send(harness::chunk(ONE, TWO, 256 << 10));
    }
    node.send(packet_to(NodeId(3), 1));
    wait_until(|| other.terms() == [1]);
    assert!(node.counters().dropped_full > 0);
    wait_until(|| node.disconnected().contains(&TWO));
}

fn dropped_packets_are_counted(backend: &Backend) {
    let limits = TcpLimits { frame_bytes_max: 10_000, queue_packets_max: 10, ..limits() };
    let node = Node::start(backend, ONE, limits);
    node.send(packet_to(NodeId(9), 1));
    assert_eq!(node.counters().dropped_unknown, 1);
    let other = Node::start(backend, TWO, self::limits());
    node.set_peers(&[(TWO, &other)]);
    wait_until(|| node.counters().connects == 1);
    node.send(harness::chunk(ONE, TWO, 20_000));
    wait_until(|| node.counters().dropped_too_long == 1);
    node.send(packet_to(TWO, 1));
    wait_until(|| other.terms() == [1]);
    other.shutdown();
    wait_until(|| {
        node.send(packet_to(TWO, 2));
        node.counters().dropped_unreachable > 0
    });
}

fn peer_is_dialled_at_changed_listed_address(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let before = Node::start(backend, TWO, limits());
    node.set_peers(&[(TWO, &before)]);
    wait_until(|| node.counters().connects == 1);
    before.shutdown();
    let after = Node::start(backend, TWO, limits());
    node.set_peers(&[(TWO, &after)]);
    send_until_received(&node, &after, 1, |term| packet_to(TWO, term));
    assert!(before.terms().is_empty());
}

fn client_of_other_cluster_sends_no_request(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let nodes = cluster_of(&[(ONE, node.address())]);
    let connector = backend.connector(nodes, Some(ClusterId(8)), limits());
    let error = block_on(connector.call(ONE, Bytes::from("x"), LONG)).unwrap_err();
    assert_matches!(error, CallError::NotSent { .. });
    assert!(error.to_string().contains("cluster"), "{error}");
    let nodes = cluster_of(&[(TWO, node.address())]);
    let connector = backend.connector(nodes, Some(CLUSTER), limits());
    let error = block_on(connector.call(TWO, Bytes::from("x"), LONG)).unwrap_err();
    assert_matches!(error, CallError::NotSent { .. });
    assert_eq!(node.counters().requests, 0);
}

fn client_without_cluster_id_is_served(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let nodes = cluster_of(&[(ONE, node.address())]);
    let connector = backend.connector(nodes, None, limits());
    assert_eq!(block_on(connector.call(ONE, Bytes::from("x"), LONG)), Ok(Bytes::from("x")));
}

fn request_expired_during_dial_is_not_sent(backend: &Backend) {
    // The operating system accepts the connection, but no process answers.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let nodes = cluster_of(&[(ONE, listener.local_addr().unwrap().to_string())]);
    let connector = backend.connector(nodes, None, limits());
    let call = connector.call(ONE, Bytes::from("x"), Duration::from_millis(20));
    let error = block_on(call).unwrap_err();
    assert_matches!(error, CallError::NotSent { .. });
}

fn client_gives_up_hung_node(backend: &Backend) {
    let hung = harness::HungPeer::listen(ONE);
    // The client must write its request within this time, also on a busy machine.
    let limits = TcpLimits { silence_max: Duration::from_secs(4), ..limits() };
    let connector = backend.connector(cluster_of(&[(ONE, hung.address())]), None, limits);
    let error = block_on(connector.call(ONE, Bytes::from("x"), LONG * 2)).unwrap_err();
    assert_matches!(error, CallError::MaybeSent { .. });
    assert!(!error.to_string().contains("deadline"), "{error}");
}

fn dialler_refuses_connection_to_wrong_node(backend: &Backend) {
    // A `HungPeer` accepts every hello, so only the dialling side can notice that it has reached
    // the wrong node.
    let two = harness::HungPeer::listen(TWO);
    let at = |id| cluster_of(&[(id, two.address())]);
    for (id, cluster) in [(ONE, None), (ONE, Some(CLUSTER)), (TWO, Some(ClusterId(8)))] {
        let connector = backend.connector(at(id), cluster, limits());
        let error = block_on(connector.call(id, Bytes::from("x"), LONG)).unwrap_err();
        assert_matches!(error, CallError::NotSent { .. });
        assert!(error.to_string().contains("is node 2 of cluster"), "{error}");
    }
    let three = NodeId(3);
    let node = Node::start(backend, three, limits());
    node.set_peer_addresses(&[(ONE, two.address())]);
    wait_until(|| node.counters().refused_dials > 0);
    assert_eq!(node.counters().connects, 0);
}

fn keep_alive_frames_keep_idle_connection_open(backend: &Backend) {
    let limits = TcpLimits { keep_alive: Duration::from_millis(5), ..limits() };
    let node = Node::start(backend, ONE, limits.clone());
    let other = Node::start(backend, TWO, limits.clone());
    node.set_peers(&[(TWO, &other)]);
    let connector = backend.connector(cluster_of(&[(TWO, other.address())]), None, limits);
    assert!(block_on(connector.call(TWO, Bytes::new(), LONG)).is_ok());
    // `other` receives keep-alive frames from `node` and from the client. `node` receives only the
    // answers of `other`.
    wait_until(|| node.counters().frames_in > 20 && other.counters().frames_in > 40);
    assert_eq!(node.counters().reconnects, 0);
    assert!(node.disconnected().is_empty());
}

fn idle_client_disconnects_until_next_call(backend: &Backend) {
    let node = Node::start(backend, ONE, TcpLimits { connections_max: 1, ..limits() });
    let limits = TcpLimits {
        keep_alive: Duration::from_millis(5),
        idle_max: Duration::from_millis(10),
        ..limits()
    };
    let nodes = cluster_of(&[(ONE, node.address())]);
    let connector = backend.connector(nodes, None, limits);
    assert!(block_on(connector.call(ONE, Bytes::new(), LONG)).is_ok());
    // The node accepts only one client at a time, so it accepts this one only after the idle client
    // has disconnected.
    wait_until(|| Raw::new(&node).shake_hands(CLIENT).verdict.is_ok());
    wait_until(|| block_on(connector.call(ONE, Bytes::new(), LONG)).is_ok());
}

fn peer_that_dials_is_dialled_back_at_once(backend: &Backend) {
    let reconnect_min = LONG * 4;
    let slow = TcpLimits { reconnect_min, reconnect_max: reconnect_min, ..limits() };
    let node = Node::start(backend, ONE, slow);
    let other = Node::start(backend, TWO, limits());
    let address = other.address();
    other.shutdown();
    drop(other);
    node.set_peer_addresses(&[(TWO, address.clone())]);
    wait_until(|| node.counters().failed_dials == 1);
    let other = Node::start_at(backend, TWO, &address, limits());
    other.set_peers(&[(ONE, &node)]);
    wait_until(|| node.counters().connects == 1);
}

fn shutdown_closes_all_kinds_of_connections(backend: &Backend) {
    // The shutdown waits this long for the answer to the held request.
    let connect_timeout = Duration::from_secs(1);
    let limits = TcpLimits { requests_inflight_max: 1, connect_timeout, ..limits() };
    let node = Node::start(backend, ONE, limits);
    let hung = harness::HungPeer::listen(TWO);
    node.set_peer_addresses(&[(TWO, hung.address()), (NodeId(3), "127.0.0.1:1".to_owned())]);
    wait_until(|| node.counters().connects == 1 && node.counters().failed_dials > 0);
    for _ in 0..100 {
        node.send(harness::chunk(ONE, TWO, 256 << 10));
    }
    node.answer(Answering::Hold);
    let stranger = Raw::new(&node);
    let peer = Raw::accepted(&node, PEER);
    let mut client = Raw::accepted(&node, CLIENT);
    for id in 0..10 {
        client.send_request(id, b"request");
    }
    wait_until(|| node.held() == 1);
    let started = std::time::Instant::now();
    node.shutdown();
    assert!(started.elapsed() < LONG, "the shutdown took {:?}", started.elapsed());
    [stranger, peer, client].into_iter().for_each(|raw| assert_closed(raw.stream));
}

fn shutdown_releases_inbox_and_service(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let _peer = Raw::accepted(&node, PEER);
    let notes = node.notes();
    node.shutdown();
    // One reference is the variable `notes`, and the other one is in `node`. The transport has
    // dropped its own references.
    assert_eq!(Arc::strong_count(&notes), 2);
}

fn dropped_transport_closes_its_connections(backend: &Backend) {
    let node = Node::start(backend, ONE, limits());
    let peer = Raw::accepted(&node, PEER);
    let client = Raw::accepted(&node, CLIENT);
    let address = node.address();
    drop(node);
    assert_closed(peer.stream);
    assert_closed(client.stream);
    wait_until(|| TcpStream::connect(&address).is_err());
}

/// Returns limits with long timeouts, because raw connections send no keep-alive frames, and a
/// machine under load is slow.
fn limits() -> TcpLimits {
    TcpLimits {
        silence_max: LONG * 2,
        connect_timeout: LONG,
        handshake_timeout: LONG,
        write_timeout: LONG,
        shutdown_timeout: LONG * 4,
        place_held: LONG,
        ..TcpLimits::default()
    }
}

fn packet(from: NodeId, term: u64) -> Packet {
    Packet::Raft(Envelope { incarnation: Incarnation(1), ..envelope(from, ONE, term, VOTE) })
}

fn packet_to(to: NodeId, term: u64) -> Packet {
    Packet::Raft(Envelope { incarnation: Incarnation(1), ..envelope(ONE, to, term, VOTE) })
}

/// Sends the packet of this term again and again, until `receiver` has got it.
fn send_until_received(sender: &Node, receiver: &Node, term: u64, packet: impl Fn(u64) -> Packet) {
    wait_until(|| {
        sender.send(packet(term));
        receiver.terms().contains(&term)
    });
}

fn refusal(answer: &HelloAnswer) -> Refusal {
    answer.verdict.clone().expect_err("refused").refusal
}

fn refused(node: &Node, hello: Hello) -> Refusal {
    let mut raw = Raw::new(node);
    let refusal = refusal(&raw.shake_hands(hello));
    assert_closed(raw.stream);
    refusal
}

/// Asserts that the node closes this connection. Data that the node wrote before is ignored.
fn assert_closed(mut stream: TcpStream) {
    stream.set_read_timeout(Some(LONG)).unwrap();
    if let Err(error) = io::copy(&mut stream, &mut io::sink()) {
        assert_ne!(error.kind(), io::ErrorKind::WouldBlock, "the connection stays open");
    }
}
