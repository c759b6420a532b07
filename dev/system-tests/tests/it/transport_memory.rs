//! The network in memory passes the conformance suite, and simulates faults on request.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::executor::block_on;
use raft_rsm::Runtime;
use raft_rsm::raft_core::{Incarnation, Member, Message, NodeId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::transport::Network;
use raft_rsm::transport::memory::{Faults, MemoryNetwork, MemoryOptions};
use raft_rsm::transport::{CallError, Connector, Inbox, Packet, Reply, Service, Transport};
use test_cluster::{Ahead, envelope};
use test_support::TIME_LIMIT;

struct Memory {
    runtime: Arc<dyn Runtime>,
    network: MemoryNetwork,
}

impl Memory {
    fn new(codec: bool) -> Memory {
        let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
        let options = MemoryOptions { codec, ..MemoryOptions::default() };
        let network = MemoryNetwork::new(Arc::clone(&runtime), options);
        Memory { runtime, network }
    }
}

impl Network for Memory {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::clone(&self.runtime)
    }

    fn transport(&self, id: NodeId) -> Arc<dyn Transport> {
        self.network.transport(id)
    }

    fn peers(&self) -> Vec<Member> {
        [1, 2, 3].map(|id| Member::new(NodeId(id), "")).into()
    }

    fn connector(&self) -> Arc<dyn Connector> {
        self.network.connector()
    }

    fn has_connections(&self) -> bool {
        true
    }
}

mod as_they_are {
    use super::Memory;

    raft_rsm::transport_conformance!(Memory::new(false));
}

mod through_the_codec {
    use super::Memory;

    raft_rsm::transport_conformance!(Memory::new(true));
}

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

/// Records the terms of the packets that arrive, and `u64::MAX` for a closed connection.
#[derive(Default)]
struct Terms(Mutex<Vec<u64>>);

impl Inbox for Terms {
    fn deliver(&self, packet: Packet) {
        let Packet::Raft(envelope) = packet else { panic!("{packet:?}") };
        self.0.lock().unwrap().push(envelope.term.0);
    }

    fn disconnected(&self, _peer: NodeId) {
        self.0.lock().unwrap().push(u64::MAX);
    }
}

impl Service for Terms {
    fn call(&self, request: Bytes, reply: Reply) {
        reply.send(request);
    }
}

/// Sends numbered packets from node 1 to node 2, under the faults that `prepare` sets. Then removes
/// the faults and sends a last packet. Returns the numbers that arrived before the last one.
fn arrivals(seed: u64, packets: u64, prepare: impl FnOnce(&MemoryNetwork)) -> Vec<u64> {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let options = MemoryOptions { seed, ..MemoryOptions::default() };
    let network = MemoryNetwork::new(Arc::clone(&runtime), options);
    let inboxes = [Arc::new(Terms::default()), Arc::new(Terms::default())];
    let transports = [network.transport(ONE), network.transport(TWO)];
    for (transport, inbox) in transports.iter().zip(&inboxes) {
        transport.start(Arc::clone(inbox) as _, Arc::clone(inbox) as _);
    }
    let send = |term| {
        let message = Message::VoteResponse { candidate: Incarnation(0), granted: true };
        transports[0].send(Packet::Raft(envelope(ONE, TWO, term, message)));
    };
    prepare(&network);
    (0..packets).for_each(send);
    // Waits until each packet has arrived or is lost. A packet on a cut link counts as lost only at
    // the time when it would have arrived.
    loop {
        let out = network.counters(ONE);
        let into = network.counters(TWO);
        if out.lost + into.packets_in >= out.packets_out {
            break;
        }
        block_on(runtime.sleep(Duration::from_millis(1)));
    }
    network.heal();
    network.set_faults(Faults::none());
    send(packets);
    loop {
        let mut terms = inboxes[1].0.lock().unwrap().clone();
        if terms.last() == Some(&packets) {
            terms.pop();
            return terms;
        }
        block_on(runtime.sleep(Duration::from_millis(1)));
    }
}

#[test]
fn packets_arrive_in_order_without_faults() {
    assert_eq!(arrivals(1, 100, |_| {}), (0..100).collect::<Vec<_>>());
}

#[test]
fn same_seed_loses_the_same_packets() {
    let faults = Faults { loss: 0.3, ..Faults::none() };
    let lossy = |seed| arrivals(seed, 1_000, |network| network.set_faults(faults.clone()));
    let arrived = lossy(5);
    assert!((600..800).contains(&arrived.len()), "{} of 1000 arrived", arrived.len());
    assert_eq!(arrived, lossy(5));
    assert_ne!(arrived, lossy(6));
}

#[test]
fn duplicate_fault_delivers_packets_twice() {
    let faults = Faults { duplicate: 0.5, ..Faults::none() };
    let arrived = arrivals(7, 1_000, |network| network.set_faults(faults));
    assert!((1_400..1_600).contains(&arrived.len()), "{} arrived", arrived.len());
}

#[test]
fn delayed_packets_stay_in_order_and_reordered_ones_do_not() {
    let delay = Duration::ZERO..Duration::from_millis(20);
    let delayed = Faults { delay: delay.clone(), ..Faults::none() };
    let arrived = arrivals(8, 200, |network| network.set_faults(delayed));
    assert_eq!(arrived, (0..200).collect::<Vec<_>>());
    let reordered = Faults { reorder: 0.5, reorder_delay: delay, ..Faults::none() };
    let mut arrived = arrivals(8, 200, |network| network.set_faults(reordered));
    assert!(!arrived.is_sorted());
    arrived.sort_unstable();
    assert_eq!(arrived, (0..200).collect::<Vec<_>>());
}

#[test]
fn cut_blocks_packets_in_one_direction() {
    assert!(arrivals(9, 10, |network| network.cut(ONE, TWO)).is_empty());
    assert_eq!(arrivals(9, 10, |network| network.cut(TWO, ONE)).len(), 10);
    assert!(arrivals(9, 10, |network| network.isolate(TWO)).is_empty());
    assert!(arrivals(9, 10, |network| network.partition(&[&[ONE], &[TWO]])).is_empty());
    assert!(arrivals(9, 10, |network| network.partition(&[&[ONE]])).is_empty());
    assert_eq!(arrivals(9, 10, |network| network.partition(&[&[ONE, TWO]])).len(), 10);
}

#[test]
fn closed_connection_is_reported() {
    let arrived = arrivals(10, 0, |network| network.disconnect(ONE, TWO));
    assert_eq!(arrived, [u64::MAX]);
}

#[test]
fn packets_and_bytes_are_counted_at_both_ends() {
    let mut counters = None;
    let arrived = arrivals(11, 100, |network| counters = Some(network.clone()));
    assert_eq!(arrived.len(), 100);
    let network = counters.unwrap();
    let one = network.counters(ONE);
    let two = network.counters(TWO);
    assert_eq!((one.packets_out, two.packets_in, one.lost), (101, 101, 0));
    assert_eq!(one.bytes_out, two.bytes_in);
    assert!(one.bytes_out > 0);
}

#[test]
fn partitioned_client_cannot_reach_other_nodes() {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let network = MemoryNetwork::new(runtime, MemoryOptions::default());
    let transports = [network.transport(ONE), network.transport(TWO)];
    for transport in &transports {
        let node = Arc::new(Terms::default());
        transport.start(Arc::clone(&node) as _, node as _);
    }
    let connector = network.connector();
    connector.set_reach(Some(&[ONE]));
    let call = |to| block_on(connector.call(to, Bytes::from("x"), Duration::from_millis(50)));
    assert_matches!(call(TWO).unwrap_err(), CallError::MaybeSent { .. });
    connector.set_reach(None);
    let call = |to| block_on(connector.call(to, Bytes::from("x"), TIME_LIMIT));
    assert_eq!(call(TWO), Ok(Bytes::from("x")));
}

#[test]
fn shutdown_answers_the_calls_in_transit() {
    // The shutdown waits only briefly, so the clock must leave out a stall.
    let runtime = Arc::new(Ahead::new(Arc::new(ThreadRuntime::new())));
    let network = MemoryNetwork::new(runtime, MemoryOptions::default());
    let delay = Duration::from_millis(5)..Duration::from_millis(6);
    network.set_faults(Faults { delay, ..Faults::none() });
    let node = network.transport(ONE);
    let service = Arc::new(Terms::default());
    node.start(Arc::clone(&service) as _, service);
    let connector = network.connector();
    let call = || connector.call(ONE, Bytes::from_static(b"x"), TIME_LIMIT);
    let (before, (), after) = block_on(futures::future::join3(call(), node.shutdown(), call()));
    assert_eq!(before.unwrap(), "x");
    assert_matches!(after, Err(CallError::NotSent { .. }));
}
