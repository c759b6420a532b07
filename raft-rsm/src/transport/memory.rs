//! An in-memory network, for tests. It can lose, delay, duplicate and reorder messages, and partition nodes.
//!
//! The module `node` implements the transport, and the module `connector` implements the connector. The
//! module `faults` chooses each message's random faults, and `transit` delivers the message when it is due.

mod connector;
mod faults;
mod node;
mod transit;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use raft_core::NodeId;

pub use self::connector::MemoryConnector;
pub use self::faults::Faults;
pub use self::node::MemoryTransport;
use self::node::RunningNode;
use self::transit::Transit;
use crate::Runtime;
use crate::runtime::random::Random;
use crate::sync::lock;

/// The options of a [`MemoryNetwork`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryOptions {
    /// The seed of all random faults. The same seed and the same packets lead to the same faults.
    pub seed: u64,
    /// Whether each packet is encoded and decoded, as on a real network.
    pub codec: bool,
    /// The maximum number of packets, requests and answers in flight. Further messages are lost.
    #[doc(alias = "in_flight_max")]
    pub flight_max: usize,
}

/// An in-memory network, which connects the nodes and clients of one process. Clones share the same network.
#[derive(Clone)]
pub struct MemoryNetwork {
    shared: Arc<Shared>,
}

/// The traffic of one node in a [`MemoryNetwork`].
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryCounters {
    /// Packets that the node sent.
    pub packets_out: u64,
    /// The encoded length of the sent packets, in bytes.
    pub bytes_out: u64,
    /// Packets that reached the node.
    pub packets_in: u64,
    /// The encoded length of the received packets, in bytes.
    pub bytes_in: u64,
    /// Packets that the node sent and that were lost: by a random fault or a partition, because the
    /// receiver was not running, or because too many packets were in transit.
    pub lost: u64,
    /// Client requests that reached the node.
    pub requests: u64,
}

struct Shared {
    runtime: Arc<dyn Runtime>,
    options: MemoryOptions,
    transit: Arc<Transit>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    faults: Faults,
    random: Random,
    /// All nodes that a transport was created for.
    known: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, Arc<RunningNode>>,
    /// The pairs of nodes (from, to) between which no packet arrives.
    cut: Vec<(NodeId, NodeId)>,
    counters: BTreeMap<NodeId, MemoryCounters>,
    /// For each pair of nodes (from, to): the arrival time of the latest packet that must arrive in
    /// order. The next such packet arrives at this time or later.
    last_arrival: BTreeMap<(NodeId, NodeId), Duration>,
    /// Calls that wait for an answer. Each call is removed when its future ends.
    calls: BTreeMap<u64, Call>,
    last_call: u64,
    last_start: u64,
}

struct Call {
    /// The calling node, or `None` for a client.
    from: Option<NodeId>,
    to: NodeId,
    answer: oneshot::Sender<Option<bytes::Bytes>>,
}

impl Default for MemoryOptions {
    fn default() -> MemoryOptions {
        MemoryOptions { seed: 0, codec: false, flight_max: 64 * 1024 }
    }
}

impl MemoryNetwork {
    /// Creates a network without faults. Delays follow the clock of `runtime`, which also runs the
    /// delivery task. That task ends when the network and all of its transports and connectors are
    /// dropped.
    #[must_use]
    pub fn new(runtime: Arc<dyn Runtime>, options: MemoryOptions) -> MemoryNetwork {
        let transit = Arc::new(Transit::new(options.flight_max));
        runtime.spawn("memory-network", Arc::clone(&transit).run(Arc::clone(&runtime)).boxed());
        let state = Mutex::new(State { random: Random(options.seed.into()), ..State::default() });
        MemoryNetwork { shared: Arc::new(Shared { runtime, options, transit, state }) }
    }

    /// Creates the transport for one node. A restarted node needs a new transport. Shutting down a transport
    /// releases its inbox and service.
    #[must_use]
    pub fn transport(&self, id: NodeId) -> Arc<MemoryTransport> {
        lock(&self.shared.state).known.insert(id);
        Arc::new(MemoryTransport {
            shared: Arc::clone(&self.shared),
            id,
            running: Mutex::default(),
        })
    }

    /// Creates a client's connector. It can call every node that a transport was created for.
    #[must_use]
    pub fn connector(&self) -> Arc<MemoryConnector> {
        MemoryConnector::new(&self.shared, None)
    }

    /// Sets the faults for all later packets, requests and answers.
    pub fn set_faults(&self, faults: Faults) {
        lock(&self.shared.state).faults = faults;
    }

    /// Partitions the network. Each item of `groups` lists the nodes on one side of the partition. A node
    /// reaches only the nodes of its own group. A node that is in no group reaches no other node. The new
    /// groups replace all earlier partitions and cuts.
    pub fn partition(&self, groups: &[&[NodeId]]) {
        let mut state = lock(&self.shared.state);
        let group_of = |id: &NodeId| groups.iter().position(|group| group.contains(id));
        let ids: BTreeSet<NodeId> = state.known.iter().copied().chain(groups.concat()).collect();
        let pairs = ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
        let is_cut = |(from, to): &(NodeId, NodeId)| {
            from != to && (group_of(from).is_none() || group_of(from) != group_of(to))
        };
        state.cut = pairs.filter(is_cut).collect();
    }

    /// Blocks all packets from one node to another. The other direction stays as it is.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        lock(&self.shared.state).cut.push((from, to));
    }

    /// Blocks all packets between a node and all other nodes that a transport was created for.
    pub fn isolate(&self, id: NodeId) {
        let mut state = lock(&self.shared.state);
        let others = state.known.iter().copied().filter(|other| *other != id);
        let pairs: Vec<_> = others.flat_map(|other| [(id, other), (other, id)]).collect();
        state.cut.extend(pairs);
    }

    /// Removes all partitions and cuts. Random faults remain.
    pub fn heal(&self) {
        lock(&self.shared.state).cut.clear();
    }

    /// Reports to both nodes that the connection between them was closed. Later packets still
    /// arrive.
    pub fn disconnect(&self, one: NodeId, other: NodeId) {
        for (id, peer) in [(one, other), (other, one)] {
            let node = lock(&self.shared.state).nodes.get(&id).cloned();
            if let Some(node) = node {
                node.disconnected(peer);
            }
        }
    }

    /// Returns the traffic of one node since the network was created. Restarts of the node do not reset the
    /// counts.
    #[must_use]
    pub fn counters(&self, id: NodeId) -> MemoryCounters {
        lock(&self.shared.state).counters.get(&id).copied().unwrap_or_default()
    }
}

impl fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryNetwork")
            .field("options", &self.shared.options)
            .finish_non_exhaustive()
    }
}

impl Shared {
    /// Calls `arrive` after a delay. If `order` is a pair of nodes (from, to), the message keeps its order: it
    /// arrives no earlier than the previous ordered message between that pair. Returns false if the message is
    /// lost, because too many are in transit.
    fn carry(
        self: &Arc<Self>,
        after: Duration,
        order: Option<(NodeId, NodeId)>,
        arrive: impl FnOnce(Arc<Shared>) + Send + 'static,
    ) -> bool {
        let mut at = self.runtime.now().saturating_add(after);
        if let Some(pair) = order {
            let mut state = lock(&self.state);
            let last = state.last_arrival.entry(pair).or_default();
            at = at.max(*last);
            *last = at;
        }
        let shared = Arc::downgrade(self);
        self.transit.add(at, Box::new(move || shared.upgrade().map_or((), arrive)))
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.transit.close();
    }
}
