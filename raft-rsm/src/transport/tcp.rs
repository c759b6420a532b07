//! TCP transport and connector over `std::net` and threads, for programs without an async runtime.

mod socket;

use std::sync::Arc;

use self::socket::{StdListener, StdNetwork};
#[cfg(feature = "tls")]
use super::Tls;
use super::listen;
use super::options::{BindError, TcpLimits, TcpOptions};
use super::shell::{Shell, connector_over_sockets, transport_over_sockets};
use crate::transport::net::caller::Caller;
use crate::transport::net::pump::Setup;
use crate::transport::net::security::MaybeTls;
use crate::{Cluster, ClusterId, Runtime};

/// A node's TCP transport. Peers and clients use the same port.
pub struct TcpTransport {
    shell: Shell<StdNetwork, StdListener>,
}

impl TcpTransport {
    /// Creates the transport and binds its port. It accepts and dials no connections before
    /// [`crate::Transport::start`].
    ///
    /// # Errors
    /// The listen address is invalid, or its port is in use.
    pub fn bind(
        options: TcpOptions,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Arc<TcpTransport>, BindError> {
        TcpTransport::create(options, None, runtime)
    }

    /// Does the same as [`TcpTransport::bind`], with mutual TLS. `None` means plain TCP.
    ///
    /// # Errors
    /// The listen address is invalid, or its port is in use.
    #[cfg(feature = "tls")]
    pub fn bind_with_tls(
        options: TcpOptions,
        tls: impl Into<Option<Tls>>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Arc<TcpTransport>, BindError> {
        TcpTransport::create(options, Tls::erased(tls), runtime)
    }

    pub(crate) fn create(
        mut options: TcpOptions,
        tls: MaybeTls,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Arc<TcpTransport>, BindError> {
        let listener = StdListener::new(listen::open(&mut options)?);
        let network = StdNetwork::new(Arc::clone(&runtime));
        Ok(Arc::new(TcpTransport { shell: Shell::new(options, tls, listener, network, runtime)? }))
    }
}

transport_over_sockets!(TcpTransport);

/// A client's TCP connector. It opens one connection to each node when a call needs it, and uses it
/// for any number of calls at once.
///
/// Any executor can poll its calls. Dropping the connector closes its connections.
pub struct TcpConnector {
    caller: Arc<Caller<StdNetwork>>,
}

impl TcpConnector {
    /// Creates a connector for the nodes at these addresses. With a cluster id, the connector calls
    /// no nodes of other clusters. Without a cluster id, it accepts nodes of any cluster at these
    /// addresses, until its [`Client`](crate::Client) has selected a cluster.
    #[must_use]
    pub fn new(
        nodes: Cluster,
        cluster: Option<ClusterId>,
        limits: TcpLimits,
        runtime: Arc<dyn Runtime>,
    ) -> Arc<TcpConnector> {
        TcpConnector::create(nodes, cluster, limits, None, runtime)
    }

    /// Does the same as [`TcpConnector::new`], with mutual TLS. `None` means plain TCP.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn with_tls(
        nodes: Cluster,
        cluster: Option<ClusterId>,
        limits: TcpLimits,
        tls: impl Into<Option<Tls>>,
        runtime: Arc<dyn Runtime>,
    ) -> Arc<TcpConnector> {
        TcpConnector::create(nodes, cluster, limits, Tls::erased(tls), runtime)
    }

    pub(crate) fn create(
        nodes: Cluster,
        cluster: Option<ClusterId>,
        limits: TcpLimits,
        tls: MaybeTls,
        runtime: Arc<dyn Runtime>,
    ) -> Arc<TcpConnector> {
        let network = StdNetwork::new(Arc::clone(&runtime));
        let setup = Setup::new(runtime, limits, tls);
        Arc::new(TcpConnector { caller: Caller::new(network, nodes, cluster, setup) })
    }
}

connector_over_sockets!(TcpConnector);
