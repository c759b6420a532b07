//! The parts that the TCP transports of std and tokio share: everything except their sockets.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use super::listen::is_public;
use super::options::{BindError, TcpOptions};
use super::{Inbox, Service};
use crate::Runtime;
use crate::transport::net::endpoint::{Delivery, Endpoint};
use crate::transport::net::pump::Setup;
use crate::transport::net::security::{Denial, MaybeTls};
use crate::transport::net::socket::{Listener, Network};

/// An endpoint and its listening socket.
pub(super) struct Shell<N: Network, L: Listener<Socket = N::Socket>> {
    pub(super) endpoint: Arc<Endpoint<N>>,
    listener: Mutex<Option<Arc<L>>>,
    pub(super) local_address: SocketAddr,
}

impl<N: Network, L: Listener<Socket = N::Socket>> Shell<N, L> {
    pub(super) fn new(
        options: TcpOptions,
        tls: MaybeTls,
        listener: L,
        network: N,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Shell<N, L>, BindError> {
        let bind_error = |source| BindError { address: options.listen.clone(), source };
        let local_address = listener.local_address().map_err(bind_error)?;
        let advertised = options.advertised(local_address).map_err(bind_error)?;
        let TcpOptions { identity, peers, limits, .. } = options;
        let setup = Setup::new(runtime, limits, tls);
        Ok(Shell {
            endpoint: Endpoint::new(identity, network, peers, advertised, setup),
            listener: Mutex::new(Some(Arc::new(listener))),
            local_address,
        })
    }

    pub(super) fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        let listener = self.listener.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(listener) = listener {
            self.warn_of_risks();
            self.endpoint.start(listener, Delivery { inbox, service });
        }
    }

    fn warn_of_risks(&self) {
        let (me, address) = (self.endpoint.identity.node, self.local_address);
        let Some(tls) = &self.endpoint.setup.tls else {
            if is_public(&address) {
                tracing::warn!(%me, %address, "this node has no TLS: any program that reaches it can read and change all data; see docs/tls.md");
            }
            return;
        };
        if tls.accepts_plain() {
            tracing::warn!(%me, %address, "this node also accepts connections without TLS, which have all rights");
        }
        if let Err(Denial { reason, .. }) = tls.assign(me, self.endpoint.own_address()) {
            tracing::error!(%me, "others will refuse this node until its certificate is replaced: {reason}");
        }
    }

    /// Lets the clients receive their pending answers, closes all connections, and waits for their tasks.
    pub(super) async fn shutdown(&self) {
        self.endpoint.leave();
        self.stop_listener();
        self.endpoint.clients_left().await;
        self.endpoint.stop();
        self.endpoint.ended().await;
    }

    /// Closes all connections and the listener, without waiting for their tasks.
    pub(super) fn stop(&self) {
        self.endpoint.stop();
        self.stop_listener();
    }

    fn stop_listener(&self) {
        let listener = self.listener.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(listener) = listener {
            listener.stop();
        }
    }
}

/// Implements [`crate::Transport`] for a type with a field `shell`.
macro_rules! transport_over_sockets {
    ($transport:ident) => {
        impl $transport {
            /// Returns the address on which the transport listens, with the actual port if port 0
            /// was requested.
            #[must_use]
            pub fn local_address(&self) -> std::net::SocketAddr {
                self.shell.local_address
            }

            /// Returns the counters of this transport.
            #[must_use]
            pub fn counters(&self) -> $crate::transport::TransportCounters {
                self.shell.endpoint.setup.counters.read()
            }
        }

        #[async_trait::async_trait]
        impl $crate::transport::Transport for $transport {
            fn start(
                &self,
                inbox: std::sync::Arc<dyn $crate::transport::Inbox>,
                service: std::sync::Arc<dyn $crate::transport::Service>,
            ) {
                self.shell.start(inbox, service);
            }

            fn set_peers(&self, peers: &[raft_core::Member]) {
                self.shell.endpoint.set_peers(peers);
            }

            fn send(&self, packet: $crate::transport::Packet) {
                self.shell.endpoint.send(packet);
            }

            fn packet_bytes_max(&self) -> Option<usize> {
                Some(self.shell.endpoint.setup.limits.frame_bytes_max)
            }

            fn address_of(&self, peer: raft_core::NodeId) -> Option<String> {
                self.shell.endpoint.address_of(peer)
            }

            fn connection_counters(&self) -> Option<$crate::transport::TransportCounters> {
                Some(self.counters())
            }

            fn tls_status(&self) -> Option<$crate::TlsStatus> {
                self.shell.endpoint.tls_status()
            }

            async fn shutdown(&self) {
                self.shell.shutdown().await;
            }
        }

        impl Drop for $transport {
            fn drop(&mut self) {
                self.shell.stop();
            }
        }

        impl std::fmt::Debug for $transport {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($transport))
                    .field("identity", &self.shell.endpoint.identity)
                    .field("local_address", &self.shell.local_address)
                    .finish_non_exhaustive()
            }
        }
    };
}

/// Implements [`crate::transport::Connector`] for a type with a field `caller`.
macro_rules! connector_over_sockets {
    ($connector:ident) => {
        impl $connector {
            /// Replaces the addresses given at creation. Learned addresses stay. If a client
            /// has selected a cluster, the selection is removed.
            pub fn set_nodes(&self, nodes: $crate::Cluster) {
                self.caller.set_nodes(nodes);
            }
        }

        #[async_trait::async_trait]
        impl $crate::transport::Connector for $connector {
            async fn call(
                &self,
                to: raft_core::NodeId,
                request: bytes::Bytes,
                deadline: std::time::Duration,
            ) -> Result<bytes::Bytes, $crate::transport::CallError> {
                self.caller.call(to, request, deadline).await
            }

            fn nodes(&self) -> Vec<raft_core::NodeId> {
                self.caller.nodes()
            }

            fn learn(&self, nodes: &[(raft_core::NodeId, String)]) {
                self.caller.learn(nodes);
            }

            fn stay_with(&self, node: Option<raft_core::NodeId>) {
                self.caller.stay_with(node);
            }

            fn addresses_to_compare(&self) -> Vec<(raft_core::NodeId, String)> {
                self.caller.addresses_to_compare()
            }

            fn stay_in(&self, cluster: $crate::ClusterId) {
                self.caller.stay_in(cluster);
            }

            fn cluster_id(&self) -> Option<$crate::ClusterId> {
                self.caller.cluster_id()
            }

            async fn identify(
                &self,
                address: &str,
                deadline: std::time::Duration,
            ) -> Result<$crate::Identity, $crate::transport::IdentifyError> {
                self.caller.identify(address, deadline).await
            }
        }

        impl Drop for $connector {
            fn drop(&mut self) {
                self.caller.stop();
            }
        }

        impl std::fmt::Debug for $connector {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($connector))
                    .field("nodes", &self.caller.nodes())
                    .finish_non_exhaustive()
            }
        }
    };
}

pub(super) use {connector_over_sockets, transport_over_sockets};
