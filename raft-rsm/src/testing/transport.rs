//! The conformance suite for [`Transport`] and [`Connector`]. It has a check for each sentence in
//! the documentation of these traits. A check panics if the transport violates the sentence.
//! [`transport_conformance!`](crate::transport_conformance) turns each check into a test.

#![allow(clippy::expect_used, reason = "a check fails by a panic")]

mod nodes;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::executor::block_on;
use futures::future::{join_all, select};
use raft_core::{
    AppendOutcome, Configuration, Entry, EntryId, Envelope, Incarnation, LogIndex, Member, Message,
    NodeId, Payload, ReadOutcome, SnapshotMeta, Term,
};

use self::nodes::{Answering, Harness, wait_until};
use crate::Runtime;
use crate::codec::wire::encode_packet;
use crate::transport::{
    CallError, Checksum, Connector, Packet, SnapshotChunk, SnapshotResponse, SnapshotStatus,
    Transport,
};

/// A network of the nodes 1, 2 and 3, which use the transport under test.
pub trait Network {
    /// The runtime of all nodes and clients.
    fn runtime(&self) -> Arc<dyn Runtime>;

    /// Returns the transport of a node. The transport is not started yet. To restart a node, a
    /// check shuts down the node's transport and calls this function again. The new transport must
    /// have the same address.
    fn transport(&self, id: NodeId) -> Arc<dyn Transport>;

    /// The nodes that have a transport, in the form that [`Transport::set_peers`] takes. The
    /// addresses may be empty if the transport does not use them. The incarnations may be `None` if
    /// the transport does not distinguish them.
    fn peers(&self) -> Vec<Member>;

    /// Returns a client that can reach all three nodes.
    fn connector(&self) -> Arc<dyn Connector>;
}

/// Turns each check of [`crate::testing::transport`] into a test. The argument is an expression
/// that creates the [`Network`]. Each test evaluates it once.
#[macro_export]
macro_rules! transport_conformance {
    ($network:expr) => {
        $crate::transport_conformance!(@tests $network;
            a_packet_of_each_kind_arrives_unchanged
            a_large_packet_arrives_unchanged
            the_longest_packet_that_is_carried_arrives_unchanged
            packets_for_several_nodes_arrive_at_each
            sending_never_waits_however_full_the_queue_is
            a_node_that_restarts_is_reached_again
            peers_that_are_named_are_reached
            naming_the_same_peers_again_disturbs_nothing
            a_peer_is_the_incarnation_that_is_named
            a_peer_that_goes_away_is_reported
            a_request_is_answered
            a_large_request_has_a_large_answer
            requests_in_flight_are_answered_in_any_order
            a_request_without_an_answer_fails_at_once_and_may_have_taken_effect
            a_request_fails_at_its_deadline_and_may_have_taken_effect
            a_request_under_way_fails_when_the_node_goes_away_and_may_have_taken_effect
            a_request_to_a_node_that_is_not_there_was_not_sent
            a_node_that_restarts_is_called_again
            a_request_arrives_although_its_caller_has_gone_away
            a_client_knows_the_nodes
            after_a_shutdown_nothing_is_delivered
        );
    };
    (@tests $network:expr; $($check:ident)*) => {
        $(
            #[test]
            fn $check() {
                $crate::testing::transport::$check(&$network);
            }
        )*
    };
}

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

const GRANTED: Message = Message::VoteResponse { candidate: Incarnation(0), granted: true };

/// Longer than the time that any answer takes. A check that hangs fails after this time.
const LONG: Duration = Duration::from_secs(30);

/// `send`: a packet arrives unchanged.
pub fn a_packet_of_each_kind_arrives_unchanged(network: &dyn Network) {
    let harness = Harness::new(network);
    for packet in packets() {
        assert_eq!(harness.send_until_it_arrives(&packet), packet);
    }
}

/// `send`: carries packets as large as the largest messages and chunks of a snapshot.
pub fn a_large_packet_arrives_unchanged(network: &dyn Network) {
    let harness = Harness::new(network);
    let entry = |index: u32| {
        let id = EntryId::new(Term(1), LogIndex(index.into()));
        Entry::command(id, index.to_le_bytes().repeat(64))
    };
    let entries = (1..=4_096).map(entry).collect();
    let append = Message::AppendEntries { previous: EntryId::ZERO, entries, commit: LogIndex(1) };
    for packet in [raft(append), chunk(512 << 10), raft(GRANTED)] {
        let arrived = harness.send_until_it_arrives(&packet);
        // `assert_eq!` would print a megabyte of text.
        assert!(arrived == packet, "a packet has changed on its way");
    }
}

/// `packet_bytes_max`: a packet of this length is carried.
pub fn the_longest_packet_that_is_carried_arrives_unchanged(network: &dyn Network) {
    let harness = Harness::new(network);
    let others_bytes = encode_packet(&chunk(0)).len();
    if let Some(bytes) = harness.transport(ONE).packet_bytes_max() {
        let packet = chunk(bytes.checked_sub(others_bytes).expect("a chunk is carried"));
        let arrived = harness.send_until_it_arrives(&packet);
        assert!(arrived == packet, "a packet has changed on its way");
    }
}

/// `send`: each packet arrives only at its receiver.
pub fn packets_for_several_nodes_arrive_at_each(network: &dyn Network) {
    let harness = Harness::new(network);
    for (from, to) in [(ONE, TWO), (ONE, THREE), (TWO, THREE), (THREE, ONE), (TWO, ONE)] {
        let packet = Packet::Raft(Envelope {
            from,
            incarnation: Incarnation(from.0),
            is_meant: from == TWO,
            to,
            term: Term(from.0 * 10 + to.0),
            message: Message::VoteResponse { candidate: Incarnation(0), granted: false },
        });
        assert_eq!(harness.send_until_it_arrives(&packet), packet);
    }
    for id in [ONE, TWO, THREE] {
        assert!(harness.packets(id).iter().all(|packet| packet.to() == id));
    }
}

/// `send`: returns at once, and drops the packet if the queue is full. (openraft #1810, #833: one
/// hung peer stopped the node's loop.)
pub fn sending_never_waits_however_full_the_queue_is(network: &dyn Network) {
    let harness = Harness::new(network);
    block_on(harness.transport(TWO).shutdown());
    // The clones of this packet share its 256 KiB. A transport that encodes and queues all of them,
    // instead of dropping some, would need about 5 GiB.
    let packet = chunk(256 << 10);
    for _ in 0..20_000 {
        harness.transport(ONE).send(packet.clone());
    }
    let packet = raft_between(ONE, THREE, GRANTED);
    assert_eq!(harness.send_until_it_arrives(&packet), packet, "others are reached all the same");
}

/// `send`: reaches a peer that restarts at the same address.
pub fn a_node_that_restarts_is_reached_again(network: &dyn Network) {
    let mut harness = Harness::new(network);
    let packet = raft(GRANTED);
    for _ in 0..3 {
        harness.send_until_it_arrives(&packet);
        harness.restart(network, TWO);
        assert!(harness.packets(TWO).is_empty());
    }
    harness.send_until_it_arrives(&packet);
    let back = raft_between(TWO, ONE, GRANTED);
    harness.send_until_it_arrives(&back);
}

/// `set_peers`: all peers in the list are reached, even if the previous list did not contain them.
pub fn peers_that_are_named_are_reached(network: &dyn Network) {
    let harness = Harness::new(network);
    let (one, peers) = (Arc::clone(harness.transport(ONE)), network.peers());
    let packets = [TWO, THREE].map(|to| raft_between(ONE, to, GRANTED));
    for _ in 0..3 {
        let without_two: Vec<_> = peers.iter().filter(|peer| peer.id != TWO).cloned().collect();
        one.set_peers(&without_two);
        harness.send_until_it_arrives(&packets[1]);
        one.set_peers(&peers);
        packets.iter().for_each(|packet| drop(harness.send_until_it_arrives(packet)));
        // A list without addresses does not make a known peer unreachable.
        let ids: Vec<_> = peers.iter().map(|peer| Member::new(peer.id, "")).collect();
        one.set_peers(&ids);
        packets.iter().for_each(|packet| drop(harness.send_until_it_arrives(packet)));
    }
    drop(harness);
    one.set_peers(&peers);
}

/// `set_peers`: the same list again changes nothing, and costs little.
pub fn naming_the_same_peers_again_disturbs_nothing(network: &dyn Network) {
    const PACKETS: usize = 1_000;
    let harness = Harness::new(network);
    let (one, peers) = (harness.transport(ONE), network.peers());
    one.set_peers(&peers);
    let packet = raft(GRANTED);
    harness.send_until_it_arrives(&packet);
    harness.send_until_it_arrives(&raft_between(
        TWO,
        ONE,
        Message::RequestVote { last: EntryId::ZERO, transfer: false },
    ));
    for _ in 0..PACKETS {
        one.set_peers(&peers);
        one.send(packet.clone());
    }
    wait_until(|| harness.packets(TWO).len() >= PACKETS);
    assert!(harness.disconnected(ONE).is_empty() && harness.disconnected(TWO).is_empty());
}

/// `set_peers`: if the peer list names another incarnation of node 2 than the running one, no
/// packets pass between nodes 1 and 2. They pass again once a later list names the running one.
pub fn a_peer_is_the_incarnation_that_is_named(network: &dyn Network) {
    const LATE: Term = Term(1_000);
    let harness = Harness::new(network);
    let (one, peers) = (harness.transport(ONE), network.peers());
    let replaced = |peer: Member| match peer.incarnation {
        Some(Incarnation(own)) if peer.id == TWO => {
            Member { incarnation: Some(Incarnation(own + 1)), ..peer }
        }
        Some(_) | None => peer,
    };
    let others: Vec<_> = peers.iter().cloned().map(replaced).collect();
    let vote = |from, to, term| {
        let (incarnation, message) = (Incarnation(5), GRANTED);
        Packet::Raft(Envelope { from, incarnation, is_meant: true, to, term, message })
    };
    let ways = [(ONE, TWO), (TWO, ONE)];
    for _ in 0..3 {
        one.set_peers(&peers);
        for (from, to) in ways {
            harness.send_until_it_arrives(&vote(from, to, Term(7)));
        }
        if others == peers {
            continue;
        }
        let before = harness.disconnected(TWO).len();
        one.set_peers(&others);
        wait_until(|| harness.disconnected(TWO).len() > before);
        for (from, to) in ways {
            harness.transport(from).send(vote(from, to, LATE));
        }
        // The `LATE` packets must never arrive. Both nodes now send packets to node 3, which leave
        // later and travel equally long. Once node 3 has them, the `LATE` ones would have arrived too.
        for from in [ONE, TWO] {
            harness.send_until_it_arrives(&vote(from, THREE, Term(7)));
        }
        for (from, to) in ways {
            let is_there = harness.packets(to).contains(&vote(from, to, LATE));
            assert!(!is_there, "from {from} to {to}, and node 2 is another incarnation");
        }
    }
}

/// `disconnected`: called when the connection to a peer closes.
pub fn a_peer_that_goes_away_is_reported(network: &dyn Network) {
    let harness = Harness::new(network);
    harness.send_until_it_arrives(&raft(GRANTED));
    block_on(harness.transport(TWO).shutdown());
    wait_until(|| harness.disconnected(ONE).contains(&TWO));
}

/// `call`: the service receives the request, and the caller receives the answer.
pub fn a_request_is_answered(network: &dyn Network) {
    let harness = Harness::new(network);
    for id in [ONE, TWO, THREE, ONE] {
        let answer = harness.call(id, "hello");
        assert_eq!(answer, Ok(Bytes::from(format!("{id}: hello"))));
    }
    assert_eq!(harness.call(ONE, ""), Ok(Bytes::from("1: ")));
}

/// `call`: carries a request and an answer of 1 MiB.
pub fn a_large_request_has_a_large_answer(network: &dyn Network) {
    let harness = Harness::new(network);
    let request = "0123456789abcdef".repeat(64 << 10);
    let answer = harness.call(ONE, &request).expect("an answer");
    assert!(answer == format!("1: {request}"), "the answer to a large request is wrong");
}

/// `call`: any number of requests may be open. A slow request does not delay the others.
pub fn requests_in_flight_are_answered_in_any_order(network: &dyn Network) {
    const CALLS: usize = 100;
    let harness = Harness::new(network);
    harness.answer(ONE, Answering::HoldBack(CALLS));
    let calls = (0..CALLS).map(|i| {
        let connector = harness.connector();
        async move { connector.call(ONE, Bytes::from(format!("{i}")), LONG).await }
    });
    // The service waits for all requests, and answers the last one first.
    let answers = block_on(join_all(calls));
    for (i, answer) in answers.into_iter().enumerate() {
        assert_eq!(answer, Ok(Bytes::from(format!("1: {i}"))));
    }
}

/// [`crate::transport::Reply`]: if it is dropped without an answer, the request fails at once.
pub fn a_request_without_an_answer_fails_at_once_and_may_have_taken_effect(network: &dyn Network) {
    let harness = Harness::new(network);
    harness.answer(ONE, Answering::Drop);
    let error = harness.call(ONE, "hello").expect_err("there is no answer");
    assert!(matches!(error, CallError::MaybeSent { to: ONE, .. }), "{error}");
    harness.answer(ONE, Answering::Echo);
    assert_eq!(harness.call(ONE, "again"), Ok(Bytes::from("1: again")));
}

/// `call`: waits for an answer no longer than its deadline.
pub fn a_request_fails_at_its_deadline_and_may_have_taken_effect(network: &dyn Network) {
    let harness = Harness::new(network);
    assert!(harness.call(ONE, "to be connected").is_ok());
    harness.answer(ONE, Answering::HoldBack(usize::MAX));
    let deadline = Duration::from_millis(50);
    let connector = harness.connector();
    let call = connector.call(ONE, Bytes::from("hello"), deadline);
    let error = block_on(call).expect_err("there is no answer");
    // On a machine under load, the deadline may pass before the request is sent. In this case, the
    // request must not arrive later.
    if let CallError::NotSent { .. } = error {
        assert!(!harness.requests(ONE).contains(&Bytes::from("hello")), "{error}");
    }
    harness.answer(ONE, Answering::Echo);
    assert_eq!(harness.call(ONE, "again"), Ok(Bytes::from("1: again")));
}

/// `call`: fails when the connection closes, before the deadline.
pub fn a_request_under_way_fails_when_the_node_goes_away_and_may_have_taken_effect(
    network: &dyn Network,
) {
    let harness = Harness::new(network);
    harness.answer(ONE, Answering::HoldBack(usize::MAX));
    let connector = harness.connector();
    let call = connector.call(ONE, Bytes::from("hello"), LONG);
    let (sender, result) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || sender.send(block_on(call)));
        wait_until(|| !harness.requests(ONE).is_empty());
        block_on(harness.transport(ONE).shutdown());
        let error = result.recv_timeout(LONG / 2).expect("an end").expect_err("no answer");
        assert!(matches!(error, CallError::MaybeSent { to: ONE, .. }), "{error}");
    });
}

/// `call`: returns [`CallError::NotSent`] if the request was not sent.
pub fn a_request_to_a_node_that_is_not_there_was_not_sent(network: &dyn Network) {
    let harness = Harness::new(network);
    block_on(harness.transport(ONE).shutdown());
    for _ in 0..3 {
        let error = harness.call(ONE, "hello").expect_err("the node is stopped");
        assert!(matches!(error, CallError::NotSent { to: ONE, .. }), "{error}");
    }
    let error = harness.call(NodeId(9), "hello").expect_err("there is no such node");
    assert!(matches!(error, CallError::NotSent { to: NodeId(9), .. }), "{error}");
}

/// `call`: reaches a node that has restarted.
pub fn a_node_that_restarts_is_called_again(network: &dyn Network) {
    let mut harness = Harness::new(network);
    for _ in 0..3 {
        assert_eq!(harness.call(TWO, "hello"), Ok(Bytes::from("2: hello")));
        harness.restart(network, TWO);
        // The client may notice the closed connection only when it sends the next request.
        wait_until(|| harness.call(TWO, "again").is_ok());
    }
}

/// `call`: dropping the future discards the answer. The request still arrives, and other requests
/// are not affected.
pub fn a_request_arrives_although_its_caller_has_gone_away(network: &dyn Network) {
    let harness = Harness::new(network);
    assert!(harness.call(ONE, "to be connected").is_ok());
    let connector = harness.connector();
    let runtime = network.runtime();
    block_on(async {
        let call = connector.call(ONE, Bytes::from("left alone"), LONG);
        // `select` polls the call once, and the call is then dropped.
        select(call, futures::future::ready(())).await;
        runtime.sleep(Duration::ZERO).await;
    });
    wait_until(|| harness.requests(ONE).contains(&Bytes::from("left alone")));
    assert!(harness.call(ONE, "next").is_ok());
}

/// `nodes`: returns the nodes that can be called, sorted. `learn`: keeps the nodes that the
/// connector was created with.
pub fn a_client_knows_the_nodes(network: &dyn Network) {
    let harness = Harness::new(network);
    assert_eq!(harness.connector().nodes(), [ONE, TWO, THREE]);
    let listening = network.peers().into_iter().skip(1);
    harness.connector().learn(&listening.map(|peer| (peer.id, peer.address)).collect::<Vec<_>>());
    assert_eq!(harness.connector().nodes(), [ONE, TWO, THREE]);
    assert_eq!(harness.call(ONE, "hello"), Ok(Bytes::from("1: hello")));
    assert_eq!(harness.call(TWO, "hello"), Ok(Bytes::from("2: hello")));
}

/// `shutdown`: nothing is delivered after it has returned. A second call is allowed.
pub fn after_a_shutdown_nothing_is_delivered(network: &dyn Network) {
    let harness = Harness::new(network);
    let packet = raft(GRANTED);
    harness.send_until_it_arrives(&packet);
    for _ in 0..1_000 {
        harness.transport(ONE).send(packet.clone());
    }
    block_on(harness.transport(TWO).shutdown());
    let delivered = harness.packets(TWO).len();
    for _ in 0..1_000 {
        harness.transport(ONE).send(packet.clone());
    }
    let to_one = raft_between(TWO, ONE, GRANTED);
    harness.transport(TWO).send(to_one);
    harness.send_until_it_arrives(&raft_between(ONE, THREE, GRANTED));
    assert!(harness.call(TWO, "hello").is_err());
    block_on(harness.transport(TWO).shutdown());
    assert_eq!(harness.packets(TWO).len(), delivered);
    assert!(harness.packets(ONE).is_empty());
}

fn raft(message: Message) -> Packet {
    raft_between(ONE, TWO, message)
}

fn raft_between(from: NodeId, to: NodeId, message: Message) -> Packet {
    Packet::Raft(Envelope {
        from,
        incarnation: Incarnation(5),
        is_meant: true,
        to,
        term: Term(7),
        message,
    })
}

fn chunk(bytes: usize) -> Packet {
    let configuration = Configuration::joint([ONE, TWO], [TWO, THREE], [NodeId(4)]);
    let last = EntryId::new(Term(3), LogIndex(1_000));
    let chunk = SnapshotChunk {
        from: ONE,
        to: TWO,
        transfer: 99,
        meta: SnapshotMeta { last, configuration },
        image_bytes: 1 << 40,
        offset: 12_345,
        checksum: 0,
        data: Bytes::from(vec![0x5a; bytes]),
    };
    Packet::SnapshotChunk(chunk.sealed())
}

/// Returns packets of each kind.
fn packets() -> Vec<Packet> {
    let id = EntryId::new(Term(5), LogIndex(6));
    let members = [Member::new(ONE, "host:1"), Member::of_incarnation(TWO, Incarnation(7), "")];
    let configuration = Configuration::of_members(members.clone(), members, []);
    let entries = vec![
        Entry::command(id, "command"),
        Entry::command(id, ""),
        Entry { id, payload: Payload::Configuration(configuration) },
    ];
    let response = |status| {
        Packet::SnapshotResponse(SnapshotResponse { from: ONE, to: TWO, transfer: 99, status })
    };
    let messages = [
        Message::PreVote { campaign: Term(8), last: id },
        Message::PreVoteResponse { campaign: Term(8), granted: true },
        Message::RequestVote { last: id, transfer: true },
        Message::TimeoutNow,
        Message::ReadIndex { context: 9 },
        Message::ReadIndexResponse { context: 9, outcome: ReadOutcome::Confirmed(LogIndex(3)) },
        Message::ReadIndexResponse { context: 9, outcome: ReadOutcome::LostLeader },
        Message::ReadIndexResponse { context: 9, outcome: ReadOutcome::Busy },
        Message::VoteResponse { candidate: Incarnation(0), granted: false },
        Message::AppendEntries { previous: id, entries: entries.into(), commit: LogIndex(4) },
        Message::AppendResponse(AppendOutcome::Accepted { matched: LogIndex(4) }),
        Message::AppendResponse(AppendOutcome::Rejected { previous: LogIndex(4), hint: id }),
        Message::Heartbeat { commit: LogIndex(4), round: Some(3) },
        Message::Heartbeat { commit: LogIndex(4), round: None },
        Message::HeartbeatResponse { round: 3, received: LogIndex(4) },
    ];
    let mut packets: Vec<Packet> = messages.into_iter().map(raft).collect();
    packets.extend([
        chunk(0),
        chunk(1_000),
        response(SnapshotStatus::Continue {
            reception: 7,
            offset: 12_345,
            held: vec![13_345, 1 << 40],
        }),
        response(SnapshotStatus::Done),
        response(SnapshotStatus::Refused),
        response(SnapshotStatus::TooLong { image_bytes_max: 1 << 40 }),
        Packet::Checksum(Checksum {
            from: ONE,
            to: TWO,
            index: LogIndex(6),
            checksum: 0x1234_5678,
        }),
    ]);
    packets
}
