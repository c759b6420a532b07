//! The simulated [`Network`] carries packets between nodes, and requests and answers between
//! clients and nodes, in virtual time. All three are called parcels. The [`Conditions`] say how
//! often parcels are lost, delayed, repeated and reordered.
//!
//! | file | content |
//! |---|---|
//! | `conditions.rs` | latency, loss, duplicates and bandwidth of a link |
//! | `links.rs` | whether and when a parcel arrives |
//! | `slow_links.rs` | nodes behind links with little bandwidth |
//! | `topology.rs` | links that are cut |
//! | `packets.rs` | the transport of a node |
//! | `calls.rs` | the connector of a client |
//! | `lies.rs` | forbidden behaviour, which tests the checkers |
//! | `counters.rs` | statistics of each node |
//! | `describe.rs` | packets in words |

mod calls;
mod conditions;
mod counters;
mod describe;
mod lies;
mod links;
mod packets;
mod slow_links;
mod topology;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_rsm::Transport;
use raft_rsm::raft_core::{Incarnation, NodeId};
use raft_rsm::transport::{Connector, Inbox, Service};

use self::calls::{Call, ClientConnector};
pub use self::conditions::{Conditions, Delay, Passage};
pub use self::counters::NetworkCounters;
pub(crate) use self::describe::describe;
pub use self::lies::Lie;
use self::links::{Cause, Link};
use self::packets::NodeTransport;
pub(crate) use self::slow_links::SlowLink;
use self::topology::Topology;
use crate::event::{CallId, Crash, Digest, Event, Listener, Site};
use crate::executor::{Executor, ProcessId};
use crate::names::DELIVERY_TASK;
use crate::random::Random;

/// The network of one run. All clones refer to the same network.
///
/// The seed decides about loss, delay and order. The network reports every packet and every call of a client as
/// events. A packet that arrives twice is reported as delivered twice. A lost request or answer is reported like
/// a lost packet, with the number of its call.
#[derive(Clone)]
pub struct Network {
    shared: Arc<Shared>,
}

struct Shared {
    executor: Executor,
    listener: Arc<dyn Listener>,
    state: Mutex<State>,
}

struct State {
    conditions: Conditions,
    topology: Topology,
    slow_link: Option<SlowLink>,
    links: BTreeMap<(Site, Site), Link>,
    nodes: BTreeMap<NodeId, Node>,
    /// The calls that have not ended.
    calls: BTreeMap<u64, Call>,
    random: Generators,
    lie: Option<Lie>,
    /// Whether the transports call [`Inbox::disconnected`].
    reports_disconnections: bool,
    command_digest: fn(&[u8]) -> Digest,
    /// The latest answer to a command and the latest answer to a query, among all clients. With
    /// [`Lie::AnswersOfAnotherCall`], the network also delivers them to other calls.
    last_answers: [Option<Bytes>; 2],
    in_flight: usize,
    last_id: u64,
    last_life: u64,
    /// Set at the end of the run: the network then neither carries nor reports anything.
    is_cleared: bool,
}

/// A separate random generator for each purpose, so that, for example, additional calls of clients
/// do not change what happens to packets.
struct Generators {
    packets: Random,
    calls: Random,
    closings: Random,
    lies: Random,
}

/// A node. This state is kept when the node crashes and starts again.
struct Node {
    life: Option<Life>,
    /// How the node's machine treats incoming connections while the node is not running.
    absence: Absence,
    counters: NetworkCounters,
    /// The incarnation in the node's latest packet. When the network forges a packet in the node's
    /// name, it copies this incarnation, so that the packet looks genuine.
    incarnation: Option<Incarnation>,
}

/// One life of a node, from its start until it stops or crashes. Packets that were sent to an
/// earlier life are lost.
struct Life {
    id: u64,
    process: ProcessId,
    /// Receives packets and requests. `None` until the transport is started.
    endpoint: Option<Endpoint>,
    /// Whether the transport shuts down, and so refuses new calls.
    is_leaving: bool,
}

#[derive(Clone)]
struct Endpoint {
    process: ProcessId,
    inbox: Arc<dyn Inbox>,
    service: Arc<dyn Service>,
}

/// How the machine of a node that is not running treats connections.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Absence {
    /// The machine refuses connections.
    Refused,
    /// The machine does not answer, because it has no power.
    Silent,
}

impl Network {
    /// Creates a [reliable](Conditions::reliable) network without any nodes.
    #[must_use]
    pub(crate) fn new(executor: Executor, random: Random, listener: Arc<dyn Listener>) -> Network {
        let random = Generators {
            packets: random.fork("packets"),
            calls: random.fork("calls"),
            closings: random.fork("closings"),
            lies: random.fork("lies"),
        };
        let state = State {
            conditions: Conditions::reliable(),
            topology: Topology::default(),
            slow_link: None,
            links: BTreeMap::new(),
            nodes: BTreeMap::new(),
            calls: BTreeMap::new(),
            random,
            lie: None,
            reports_disconnections: true,
            command_digest: Digest::of,
            last_answers: [None, None],
            in_flight: 0,
            last_id: 0,
            last_life: 0,
            is_cleared: false,
        };
        Network { shared: Arc::new(Shared { executor, listener, state: Mutex::new(state) }) }
    }

    /// Returns the transport for a node that starts as `process`. If an earlier process of the node
    /// still has a transport, that process is cut off from the network, as after a kill. When
    /// `process` has ended, nothing that it sends leaves the node.
    #[must_use]
    pub fn transport(&self, node: NodeId, process: ProcessId) -> Arc<dyn Transport> {
        if self.lock().nodes.get(&node).is_some_and(|entry| entry.life.is_some()) {
            self.end_life(node, Crash::Killed);
        }
        let mut state = self.lock();
        state.last_life += 1;
        let id = state.last_life;
        let entry = state.nodes.entry(node).or_insert_with(Node::new);
        let was_silent = entry.absence == Absence::Silent;
        entry.absence = Absence::Refused;
        entry.life = Some(Life { id, process, endpoint: None, is_leaving: false });
        if was_silent {
            // The machine lost power without closing its connections. Now that the machine runs again, it
            // rejects packets on the old connections. This tells the other nodes that those connections are
            // closed.
            self.notify_peers_closed(&mut state, node);
        }
        drop(state);
        Arc::new(NodeTransport::new(self.clone(), node, id))
    }

    /// Cuts a node off from the network when it crashes. Nothing reaches the node from then on, and
    /// nothing that it sends leaves it. Call this before the node's tasks are dropped.
    ///
    /// If the node was killed, its connections are closed: peers and waiting clients learn this after a
    /// delay, and later calls are refused. If the machine lost power, peers and clients are not notified, and
    /// calls to the node get no answer. In both cases, packets that the node sent earlier still arrive.
    pub(crate) fn end_life(&self, node: NodeId, crash: Crash) {
        self.end(node, None, crash);
    }

    /// Returns the connector of a client that can call every node.
    #[must_use]
    pub fn connector(&self, client: u64) -> Arc<dyn Connector> {
        Arc::new(ClientConnector::new(self.clone(), client, None))
    }

    /// Returns the connector of a client that can call `nodes`, and other nodes that it learns of.
    #[must_use]
    pub fn connector_to(&self, client: u64, nodes: &[NodeId]) -> Arc<dyn Connector> {
        let nodes = nodes.iter().copied().collect();
        Arc::new(ClientConnector::new(self.clone(), client, Some(nodes)))
    }

    /// Sets the conditions of all links that have no conditions of their own. New data normally waits
    /// until its link has transmitted the earlier data. A change of the bandwidth cancels this backlog.
    pub fn set_conditions(&self, conditions: Conditions) {
        let now = self.now();
        let mut state = self.lock();
        let before = std::mem::replace(&mut state.conditions, conditions);
        if before.bandwidth_bytes_per_second != state.conditions.bandwidth_bytes_per_second {
            let links = state.links.values_mut().filter(|link| link.conditions.is_none());
            links.for_each(|link| link.busy_until = link.busy_until.min(now));
        }
    }

    /// Sets the conditions of the link from one site to another. With `None`, the link has the
    /// general conditions. A change of the bandwidth cancels the link's backlog, as in
    /// [`Network::set_conditions`].
    pub fn set_link_conditions(&self, from: Site, to: Site, conditions: Option<Conditions>) {
        let now = self.now();
        let mut guard = self.lock();
        let state = &mut *guard;
        let link = state.links.entry((from, to)).or_default();
        let before = link.conditions.as_deref().unwrap_or(&state.conditions);
        let after = conditions.as_ref().unwrap_or(&state.conditions);
        if before.bandwidth_bytes_per_second != after.bandwidth_bytes_per_second {
            link.busy_until = link.busy_until.min(now);
        }
        link.conditions = conditions.map(Box::new);
    }

    /// Returns the conditions of all links that have no conditions of their own.
    #[must_use]
    pub fn conditions(&self) -> Conditions {
        self.lock().conditions.clone()
    }

    /// Cuts the link from one site to another. The opposite direction stays as it is.
    pub fn cut(&self, from: Site, to: Site) {
        self.lock().topology.cut(from, to);
    }

    /// Reverses [`Network::cut`].
    #[doc(alias = "reconnect")]
    pub fn mend(&self, from: Site, to: Site) {
        self.lock().topology.mend(from, to);
    }

    /// Partitions the network: sites only reach other sites in their group, and a site in no group
    /// reaches no other. An earlier partition is replaced. Cuts and isolated sites stay as they
    /// are.
    pub fn partition(&self, groups: &[&[Site]]) {
        self.lock().topology.partition(groups);
    }

    /// Cuts all links of a site, including those to sites that join later.
    pub fn isolate(&self, site: Site) {
        self.lock().topology.isolate(site);
    }

    /// Reverses [`Network::isolate`].
    pub fn rejoin(&self, site: Site) {
        self.lock().topology.rejoin(site);
    }

    /// Cuts the links between each site of `left` and each site of `right`, in both directions. A
    /// site in neither list still reaches both.
    pub fn separate(&self, left: &[Site], right: &[Site]) {
        let mut state = self.lock();
        for one in left {
            for other in right {
                state.topology.cut(*one, *other);
                state.topology.cut(*other, *one);
            }
        }
    }

    /// Reverses all cuts, isolations and partitions. Conditions stay as they are.
    pub fn heal(&self) {
        self.lock().topology.heal();
    }

    /// Returns whether the link from one site to another is cut.
    #[must_use]
    pub fn is_cut(&self, from: Site, to: Site) -> bool {
        self.lock().topology.is_cut(from, to)
    }

    /// Closes the connection between two sites. Everything in flight between them is lost. Nodes
    /// learn at once that the connection was closed. Calls between the two sites end with an
    /// unknown outcome.
    pub(crate) fn close_connection(&self, one: Site, other: Site) {
        let mut state = self.lock();
        for way in [(one, other), (other, one)] {
            state.links.entry(way).or_default().connection += 1;
        }
        let closed = |call: &Call| {
            let ends = (Site::Client(call.client), Site::Node(call.to));
            ends == (one, other) || ends == (other, one)
        };
        let calls: Vec<u64> =
            state.calls.iter().filter(|(_, call)| closed(call)).map(|(id, _)| *id).collect();
        let ended: Vec<_> = calls.iter().filter_map(|id| state.calls.remove(id)).collect();
        let told: Vec<_> = match (one, other) {
            (Site::Node(one), Site::Node(other)) => [(one, other), (other, one)]
                .into_iter()
                .filter(|_| state.reports_disconnections)
                .filter_map(|(node, peer)| Some((self.endpoint(&state, node, None)?, peer)))
                .collect(),
            (Site::Client(_), _) | (_, Site::Client(_)) => Vec::new(),
        };
        for (_, peer) in &told {
            state.node(*peer).counters.disconnects += 1;
        }
        drop(state);
        // Dropping the calls reports the closed connection to their callers.
        drop(ended);
        for (endpoint, peer) in told {
            self.deliver_to(endpoint.process, move || endpoint.inbox.disconnected(peer));
        }
    }

    /// From now on, no node learns that a connection was closed, as on datagrams or a message bus.
    pub(crate) fn hide_disconnections(&self) {
        self.lock().reports_disconnections = false;
    }

    /// Makes the network behave in a forbidden way. `None` makes it honest again.
    pub fn lie(&self, lie: Option<Lie>) {
        self.lock().lie = lie;
    }

    /// Returns the counters of one node since the start of the run.
    #[must_use]
    pub fn counters(&self, node: NodeId) -> NetworkCounters {
        self.lock().nodes.get(&node).map_or_else(NetworkCounters::default, |node| node.counters)
    }

    /// Returns the sum of all nodes' counters.
    #[must_use]
    pub fn totals(&self) -> NetworkCounters {
        let mut totals = NetworkCounters::default();
        self.lock().nodes.values().for_each(|node| totals += node.counters);
        totals
    }

    /// Returns the number of packets, requests and answers in flight.
    #[cfg(test)]
    fn in_flight(&self) -> usize {
        self.lock().in_flight
    }

    /// Drops everything that the network holds of nodes and clients, which frees their memory at
    /// the end of a run. From then on the network neither carries nor reports anything.
    pub fn clear(&self) {
        let mut state = self.lock();
        state.is_cleared = true;
        let nodes = std::mem::take(&mut state.nodes);
        let calls = std::mem::take(&mut state.calls);
        drop(state);
        // Nodes and calls can own replies. A dropped reply calls the network, which needs the lock,
        // so the lock must be released first.
        drop(nodes);
        drop(calls);
    }

    /// Returns an id for a request that the node's own process makes. The network does not carry
    /// such a request.
    pub(crate) fn local_call(&self) -> CallId {
        CallId(self.lock().next_id())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No code of a node or client runs while the lock is held, so a panic there cannot leave
        // the state half changed.
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Duration {
        self.shared.executor.now()
    }

    fn emit(&self, state: &State, now: Duration, event: Event) {
        if !state.is_cleared {
            self.shared.listener.event(now, event);
        }
    }

    /// Returns the receiver of packets and requests at a node. Returns `None` if the node is not
    /// running. If `life` is given, also returns `None` if the node has started again since that
    /// life.
    fn endpoint(&self, state: &State, node: NodeId, life: Option<u64>) -> Option<Endpoint> {
        let current = state.nodes.get(&node)?.life.as_ref()?;
        if life.is_some_and(|life| life != current.id) || self.is_dead(current) {
            return None;
        }
        current.endpoint.clone()
    }

    /// Runs `take` in `process`, in a separate step of the executor. `take` hands the process a packet, a
    /// request or the notice of a closed connection. A paused process gets the delivery after it resumes, and
    /// a dead process never does. Deliveries keep their order.
    fn deliver_to(&self, process: ProcessId, take: impl FnOnce() + Send + 'static) {
        self.shared.executor.work_after(process, DELIVERY_TASK, Duration::ZERO, Box::new(take));
    }

    /// Returns whether `life` is the id of the node's current life, and its process was not killed.
    fn is_alive(&self, state: &State, node: NodeId, life: u64) -> bool {
        let current = state.nodes.get(&node).and_then(|node| node.life.as_ref());
        current.is_some_and(|current| current.id == life && !self.is_dead(current))
    }

    fn is_dead(&self, life: &Life) -> bool {
        self.shared.executor.is_dead(life.process)
    }

    /// Ends the current life of a node. If `life` is given and is the id of an earlier life, does
    /// nothing.
    fn end(&self, node: NodeId, life: Option<u64>, crash: Crash) {
        let mut state = self.lock();
        let Some(entry) = state.nodes.get_mut(&node) else { return };
        let is_meant = |current: &mut Life| life.is_none_or(|life| life == current.id);
        let ended = entry.life.take_if(is_meant);
        // If a process is killed before it has got its transport, there is no life to end. But `absence` may
        // still say that the machine has no power, from an earlier power loss. It must be updated, because
        // the start of that process shows that the power is back.
        let has_power_again = life.is_none() && matches!(entry.absence, Absence::Silent);
        if ended.is_none() && !has_power_again {
            return;
        }
        match crash {
            Crash::Killed => {
                entry.absence = Absence::Refused;
                self.notify_peers_closed(&mut state, node);
                self.notify_callers_closed(&mut state, node);
            }
            Crash::PowerLost => entry.absence = Absence::Silent,
        }
        drop(state);
        // The ended life can still own requests with their replies. A dropped reply calls the
        // network, which needs the lock, so the lock must be released first.
        drop(ended);
    }

    /// Reports to the other nodes, after a delay, that their connection to this node was closed.
    fn notify_peers_closed(&self, state: &mut State, node: NodeId) {
        let now = self.now();
        let peers: Vec<(NodeId, u64)> = state
            .nodes
            .iter()
            .filter(|(peer, _)| **peer != node)
            .filter_map(|(peer, entry)| Some((*peer, entry.life.as_ref()?.id)))
            .collect();
        for (peer, life) in peers {
            let at = state.closing_time(now, Site::Node(node), Site::Node(peer));
            let network = self.clone();
            self.shared.executor.call_at(at, move || network.peer_closed(node, peer, life));
        }
    }

    fn peer_closed(&self, node: NodeId, peer: NodeId, life: u64) {
        let mut state = self.lock();
        let is_cut = state.topology.is_cut(Site::Node(node), Site::Node(peer));
        if is_cut || !state.reports_disconnections {
            return;
        }
        let Some(endpoint) = self.endpoint(&state, peer, Some(life)) else { return };
        state.node(peer).counters.disconnects += 1;
        drop(state);
        self.deliver_to(endpoint.process, move || endpoint.inbox.disconnected(node));
    }
}

impl State {
    fn node(&mut self, node: NodeId) -> &mut Node {
        self.nodes.entry(node).or_insert_with(Node::new)
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl Node {
    fn new() -> Node {
        Node {
            life: None,
            absence: Absence::Refused,
            counters: NetworkCounters::default(),
            incarnation: None,
        }
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.lock();
        f.debug_struct("Network")
            .field("nodes", &state.nodes.len())
            .field("in_flight", &state.in_flight)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
