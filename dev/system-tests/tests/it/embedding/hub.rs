//! A transport in memory that keeps all documented rules, unless a fault is planted.

#![allow(clippy::wildcard_enum_match_arm, reason = "each place knows only its own faults")]

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, Shared, select};
use raft_rsm::raft_core::Member;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::{
    BindError, CallError, Connector, IdentifyError, Inbox, Packet, Reply, Service, TransportFactory,
};
use raft_rsm::wire::encode_packet;
use raft_rsm::{ClusterId, Identity, NodeId, Runtime, Transport};

use super::sum::address;
use crate::fakes::FnConnector;

const PACKET_BYTES_MAX: usize = 1 << 20;
const FOREVER: Duration = Duration::from_hours(1);

#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) enum Fault {
    None,
    /// This breaks no rule, because the method is optional.
    LacksIdentify,
    /// This breaks no rule either. The hub loses and repeats packets, loses requests and answers, and tells
    /// neither peers nor callers of a node that has stopped.
    Datagrams,
    /// Like `Datagrams`, but the sender reports each lost packet as a disconnection.
    ReportsLosses,
    ReportsAllPeers,
    MixesClusters,
    KeepsTheFirstIdentity,
    CarriesOnlyRaftMessages,
    DropsLargePackets,
    OverstatesItsLimit,
    Broadcasts,
    SendWaitsForThePeer,
    NeverDialsAgain,
    ForgetsAddresses,
    KeepsTheFirstAddress,
    ListWaitsForThePeer,
    NeverDialsBack,
    ReconnectsAtEachList,
    IgnoresIncarnations,
    HidesDisconnects,
    SendsAfterShutdown,
    CallsTheWrongNode,
    RepeatsRequests,
    CutsRequests,
    OneCallAtATime,
    IgnoresDroppedReply,
    IgnoresDeadline,
    LostRequestIsNotSent,
    UnsentRequestIsMaybeSent,
    CancelsDroppedCall,
    UnsortedNodes,
    ForgetsNoNode,
    IgnoresItsCluster,
    IdentifyWaitsForTheNode,
    WrongIdentity,
    ForwardsAsClient,
}

/// The network, which also creates its transports and connectors.
#[derive(Clone)]
pub(crate) struct Hub {
    fault: Fault,
    pub(crate) runtime: Arc<dyn Runtime>,
    nodes: Arc<Mutex<BTreeMap<NodeId, Arc<Node>>>>,
    /// The first identity of each node.
    identities: Arc<Mutex<BTreeMap<NodeId, Identity>>>,
    /// The number of messages so far.
    carried: Arc<AtomicU64>,
}

type Receivers = (Arc<dyn Inbox>, Arc<dyn Service>);
/// Completes when a node stops.
type Gone = Shared<oneshot::Receiver<()>>;

struct Node {
    identity: Identity,
    receivers: Mutex<Option<Receivers>>,
    peers: Mutex<Vec<Member>>,
    /// The nodes that have sent it a packet.
    senders: Mutex<BTreeSet<NodeId>>,
    /// Dropping the sender completes `gone`.
    runs: Mutex<Option<oneshot::Sender<()>>>,
    gone: Gone,
}

impl Node {
    fn inbox(&self) -> Option<Arc<dyn Inbox>> {
        self.receivers.lock().unwrap().as_ref().map(|(inbox, _)| Arc::clone(inbox))
    }

    fn service(&self) -> Option<Arc<dyn Service>> {
        self.receivers.lock().unwrap().as_ref().map(|(_, service)| Arc::clone(service))
    }

    fn listed(&self, id: NodeId) -> Option<Member> {
        self.peers.lock().unwrap().iter().find(|peer| peer.id == id).cloned()
    }

    /// Returns false if its list names another incarnation of this node.
    fn accepts(&self, other: &Node) -> bool {
        let Identity { node, incarnation, .. } = other.identity;
        self.listed(node).is_none_or(|peer| peer.is(node, incarnation))
    }

    fn report_disconnect(&self, peer: NodeId) {
        self.inbox().inspect(|inbox| inbox.disconnected(peer));
    }
}

impl Hub {
    pub(crate) fn new(fault: Fault) -> Hub {
        Hub {
            fault,
            runtime: Arc::new(ThreadRuntime::new()),
            nodes: Arc::default(),
            identities: Arc::default(),
            carried: Arc::default(),
        }
    }

    pub(crate) fn has_connections(&self) -> bool {
        !matches!(self.fault, Fault::Datagrams | Fault::ReportsLosses)
    }

    /// Returns how often the next message arrives. The period is prime, so that no exchange keeps in step with it.
    fn copies(&self) -> usize {
        match self.carried.fetch_add(1, Ordering::Relaxed) % 7 {
            1 if !self.has_connections() => 0,
            4 if !self.has_connections() => 2,
            _ => 1,
        }
    }

    fn node(&self, id: NodeId) -> Option<Arc<Node>> {
        self.nodes.lock().unwrap().get(&id).cloned()
    }

    fn all(&self) -> Vec<Arc<Node>> {
        self.nodes.lock().unwrap().values().cloned().collect()
    }
}

#[async_trait]
impl TransportFactory for Hub {
    fn connector(&self, cluster: Option<ClusterId>) -> Arc<dyn Connector> {
        let caller = Caller {
            hub: self.clone(),
            cluster: Mutex::new(cluster),
            learned: Mutex::default(),
            turn: futures::lock::Mutex::new(()),
            first: OnceLock::new(),
        };
        match self.fault {
            // This wrapper does not pass `identify` on.
            Fault::LacksIdentify => {
                Arc::new(FnConnector::forwarding(Arc::new(caller), |_, call| Ok(call)))
            }
            _ => Arc::new(caller),
        }
    }

    async fn listen(&self, identity: Identity) -> Result<Arc<dyn Transport>, BindError> {
        let first = *self.identities.lock().unwrap().entry(identity.node).or_insert(identity);
        let identity = if self.fault == Fault::KeepsTheFirstIdentity { first } else { identity };
        let (runs, gone) = oneshot::channel();
        let node = Arc::new(Node {
            identity,
            receivers: Mutex::default(),
            peers: Mutex::default(),
            senders: Mutex::default(),
            runs: Mutex::new(Some(runs)),
            gone: gone.shared(),
        });
        let has_stopped = AtomicBool::new(false);
        Ok(Arc::new(Port { hub: self.clone(), node, first: OnceLock::new(), has_stopped }))
    }
}

struct Port {
    hub: Hub,
    node: Arc<Node>,
    /// The first node that it has reached.
    first: OnceLock<Arc<Node>>,
    has_stopped: AtomicBool,
}

impl Port {
    fn carries(&self, packet: &Packet) -> bool {
        match self.hub.fault {
            Fault::CarriesOnlyRaftMessages => matches!(packet, Packet::Raft(_)),
            Fault::DropsLargePackets => encode_packet(packet).len() < 64 << 10,
            Fault::OverstatesItsLimit => encode_packet(packet).len() < PACKET_BYTES_MAX,
            _ => true,
        }
    }

    fn reaches(&self, peer: &Node) -> bool {
        let own = &*self.node;
        let fault = self.hub.fault;
        let id = peer.identity.node;
        let has_dialled =
            fault != Fault::NeverDialsBack && own.senders.lock().unwrap().contains(&id);
        let has_stopped = self.has_stopped.load(Ordering::Relaxed);
        let is_there =
            |listed: Member| listed.address.is_empty() || listed.address == address(id.0);
        (fault == Fault::MixesClusters || own.identity.cluster == peer.identity.cluster)
            && (own.listed(id).is_some_and(is_there) || has_dialled)
            && (fault == Fault::IgnoresIncarnations || own.accepts(peer) && peer.accepts(own))
            && (fault == Fault::SendsAfterShutdown || !has_stopped)
    }
}

#[async_trait]
impl Transport for Port {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        *self.node.receivers.lock().unwrap() = Some((inbox, service));
        self.hub.nodes.lock().unwrap().insert(self.node.identity.node, Arc::clone(&self.node));
    }

    fn set_peers(&self, peers: &[Member]) {
        let fault = self.hub.fault;
        if fault == Fault::KeepsTheFirstAddress && !self.node.peers.lock().unwrap().is_empty() {
            return;
        }
        if fault == Fault::ListWaitsForThePeer
            && peers.iter().any(|it| self.hub.node(it.id).is_none())
        {
            std::thread::sleep(FOREVER);
        }
        let is_kept = |peer: &&Member| fault != Fault::ForgetsAddresses || !peer.address.is_empty();
        *self.node.peers.lock().unwrap() = peers.iter().filter(is_kept).cloned().collect();
        for other in self.hub.all() {
            let closes = self.hub.has_connections() && !self.node.accepts(&other);
            if fault == Fault::ReconnectsAtEachList || closes {
                other.report_disconnect(self.node.identity.node);
            }
        }
    }

    fn send(&self, packet: Packet) {
        let receivers = match (self.hub.fault, self.hub.node(packet.to())) {
            (Fault::Broadcasts, _) => self.hub.all(),
            (Fault::SendWaitsForThePeer, None) => return std::thread::sleep(FOREVER),
            (Fault::NeverDialsAgain, Some(node)) => {
                vec![Arc::clone(self.first.get_or_init(|| node))]
            }
            (_, node) => Vec::from_iter(node),
        };
        for node in receivers.iter().filter(|node| self.reaches(node) && self.carries(&packet)) {
            node.senders.lock().unwrap().insert(packet.from());
            let copies = self.hub.copies();
            for _ in 0..copies {
                node.inbox().inspect(|inbox| inbox.deliver(packet.clone()));
            }
            if copies == 0 && self.hub.fault == Fault::ReportsLosses {
                self.node.report_disconnect(packet.to());
            }
        }
    }

    fn packet_bytes_max(&self) -> Option<usize> {
        (self.hub.fault == Fault::OverstatesItsLimit).then_some(PACKET_BYTES_MAX)
    }

    fn connector(&self) -> Option<Arc<dyn Connector>> {
        Some(self.hub.connector(Some(self.node.identity.cluster)))
    }

    async fn shutdown(&self) {
        if self.has_stopped.swap(true, Ordering::Relaxed) {
            return;
        }
        let id = self.node.identity.node;
        self.hub.nodes.lock().unwrap().remove(&id);
        let ended =
            (self.node.receivers.lock().unwrap().take(), self.node.runs.lock().unwrap().take());
        drop(ended);
        if self.hub.has_connections() && self.hub.fault != Fault::HidesDisconnects {
            self.hub.all().iter().for_each(|other| other.report_disconnect(id));
        }
        if self.hub.fault == Fault::ReportsAllPeers {
            self.hub.all().iter().for_each(|other| other.report_disconnect(NodeId(3)));
        }
    }
}

struct Caller {
    hub: Hub,
    cluster: Mutex<Option<ClusterId>>,
    learned: Mutex<BTreeSet<NodeId>>,
    turn: futures::lock::Mutex<()>,
    /// The first node that it has called.
    first: OnceLock<Arc<Node>>,
}

impl Caller {
    /// Returns the answer, and a future that completes when the node stops. `None` if nothing was sent.
    fn send(
        &self,
        to: NodeId,
        mut request: Bytes,
    ) -> Option<(oneshot::Receiver<Option<Bytes>>, Gone)> {
        let fault = self.hub.fault;
        let mut node =
            self.hub.node(if fault == Fault::CallsTheWrongNode { NodeId(1) } else { to })?;
        if fault == Fault::NeverDialsAgain {
            node = Arc::clone(self.first.get_or_init(|| node));
        }
        let is_wanted = fault == Fault::IgnoresItsCluster
            || self.cluster_id().is_none_or(|id| id == node.identity.cluster);
        let service = node.service().filter(|_| is_wanted)?;
        match fault {
            Fault::RepeatsRequests => service.call(request.clone(), Reply::new(drop)),
            Fault::CutsRequests => request.truncate(64 << 10),
            _ => {}
        }
        let (sender, answer) = oneshot::channel();
        let reply = Reply::new(move |answer| drop(sender.send(answer)));
        match fault {
            Fault::ForwardsAsClient => service.call(request, reply),
            _ => service.call_from_node(request, reply),
        }
        Some((answer, node.gone.clone()))
    }
}

#[async_trait]
impl Connector for Caller {
    async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let Hub { fault, runtime, .. } = &self.hub;
        let not_sent = CallError::NotSent { to, reason: "it does not run".to_owned() };
        let maybe_sent = CallError::MaybeSent { to, reason: "no answer".to_owned() };
        let _turn =
            if *fault == Fault::OneCallAtATime { Some(self.turn.lock().await) } else { None };
        if *fault == Fault::CancelsDroppedCall {
            runtime.sleep(Duration::from_millis(20)).await;
        }
        if !self.hub.has_connections() {
            let sent = (self.hub.copies() > 0).then(|| self.send(to, request)).flatten();
            let mut deadline = runtime.sleep(deadline);
            if let Some((answer, _)) = sent.filter(|_| self.hub.copies() > 0) {
                match select(answer, deadline).await {
                    Either::Left((Ok(Some(answer)), _)) => return Ok(answer),
                    Either::Left((_, rest)) => deadline = rest,
                    Either::Right(_) => return Err(maybe_sent),
                }
            }
            deadline.await;
            return Err(maybe_sent);
        }
        let Some((answer, gone)) = self.send(to, request) else {
            return Err(if *fault == Fault::UnsentRequestIsMaybeSent {
                maybe_sent
            } else {
                not_sent
            });
        };
        let deadline =
            runtime.sleep(if *fault == Fault::IgnoresDeadline { FOREVER } else { deadline });
        match (select(answer, select(gone, deadline)).await, fault) {
            (Either::Left((Ok(Some(answer)), _)), _) => Ok(answer),
            (Either::Left(_), Fault::IgnoresDroppedReply) => pending().await,
            (_, Fault::LostRequestIsNotSent) => Err(not_sent),
            _ => Err(maybe_sent),
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        let ids = if self.hub.fault == Fault::UnsortedNodes { [2, 1, 3] } else { [1, 2, 3] };
        let mut nodes = Vec::from(ids.map(NodeId));
        nodes.extend(self.learned.lock().unwrap().iter().filter(|id| id.0 > 3));
        nodes
    }

    fn learn(&self, nodes: &[(NodeId, String)]) {
        let mut learned = self.learned.lock().unwrap();
        if self.hub.fault != Fault::ForgetsNoNode {
            learned.clear();
        }
        learned.extend(nodes.iter().map(|(id, _)| *id));
    }

    fn stay_in(&self, cluster: ClusterId) {
        self.cluster.lock().unwrap().get_or_insert(cluster);
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        *self.cluster.lock().unwrap()
    }

    async fn identify(&self, at: &str, _: Duration) -> Result<Identity, IdentifyError> {
        let is_there = |found: &Identity| {
            self.hub.fault == Fault::WrongIdentity || address(found.node.0) == at
        };
        let found = self.hub.all().iter().map(|node| node.identity).find(is_there);
        if found.is_none() && self.hub.fault == Fault::IdentifyWaitsForTheNode {
            pending::<()>().await;
        }
        found.ok_or(IdentifyError { address: at.to_owned(), reason: "it does not run".to_owned() })
    }
}
