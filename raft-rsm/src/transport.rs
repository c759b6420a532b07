//! Transports: they carry packets between nodes, and requests from clients to nodes.
//!
//! To carry Raft over the port or the RPC stack of your application, use [`Streams`]. If you have no byte
//! streams, implement [`Transport`] for nodes and [`Connector`] for clients, as the
//! [guide](crate::guide::own_transport) shows.
//!
//! | file | contents |
//! |---|---|
//! | `tcp` | the transports and connectors over TCP, on threads and on tokio |
//! | `options` | their options and limits |
//! | `listen` | opens a port on all addresses of a name |
//! | `plain` | decides who may use a connection without TLS |
//! | `budget` | keeps clients from using up the process's file descriptors |
//! | `net` | the implementation of `tcp` and of [`Streams`]: connections, handshakes, frames and queues |
//! | `tls` | mutual TLS: reads certificates, and checks the other side's certificate |
//! | [`memory`] | an in-memory network, for tests |
//! | `request` | sends one request to a node |

pub(crate) mod budget;
mod listen;
pub mod memory;
pub(crate) mod net;
mod options;
mod plain;
pub(crate) mod request;
mod tcp;
#[cfg(feature = "tls")]
mod tls;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_core::{Member, NodeId};

pub use self::budget::{ConnectionBudget, Counted};
#[doc(hidden)]
pub use self::listen::{bind_addresses, bind_name, follow_name};
pub use self::net::counters::TransportCounters;
#[doc(hidden)]
pub use self::net::runs::Runs;
pub use self::net::socket::Streams;
pub use self::options::{BindError, TcpLimits, TcpOptions};
pub use self::plain::PortAccess;
pub use self::tcp::{TcpConnector, TcpTransport};
#[cfg(feature = "tokio")]
pub use self::tcp::{TokioConnector, TokioTransport};
#[cfg(feature = "tls")]
pub use self::tls::{Certificate, Tls, TlsError};
pub use crate::codec::packet::{Packet, SnapshotChunk, SnapshotResponse, SnapshotStatus};
use crate::codec::refusal::{BUSY, DENIED, NOT_IMPLEMENTED, NotSent, is_without_data};
use crate::error::Cause;
use crate::identity::GroupId;
use crate::quoted::escaped;
use crate::{Access, ClusterId, Identity, Principal, TlsStatus};

/// A node remembers at most this many results of [`Transport::take_foreign_peer`].
pub(crate) const FOREIGN_PEERS_MAX: usize = 64;

/// Carries packets between nodes, and passes client requests to a [`Service`]. The suite
/// `testing::transport` checks the rules in the documentation of this trait.
///
/// Packets may be lost, duplicated and reordered, but never changed: a damaged packet is not
/// delivered. A transport needs no connections, so datagrams or a message bus will do.
///
/// The node trusts everything that the transport delivers, so the transport must keep strangers out.
///
/// A node limits its unacknowledged data to what the link can deliver in about half an election timeout, but it
/// cannot split a command. On a slow link, a long command can therefore delay the heartbeats behind it. While
/// such a packet is arriving, the TCP transports deliver the sender's last heartbeat again, which prevents an
/// election. Your own transport can do the same.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Starts delivery: packets for this node go to `inbox`, client requests to `service`. The node
    /// calls this method once.
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>);

    /// Sets the peers and their addresses. The list may contain this node itself. A node calls this method
    /// before it sends its first packet.
    ///
    /// The transport dials a new address at once. If the address of a peer is empty, the transport
    /// keeps the last known address of that peer.
    ///
    /// The transport closes its connections to nodes that are not in the list. The only exception
    /// is a connection that this node has opened because the other node had dialled it and asked to
    /// be dialled back. Such a connection stays open, because a new member does not have the leader
    /// in its list at first, but must answer the leader.
    ///
    /// A transport that finds nodes by their id ignores the addresses. It can also reach nodes that
    /// are not in the list.
    ///
    /// An incarnation identifies one data directory of a node. If the list contains the incarnation
    /// of a peer, the transport excludes every process that has the same node id but another
    /// incarnation. It delivers no packets from such a process, sends it none, and closes its
    /// connections. So an old machine that returns cannot block the machine that has replaced it.
    /// If the list contains no incarnation for a peer, the transport accepts any incarnation. If
    /// several of them try to connect, each one must get a turn: a connected incarnation must not
    /// exclude the others forever.
    ///
    /// While a node knows no leader, it passes a list without incarnations, because its configuration might
    /// be outdated. With outdated incarnations, the transport could exclude the very process that would send
    /// the current configuration to the node.
    ///
    /// A transport that does not distinguish incarnations is allowed to deliver all packets.
    ///
    /// This method never waits, and returns quickly if the list is unchanged. So a loop can call it
    /// in each iteration.
    fn set_peers(&self, peers: &[Member]);

    /// Queues a packet and returns at once. A full queue drops the packet.
    fn send(&self, packet: Packet);

    /// Like [`Transport::send`], between hosts. The receiver calls [`Inbox::deliver_in_group`].
    #[doc(hidden)]
    fn send_in_group(&self, _group: GroupId, _packet: Packet) {}

    /// Returns the longest packet that the transport carries, in bytes of its binary form. `None`
    /// means no limit.
    ///
    /// A node refuses to start with options that need longer packets, since every attempt to send such a
    /// packet would fail.
    fn packet_bytes_max(&self) -> Option<usize> {
        None
    }

    /// Returns the address that a peer reported when it connected. If a node's log has no address for its
    /// leader, the node uses this address to ask for the leader's status.
    fn address_of(&self, _peer: NodeId) -> Option<String> {
        None
    }

    /// Returns a connector through which this node reaches the [`Service`] of the other nodes of its cluster.
    /// Only a node of [`crate::Raft::start`] needs this method, to [forward](crate::Forwarding) commands. A
    /// node of [`crate::ServeOptions`] uses [`TransportFactory::connector`] instead.
    ///
    /// The leader accepts a forwarded command only through [`Service::call_from_node`]. If the leader's
    /// transport uses [`Service::call`] instead, the leader logs a warning, and the command ends with
    /// [`NotLeader`](crate::ProposeError::NotLeader).
    fn connector(&self) -> Option<Arc<dyn Connector>> {
        None
    }

    /// Returns the cluster id and the node id of a foreign peer that the transport has refused since this
    /// method was last called. Such a peer belongs to another cluster, but was trying to reach a node with
    /// this node's id.
    ///
    /// This detects a node that has lost its disk, and has then founded a new cluster alone instead of
    /// rejoining its old one. A node that has founded its cluster alone and is dialled by a foreign peer was
    /// probably a member of that peer's cluster. The node is then not ready, and refuses all commands until the
    /// reported peers have joined its cluster, or until it is restarted. So report only a peer that is authorized
    /// as a node. If there are several, return one in each call.
    fn take_foreign_peer(&self) -> Option<(ClusterId, NodeId)> {
        None
    }

    /// Returns the value of [`crate::Metrics::transport`].
    fn connection_counters(&self) -> Option<TransportCounters> {
        None
    }

    /// Returns the value of [`crate::Status::tls`]. `None` means that the transport uses no TLS.
    fn tls_status(&self) -> Option<TlsStatus> {
        None
    }

    /// Stops delivery and closes all connections. Returns when all tasks of the transport have
    /// ended. The transport sends nothing afterwards. A second call does nothing.
    ///
    /// The transport should first refuse new calls, and give the open calls a moment to end. A moment is
    /// enough, because the service of a stopping node answers them at once. Without this wait, clients do not
    /// learn the outcome of their commands, even though the stop was planned.
    async fn shutdown(&self);
}

/// Creates the transport and the connectors of one node, for [`crate::ServeOptions::own_transport`].
#[async_trait]
pub trait TransportFactory: Send + Sync + 'static {
    /// Returns a new connector that this node uses to call the listed nodes. If `cluster` is given, the
    /// connector calls only nodes of that cluster. The connector's requests must arrive at
    /// [`Service::call_from_node`], or the node cannot forward commands.
    ///
    /// An automatic start needs [`Connector::identify`], and so does a node that joins without knowing the id
    /// of its cluster.
    fn connector(&self, cluster: Option<ClusterId>) -> Arc<dyn Connector>;

    /// Returns a transport for the node with this identity. From then on, [`Connector::identify`] returns
    /// this identity for the node's address. The transport must exchange packets only within the identity's
    /// cluster.
    ///
    /// An automatic start calls this method twice. In the first call, the identity has a placeholder as its
    /// cluster id. The node shuts the first transport down once it has found its cluster.
    ///
    /// # Errors
    /// The node cannot accept connections. It then does not start.
    async fn listen(&self, identity: Identity) -> Result<Arc<dyn Transport>, BindError>;
}

/// Receives the packets that a transport delivers.
///
/// The transport passes each packet to the node as soon as it arrives. So the packets of all peers
/// wait in one queue of the node, and one limit covers all of them.
pub trait Inbox: Send + Sync + 'static {
    /// Takes one packet for this node. Never blocks: drops the packet if the node cannot keep up.
    fn deliver(&self, packet: Packet);

    /// Like [`Inbox::deliver`], for one replica of a host.
    #[doc(hidden)]
    fn deliver_in_group(&self, _group: GroupId, _packet: Packet) {}

    /// Returns whether this inbox belongs to a host. Hosts and single nodes refuse each other.
    #[doc(hidden)]
    fn is_host(&self) -> bool {
        false
    }

    /// Reports that this peer has probably stopped, because a connection to or from it was closed.
    ///
    /// The call is optional, and only makes a failover faster. If the peer is the leader, the node seeks a new
    /// leader at once, and not only after an election timeout.
    ///
    /// **Never report a single lost packet**, a full queue or a call that has timed out. A follower stops
    /// protecting its leader after a report, so frequent reports replace healthy leaders.
    fn disconnected(&self, peer: NodeId);
}

/// Answers client requests. The transport does not interpret their bytes.
pub trait Service: Send + Sync + 'static {
    /// Takes one request of a client and returns at once. The service passes the answer to `reply`
    /// later, on any thread.
    fn call(&self, request: Bytes, reply: Reply);

    /// Like [`Service::call`], for a request from another node of the cluster. Such a request may also be a
    /// [forwarded](crate::Forwarding) command. The service believes whatever the sender says about the client
    /// behind such a command. So a sender could bypass the roles and [`crate::StateMachine::authorization`].
    ///
    /// Call this method only for a sender whose packets the transport would deliver too. On plain TCP
    /// that is every sender. A service that wraps another one must forward this method, or the node
    /// refuses forwarded commands.
    fn call_from_node(&self, request: Bytes, reply: Reply) {
        self.call(request, reply);
    }

    /// Takes one request of a client that the transport has authenticated. A service that wraps
    /// another one must forward this method. The default implementation does not know which role a
    /// request needs, so it serves only operators.
    ///
    /// # Errors
    /// The client is not allowed to send this request. The service has already ended the request, and returns
    /// the reason so that the transport can log it.
    fn call_as(&self, client: &Principal, request: Bytes, reply: Reply) -> Result<(), String> {
        client.require(Access::Operator).map(|()| self.call(request, reply))
    }

    /// Returns a short error answer that reports `problem`, for a request whose real answer is too long for the
    /// transport.
    ///
    /// A transport that limits the length of answers should send this short answer in place of an oversized
    /// one. If the transport sends no answer at all, the client repeats its request. A service that wraps
    /// another one must forward this method.
    fn instead_of_long_answer(&self, _problem: String) -> Option<Bytes> {
        None
    }

    /// If the node has no data yet, returns a text that says what the node is waiting for. The transport then
    /// accepts only connections that ask for the node's placeholder cluster id. It refuses all others, and
    /// gives this text as the reason.
    #[doc(hidden)]
    fn waits_for(&self) -> Option<String> {
        None
    }
}

/// The handle through which a service answers one request. If the handle is dropped unused, the client learns
/// that there is no answer.
pub struct Reply(Option<Box<dyn Recipient>>);

/// The destination of a [`Reply`], usually a client's connection.
pub(crate) trait Recipient: Send + 'static {
    fn send(self: Box<Self>, answer: Option<Bytes>);

    /// Whether the client has closed its connection, or has dropped this request.
    fn is_gone(&self) -> bool {
        false
    }

    /// Returns a number that only the requests of the same connection share, while any of them is unanswered.
    fn connection(&self) -> Option<usize> {
        None
    }

    /// On a host, each group may use only a share of a connection's in-flight requests. This method charges the
    /// request to the share of `group`. Returns `false` if that share is used up.
    #[cfg(feature = "hosts")]
    fn take_share(&mut self, _group: GroupId) -> bool {
        true
    }
}

impl<F: FnOnce(Option<Bytes>) + Send + 'static> Recipient for F {
    fn send(self: Box<Self>, answer: Option<Bytes>) {
        self(answer);
    }
}

impl Reply {
    /// Creates a reply that calls `send` once: with the answer, or with `None` if there is none.
    /// `send` must not block.
    pub fn new(send: impl FnOnce(Option<Bytes>) + Send + 'static) -> Reply {
        Reply::to(send)
    }

    pub(crate) fn to(recipient: impl Recipient) -> Reply {
        Reply(Some(Box::new(recipient)))
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.0.as_ref().is_none_or(|recipient| recipient.is_gone())
    }

    pub(crate) fn connection(&self) -> Option<usize> {
        self.0.as_ref()?.connection()
    }

    /// See [`Recipient::take_share`].
    #[cfg(feature = "hosts")]
    pub(crate) fn take_share(&mut self, group: GroupId) -> bool {
        self.0.as_mut().is_none_or(|recipient| recipient.take_share(group))
    }

    /// Moves the reply out, and leaves behind an empty one that sends nothing.
    pub(crate) fn take(&mut self) -> Reply {
        Reply(self.0.take())
    }

    /// Sends the answer to the client.
    pub fn send(mut self, answer: Bytes) {
        if let Some(recipient) = self.0.take() {
            recipient.send(Some(answer));
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(recipient) = self.0.take() {
            recipient.send(None);
        }
    }
}

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reply")
    }
}

/// Sends a client's requests to nodes.
#[async_trait]
pub trait Connector: Send + Sync + 'static {
    /// Sends one request to one node and waits for the answer, for at most `deadline`. Any number of calls
    /// may be in flight at once. Dropping the future discards the answer, but does not cancel the request.
    /// The node must get the request at most once. The connector must carry requests and answers of up to
    /// 1 MiB, and longer ones if the node's options allow longer commands.
    ///
    /// # Errors
    /// [`CallError::NotSent`] only if the request can never arrive. Once the node may have got the request, the
    /// error is [`CallError::MaybeSent`].
    ///
    /// Any failed call may last until its deadline, and end with `MaybeSent`. But a connector with connections
    /// should fail at once if the node does not run, drops its [`Reply`] or shuts down, so that the client can
    /// try another node sooner.
    async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError>;

    /// Returns the nodes that can be called, sorted.
    fn nodes(&self) -> Vec<NodeId>;

    /// Updates the addresses: the list replaces the previous call's list. The client asks a node for the
    /// current addresses of the members, and passes them here. [`Connector::nodes`] includes these nodes, and
    /// calls try these addresses first.
    ///
    /// The nodes given at creation stay as a fallback. If the list disagrees with the given addresses about
    /// every node that appears in both, the whole cluster has moved, or is a copy. The TCP connectors then
    /// try the given addresses first. Entries without a valid address are skipped. The default implementation
    /// does nothing, which suits connectors that find nodes by their id.
    #[doc(alias = "update_addresses")]
    fn learn(&self, _nodes: &[(NodeId, String)]) {}

    /// Returns whether the client should call [`Connector::learn`] even while all calls succeed. A
    /// connector that finds nodes by their id returns false, which saves the requests for the
    /// members' addresses.
    fn wants_to_learn(&self) -> bool {
        true
    }

    /// Pins the connector to the cluster of `node`: it then calls no nodes of other clusters.
    /// The connector must have called `node` before. `None` removes the restriction. A connector
    /// that was created with a cluster id always stays restricted to that cluster.
    ///
    /// A client that has no cluster id calls this method once, and never with `None`, because it never changes
    /// its cluster. The default implementation does nothing, which suits connectors that cannot reach several
    /// clusters.
    #[doc(alias = "pin_cluster")]
    fn stay_with(&self, _node: Option<NodeId>) {}

    /// Returns all known addresses, each with the node that is expected there. Before its first
    /// request, the client passes them to [`Connector::identify`], chooses a cluster from the
    /// answers, and calls [`Connector::stay_in`]. [`Connector::cluster_id`] must then return that cluster.
    ///
    /// If the list is empty, as by default, the client skips this step. Instead it calls
    /// [`Connector::stay_with`] for the first node that carries out a request. A connector that was created
    /// with a cluster id returns an empty list.
    fn addresses_to_compare(&self) -> Vec<(NodeId, String)> {
        Vec::new()
    }

    /// Returns the addresses that the connector was given without node ids ([`crate::ConnectOptions`]). The
    /// connector learns which node is at such an address through [`Connector::identify`].
    #[doc(hidden)]
    fn plain_addresses(&self) -> Vec<String> {
        Vec::new()
    }

    /// Pins the connector to this cluster: it then calls no nodes of other clusters. A
    /// connector that was created with a cluster id stays restricted to the cluster with that id. The default
    /// implementation does nothing.
    #[doc(alias = "pin_cluster")]
    fn stay_in(&self, _cluster: ClusterId) {}

    /// Returns the cluster to which the connector is currently restricted: the one given at creation, or the
    /// one passed to [`Connector::stay_in`]. The default implementation returns `None`.
    fn cluster_id(&self) -> Option<ClusterId> {
        None
    }

    /// If this connector has too many requests in flight to `node`, returns a future that completes when
    /// another request may be sent. The future yields `false` if the node seems to hang, or the connection has
    /// closed.
    #[doc(hidden)]
    fn await_room(&self, _node: NodeId) -> Option<futures::future::BoxFuture<'static, bool>> {
        None
    }

    /// Returns whether the host `node` has just answered that it has no replica of this connector's group.
    #[doc(hidden)]
    fn lacks_replica(&self, _node: NodeId) -> bool {
        false
    }

    /// If this connector belongs to a group, asks the host `node` for the group's backup label.
    #[doc(hidden)]
    async fn group_label(
        &self,
        _node: NodeId,
        _deadline: Duration,
    ) -> Result<Option<crate::identity::GroupLabel>, CallError> {
        Ok(None)
    }

    /// Asks the node at `address` for its identity. Waits for at most `deadline`. The
    /// node may belong to any cluster. Calls for one address may overlap, and may be dropped before they end.
    ///
    /// # Errors
    /// The node did not answer. The request has no effect. The default implementation always fails,
    /// since it dials no addresses.
    async fn identify(
        &self,
        address: &str,
        _deadline: Duration,
    ) -> Result<Identity, IdentifyError> {
        Err(IdentifyError { address: address.to_owned(), reason: NOT_IMPLEMENTED.to_owned() })
    }
}

/// The node at an address could not be identified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot identify the node at {address}: {}", escaped(reason))]
pub struct IdentifyError {
    /// The address that was dialled.
    pub address: String,
    /// Why there is no answer.
    pub reason: String,
}

impl IdentifyError {
    /// Returns why the node has not answered.
    #[must_use]
    pub fn cause(&self) -> Cause {
        self.kind().cause()
    }

    /// Returns whether `node` runs at the address, and has refused the connection because it has no data yet.
    #[must_use]
    pub fn is_from_empty(&self, node: NodeId) -> bool {
        is_without_data(node, &self.reason)
    }

    pub(crate) fn kind(&self) -> NotSent {
        NotSent::of(&self.reason)
    }

    /// Returns whether this is the error of the default [`Connector::identify`].
    pub(crate) fn is_not_implemented(&self) -> bool {
        self.kind() == NotSent::NotImplemented
    }
}

/// Why a call has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request was not sent. It has no effect, now or later.
    #[error(
        "{} {to}: {}",
        if self.cause() == Cause::TlsRefusal { "node" } else { "cannot reach node" },
        escaped(reason)
    )]
    NotSent {
        /// The node that was called.
        to: NodeId,
        /// Why the request was not sent.
        reason: String,
    },
    /// The request was sent, but no answer arrived. It may take effect, now or later.
    #[error("no answer from node {to}: {}", escaped(reason))]
    MaybeSent {
        /// The node that was called.
        to: NodeId,
        /// Why there is no answer.
        reason: String,
    },
}

impl CallError {
    /// Creates the error for a request that was not sent because `to` accepts no further connection. The client
    /// tries other nodes, and its error [is busy](crate::ClientError::is_busy).
    #[must_use]
    pub fn busy(to: NodeId, reason: &str) -> CallError {
        CallError::NotSent { to, reason: format!("{BUSY}{reason}") }
    }

    /// Creates the error for a request that was not sent because one side refuses the other's credentials. If most
    /// nodes do so for three seconds, the client gives up with a [refusal](crate::ClientError::is_tls_refusal).
    #[must_use]
    pub fn denied(to: NodeId, reason: &str) -> CallError {
        CallError::NotSent { to, reason: format!("{DENIED}{reason}") }
    }

    /// Returns why the call has no answer.
    #[must_use]
    pub fn cause(&self) -> Cause {
        match self {
            CallError::NotSent { reason, .. } => NotSent::of(reason).cause(),
            CallError::MaybeSent { .. } => Cause::Unreachable,
        }
    }
}
