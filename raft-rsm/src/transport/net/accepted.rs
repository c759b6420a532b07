//! The table of accepted connections, and its limits. [`admit`] decides which connections get a place.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft_core::NodeId;

use super::channel::Channel;
use super::endpoint::Endpoint;
use super::handshake::{Dialler, Refusal, Refused};
use super::session::Session;
use super::socket::{Network, Socket};
use crate::{Incarnation, Principal};

/// How many of the oldest handshakes the node compares when it must close one.
const HANDSHAKES_COMPARED: usize = 64;

/// The open connections that this node has accepted. Each one has a serial number, in the order in
/// which the node has accepted or admitted them.
pub(crate) struct Accepted<S> {
    handshakes: BTreeMap<u64, Channel<S>>,
    clients: BTreeMap<u64, Arc<Session>>,
    peers: BTreeMap<NodeId, PeerConnection>,
    last_serial: u64,
    /// The number of clients and peers without TLS.
    pub(crate) plain: u64,
    /// Whether the node is shutting down, and admits no more connections.
    pub(crate) is_leaving: bool,
}

/// An accepted connection from a peer.
pub(crate) struct PeerConnection {
    pub(crate) incarnation: Incarnation,
    serial: u64,
    since: Duration,
    close: Box<dyn Fn() + Send>,
    /// The connection that this one replaces after a change of certificates. It stays open for the
    /// packets in transit, until the peer closes it.
    predecessor: Option<Box<PeerConnection>>,
}

/// Identifies an accepted connection from a peer.
#[derive(Copy, Clone)]
pub(crate) struct PeerPlace {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The serial number of the connection.
    pub(crate) serial: u64,
}

/// Counts one connection in [`Accepted`] until this value is dropped. The limits for connections
/// apply to these counts.
pub(crate) struct Place<N: Network> {
    endpoint: Arc<Endpoint<N>>,
    pub(crate) kind: PlaceKind,
    /// Whether the connection counts in [`Accepted::plain`].
    is_plain: bool,
}

pub(crate) enum PlaceKind {
    Handshake { serial: u64 },
    Client { serial: u64, session: Arc<Session> },
    Peer(PeerPlace),
}

impl<S: Socket> Accepted<S> {
    pub(crate) fn new() -> Accepted<S> {
        Accepted {
            handshakes: BTreeMap::new(),
            clients: BTreeMap::new(),
            peers: BTreeMap::new(),
            last_serial: 0,
            plain: 0,
            is_leaving: false,
        }
    }

    pub(crate) fn leave(&mut self) {
        self.is_leaving = true;
        self.peers.values().for_each(PeerConnection::close);
        for session in self.clients.values() {
            session.say_goodbye();
        }
    }

    pub(crate) fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    /// Groups the handshakes by IP address and progress, and removes the oldest of the largest group.
    /// So a flood of stalled handshakes displaces its own connections, and not those of others.
    fn take_stalled_handshake(&mut self) -> Option<Channel<S>> {
        let mut groups = BTreeMap::new();
        for (serial, socket) in self.handshakes.iter().take(HANDSHAKES_COMPARED) {
            let group = (socket.peer_address().map(|from| from.ip()), socket.has_answered());
            groups.entry(group).or_insert((0, Reverse(*serial))).0 += 1;
        }
        let (_, Reverse(oldest)) = groups.into_values().max()?;
        self.handshakes.remove(&oldest)
    }

    fn next_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }

    /// Makes room for another client: closes the connection that has been idle for longest. Returns
    /// false if all clients wait for answers.
    fn close_idle_client(&mut self) -> bool {
        let idle =
            self.clients.iter().filter_map(|(id, session)| Some((session.idle_since()?, *id)));
        let longest = idle.min().and_then(|(_, id)| self.clients.remove(&id));
        longest.is_some_and(|session| {
            session.close();
            true
        })
    }

    /// Returns the open connections from peers.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (NodeId, &PeerConnection)> {
        self.peers.iter().map(|(node, connection)| (*node, connection))
    }
}

impl PeerConnection {
    /// Closes the connection. It counts towards the limits until its reader has ended.
    pub(crate) fn close(&self) {
        (self.close)();
        self.predecessor.iter().for_each(|older| older.close());
    }
}

/// Gives a new connection a place for its handshake.
pub(crate) fn welcome<N: Network>(
    endpoint: &Arc<Endpoint<N>>,
    socket: &Channel<N::Socket>,
) -> Place<N> {
    let mut accepted = endpoint.accepted();
    if accepted.handshakes.len() >= endpoint.setup.limits.handshakes_max
        && let Some(stalled) = accepted.take_stalled_handshake()
    {
        stalled.close();
        endpoint.setup.counters.refused_busy.add(1);
    }
    let serial = accepted.next_serial();
    accepted.handshakes.insert(serial, socket.clone());
    Place { endpoint: Arc::clone(endpoint), kind: PlaceKind::Handshake { serial }, is_plain: false }
}

/// Accepts a connection with a valid hello, or refuses it because of the limits or its incarnation.
pub(crate) fn admit<N: Network>(
    endpoint: &Arc<Endpoint<N>>,
    socket: &Channel<N::Socket>,
    dialler: &Dialler,
    client: Option<Principal>,
) -> Result<Place<N>, Refused> {
    let connections_max = endpoint.setup.limits.connections_max;
    let busy = || Refused {
        refusal: Refusal::Busy,
        reason: format!("the node already has {connections_max} connections, and all are in use"),
    };
    let mut accepted = endpoint.accepted();
    if accepted.is_leaving {
        return Err(Refused {
            refusal: Refusal::Other,
            reason: "the node is shutting down".to_owned(),
        });
    }
    let (kind, replaced) = match dialler {
        Dialler::Client => {
            if accepted.clients.len() >= connections_max {
                if !accepted.close_idle_client() {
                    return Err(busy());
                }
                if endpoint.warns("too many clients") {
                    let me = endpoint.identity.node;
                    tracing::warn!(%me, connections_max, "too many clients: closed an idle one");
                }
            }
            let session = Session::new(socket.clone(), client, &endpoint.setup);
            let serial = accepted.next_serial();
            accepted.clients.insert(serial, Arc::clone(&session));
            (PlaceKind::Client { serial, session }, None)
        }
        Dialler::Peer { node, incarnation, .. } => {
            let (node, incarnation) = (*node, *incarnation);
            let now = endpoint.setup.runtime.now();
            // `accepted` is locked during this lookup. If the peer list changes at the same time,
            // either this lookup already finds the new list, or the change finds this connection
            // and closes it.
            let named = endpoint.named(node);
            let held_for = endpoint.setup.limits.place_held;
            let other = accepted.peers.get(&node).filter(|other| other.incarnation != incarnation);
            let holder = other.filter(|other| now.saturating_sub(other.since) < held_for);
            may_take_place(node, incarnation, named, holder.map(|holder| holder.incarnation))?;
            if let Some(other) = other
                && endpoint.warns("another incarnation takes the place")
            {
                let (me, before) = (endpoint.identity.node, other.incarnation);
                tracing::warn!(%me, peer = %node, %before, now = %incarnation, "two nodes have the same id");
            }
            let is_known = accepted.peers.contains_key(&node) || endpoint.lists(node);
            if !is_known && accepted.peers.len() >= connections_max {
                return Err(busy());
            }
            let place = PeerPlace { node, incarnation, serial: accepted.next_serial() };
            let closing = socket.clone();
            let close = Box::new(move || closing.close());
            let mut replaced = accepted.peers.remove(&node);
            let mut predecessor = replaced
                .take_if(|old| socket.is_tls() && old.incarnation == incarnation)
                .map(Box::new);
            if let Some(predecessor) = &mut predecessor {
                replaced = predecessor.predecessor.take().map(|older| *older);
            }
            let connection = PeerConnection {
                incarnation,
                serial: place.serial,
                since: now,
                close,
                predecessor,
            };
            accepted.peers.insert(node, connection);
            (PlaceKind::Peer(place), replaced)
        }
    };
    let is_plain = !socket.is_tls();
    accepted.plain += u64::from(is_plain);
    drop(accepted);
    // The older connection of this node id is closed. Either the same node has dialled again,
    // possibly after a restart, or a process with another incarnation has replaced it.
    if let Some(replaced) = replaced {
        replaced.close();
    }
    Ok(Place { endpoint: Arc::clone(endpoint), kind, is_plain })
}

/// Checks whether a process with this `incarnation` may connect as `node`. This node keeps only one
/// connection for each node id, so the new connection would replace that of another process with
/// the same id.
///
/// If the peer list names an incarnation, which is `named`, only this incarnation may connect.
/// Otherwise this node cannot know which incarnation is valid, so the processes take turns: a
/// connection cannot be replaced until it is `TcpLimits::place_held` old. Until then, `holder` is
/// the incarnation of the connected process.
fn may_take_place(
    node: NodeId,
    incarnation: Incarnation,
    named: Option<Incarnation>,
    holder: Option<Incarnation>,
) -> Result<(), Refused> {
    let (refusal, reason) = match (named, holder) {
        (Some(named), _) if named == incarnation => return Ok(()),
        (Some(named), _) => (
            Refusal::OtherIncarnation,
            format!("node {node} is incarnation {named}, and incarnation {incarnation} is refused"),
        ),
        (None, Some(holder)) => (
            Refusal::DuplicateNode,
            format!(
                "two nodes have the id {node}: the one with data directory {holder} is connected"
            ),
        ),
        (None, None) => return Ok(()),
    };
    Err(Refused { refusal, reason })
}

impl<N: Network> Drop for Place<N> {
    fn drop(&mut self) {
        let mut accepted = self.endpoint.accepted();
        accepted.plain -= u64::from(self.is_plain);
        match &self.kind {
            PlaceKind::Handshake { serial } => drop(accepted.handshakes.remove(serial)),
            PlaceKind::Client { serial, .. } => drop(accepted.clients.remove(serial)),
            PlaceKind::Peer(PeerPlace { node, serial, .. }) => {
                let Some(peer) = accepted.peers.get_mut(node) else { return };
                peer.predecessor.take_if(|older| older.serial == *serial);
                if peer.serial == *serial {
                    peer.close();
                    accepted.peers.remove(node);
                }
            }
        }
    }
}
