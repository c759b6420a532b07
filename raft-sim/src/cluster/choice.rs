//! Checks that a client chooses its own cluster when one of its addresses leads to a node of
//! another cluster (a foreign node).
//!
//! If no node of its own cluster answers in time, the client cannot recognize the foreign node. Choosing the
//! foreign cluster is then no violation, and the simulated connector discards that choice, as if an operator
//! had corrected it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{Either, select};
use raft_rsm::raft_core::{Incarnation, NodeId};
use raft_rsm::transport::{CallError, Connector, IdentifyError};
use raft_rsm::{Client, ClientOptions, ClusterId, Identity};

use super::AnyCluster;
use super::foreign::OTHER_CLUSTER;
use super::founding::{HOST, node_at};
use super::ports::{LATENCY, unreachable};
use super::start::CLUSTER;
use crate::sync::lock;

/// The longest time that a client waits for the remaining nodes to answer before it chooses a cluster.
const OTHERS_WAIT_MAX: Duration = Duration::from_secs(1);

struct Comparing {
    cluster: AnyCluster,
    number: u64,
    calls: Arc<dyn Connector>,
    /// The client that asks a node for its status, to learn the node's identity. The simulated network has no
    /// handshake that would reveal the identity.
    asker: Client<()>,
    choice: Mutex<Choice>,
}

#[derive(Default)]
struct Choice {
    has_chosen: bool,
    /// How many foreign nodes had started when the client chose its cluster. The choice holds only until
    /// another foreign node starts. The client must then choose again, like a new client.
    holds_for: Option<u64>,
    /// The recent polls of `identify` calls, by their start time. There can be several, because clients can
    /// share a connector.
    polls: BTreeMap<Duration, Poll>,
}

/// The requests that a client has sent at one moment to identify the nodes.
#[derive(Default)]
struct Poll {
    /// The longest timeout among the requests of this poll.
    wait: Duration,
    has_foreign_node: bool,
    /// How many nodes of the cluster have neither answered nor failed.
    open: usize,
    is_answered: bool,
}

impl Poll {
    /// Whether only a foreign node has answered in time, so that the client had to choose the foreign
    /// cluster. `age` is the time since the poll began.
    fn is_misleading(&self, age: Duration) -> bool {
        let has_waited = self.open == 0 || age >= OTHERS_WAIT_MAX.min(self.wait / 2);
        self.has_foreign_node && !self.is_answered && has_waited
    }
}

impl AnyCluster {
    /// Makes each client that is created from now on ask its nodes for their cluster ids, and choose one
    /// cluster.
    pub(crate) fn compare_clusters(&self) {
        self.ports().arrivals.get_or_insert(0);
    }

    pub(crate) fn compares_clusters(&self) -> bool {
        self.ports().arrivals.is_some()
    }

    /// Returns the connector of a client that at first knows only `nodes`.
    pub(super) fn client_connector(&self, number: u64, nodes: &[NodeId]) -> Arc<dyn Connector> {
        let calls = self.network().connector_to(number, nodes);
        if !self.compares_clusters() {
            return calls;
        }
        let runtime = self.world_runtime(number);
        let asker = Client::new(Arc::clone(&calls), runtime, ClientOptions::default());
        Arc::new(Comparing {
            cluster: self.clone(),
            number,
            calls,
            asker,
            choice: Mutex::default(),
        })
    }
}

impl Comparing {
    async fn cluster_at(&self, node: NodeId, wait: Duration) -> Option<ClusterId> {
        let cluster = &self.cluster;
        let began_at = self.cluster.now();
        let foreign = cluster.other_cluster_at(node);
        {
            let polls = &mut lock(&self.choice).polls;
            polls.retain(|at, poll| *at + poll.wait + LATENCY >= began_at);
            let poll = polls.entry(began_at).or_default();
            poll.wait = poll.wait.max(wait);
            poll.has_foreign_node |= foreign.is_some();
            poll.open += usize::from(foreign.is_none());
        }
        if let Some(foreign) = foreign {
            cluster.sleep(LATENCY).await;
            // The clients know the real cluster as `CLUSTER`, whichever id its nodes have.
            let is_other = foreign.identity.cluster == OTHER_CLUSTER;
            return Some(if is_other { OTHER_CLUSTER } else { CLUSTER });
        }
        let answer = select(self.asker.status(node).boxed(), cluster.sleep(wait)).await;
        let is_answered = matches!(answer, Either::Left((Ok(_), _)));
        if let Some(poll) = lock(&self.choice).polls.get_mut(&began_at) {
            poll.open -= 1;
            poll.is_answered = poll.is_answered || is_answered;
        }
        is_answered.then_some(CLUSTER)
    }

    fn report(&self, what: &str) {
        self.cluster.report_unnoticed(format!("client {} {what}", self.number));
    }
}

#[async_trait]
impl Connector for Comparing {
    async fn call(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        if self.cluster.other_cluster_at(to).is_none() {
            return self.calls.call(to, request, wait).await;
        }
        let is_status = raft_rsm::wire::read_request(&request)
            .is_none_or(|request| matches!(request, raft_rsm::wire::Request::Status));
        if !is_status && !lock(&self.choice).has_chosen {
            self.report("sends a request to a node of another cluster");
        }
        self.cluster.sleep(LATENCY).await;
        Err(unreachable(to))
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.calls.nodes()
    }

    fn learn(&self, nodes: &[(NodeId, String)]) {
        self.calls.learn(nodes);
    }

    fn wants_to_learn(&self) -> bool {
        self.calls.wants_to_learn()
    }

    fn addresses_to_compare(&self) -> Vec<(NodeId, String)> {
        self.nodes().into_iter().map(|node| (node, format!("{HOST}{node}"))).collect()
    }

    fn stay_in(&self, cluster: ClusterId) {
        let arrivals = self.cluster.ports().arrivals;
        let now = self.cluster.now();
        let mut choice = lock(&self.choice);
        choice.has_chosen = true;
        choice.holds_for = arrivals.filter(|_| cluster == CLUSTER);
        let is_misled = choice.polls.iter().any(|(at, poll)| poll.is_misleading(now - *at));
        if cluster != CLUSTER && !is_misled {
            self.report("chooses another cluster, although nodes of its own could answer");
        }
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        let arrivals = self.cluster.ports().arrivals;
        (lock(&self.choice).holds_for == arrivals).then_some(CLUSTER)
    }

    async fn identify(&self, address: &str, wait: Duration) -> Result<Identity, IdentifyError> {
        let error = |reason: &str| IdentifyError { address: address.into(), reason: reason.into() };
        let node = node_at(address).ok_or_else(|| error("the address is unknown"))?;
        let cluster = self.cluster_at(node, wait).await.ok_or_else(|| error("it is silent"))?;
        Ok(Identity { cluster, node, incarnation: Incarnation::NOBODY })
    }
}
