//! The public transports and connectors over TCP.
//!
//! The types for threads and for tokio differ only in their runtime and their [`Network`], so one macro
//! defines both pairs. A transport forwards to an [`Endpoint`], a connector to a [`Caller`]. Within the
//! crate, `TcpTransport` and `TcpConnector` also run on any other [`Network`], such as the streams of an
//! application.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_core::{Member, NodeId};
use tracing::Span;

#[cfg(feature = "tls")]
use super::Tls;
use super::net::caller::Caller;
use super::net::context::Context;
use super::net::endpoint::{Delivery, Endpoint};
use super::net::security::Protection;
use super::net::socket::Network;
use super::{
    BindError, CallError, Connector, IdentifyError, Inbox, Packet, Service, TcpLimits, TcpOptions,
    Transport, TransportCounters,
};
use crate::identity::{GroupId, node_span};
use crate::{Addresses, Cluster, ClusterId, Identity, Runtime, TlsStatus};

macro_rules! transport_and_connector {
    ($transport:ident, $connector:ident, $runtime:ty, $network:path, $sockets:literal) => {
        #[doc = concat!("A node's TCP transport ", $sockets)]
        /// Peers and clients use the same port.
        pub struct $transport(Arc<Endpoint>, Arc<$connector>);

        impl $transport {
            /// Creates the transport and binds its port. It accepts and dials no connections before
            /// [`Transport::start`]. It has no TLS, so it serves only its
            /// [own user](super::PortAccess::OwnUser).
            ///
            /// # Errors
            /// The listen address is invalid or no loopback address, or the port is in use.
            pub fn bind(
                options: TcpOptions,
                runtime: Arc<$runtime>,
            ) -> Result<Arc<Self>, BindError> {
                Self::create(
                    $network(Arc::clone(&runtime)),
                    options,
                    Protection::default(),
                    runtime,
                )
            }

            /// Does the same as [`Self::bind`] on any address. Every program that reaches the port can read and
            /// change all data.
            ///
            /// # Errors
            /// The listen address is invalid, or the port is in use.
            pub fn bind_insecure(
                options: TcpOptions,
                runtime: Arc<$runtime>,
            ) -> Result<Arc<Self>, BindError> {
                Self::create($network(Arc::clone(&runtime)), options, Protection::INSECURE, runtime)
            }

            /// Does the same as [`Self::bind`], with mutual TLS and on any address. `None` means [`Self::bind`].
            ///
            /// # Errors
            /// The listen address is invalid, or the port is in use.
            #[cfg(feature = "tls")]
            pub fn bind_with_tls(
                options: TcpOptions,
                tls: impl Into<Option<Tls>>,
                runtime: Arc<$runtime>,
            ) -> Result<Arc<Self>, BindError> {
                let protection = Protection { tls: Tls::erased(tls), is_insecure: false };
                Self::create($network(Arc::clone(&runtime)), options, protection, runtime)
            }

            pub(crate) fn create(
                network: Network,
                options: TcpOptions,
                protection: Protection,
                runtime: Arc<dyn Runtime>,
            ) -> Result<Arc<Self>, BindError> {
                let connector = $connector::create(
                    network.clone(),
                    options.peers.clone(),
                    Some(options.identity.cluster),
                    options.limits.clone(),
                    protection.clone(),
                    Arc::clone(&runtime),
                );
                let span = node_span(options.identity.node);
                let limits = options.limits.clone();
                let context = Context::new(network, runtime, limits, protection, span);
                Ok(Arc::new(Self(Endpoint::bind(options, context)?, connector)))
            }

            /// Returns the address on which the transport listens, with the actual port if port 0
            /// was requested. If a host name has several addresses, this is the first.
            #[must_use]
            pub fn local_address(&self) -> SocketAddr {
                // Only a transport on `Streams` has no address, and users cannot get hold of such a transport.
                self.0.local_address.unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into())
            }

            /// Returns the counters of this transport.
            #[must_use]
            pub fn counters(&self) -> TransportCounters {
                self.0.context.counters.read()
            }
        }

        #[async_trait]
        impl Transport for $transport {
            fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
                self.0.start(Delivery { inbox, service });
            }

            fn set_peers(&self, peers: &[Member]) {
                self.0.set_peers(peers);
            }

            fn send(&self, packet: Packet) {
                self.0.send(None, packet);
            }

            fn send_in_group(&self, group: GroupId, packet: Packet) {
                self.0.send(Some(group), packet);
            }

            fn packet_bytes_max(&self) -> Option<usize> {
                Some(self.0.context.limits.frame_bytes_max)
            }

            fn address_of(&self, peer: NodeId) -> Option<String> {
                self.0.reported_address(peer)
            }

            fn connector(&self) -> Option<Arc<dyn Connector>> {
                Some(Arc::clone(&self.1) as _)
            }

            fn connection_counters(&self) -> Option<TransportCounters> {
                Some(self.counters())
            }

            fn take_foreign_peer(&self) -> Option<(ClusterId, NodeId)> {
                crate::sync::lock(&self.0.foreign_peers).pop_first()
            }

            fn tls_status(&self) -> Option<TlsStatus> {
                self.0.tls_status()
            }

            async fn shutdown(&self) {
                self.1.0.stop();
                self.0.shutdown().await;
            }
        }

        impl Drop for $transport {
            fn drop(&mut self) {
                self.0.stop();
            }
        }

        impl fmt::Debug for $transport {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($transport))
                    .field("identity", &self.0.identity)
                    .field("local_address", &self.0.local_address)
                    .finish_non_exhaustive()
            }
        }

        #[doc = concat!("A client's TCP connector ", $sockets)]
        /// It opens one connection to each node when a call needs it, and uses that connection for any number
        /// of calls at once.
        ///
        /// Any executor can poll its calls. Dropping the connector closes its connections.
        pub struct $connector(Arc<Caller>);

        impl $connector {
            /// Creates a connector for the nodes at these addresses. With a cluster id, the connector calls
            /// no nodes of other clusters. Without a cluster id, it accepts nodes of any cluster at these
            /// addresses, until its [`Client`](crate::Client) has selected a cluster. The connector has no TLS, so
            /// it dials only loopback addresses.
            #[must_use]
            pub fn new(
                nodes: Cluster,
                cluster: Option<ClusterId>,
                limits: TcpLimits,
                runtime: Arc<$runtime>,
            ) -> Arc<Self> {
                let network = $network(Arc::clone(&runtime));
                Self::create(network, nodes, cluster, limits, Protection::default(), runtime)
            }

            /// Does the same as [`Self::new`], but sends plain text to any address.
            #[must_use]
            pub fn insecure(
                nodes: Cluster,
                cluster: Option<ClusterId>,
                limits: TcpLimits,
                runtime: Arc<$runtime>,
            ) -> Arc<Self> {
                let network = $network(Arc::clone(&runtime));
                Self::create(network, nodes, cluster, limits, Protection::INSECURE, runtime)
            }

            /// Does the same as [`Self::new`], with mutual TLS and for any address. `None` means [`Self::new`].
            #[cfg(feature = "tls")]
            #[must_use]
            pub fn with_tls(
                nodes: Cluster,
                cluster: Option<ClusterId>,
                limits: TcpLimits,
                tls: impl Into<Option<Tls>>,
                runtime: Arc<$runtime>,
            ) -> Arc<Self> {
                let network = $network(Arc::clone(&runtime));
                let protection = Protection { tls: Tls::erased(tls), is_insecure: false };
                Self::create(network, nodes, cluster, limits, protection, runtime)
            }

            pub(crate) fn create(
                network: Network,
                nodes: impl Into<Addresses>,
                cluster: Option<ClusterId>,
                limits: TcpLimits,
                protection: Protection,
                runtime: Arc<dyn Runtime>,
            ) -> Arc<Self> {
                let context = Context::new(network, runtime, limits, protection, Span::none());
                Arc::new(Self(Caller::new(nodes.into(), cluster, context)))
            }

            /// Replaces the addresses given at creation. Learned addresses stay, and so does the
            /// cluster that a client has chosen.
            pub fn set_nodes(&self, nodes: Cluster) {
                self.0.set_nodes(nodes);
            }
        }

        #[async_trait]
        impl Connector for $connector {
            async fn call(
                &self,
                to: NodeId,
                request: Bytes,
                deadline: Duration,
            ) -> Result<Bytes, CallError> {
                self.0.call(to, request, deadline).await
            }

            fn nodes(&self) -> Vec<NodeId> {
                self.0.nodes()
            }

            fn learn(&self, nodes: &[(NodeId, String)]) {
                self.0.learn(nodes);
            }

            fn stay_with(&self, node: Option<NodeId>) {
                self.0.restrict_to(node.and_then(|node| self.0.cluster_of(node)));
            }

            fn addresses_to_compare(&self) -> Vec<(NodeId, String)> {
                self.0.addresses_to_compare()
            }

            fn await_room(
                &self,
                node: NodeId,
            ) -> Option<futures::future::BoxFuture<'static, bool>> {
                self.0.await_room(node)
            }

            fn plain_addresses(&self) -> Vec<String> {
                self.0.plain_addresses()
            }

            fn stay_in(&self, cluster: ClusterId) {
                self.0.restrict_to(Some(cluster));
            }

            fn cluster_id(&self) -> Option<ClusterId> {
                self.0.cluster_id()
            }

            async fn identify(
                &self,
                address: &str,
                deadline: Duration,
            ) -> Result<Identity, IdentifyError> {
                let identity = self.0.identify(address, deadline).await;
                identity.map_err(|reason| IdentifyError { address: address.to_owned(), reason })
            }
        }

        impl Drop for $connector {
            fn drop(&mut self) {
                self.0.stop();
            }
        }

        impl fmt::Debug for $connector {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($connector))
                    .field("nodes", &self.nodes())
                    .finish_non_exhaustive()
            }
        }
    };
}

transport_and_connector!(
    TcpTransport,
    TcpConnector,
    dyn Runtime,
    Network::on_threads,
    "on a thread of its own, for programs without an async runtime."
);

#[cfg(feature = "tokio")]
transport_and_connector!(
    TokioTransport,
    TokioConnector,
    crate::runtime::TokioRuntime,
    Network::Tokio,
    "on tokio."
);
