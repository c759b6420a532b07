//! Three nodes that record everything that their transports deliver.

use std::collections::BTreeMap;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use raft_core::{Member, NodeId};

use super::calls::SHORT;
use super::{Network, ONE, THREE, TWO};
use crate::codec::packet_codec::packet_bytes;
use crate::sync::lock;
use crate::testing::channel::{Receiver, channel};
use crate::testing::rules::holds_within;
use crate::transport::{CallError, Connector, Inbox, Packet, Reply, Service, Transport};
use crate::{Identity, Runtime};

/// Three nodes and a client. Dropping it shuts the nodes down.
pub(super) struct Harness {
    nodes: BTreeMap<NodeId, Node>,
    peers: Vec<Member>,
    pub(super) connector: Arc<dyn Connector>,
    tasks: Tasks,
    /// All packets that were sent, without duplicates. Any of them may arrive late, or several times.
    sent: Mutex<Vec<Packet>>,
    /// The request of each call so far.
    called: Mutex<Vec<Bytes>>,
    pub(super) has_connections: bool,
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
    was_called_by_node: bool,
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
            called: Mutex::default(),
            has_connections: network.has_connections(),
        }
    }

    pub(super) fn restart(&mut self, network: &dyn Network, id: NodeId) {
        self.replace(network, id, |_| network.transport(id));
    }

    /// Restarts a node on the transport that `create` returns.
    pub(super) fn replace(
        &mut self,
        network: &dyn Network,
        id: NodeId,
        create: impl FnOnce(&Harness) -> Arc<dyn Transport>,
    ) {
        self.shut_down(id);
        // The old transport may hold its address until it is dropped.
        self.nodes.remove(&id);
        let node = Node::start(network, id, create(self));
        self.nodes.insert(id, node);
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

    pub(super) fn member(&self, id: NodeId) -> &Member {
        self.peers.iter().find(|peer| peer.id == id).expect("`Network::peers` lacks a node")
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
        self.tasks.patience.saturating_add(Duration::from_hours(1))
    }

    pub(super) fn begin(
        &self,
        to: NodeId,
        request: &str,
        deadline: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + use<> {
        let connector = Arc::clone(&self.connector);
        let request = Bytes::from(request.to_owned());
        lock(&self.called).push(request.clone());
        async move { connector.call(to, request, deadline).await }
    }

    /// Makes a call that should succeed.
    pub(super) fn call(&self, to: NodeId, request: &str) -> Result<Bytes, CallError> {
        self.despite_losses(|deadline| self.call_within(to, request, deadline))
    }

    /// Returns `None` if the connector does not implement `identify`.
    pub(super) fn identify(
        &self,
        connector: &Arc<dyn Connector>,
        address: &str,
    ) -> Option<Identity> {
        let found = self.despite_losses(|deadline| {
            let connector = Arc::clone(connector);
            let address = address.to_owned();
            let identify = self.spawn(async move { connector.identify(&address, deadline).await });
            match self.result("`identify`", &identify) {
                Err(error) if error.is_not_implemented() => Ok(None),
                found => found.map(Some),
            }
        });
        found.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Calls `attempt` with its deadline. Without connections, a call may be lost, so a failed attempt is
    /// repeated, each time with a longer deadline.
    fn despite_losses<T, E>(&self, attempt: impl Fn(Duration) -> Result<T, E>) -> Result<T, E> {
        if self.has_connections {
            return attempt(self.long_deadline());
        }
        let mut deadline = SHORT;
        let mut result = attempt(deadline);
        holds_within(self.tasks.patience, || {
            if result.is_err() {
                deadline = deadline.saturating_mul(2).min(self.tasks.patience / 2);
                result = attempt(deadline);
            }
            result.is_ok()
        });
        result
    }

    /// Runs `send` until a request that `send` has made reaches the node. `send` gets the text of its request.
    /// Returns the result of that run. On a network with connections, `send` runs only once.
    pub(super) fn until_arrival<T>(&self, to: NodeId, send: impl Fn(&str) -> T) -> T {
        let text = |number: usize| format!("attempt {number}");
        let mut attempts = vec![send(&text(0))];
        let mut sent_at = Instant::now();
        let mut arrived = None;
        self.wait_until("the request does not arrive", || {
            if !self.has_connections && sent_at.elapsed() >= SHORT {
                attempts.push(send(&text(attempts.len())));
                sent_at = Instant::now();
            }
            let requests = self.requests(to);
            arrived = (0..attempts.len()).find(|number| requests.contains(&text(*number).into()));
            arrived.is_some()
        });
        attempts.swap_remove(arrived.expect("a request has arrived"))
    }

    /// Begins a call that will get no answer, and waits until its request has arrived. Only a network without
    /// connections may need the deadline to end this call.
    pub(super) fn open_call(&self, to: NodeId) -> Receiver<Result<Bytes, CallError>> {
        let deadline = match self.has_connections {
            true => self.long_deadline(),
            false => self.tasks.patience / 10,
        };
        self.until_arrival(to, |request| self.spawn(self.begin(to, request, deadline)))
    }

    pub(super) fn calls_with(&self, request: &str) -> usize {
        lock(&self.called).iter().filter(|called| *called == request).count()
    }

    pub(super) fn was_called_by_node(&self, id: NodeId) -> bool {
        self.state(id).was_called_by_node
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
    fn call_from_node(&self, request: Bytes, reply: Reply) {
        lock(&self.state).was_called_by_node = true;
        self.call(request, reply);
    }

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
