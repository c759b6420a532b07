//! Three nodes that record everything that their transports deliver.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::executor::block_on;
use raft_core::NodeId;

use super::{LONG, Network, ONE, THREE, TWO};
use crate::sync::lock;
use crate::transport::{CallError, Connector, Inbox, Packet, Reply, Service, Transport};

/// Three nodes and a client. Dropping it shuts the nodes down.
pub(super) struct Harness {
    nodes: BTreeMap<NodeId, Node>,
    connector: Arc<dyn Connector>,
}

struct Node {
    transport: Arc<dyn Transport>,
    notes: Arc<Notes>,
}

/// Records everything that the transport of one node delivers, and answers its requests.
struct Notes {
    id: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    packets: Vec<Packet>,
    disconnected: Vec<NodeId>,
    requests: Vec<Bytes>,
    answering: Answering,
    held: Vec<(Bytes, Reply)>,
}

/// The way in which the service of a node answers requests.
#[derive(Copy, Clone, Default)]
pub(super) enum Answering {
    /// Answers with the id of the node and the request.
    #[default]
    Echo,
    /// Gives no answer, and drops the [`Reply`].
    Drop,
    /// Waits for this many requests, and then answers them in reverse order.
    HoldBack(usize),
}

impl Harness {
    pub(super) fn new(network: &dyn Network) -> Harness {
        let transports = [ONE, TWO, THREE].map(|id| (id, network.transport(id)));
        let nodes = transports.map(|(id, transport)| (id, Node::start(id, transport)));
        Harness { nodes: nodes.into(), connector: network.connector() }
    }

    pub(super) fn restart(&mut self, network: &dyn Network, id: NodeId) {
        block_on(self.transport(id).shutdown());
        self.nodes.insert(id, Node::start(id, network.transport(id)));
    }

    pub(super) fn transport(&self, id: NodeId) -> &Arc<dyn Transport> {
        &self.nodes[&id].transport
    }

    pub(super) fn connector(&self) -> Arc<dyn Connector> {
        Arc::clone(&self.connector)
    }

    pub(super) fn call(&self, to: NodeId, request: &str) -> Result<Bytes, CallError> {
        block_on(self.connector.call(to, Bytes::from(request.to_owned()), LONG))
    }

    pub(super) fn packets(&self, id: NodeId) -> Vec<Packet> {
        self.state(id).packets.clone()
    }

    pub(super) fn requests(&self, id: NodeId) -> Vec<Bytes> {
        self.state(id).requests.clone()
    }

    pub(super) fn disconnected(&self, id: NodeId) -> Vec<NodeId> {
        self.state(id).disconnected.clone()
    }

    pub(super) fn answer(&self, id: NodeId, answering: Answering) {
        let mut state = self.state(id);
        state.answering = answering;
        let held = std::mem::take(&mut state.held);
        drop(state);
        drop(held);
    }

    /// Sends a packet again and again until a packet of its kind arrives, because packets may be
    /// lost while a connection is being made. Returns the packet that arrived, and removes all
    /// packets from the record of the receiver.
    pub(super) fn send_until_it_arrives(&self, packet: &Packet) -> Packet {
        let (from, to) = (packet.from(), packet.to());
        self.state(to).packets.clear();
        let mut tries = 0;
        let mut arrived = None;
        wait_until(|| {
            if tries % 50 == 0 {
                self.transport(from).send(packet.clone());
            }
            tries += 1;
            // A copy of an earlier packet may arrive late, so only a packet of the same kind
            // counts.
            let packets = std::mem::take(&mut self.state(to).packets);
            arrived = packets.into_iter().find(|arrived| is_like(arrived, packet));
            arrived.is_some()
        });
        arrived.unwrap_or_else(|| packet.clone())
    }

    fn state(&self, id: NodeId) -> MutexGuard<'_, State> {
        lock(&self.nodes[&id].notes.state)
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        // The transport of a failed check may hang in its shutdown.
        if !std::thread::panicking() {
            let started = Instant::now();
            self.nodes.values().for_each(|node| block_on(node.transport.shutdown()));
            assert!(started.elapsed() < LONG, "the shutdown took {:?}", started.elapsed());
        }
    }
}

/// Whether both packets have the same kind and the same sender. If so, a test expects them to be
/// equal.
fn is_like(one: &Packet, other: &Packet) -> bool {
    let is_same_kind = match (one, other) {
        (Packet::Raft(one), Packet::Raft(other)) => {
            std::mem::discriminant(&one.message) == std::mem::discriminant(&other.message)
        }
        (one, other) => std::mem::discriminant(one) == std::mem::discriminant(other),
    };
    is_same_kind && one.from() == other.from()
}

impl Node {
    fn start(id: NodeId, transport: Arc<dyn Transport>) -> Node {
        let notes = Arc::new(Notes { id: id.0, state: Mutex::default() });
        transport.start(Arc::clone(&notes) as Arc<dyn Inbox>, Arc::clone(&notes) as _);
        Node { transport, notes }
    }
}

impl Notes {
    fn echo(&self, request: &Bytes) -> Bytes {
        let mut answer = format!("{}: ", self.id).into_bytes();
        answer.extend_from_slice(request);
        Bytes::from(answer)
    }
}

impl Inbox for Notes {
    fn deliver(&self, packet: Packet) {
        lock(&self.state).packets.push(packet);
    }

    fn disconnected(&self, peer: NodeId) {
        lock(&self.state).disconnected.push(peer);
    }
}

impl Service for Notes {
    fn call(&self, request: Bytes, reply: Reply) {
        let mut state = lock(&self.state);
        state.requests.push(request.clone());
        match state.answering {
            Answering::Echo => {
                drop(state);
                reply.send(self.echo(&request));
            }
            Answering::Drop => drop(state),
            Answering::HoldBack(until) => {
                state.held.push((request, reply));
                if state.held.len() >= until {
                    let held = std::mem::take(&mut state.held);
                    drop(state);
                    for (request, reply) in held.into_iter().rev() {
                        reply.send(self.echo(&request));
                    }
                }
            }
        }
    }
}

/// Waits until other threads have made `is_so` true.
pub(super) fn wait_until(mut is_so: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_so() {
        assert!(started.elapsed() < LONG, "it did not happen in {LONG:?}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
