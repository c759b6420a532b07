//! Lets the real client choose between the cluster and a node of another one, and checks its choice.
//!
//! A client cannot notice the foreign node if no other node answers in time. The connector then
//! ignores the choice, as if an operator had corrected it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{Either, select};
use raft_rsm::raft_core::{Incarnation, NodeId};
use raft_rsm::transport::{CallError, Connector, IdentifyError};
use raft_rsm::{Client, ClientOptions, ClusterId, Identity, StateMachine};

use super::Cluster;
use super::automatic::{HOST, node_at};
use super::ports::{LATENCY, unreachable};
use super::start::CLUSTER;

/// The longest time for which a client waits for further answers.
const OTHERS_WAIT_MAX: Duration = Duration::from_secs(1);

struct Comparing<M: StateMachine> {
    cluster: Cluster<M>,
    number: u64,
    calls: Arc<dyn Connector>,
    /// Identifies a node by its status, because the simulated network has no handshake.
    asker: Client<M>,
    choice: Mutex<Choice>,
}

#[derive(Default)]
struct Choice {
    has_chosen: bool,
    /// The number of foreign nodes so far, when the client chose the cluster. Each new one ends the
    /// choice, so that it meets a client that has just started.
    holds_for: Option<u64>,
    round: Round,
}

/// The questions that the client has asked at one moment, apart from those to foreign nodes.
#[derive(Default)]
struct Round {
    began_at: Duration,
    /// Until this time, the client must wait for the open questions.
    ends_at: Duration,
    open: usize,
    answered: usize,
}

impl<M: StateMachine> Cluster<M> {
    /// Lets the clients that are created from now on compare the clusters of their nodes.
    pub(crate) fn compare_clusters(&self) {
        self.ports().arrivals.get_or_insert(0);
    }

    /// Returns the connector of a client that at first knows only `nodes`.
    pub(super) fn client_connector(&self, number: u64, nodes: &[NodeId]) -> Arc<dyn Connector> {
        let calls = self.network().connector_to(number, nodes);
        if self.ports().arrivals.is_none() {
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

impl<M: StateMachine> Comparing<M> {
    async fn cluster_at(&self, node: NodeId, wait: Duration) -> Option<ClusterId> {
        let (cluster, began_at) = (&self.cluster, self.cluster.now());
        if self.choice().round.began_at != began_at {
            let ends_at = began_at + OTHERS_WAIT_MAX.min(wait / 2);
            self.choice().round = Round { began_at, ends_at, ..Round::default() };
        }
        if let Some(foreign) = cluster.other_cluster_at(node) {
            cluster.sleep(LATENCY).await;
            return Some(foreign.identity.cluster);
        }
        self.choice().round.open += 1;
        let answer = select(self.asker.status(node).boxed(), cluster.sleep(wait)).await;
        let is_answered = matches!(answer, Either::Left((Ok(_), _)));
        let round = &mut self.choice().round;
        round.open = round.open.saturating_sub(1);
        round.answered += usize::from(is_answered);
        is_answered.then_some(CLUSTER)
    }

    fn choice(&self) -> MutexGuard<'_, Choice> {
        self.choice.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn report(&self, what: &str) {
        self.cluster.report_unnoticed(format!("client {} {what}", self.number));
    }
}

#[async_trait]
impl<M: StateMachine> Connector for Comparing<M> {
    async fn call(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        if self.cluster.other_cluster_at(to).is_none() {
            return self.calls.call(to, request, wait).await;
        }
        let is_status = raft_rsm::wire::read_request(&request)
            .is_none_or(|request| matches!(request, raft_rsm::wire::Request::Status));
        if !is_status && !self.choice().has_chosen {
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
        let (arrivals, now) = (self.cluster.ports().arrivals, self.cluster.now());
        let mut choice = self.choice();
        choice.has_chosen = true;
        choice.holds_for = arrivals.filter(|_| cluster == CLUSTER);
        let Round { ends_at, open, answered, .. } = choice.round;
        if cluster != CLUSTER && (answered > 0 || (open > 0 && now < ends_at)) {
            self.report("chooses another cluster, although nodes of its own could answer");
        }
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        let arrivals = self.cluster.ports().arrivals;
        (self.choice().holds_for == arrivals).then_some(CLUSTER)
    }

    async fn identify(&self, address: &str, wait: Duration) -> Result<Identity, IdentifyError> {
        let error = |reason: &str| IdentifyError { address: address.into(), reason: reason.into() };
        let node = node_at(address).ok_or_else(|| error("the address is unknown"))?;
        let cluster = self.cluster_at(node, wait).await.ok_or_else(|| error("it is silent"))?;
        Ok(Identity { cluster, node, incarnation: Incarnation::NOBODY })
    }
}
