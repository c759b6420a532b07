//! A node's transport over any kind of sockets: its links to peers, and its accepted connections.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use raft_core::{Member, NodeId};

use super::accepted::{Accepted, PeerPlace};
use super::incoming::accept_connections;
use super::link::Link;
use super::moved::left_addresses;
use super::pump::Setup;
use super::runs::Runs;
use super::socket::{Listener, Network};
use super::tasks::Tasks;
use crate::transport::{Inbox, Packet, Service};
use crate::{Cluster, Identity, Incarnation, TlsStatus};

/// The minimum time between two warnings of the same kind.
const WARN_AGAIN: Duration = Duration::from_secs(10);

/// The interval at which a shutdown checks whether all clients have left.
const LOOK_AGAIN: Duration = Duration::from_millis(2);

/// A node's transport over any kind of sockets.
pub(crate) struct Endpoint<N: Network> {
    pub(crate) identity: Identity,
    pub(crate) network: N,
    pub(crate) setup: Arc<Setup>,
    pub(crate) tasks: Arc<Tasks>,
    pub(crate) accepted: Mutex<Accepted<N::Socket>>,
    pub(crate) runs: Runs,
    /// The address that this node reports to the peers that it dials.
    pub(crate) advertised: Option<String>,
    /// The addresses of the peers from the options of the transport. The node dials a peer also at
    /// this address, as long as the peer does not answer at another one.
    first_peers: Cluster,
    links: RwLock<Links>,
    /// For each kind of warning, the time at which it was last logged.
    warned: Mutex<BTreeMap<&'static str, Duration>>,
    /// The receivers of packets and requests. `None` before the start and after the stop. The stop
    /// must drop the inbox: the inbox may own this transport, and the memory of both could not be
    /// freed as long as each one holds the other.
    delivery: RwLock<Option<Arc<Delivery>>>,
}

#[derive(Default)]
struct Links {
    by_peer: BTreeMap<NodeId, Arc<Link>>,
    /// The peer list of the latest call of [`Endpoint::set_peers`].
    named: Vec<Member>,
    /// The addresses that the peers have left, if the whole cluster has moved. `None` until the node
    /// has passed a configuration that contains it.
    left: Option<BTreeMap<NodeId, String>>,
    are_started: bool,
}

/// The receivers of packets and of client requests.
pub(crate) struct Delivery {
    pub(crate) inbox: Arc<dyn Inbox>,
    pub(crate) service: Arc<dyn Service>,
}

impl<N: Network> Endpoint<N> {
    pub(crate) fn new(
        identity: Identity,
        network: N,
        peers: Cluster,
        advertised: Option<String>,
        setup: Arc<Setup>,
    ) -> Arc<Endpoint<N>> {
        let first = peers.to_members();
        let endpoint = Arc::new(Endpoint {
            identity,
            network,
            runs: Runs::new(&setup.limits),
            setup,
            tasks: Tasks::new(),
            accepted: Mutex::new(Accepted::new()),
            advertised,
            first_peers: peers,
            links: RwLock::default(),
            warned: Mutex::default(),
            delivery: RwLock::default(),
        });
        endpoint.set_peers(&first);
        endpoint
    }

    /// Starts to accept connections and to dial peers. A second call only logs an error.
    pub(crate) fn start<L>(self: &Arc<Self>, listener: Arc<L>, delivery: Delivery)
    where
        L: Listener<Socket = N::Socket>,
    {
        let mut links = self.write_links();
        if links.are_started {
            return tracing::error!(me = %self.identity.node, "the transport was started twice");
        }
        links.are_started = true;
        *self.delivery.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(delivery));
        self.spawn("net-accept", accept_connections(Arc::clone(self), listener));
        links.by_peer.values().for_each(|link| self.start_link(link));
    }

    fn start_link(self: &Arc<Self>, link: &Arc<Link>) {
        self.spawn("net-out", Arc::clone(link).run(Arc::clone(self)));
    }

    /// Replaces the peer list, which holds the address and the valid incarnation of each peer.
    /// Never waits. Does nothing if the list is unchanged.
    pub(crate) fn set_peers(self: &Arc<Self>, peers: &[Member]) {
        if self.read_links().named == peers || self.tasks.is_stopped() {
            return;
        }
        let mut links = self.write_links();
        links.named = peers.to_vec();
        if links.are_started && links.left.is_none() {
            links.left = self.left_addresses(peers);
        }
        let others = peers.iter().filter(|peer| peer.id != self.identity.node);
        let others: BTreeMap<NodeId, &Member> = others.map(|peer| (peer.id, peer)).collect();
        links.by_peer.retain(|id, link| others.contains_key(id) || link.unname());
        for (id, Member { address, incarnation, .. }) in others {
            let has_left = links.left.as_ref().is_some_and(|left| left.get(&id) == Some(address));
            let address = self.first_peers.address(id).filter(|_| has_left).unwrap_or(address);
            if let Some(link) = links.by_peer.get(&id) {
                link.name(address, *incarnation);
                continue;
            }
            // A peer without a known address gets a link when it dials this node.
            if !address.is_empty() || self.first_peers.address(id).is_some() {
                self.add_link(&mut links, id, |link| link.name(address, *incarnation));
            }
        }
        drop(links);
        self.close_others();
    }

    fn left_addresses(&self, peers: &[Member]) -> Option<BTreeMap<NodeId, String>> {
        let me = self.identity.node;
        peers.iter().find(|peer| peer.id == me)?;
        let recorded: Vec<_> = peers.iter().map(|peer| (peer.id, &*peer.address)).collect();
        let left = left_addresses((me, self.advertised.as_deref()), &self.first_peers, &recorded);
        if !left.is_empty() {
            tracing::warn!(%me, ?left, "the list of nodes gives all members new addresses, so this node does not dial the old ones; record each new address in the configuration");
        }
        Some(left)
    }

    /// Returns the address that a peer has reported.
    pub(crate) fn address_of(&self, peer: NodeId) -> Option<String> {
        self.read_links().by_peer.get(&peer)?.heard()
    }

    /// Closes accepted connections from incarnations that the peer list excludes. Later handshakes
    /// check the new list.
    fn close_others(&self) {
        let accepted = self.accepted();
        for (peer, connection) in accepted.peers() {
            if !self.counts(peer, connection.incarnation) {
                connection.close();
            }
        }
    }

    /// Returns whether the peer list contains this peer.
    pub(crate) fn lists(&self, peer: NodeId) -> bool {
        self.read_links().named.iter().any(|named| named.id == peer)
    }

    /// Returns the incarnation that the peer list names for a peer.
    pub(crate) fn named(&self, peer: NodeId) -> Option<Incarnation> {
        self.read_links().named.iter().find(|named| named.id == peer)?.incarnation
    }

    /// Returns whether the peer list allows this incarnation of a peer.
    pub(crate) fn counts(&self, peer: NodeId, incarnation: Incarnation) -> bool {
        self.named(peer).is_none_or(|named| named == incarnation)
    }

    fn add_link(self: &Arc<Self>, links: &mut Links, id: NodeId, tell: impl FnOnce(&Link)) {
        let link = Link::new(id, self.first_peers.address(id), &self.setup.limits);
        tell(&link);
        if links.are_started {
            self.start_link(&link);
        }
        links.by_peer.insert(id, link);
    }

    /// Handles an accepted connection from a peer. With `address`, the peer asks to be dialled back
    /// at this address. This node does so even if its peer list does not contain the peer, because
    /// a leader may know this node before this node knows the leader.
    pub(crate) fn heard_of(self: &Arc<Self>, caller: &PeerPlace, address: Option<&str>) {
        let now = self.setup.runtime.now();
        let PeerPlace { node: peer, incarnation, serial } = *caller;
        if let Some(link) = self.read_links().by_peer.get(&peer) {
            return link.hear(serial, incarnation, address, now);
        }
        if address.is_none() {
            return;
        }
        let mut links = self.write_links();
        if let Some(link) = links.by_peer.get(&peer) {
            return link.hear(serial, incarnation, address, now);
        }
        if has_room(&mut links, self.setup.limits.connections_max) {
            self.add_link(&mut links, peer, |link| link.hear(serial, incarnation, address, now));
        }
    }

    /// Handles the end of the connection with this serial number, which this node had accepted from
    /// `peer`.
    pub(crate) fn left(&self, peer: NodeId, serial: u64) {
        if let Some(link) = self.read_links().by_peer.get(&peer) {
            link.left(serial, self.setup.runtime.now());
        }
    }

    /// Removes a link that is no longer needed. If the link is needed again, keeps it and returns
    /// false.
    pub(crate) fn forget(&self, link: &Arc<Link>) -> bool {
        let mut links = self.write_links();
        if link.is_wanted(&self.setup) {
            return false;
        }
        if links.by_peer.get(&link.peer()).is_some_and(|known| Arc::ptr_eq(known, link)) {
            links.by_peer.remove(&link.peer());
        }
        link.close();
        true
    }

    pub(crate) fn send(&self, packet: Packet) {
        match self.read_links().by_peer.get(&packet.to()) {
            Some(link) => link.send(packet, &self.setup),
            None => self.setup.counters.dropped_unknown.add(1),
        }
    }

    /// Returns the address under which the others probably dial this node.
    pub(crate) fn own_address(&self) -> Option<&str> {
        self.first_peers.address(self.identity.node).or(self.advertised.as_deref())
    }

    pub(crate) fn tls_status(&self) -> Option<TlsStatus> {
        let status = self.setup.tls.as_ref()?.status();
        Some(TlsStatus { plain_connections: self.accepted().plain, ..status })
    }

    /// Closes the connections of peers, and asks the clients to leave. If the node closed their
    /// connections, the clients could not know whether their last requests have arrived.
    pub(crate) fn leave(&self) {
        self.accepted().leave();
        self.read_links().by_peer.values().for_each(|link| link.close());
    }

    /// Waits until all clients have closed their connections, for a limited time.
    pub(crate) async fn clients_left(&self) {
        let Setup { runtime, limits, .. } = &*self.setup;
        let ends_at =
            runtime.now().saturating_add(limits.connect_timeout.min(limits.shutdown_timeout));
        while self.accepted().has_clients() && runtime.now() < ends_at {
            runtime.sleep(LOOK_AGAIN).await;
        }
    }

    /// Closes all connections, without waiting for their tasks.
    pub(crate) fn stop(&self) {
        self.tasks.stop();
        let delivery = self.delivery.write().unwrap_or_else(PoisonError::into_inner).take();
        drop(delivery);
        self.read_links().by_peer.values().for_each(|link| link.close());
    }

    /// Waits until all tasks have ended, for at most
    /// [`shutdown_timeout`](crate::transport::TcpLimits::shutdown_timeout).
    pub(crate) async fn ended(&self) {
        let timeout = self.setup.runtime.sleep(self.setup.limits.shutdown_timeout);
        match select(self.tasks.ended().boxed(), timeout).await {
            Either::Left(_) => {}
            Either::Right(_) => {
                tracing::error!(me = %self.identity.node, "some connections did not end within the shutdown timeout");
            }
        }
    }

    pub(crate) fn spawn(&self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        let Some(running) = self.tasks.task() else { return };
        let task = async move {
            task.await;
            drop(running);
        };
        self.network.spawn(name, task.boxed());
    }

    /// Returns the receivers of packets and requests. `None` before the start and after the stop.
    pub(crate) fn delivery(&self) -> Option<Arc<Delivery>> {
        self.delivery.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Tells the node that a connection to or from this peer was closed.
    pub(crate) fn disconnected(&self, peer: NodeId) {
        if let Some(delivery) = self.delivery() {
            delivery.inbox.disconnected(peer);
        }
    }

    /// Returns whether to log a warning of this kind. A refused node may dial again every second,
    /// for days, so the same warning is logged at most every [`WARN_AGAIN`].
    pub(crate) fn warns(&self, kind: &'static str) -> bool {
        let now = self.setup.runtime.now();
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = warned.get(kind).is_none_or(|last| now.saturating_sub(*last) >= WARN_AGAIN);
        if is_due {
            warned.insert(kind, now);
        }
        is_due
    }

    pub(crate) fn accepted(&self) -> MutexGuard<'_, Accepted<N::Socket>> {
        // No code that may panic runs under this lock, so the state is consistent.
        self.accepted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_links(&self) -> RwLockReadGuard<'_, Links> {
        self.links.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_links(&self) -> RwLockWriteGuard<'_, Links> {
        self.links.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether there is room for one more link to an unlisted peer (a peer that is not in the
/// peer list). If there is no room, this function tries to make some: it removes the link to an
/// unlisted peer that no longer asks to be dialled back.
///
/// Every other unlisted peer has an open connection to this node. So the limit for accepted
/// connections also limits the number of these peers.
fn has_room(links: &mut Links, unnamed_max: usize) -> bool {
    let unnamed = links.by_peer.values().filter(|link| !link.is_named()).count();
    if unnamed < unnamed_max {
        return true;
    }
    let idle = |link: &&Arc<Link>| !link.is_named() && !link.is_calling();
    let Some(link) = links.by_peer.values().find(idle).cloned() else { return false };
    link.close();
    links.by_peer.remove(&link.peer()).is_some()
}
