//! Three nodes that record everything that their transports deliver.

use std::collections::BTreeMap;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use raft_core::{Member, NodeId};

use super::{Network, ONE, THREE, TWO};
use crate::Runtime;
use crate::codec::packet_codec::packet_bytes;
use crate::sync::lock;
use crate::testing::channel::{Receiver, channel};
use crate::testing::rules::holds_within;
use crate::transport::{CallError, Connector, Inbox, Packet, Reply, Service, Transport};

/// Three nodes and a client. Dropping it shuts the nodes down.
pub(super) struct Harness {
    nodes: BTreeMap<NodeId, Node>,
    peers: Vec<Member>,
    pub(super) connector: Arc<dyn Connector>,
    tasks: Tasks,
    /// All packets that were sent, without duplicates. Any of them may arrive late, or several times.
    sent: Mutex<Vec<Packet>>,
}

struct Node {
    transport: OnRuntime,
    notes: Arc<Notes>,
}

/// Calls a transport from a task on the runtime, as a node does, because the transport may need the runtime's
/// timers and sockets.
#[derive(Clone)]
pub(super) struct OnRuntime {
    pub(super) inner: Arc<dyn Transport>,
    tasks: Tasks,
}

#[derive(Clone)]
struct Tasks {
    runtime: Arc<dyn Runtime>,
    patience: Duration,
}

impl Tasks {
    fn of(network: &dyn Network) -> Tasks {
        Tasks { runtime: network.runtime(), patience: network.patience() }
    }

    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Receiver<T> {
        let (sender, result) = channel();
        self.runtime.spawn("check", work.map(move |done| sender.send(done)).boxed());
        result
    }

    fn result<T>(&self, what: &str, task: &Receiver<T>) -> T {
        task.recv_timeout(self.patience).unwrap_or_else(|error| match error {
            RecvTimeoutError::Timeout => panic!("{what} takes more than {:?}", self.patience),
            RecvTimeoutError::Disconnected => panic!("{what} has panicked"),
        })
    }
}

impl OnRuntime {
    pub(super) fn run<T: Send + 'static>(
        &self,
        what: &str,
        call: impl FnOnce(&dyn Transport) -> T + Send + 'static,
    ) -> T {
        let transport = Arc::clone(&self.inner);
        self.tasks.result(what, &self.tasks.spawn(async move { call(&*transport) }))
    }

    pub(super) fn set_peers(&self, peers: &[Member]) {
        let peers = peers.to_vec();
        self.run("`set_peers`", move |transport| transport.set_peers(&peers));
    }

    fn send(&self, packet: Packet) {
        self.run("`send`", move |transport| transport.send(packet));
    }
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
        Harness::with_lists(network, |_| true)
    }

    /// Only the nodes for which `has_list` is true get the list of their peers.
    pub(super) fn with_lists(network: &dyn Network, has_list: fn(NodeId) -> bool) -> Harness {
        let transports = [ONE, TWO, THREE].map(|id| (id, network.transport(id)));
        let nodes = transports.map(|(id, transport)| (id, Node::start(network, id, transport)));
        let peers = network.peers();
        for (_, node) in nodes.iter().filter(|(id, _)| has_list(*id)) {
            node.transport.set_peers(&peers);
        }
        Harness {
            nodes: nodes.into(),
            peers,
            connector: network.connector(),
            tasks: Tasks::of(network),
            sent: Mutex::default(),
        }
    }

    pub(super) fn restart(&mut self, network: &dyn Network, id: NodeId) {
        self.shut_down(id);
        // The old transport may hold its address until it is dropped.
        self.nodes.remove(&id);
        self.nodes.insert(id, Node::start(network, id, network.transport(id)));
        self.peers = network.peers();
        self.nodes.values().for_each(|node| node.transport.set_peers(&self.peers));
    }

    pub(super) fn shut_down(&self, id: NodeId) {
        let transport = Arc::clone(&self.transport(id).inner);
        self.result("`shutdown`", &self.spawn(async move { transport.shutdown().await }));
    }

    pub(super) fn transport(&self, id: NodeId) -> &OnRuntime {
        &self.nodes[&id].transport
    }

    /// Runs `work` on the network's runtime.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Receiver<T> {
        self.tasks.spawn(work)
    }

    pub(super) fn result<T>(&self, what: &str, task: &Receiver<T>) -> T {
        self.tasks.result(what, task)
    }

    pub(super) fn wait_until(&self, otherwise: &str, is_so: impl FnMut() -> bool) {
        let patience = self.tasks.patience;
        assert!(holds_within(patience, is_so), "{otherwise} within {patience:?}");
    }

    /// Returns a deadline that passes only after the check has given up. Unlike the patience, a deadline also
    /// runs while the process stands still.
    pub(super) fn long_deadline(&self) -> Duration {
        self.tasks.patience.saturating_add(Duration::from_secs(3600))
    }

    pub(super) fn begin(
        &self,
        to: NodeId,
        request: &str,
        deadline: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + use<> {
        let connector = Arc::clone(&self.connector);
        let request = Bytes::from(request.to_owned());
        async move { connector.call(to, request, deadline).await }
    }

    pub(super) fn call(&self, to: NodeId, request: &str) -> Result<Bytes, CallError> {
        self.call_within(to, request, self.long_deadline())
    }

    pub(super) fn call_within(
        &self,
        to: NodeId,
        request: &str,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let call = self.begin(to, request, deadline);
        self.result("the call", &self.spawn(call))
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

    /// Sends a packet with the incarnation of its sender, as a node does. Returns the packet as it was sent.
    pub(super) fn send(&self, mut packet: Packet) -> Packet {
        let sender = self.peers.iter().find(|peer| peer.id == packet.from());
        if let Packet::Raft(envelope) = &mut packet {
            envelope.incarnation =
                sender.and_then(|it| it.incarnation).unwrap_or(envelope.incarnation);
        }
        let mut sent = lock(&self.sent);
        if !sent.contains(&packet) {
            sent.push(packet.clone());
        }
        drop(sent);
        self.transport(packet.from()).send(packet.clone());
        packet
    }

    /// Sends a packet again and again until it arrives, because packets may be lost.
    pub(super) fn deliver(&self, packet: Packet) {
        let from = packet.from();
        let to = packet.to();
        let mut seen = self.state(to).packets.len();
        let packet = self.send(packet);
        // Copies of a long packet must not pile up faster than a slow machine handles them.
        let interval = Duration::from_millis(50 + packet_bytes(&packet) as u64 / 10_000);
        let mut sent_at = Instant::now();
        self.wait_until(&format!("no packet of node {from} reaches node {to}"), || {
            let arrived = self.state(to).packets[seen..].to_vec();
            seen += arrived.len();
            // The panic message leaves out the packet, which can be megabytes long.
            let was_sent = |packet| lock(&self.sent).contains(packet);
            assert!(arrived.iter().all(was_sent), "a packet has changed on its way to node {to}");
            if sent_at.elapsed() >= interval {
                self.transport(from).send(packet.clone());
                sent_at = Instant::now();
            }
            arrived.contains(&packet)
        });
    }

    fn state(&self, id: NodeId) -> MutexGuard<'_, State> {
        lock(&self.nodes[&id].notes.state)
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        // Skip the shutdown after a failed check, because the faulty transport may hang in `shutdown`.
        if !std::thread::panicking() {
            self.nodes.keys().for_each(|id| self.shut_down(*id));
        }
    }
}

impl Node {
    fn start(network: &dyn Network, id: NodeId, inner: Arc<dyn Transport>) -> Node {
        let transport = OnRuntime { inner, tasks: Tasks::of(network) };
        let notes = Arc::new(Notes { id: id.0, state: Mutex::default() });
        let receiver = Arc::clone(&notes);
        transport.run("`start`", |transport| transport.start(Arc::clone(&receiver) as _, receiver));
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
