//! The transport and the connector of a host. They show the packets of each group to the checkers. They also
//! simulate addresses, handshakes and limits on connections, because the simulated network has none of these.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use raft_rsm::host::GroupId;
use raft_rsm::raft_core::Member;
use raft_rsm::transport::{
    BindError, CallError, Connector, IdentifyError, Inbox, Packet, Service, TransportFactory,
};
use raft_rsm::{ClusterId, Identity, Incarnation, NodeId, Transport};

use super::lock;
use super::watch::Watch;

/// The current address, the open calls and the limit on calls of each host.
#[derive(Default)]
pub(super) struct Directory {
    pub(super) addresses: BTreeMap<NodeId, String>,
    /// The identity of each host that listens.
    identities: BTreeMap<NodeId, Identity>,
    /// For a host and one of its peers: the only directory of that peer which the host accepts.
    pins: BTreeMap<(NodeId, NodeId), Incarnation>,
    /// The host whose replaced machine runs too, and whose connections that machine holds at the moment. It gets
    /// them only from the peers that accept any directory.
    pub(super) displaced: Option<NodeId>,
    limits: BTreeMap<NodeId, Limit>,
    /// The number of open calls to each host.
    calls: BTreeMap<NodeId, usize>,
}

/// A limit for the open calls to one host.
struct Limit {
    calls_max: usize,
    enforced_by: Enforcer,
    /// The callers that wait for the end of a call.
    waiting: Vec<oneshot::Sender<()>>,
}

/// The side that refuses a call beyond the limit.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Enforcer {
    /// The host has too many connections, so the caller tries another host.
    Host,
    /// The connector has too many requests in flight, so the caller waits for room.
    Caller,
}

impl Directory {
    pub(super) fn end_process(&mut self, host: NodeId) {
        self.identities.remove(&host);
        self.pins.retain(|(owner, _), _| *owner != host);
    }

    /// Returns whether the transport of `host` keeps a connection with `peer`.
    fn accepts(&self, host: NodeId, peer: NodeId) -> bool {
        let Some((own, other)) = self.identities.get(&host).zip(self.identities.get(&peer)) else {
            return true;
        };
        let pin = self.pins.get(&(host, peer));
        own.cluster == other.cluster
            && pin.map_or(self.displaced != Some(peer), |it| *it == other.incarnation)
    }

    pub(super) fn limit_calls(&mut self, host: NodeId, calls_max: usize, enforced_by: Enforcer) {
        self.limits.insert(host, Limit { calls_max, enforced_by, waiting: Vec::new() });
    }

    pub(super) fn lift_limits(&mut self) {
        self.limits.clear();
    }

    fn reached_limit(&mut self, host: NodeId) -> Option<&mut Limit> {
        let calls = self.calls.get(&host).copied().unwrap_or(0);
        self.limits.get_mut(&host).filter(|limit| calls >= limit.calls_max)
    }
}

#[derive(Clone)]
pub(super) struct HostPorts {
    pub(super) id: NodeId,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) connector: Arc<dyn Connector>,
    pub(super) watch: Arc<Watch>,
    pub(super) directory: Arc<Mutex<Directory>>,
    /// Set when the host begins to listen.
    pub(super) inbox: Arc<Mutex<Option<Weak<dyn Inbox>>>>,
}

#[async_trait]
impl TransportFactory for HostPorts {
    fn connector(&self, _: Option<ClusterId>) -> Arc<dyn Connector> {
        Arc::clone(&self.connector)
    }

    async fn listen(&self, identity: Identity) -> Result<Arc<dyn Transport>, BindError> {
        lock(&self.directory).identities.insert(self.id, identity);
        Ok(Arc::new(self.clone()))
    }
}

#[async_trait]
impl Transport for HostPorts {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        *lock(&self.inbox) = Some(Arc::downgrade(&inbox));
        let watched = WatchedInbox { inbox, watch: Arc::clone(&self.watch) };
        self.transport.start(Arc::new(watched), service);
    }

    fn set_peers(&self, peers: &[Member]) {
        let pins = &mut lock(&self.directory).pins;
        pins.retain(|(owner, _), _| *owner != self.id);
        pins.extend(peers.iter().filter_map(|it| Some(((self.id, it.id), it.incarnation?))));
    }

    fn send(&self, packet: Packet) {
        self.watch.violate(format!("a host sends a packet without a group: {packet:?}"));
    }

    fn send_in_group(&self, group: GroupId, mut packet: Packet) {
        if lock(&self.watch.filter).as_mut().is_none_or(|passes| passes(group, &mut packet)) {
            self.watch.sent(group, &packet);
            let directory = lock(&self.directory);
            let is_connected =
                directory.accepts(self.id, packet.to()) && directory.accepts(packet.to(), self.id);
            drop(directory);
            if is_connected {
                self.transport.send_in_group(group, packet);
            }
        }
    }

    /// Always returns the peer's current address, because a real transport learns it when the peer connects.
    fn address_of(&self, peer: NodeId) -> Option<String> {
        lock(&self.directory).addresses.get(&peer).cloned()
    }

    async fn shutdown(&self) {
        self.transport.shutdown().await;
    }
}

struct WatchedInbox {
    inbox: Arc<dyn Inbox>,
    watch: Arc<Watch>,
}

impl Inbox for WatchedInbox {
    fn deliver(&self, packet: Packet) {
        self.inbox.deliver(packet);
    }

    fn deliver_in_group(&self, group: GroupId, packet: Packet) {
        self.watch.delivered(group, &packet);
        self.inbox.deliver_in_group(group, packet);
    }

    fn is_host(&self) -> bool {
        self.inbox.is_host()
    }

    fn disconnected(&self, peer: NodeId) {
        self.inbox.disconnected(peer);
    }
}

/// A connector whose calls fail if the caller has an outdated address of the host, or if the host has reached
/// its limit of calls.
pub(super) struct Dialer {
    cluster: ClusterId,
    connector: Arc<dyn Connector>,
    directory: Arc<Mutex<Directory>>,
    /// The addresses that the calling host was given at its start. `None` for a client, which always knows
    /// the current addresses.
    listed: Option<BTreeMap<NodeId, String>>,
    /// The addresses from the latest call of [`Connector::learn`].
    learned: Mutex<Vec<(NodeId, String)>>,
}

impl Dialer {
    pub(super) fn new(
        connector: Arc<dyn Connector>,
        directory: &Arc<Mutex<Directory>>,
        listed: Option<BTreeMap<NodeId, String>>,
        cluster: ClusterId,
    ) -> Arc<Dialer> {
        let directory = Arc::clone(directory);
        Arc::new(Dialer { cluster, connector, directory, listed, learned: Mutex::default() })
    }

    fn begin(&self, to: NodeId) -> Result<Call<'_>, &'static str> {
        let mut directory = lock(&self.directory);
        let present = directory.addresses.get(&to);
        let is_learned = lock(&self.learned).iter().any(|it| it.0 == to && Some(&it.1) == present);
        if !is_learned && self.listed.as_ref().is_some_and(|listed| listed.get(&to) != present) {
            return Err("no process listens at its address");
        }
        // The error texts below must match those of the TCP transport, because a caller recognises the cause
        // from the text.
        if directory.identities.get(&to).is_some_and(|it| it.cluster != self.cluster) {
            return Err("it refused the connection: this is another cluster");
        }
        match directory.reached_limit(to).map(|limit| limit.enforced_by) {
            Some(Enforcer::Host) => {
                return Err("it is busy: it has reached its limit of connections");
            }
            Some(Enforcer::Caller) => return Err("too many requests are in flight"),
            None => *directory.calls.entry(to).or_default() += 1,
        }
        Ok(Call { directory: &self.directory, to })
    }
}

/// Counts a call against the limit of its host.
struct Call<'d> {
    directory: &'d Mutex<Directory>,
    to: NodeId,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut directory = lock(self.directory);
        *directory.calls.entry(self.to).or_default() -= 1;
        if let Some(limit) = directory.limits.get_mut(&self.to) {
            limit.waiting.drain(..).for_each(|caller| _ = caller.send(()));
        }
    }
}

#[async_trait]
impl Connector for Dialer {
    async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let _call = self
            .begin(to)
            .map_err(|reason| CallError::NotSent { to, reason: reason.to_owned() })?;
        self.connector.call(to, request, deadline).await
    }

    async fn identify(&self, address: &str, deadline: Duration) -> Result<Identity, IdentifyError> {
        let failed = |reason| IdentifyError { address: address.to_owned(), reason };
        let found = || {
            let directory = lock(&self.directory);
            let mut all = directory.identities.values().copied();
            all.find(|it| directory.addresses[&it.node] == address)
                .ok_or_else(|| failed("no process listens there".to_owned()))
        };
        // An empty request stands for the handshake, so that the faults of the network affect it.
        let called = self.connector.call(found()?.node, Bytes::new(), deadline).await;
        called.map_err(|error| failed(error.to_string()))?;
        found()
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.connector.nodes()
    }

    fn await_room(&self, node: NodeId) -> Option<BoxFuture<'static, bool>> {
        let mut directory = lock(&self.directory);
        let limit =
            directory.reached_limit(node).filter(|it| it.enforced_by == Enforcer::Caller)?;
        let (caller, woken) = oneshot::channel();
        limit.waiting.push(caller);
        Some(Box::pin(async { woken.await.is_ok() }))
    }

    fn wants_to_learn(&self) -> bool {
        false
    }

    fn learn(&self, nodes: &[(NodeId, String)]) {
        *lock(&self.learned) = nodes.to_vec();
        self.connector.learn(nodes);
    }
}
