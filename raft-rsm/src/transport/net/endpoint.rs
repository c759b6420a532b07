//! A node's transport: its start and shutdown, and one [`Link`] for each peer in its peer list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::time::Duration;

use raft_core::{Member, NodeId};

use super::accepted::{Accepted, PacedListener, PeerId};
use super::context::Context;
use super::handshake::{HOST_PROTOCOL_VERSION, PROTOCOL_VERSION};
use super::incoming::accept_connections;
use super::link::Link;
use super::moved::left_addresses;
use super::own_name::follow_own_name;
use super::runs::Runs;
use super::socket::{Port, TcpPort};
use crate::identity::GroupId;
use crate::maps::map_of;
use crate::runtime::{within, yield_now};
use crate::sync::lock;
use crate::transport::budget::open_files_max;
use crate::transport::{BindError, Inbox, Packet, Service, TcpOptions};
use crate::{Cluster, ClusterId, Identity, Incarnation, TlsStatus};

/// The interval at which a shutdown checks whether all clients have left.
const LOOK_AGAIN: Duration = Duration::from_millis(2);

pub(crate) struct Endpoint {
    pub(crate) identity: Identity,
    pub(crate) context: Arc<Context>,
    /// To avoid deadlocks, code that needs both locks must lock `accepted` before `links`.
    pub(crate) accepted: Mutex<Accepted>,
    pub(crate) runs: Runs,
    /// `None` if the application accepts the connections.
    pub(crate) local_address: Option<SocketAddr>,
    /// The address that this node reports to the peers that it dials.
    pub(crate) advertised: Option<String>,
    /// The peers' addresses from `TcpOptions::peers`. The node falls back on such an address if the peer does
    /// not answer at any other.
    given: Cluster,
    /// The refused foreign peers that the node has not taken yet. Such a peer belongs to another
    /// cluster, but was trying to reach a node with this node's id.
    pub(crate) foreign_peers: Mutex<BTreeSet<(ClusterId, NodeId)>>,
    /// `None` after the shutdown has begun.
    listener: Mutex<Option<Arc<PacedListener>>>,
    /// The listen address and its sockets: see `own_name.rs`. `None` unless the node listens on a host name.
    named_port: Option<(String, Weak<TcpPort>)>,
    links: RwLock<Links>,
    /// `None` before the start and after `stop`. The inbox may own this transport, so the two can form a
    /// reference cycle. `stop` breaks the cycle by dropping the inbox.
    delivery: Mutex<Option<Delivery>>,
}

#[derive(Default)]
struct Links {
    by_peer: BTreeMap<NodeId, Arc<Link>>,
    /// The peer list from the latest call to [`Endpoint::set_peers`].
    listed: Vec<Member>,
    /// The peers' former addresses, which this node must not dial: see `moved.rs`. The map is empty unless the
    /// whole cluster has moved. It is computed once, from the first peer list after `start` that contains this
    /// node itself, and is `None` until then.
    left: Option<BTreeMap<NodeId, String>>,
    are_started: bool,
}

/// The receivers of packets and of client requests.
#[derive(Clone)]
pub(crate) struct Delivery {
    pub(crate) inbox: Arc<dyn Inbox>,
    pub(crate) service: Arc<dyn Service>,
}

impl Endpoint {
    pub(crate) fn bind(
        options: TcpOptions,
        context: Arc<Context>,
    ) -> Result<Arc<Endpoint>, BindError> {
        let failed = |source| BindError { address: options.listen.clone(), source };
        let Port { listener, sockets, local_address, advertised } =
            context.network.listen(&options, context.access).map_err(failed)?;
        let has_name = local_address.is_some_and(|bound| !bound.ip().is_unspecified())
            && options.listen.parse::<SocketAddr>().is_err();
        let endpoint = Arc::new(Endpoint {
            foreign_peers: Mutex::default(),
            named_port: has_name.then_some((options.listen, sockets)),
            identity: options.identity,
            accepted: Mutex::new(Accepted::new()),
            runs: Runs::new(&context.limits),
            local_address,
            advertised,
            listener: Mutex::new(Some(Arc::new(PacedListener::new(listener)))),
            given: options.peers,
            links: RwLock::default(),
            delivery: Mutex::default(),
            context,
        });
        endpoint.set_peers(&endpoint.given.to_members());
        Ok(endpoint)
    }

    /// Starts to accept connections and to dial peers. A second call only logs an error.
    pub(crate) fn start(self: &Arc<Self>, delivery: Delivery) {
        let Some(listener) = lock(&self.listener).clone() else { return };
        self.warn_of_risks();
        let mut links = self.write_links();
        if links.are_started {
            return tracing::error!(me = %self.identity.node, "the transport was started twice");
        }
        links.are_started = true;
        *lock(&self.delivery) = Some(delivery);
        self.context.spawn("net-accept", accept_connections(Arc::clone(self), listener));
        if let Some((name, port)) = self.named_port.clone() {
            let context = Arc::clone(&self.context);
            self.context.spawn("net-own-name", follow_own_name(context, name, port));
        }
        links.by_peer.values().for_each(|link| self.start_link(link));
    }

    fn warn_of_risks(&self) {
        let me = self.identity.node;
        let fit = lock(&self.accepted).budget.connections_max();
        let wanted = self.context.limits.connections_max;
        if fit < wanted {
            let limit = open_files_max();
            tracing::warn!(%me, "the limit of {limit} open files allows only {fit} of {wanted} client connections; raise it (`ulimit -n`)");
        }
        let Some(tls) = &self.context.tls else { return };
        if tls.accepts_plain() {
            let address = self.local_address.map(tracing::field::display);
            tracing::warn!(%me, address, "this node also accepts connections without TLS, which have all rights");
        }
        if let Err(denial) = tls.assign(me, self.given.address(me).or(self.advertised.as_deref())) {
            tracing::error!(%me, "others will refuse this node until its certificate is replaced: {denial}");
        }
    }

    /// Closes all connections, and waits for their tasks.
    ///
    /// The clients are first asked to leave, and get a moment to do so. If the node closed the connections at
    /// once, a client could not know whether its last requests had arrived.
    pub(crate) async fn shutdown(&self) {
        let Context { runtime, limits, tasks_ended, .. } = &*self.context;
        // The tasks that write to the peers may run on this thread. The yield lets them send the node's last
        // packets before their queues are closed.
        yield_now().await;
        lock(&self.accepted).leave();
        self.close_links_and_listener();
        let ends_at =
            runtime.now().saturating_add(limits.connect_timeout.min(limits.shutdown_timeout));
        while lock(&self.accepted).has_clients() && runtime.now() < ends_at {
            runtime.sleep(LOOK_AGAIN).await;
        }
        self.stop();
        if within(&**runtime, limits.shutdown_timeout, tasks_ended.clone()).await.is_none() {
            tracing::error!(me = %self.identity.node, "some connections did not end within the shutdown timeout");
        }
    }

    /// Closes all connections and the listener, without waiting for their tasks.
    pub(crate) fn stop(&self) {
        self.context.stop();
        // Drop the inbox only after releasing the lock, because dropping the inbox may drop this transport,
        // and the transport then calls `stop` again.
        let delivery = lock(&self.delivery).take();
        drop(delivery);
        self.close_links_and_listener();
    }

    fn close_links_and_listener(&self) {
        self.read_links().by_peer.values().for_each(|link| link.close());
        let listener = lock(&self.listener).take();
        if let Some(listener) = listener {
            listener.stop();
        }
    }

    /// Replaces the peer list, which holds the address and the valid incarnation of each peer.
    /// Never waits. Does nothing if the list is unchanged.
    pub(crate) fn set_peers(self: &Arc<Self>, peers: &[Member]) {
        if self.read_links().listed == peers || self.context.is_stopped() {
            return;
        }
        let mut links = self.write_links();
        links.listed = peers.to_vec();
        if links.are_started && links.left.is_none() {
            links.left = self.left_addresses(peers);
        }
        let others = peers.iter().filter(|peer| peer.id != self.identity.node);
        let others = map_of(others.map(|peer| (peer.id, peer)));
        links.by_peer.retain(|id, link| others.contains_key(id) || link.unlist());
        for (id, Member { address, incarnation, .. }) in others {
            let has_left = links.left.as_ref().is_some_and(|left| left.get(&id) == Some(address));
            let address = self.given.address(id).filter(|_| has_left).unwrap_or(address);
            if let Some(link) = links.by_peer.get(&id) {
                link.list(address, *incarnation);
            } else if !address.is_empty() || self.given.address(id).is_some() {
                // A peer without a known address gets its link later, when it dials this node.
                self.add_link(&mut links, id, |link| link.list(address, *incarnation));
            }
        }
        drop(links);
        lock(&self.accepted).close_peers(|peer| !self.allows(peer));
    }

    fn left_addresses(&self, peers: &[Member]) -> Option<BTreeMap<NodeId, String>> {
        let me = self.identity.node;
        peers.iter().find(|peer| peer.id == me)?;
        let recorded: Vec<_> = peers.iter().map(|peer| (peer.id, &*peer.address)).collect();
        let left = left_addresses((me, self.advertised.as_deref()), &self.given, &recorded);
        if !left.is_empty() {
            tracing::warn!(%me, ?left, "the list of nodes gives all members new addresses, so this node does not dial the old ones; record each new address in the configuration");
        }
        Some(left)
    }

    /// Returns `None` if the peer list does not contain this peer. Otherwise returns the peer's incarnation in
    /// the list, which is itself optional.
    pub(crate) fn listed(&self, peer: NodeId) -> Option<Option<Incarnation>> {
        Some(self.read_links().listed.iter().find(|listed| listed.id == peer)?.incarnation)
    }

    /// Returns whether the peer list allows this incarnation of a peer.
    pub(crate) fn allows(&self, peer: PeerId) -> bool {
        self.listed(peer.node).flatten().is_none_or(|listed| listed == peer.incarnation)
    }

    pub(crate) fn reported_address(&self, peer: NodeId) -> Option<String> {
        self.read_links().by_peer.get(&peer)?.target(|target| target.reported.clone())
    }

    pub(crate) fn send(&self, group: Option<GroupId>, packet: Packet) {
        match self.read_links().by_peer.get(&packet.to()) {
            Some(link) => link.send(group, packet),
            None => self.context.counters.dropped_unknown.add(1),
        }
    }

    /// Handles an accepted connection from a peer. If `address` is `Some`, the peer asks to be dialled back
    /// there. This node dials back even if its peer list does not contain the peer, because a leader may know
    /// this node before this node knows the leader.
    pub(crate) fn peer_arrived(self: &Arc<Self>, peer: PeerId, serial: u64, address: Option<&str>) {
        let mut links = self.write_links();
        let accepted = |link: &Link| link.accepted(serial, peer.incarnation, address);
        if let Some(link) = links.by_peer.get(&peer.node) {
            accepted(link);
        } else if address.is_some() && links.make_room(self.context.limits.connections_max) {
            self.add_link(&mut links, peer.node, accepted);
        }
    }

    /// Handles the end of the accepted connection with this serial number.
    pub(crate) fn peer_left(&self, peer: NodeId, serial: u64) {
        if let Some(link) = self.read_links().by_peer.get(&peer) {
            link.target(|target| target.left(serial, self.context.runtime.now()));
        }
    }

    fn add_link(self: &Arc<Self>, links: &mut Links, id: NodeId, set_address: impl FnOnce(&Link)) {
        let link = Link::new(id, self.given.address(id), Arc::clone(&self.context));
        set_address(&link);
        if links.are_started {
            self.start_link(&link);
        }
        links.by_peer.insert(id, link);
    }

    fn start_link(self: &Arc<Self>, link: &Arc<Link>) {
        self.context.spawn("net-out", Arc::clone(link).run(Arc::clone(self)));
    }

    /// Removes a link that is no longer needed. If the link has become needed again since the caller checked,
    /// keeps it and returns false.
    pub(crate) fn remove_link(&self, link: &Arc<Link>) -> bool {
        let mut links = self.write_links();
        if link.is_wanted() {
            return false;
        }
        links.by_peer.retain(|_, known| !Arc::ptr_eq(known, link));
        link.close();
        true
    }

    pub(crate) fn tls_status(&self) -> Option<TlsStatus> {
        let status = self.context.tls.as_ref()?.status();
        Some(TlsStatus { plain_connections: lock(&self.accepted).plain, ..status })
    }

    /// Returns the protocol version of this node's connections to its peers.
    pub(crate) fn peer_version(&self) -> u16 {
        if self.is_host() { HOST_PROTOCOL_VERSION } else { PROTOCOL_VERSION }
    }

    pub(crate) fn is_host(&self) -> bool {
        self.delivery().is_some_and(|delivery| delivery.inbox.is_host())
    }

    pub(crate) fn delivery(&self) -> Option<Delivery> {
        lock(&self.delivery).clone()
    }

    /// Tells the node that a connection to or from this peer was closed.
    pub(crate) fn disconnected(&self, peer: NodeId) {
        if let Some(delivery) = self.delivery() {
            delivery.inbox.disconnected(peer);
        }
    }

    fn read_links(&self) -> RwLockReadGuard<'_, Links> {
        self.links.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_links(&self) -> RwLockWriteGuard<'_, Links> {
        self.links.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Links {
    /// Returns whether there is room for one more link to an *unlisted* peer, that is, one that is not in the
    /// peer list. If the limit is reached, removes the link to an unlisted peer that no longer asks to be
    /// dialled back.
    ///
    /// The function returns false only if all unlisted peers still ask to be dialled back. Each of them then
    /// has an open connection to this node. Accepted connections have the same limit as these links, so the
    /// node already refuses any further unlisted peer.
    fn make_room(&mut self, unlisted_max: usize) -> bool {
        let mut unlisted = self.by_peer.values().filter(|link| !link.target(|it| it.is_listed));
        if unlisted.clone().count() < unlisted_max {
            return true;
        }
        let idle = unlisted.find(|link| !link.target(|it| it.wants_return())).map(|link| link.peer);
        let Some(link) = idle.and_then(|peer| self.by_peer.remove(&peer)) else { return false };
        link.close();
        true
    }
}
