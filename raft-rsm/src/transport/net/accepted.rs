//! The table of accepted connections, and its limits. [`admit`] decides which connections may stay.
//!
//! Clients and unfinished handshakes must never lock out a peer. Suppose that the node refused every connection
//! beyond its limit. Enough idle clients could then keep the leader from connecting. Only the handshake tells
//! the node whether a connection comes from a peer. So the node begins the handshake on every new connection,
//! and makes room by closing a stalled handshake or an idle client.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft_core::NodeId;

use super::connection::Connection;
use super::context::Context;
use super::endpoint::Endpoint;
use super::handshake::{Dialler, Refusal, Refused};
use super::requests::Requests;
use super::socket::{Closed, Listener, Socket};
use crate::codec::refusal::SHUTS_DOWN;
use crate::runtime::yield_now;
use crate::sync::lock;
use crate::transport::budget::{CONNECTIONS_MIN, ConnectionBudget, Counted};
use crate::{Incarnation, Principal};

/// When the node must close a pending handshake, it considers only this many of the oldest ones.
const HANDSHAKES_COMPARED: usize = 64;

/// The divisor for the handshakes' share of the descriptor budget. If the budget is exceeded, the node closes
/// an idle client to make room for a new handshake, but only while handshakes take up less than
/// 1/`HANDSHAKES_PART` of the budget.
const HANDSHAKES_PART: usize = 8;

/// How long a [`PacedListener`] waits before each accept while descriptors are scarce.
const ACCEPT_PAUSE: Duration = Duration::from_millis(1);

/// The open connections that this node has accepted. A connection gets a serial number when its handshake
/// begins, and a new number when [`admit`] admits it as a client or peer.
pub(crate) struct Accepted {
    /// Counts the descriptors of handshakes and clients. Connections from peers are left out, because they
    /// use the descriptors that the budget reserves for the node itself.
    pub(crate) budget: ConnectionBudget,
    pub(crate) handshakes: BTreeMap<u64, (Arc<Connection>, Counted)>,
    clients: BTreeMap<u64, (Arc<Requests>, Counted)>,
    /// The connection from each peer. A closed connection stays here, and counts towards the limits, until
    /// the task that reads from it has ended.
    peers: BTreeMap<NodeId, PeerConnection>,
    last_serial: u64,
    /// The number of clients and peers without TLS.
    pub(crate) plain: u64,
    /// Whether the node is shutting down, and admits no more connections.
    pub(crate) is_leaving: bool,
}

#[derive(Copy, Clone, PartialEq)]
pub(crate) struct PeerId {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
}

struct PeerConnection {
    peer: PeerId,
    serial: u64,
    /// When the connection was admitted, on the runtime's clock.
    since: Duration,
    connection: Arc<Connection>,
    /// The older connection that this one replaces after a certificate change. The older one stays open until
    /// the peer closes it, so that packets in transit still arrive.
    predecessor: Weak<Connection>,
}

/// Keeps the connection of a client or peer in [`Accepted`], until this value is dropped.
pub(crate) struct Admission {
    endpoint: Arc<Endpoint>,
    pub(crate) serial: u64,
    pub(crate) of: Admitted,
    is_plain: bool,
}

pub(crate) enum Admitted {
    Client(Arc<Requests>),
    Peer(PeerId),
}

impl Accepted {
    pub(crate) fn new() -> Accepted {
        Accepted {
            budget: ConnectionBudget::of_node(),
            handshakes: BTreeMap::new(),
            clients: BTreeMap::new(),
            peers: BTreeMap::new(),
            last_serial: 0,
            plain: 0,
            is_leaving: false,
        }
    }

    /// Closes the connections of peers, and asks the clients to leave.
    pub(crate) fn leave(&mut self) {
        self.is_leaving = true;
        self.close_peers(|_| true);
        for (client, _) in self.clients.values() {
            client.say_goodbye();
        }
    }

    /// Closes the connections of the peers for which `which` returns true.
    pub(crate) fn close_peers(&self, which: impl Fn(PeerId) -> bool) {
        self.peers.values().filter(|open| which(open.peer)).for_each(PeerConnection::close);
    }

    pub(crate) fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    pub(crate) fn has_peer(&self, peer: PeerId) -> bool {
        self.peers.get(&peer.node).is_some_and(|open| open.peer == peer)
    }

    /// Adds a new connection, and returns its serial number. If a limit is reached, closes another connection.
    /// The new connection always stays, because it may come from a peer.
    pub(crate) fn add_handshake(&mut self, connection: Arc<Connection>, context: &Context) -> u64 {
        let counted = self.budget.count();
        let open = self.handshakes.len();
        if open >= context.limits.handshakes_max {
            self.close_stalled_handshake(&connection, context);
        } else if self.budget.is_exceeded() {
            let may_grow = open < self.budget.connections_max() / HANDSHAKES_PART;
            let has_room = may_grow && self.close_idle_client();
            if !has_room && open >= CONNECTIONS_MIN {
                self.close_stalled_handshake(&connection, context);
            }
        }
        self.last_serial += 1;
        self.handshakes.insert(self.last_serial, (connection, counted));
        self.last_serial
    }

    /// Closes one pending handshake, chosen so that a machine that floods the node evicts only its own
    /// handshakes. The function groups the handshakes by IP address and by how far they have got, and closes
    /// the oldest one in the largest group.
    fn close_stalled_handshake(&mut self, spared: &Arc<Connection>, context: &Context) {
        let mut groups = BTreeMap::new();
        let others = self.handshakes.iter().filter(|(_, (other, _))| !Arc::ptr_eq(other, spared));
        for (serial, (connection, _)) in others.take(HANDSHAKES_COMPARED) {
            let group = (connection.peer_address.map(|from| from.ip()), connection.has_answered());
            let (size, _oldest) = groups.entry(group).or_insert((0, Reverse(*serial)));
            *size += 1;
        }
        if let Some((_, Reverse(oldest))) = groups.into_values().max()
            && let Some((stalled, _)) = self.handshakes.remove(&oldest)
        {
            stalled.close();
            context.counters.refused_busy.add(1);
        }
    }

    /// Closes the client that has been idle for longest. Returns false if no client is idle.
    fn close_idle_client(&mut self) -> bool {
        let idle =
            self.clients.iter().filter_map(|(id, (client, _))| Some((client.idle_since()?, *id)));
        let Some((_, longest_idle)) = idle.min() else { return false };
        let Some((client, _counted)) = self.clients.remove(&longest_idle) else { return false };
        client.close();
        true
    }

    /// Makes room for `client`, which is completing its handshake. If a limit is reached, closes a stalled
    /// handshake or an idle client. Fails if all connections are in use.
    fn make_room_for_client(
        &mut self,
        client: &Arc<Connection>,
        endpoint: &Endpoint,
    ) -> Result<(), Refused> {
        let me = endpoint.identity.node;
        let clients = self.clients.len();
        let is_at_limit = clients >= endpoint.context.limits.connections_max;
        if !is_at_limit && !self.budget.is_exceeded() {
            return Ok(());
        }
        if !is_at_limit && self.handshakes.len() > CONNECTIONS_MIN.max(clients) {
            self.close_stalled_handshake(client, &endpoint.context);
        } else if !self.close_idle_client() {
            return Err(if is_at_limit { busy(clients) } else { out_of_files(clients) });
        } else if endpoint.context.may_warn("too many clients") {
            let limit = if is_at_limit { "connections_max" } else { "open files" };
            tracing::warn!(%me, clients, limit, "too many clients: closed an idle one");
        }
        Ok(())
    }

    /// Checks whether `peer` may connect. This node keeps only one connection for each node id, so
    /// the new connection would replace the connection of another process with the same id.
    ///
    /// If the peer list specifies an incarnation, only that incarnation may connect. Otherwise this node cannot
    /// know which incarnation is valid, so the processes take turns: a connection cannot be replaced until it
    /// has been open for `TcpLimits::place_held`.
    fn check_peer(&self, peer: PeerId, endpoint: &Endpoint) -> Result<(), Refused> {
        let PeerId { node, incarnation } = peer;
        let Context { runtime, limits, .. } = &*endpoint.context;
        // The caller holds the lock of `Accepted` during this lookup, so a concurrent `set_peers` cannot miss
        // the connection. Either the lookup already finds the new peer list, or `set_peers` gets the lock
        // afterwards, and closes the connection if the new list excludes it.
        let listed = endpoint.listed(node);
        if let Some(listed) = listed.flatten().filter(|listed| *listed != incarnation) {
            return Err(Refusal::OtherIncarnation.because(format!(
                "node {node} is incarnation {listed}, and incarnation {incarnation} is refused"
            )));
        }
        match self.peers.get(&node) {
            Some(other) if other.peer != peer => {
                let me = endpoint.identity.node;
                let before = other.peer.incarnation;
                let age = runtime.now().saturating_sub(other.since);
                if listed.flatten().is_none() && age < limits.place_held {
                    return Err(Refusal::DuplicateNode.because(format!(
                        "two nodes have the id {node}: the one with data directory {before} is connected"
                    )));
                }
                if endpoint.context.may_warn("another incarnation takes the place") {
                    tracing::warn!(%me, peer = %node, %before, now = %incarnation, "two nodes have the same id; if both still run, stop the one whose incarnation is not among the members");
                }
            }
            None if listed.is_none() => {
                let open = self.peers.len();
                if open >= limits.connections_max {
                    return Err(busy(open));
                }
                // Each peer takes two descriptors, because this node dials it back.
                if open >= CONNECTIONS_MIN && ConnectionBudget::are_files_scarce() {
                    return Err(out_of_files(open));
                }
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    /// Adds a connection, which replaces any older one of the same node id. An older connection exists if the
    /// peer has dialled again, possibly after a restart, or if a process with another incarnation has taken
    /// the peer's place. The older connection is closed, unless it stays open as the `predecessor` of a TLS
    /// connection.
    fn add_peer(&mut self, mut new: PeerConnection) {
        match self.peers.remove(&new.peer.node) {
            Some(old) if new.connection.is_tls() && old.peer == new.peer => {
                new.predecessor = Arc::downgrade(&old.connection);
                if let Some(oldest) = old.predecessor.upgrade() {
                    oldest.close();
                }
            }
            Some(old) => old.close(),
            None => {}
        }
        self.peers.insert(new.peer.node, new);
    }
}

impl PeerConnection {
    fn close(&self) {
        self.connection.close();
        if let Some(older) = self.predecessor.upgrade() {
            older.close();
        }
    }
}

/// Admits a connection whose `Hello` frame is valid. Refuses it if a connection limit is reached, or if the
/// dialling peer's incarnation is not allowed to connect.
pub(crate) fn admit(
    endpoint: &Arc<Endpoint>,
    connection: &Arc<Connection>,
    dialler: &Dialler,
    client: Option<Principal>,
) -> Result<Admission, Refused> {
    let mut accepted = lock(&endpoint.accepted);
    if accepted.is_leaving {
        return Err(Refusal::Other.because(SHUTS_DOWN.to_owned()));
    }
    accepted.last_serial += 1;
    let serial = accepted.last_serial;
    let is_plain = !connection.is_tls();
    let of = match *dialler {
        Dialler::Client => {
            accepted.make_room_for_client(connection, endpoint)?;
            let requests = Requests::new(connection, client, &endpoint.context);
            let counted = accepted.budget.count();
            accepted.clients.insert(serial, (Arc::clone(&requests), counted));
            Admitted::Client(requests)
        }
        Dialler::Peer { node, incarnation, .. } => {
            let peer = PeerId { node, incarnation };
            let since = endpoint.context.runtime.now();
            accepted.check_peer(peer, endpoint)?;
            let connection = Arc::clone(connection);
            let predecessor = Weak::new();
            accepted.add_peer(PeerConnection { peer, serial, since, connection, predecessor });
            Admitted::Peer(peer)
        }
    };
    accepted.plain += u64::from(is_plain);
    Ok(Admission { endpoint: Arc::clone(endpoint), serial, of, is_plain })
}

fn busy(open: usize) -> Refused {
    Refusal::Busy.because(format!("the node already has {open} connections, and all are in use"))
}

fn out_of_files(open: usize) -> Refused {
    Refusal::Busy.because(format!(
        "the node already has {open} connections, and its limit on open files allows no more"
    ))
}

/// A listener that pauses between accepts while the process is short of descriptors. When [`Accepted`] closes
/// a connection, the descriptor is freed only once the connection's task runs again. Without the pause, new
/// connections could take descriptors faster than closed ones release them.
pub(crate) struct PacedListener {
    listener: Box<dyn Listener>,
    stopped: Closed,
}

impl PacedListener {
    pub(crate) fn new(listener: Box<dyn Listener>) -> PacedListener {
        PacedListener { listener, stopped: Closed::default() }
    }

    /// Returns the next connection, or an error after [`PacedListener::stop`].
    pub(crate) async fn accept(&self, context: &Context) -> io::Result<Socket> {
        if ConnectionBudget::are_files_scarce() {
            context.runtime.sleep(ACCEPT_PAUSE).await;
        }
        // Lets the task of the previous connection run its handshake first. Otherwise a burst of connections
        // would exceed the limit on handshakes.
        yield_now().await;
        let stream = poll_fn(|cx| {
            self.stopped.watch(cx)?;
            self.listener.poll_accept(cx)
        });
        Ok(Socket::new(stream.await?, context.network.runtime()?))
    }

    pub(crate) fn stop(&self) {
        self.stopped.set();
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut accepted = lock(&self.endpoint.accepted);
        accepted.plain -= u64::from(self.is_plain);
        match self.of {
            Admitted::Client(_) => drop(accepted.clients.remove(&self.serial)),
            // A newer connection of the same node id may have replaced this one.
            Admitted::Peer(PeerId { node, .. }) => {
                if accepted.peers.get(&node).is_some_and(|open| open.serial == self.serial) {
                    accepted.peers.remove(&node).inspect(PeerConnection::close);
                }
            }
        }
    }
}
