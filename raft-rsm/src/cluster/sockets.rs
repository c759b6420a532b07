//! Opens the port and the connections of a node, on threads or on tokio.

use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use raft_core::NodeId;

#[cfg(feature = "tokio")]
use crate::runtime::TokioRuntime;
use crate::runtime::{ThreadRuntime, blocking};
use crate::transport::net::security::MaybeTls;
use crate::transport::net::socket::NodeNetwork;
use crate::transport::{BindError, Connector, TcpConnector, TcpLimits, TcpOptions, TcpTransport};
#[cfg(feature = "tokio")]
use crate::transport::{TokioConnector, TokioTransport};
use crate::{Cluster, ClusterId, Identity, Ports, Runtime, Transport};

/// How long a starting node waits for the process of its previous run to release the directory or
/// the port. The kernel needs some milliseconds to end a killed process, and longer if the process
/// has much memory.
const RELEASED_WITHIN: Duration = Duration::from_secs(1);

/// The pause before a node looks up its own name again.
const LOOK_UP_AGAIN: Duration = Duration::from_millis(500);

/// The settings of a node's port and connections.
#[derive(Clone)]
pub(crate) struct Sockets {
    pub(crate) cluster: Cluster,
    /// `None` if the node is not listed, and has no other address either.
    pub(crate) listen: Option<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) limits: TcpLimits,
    pub(crate) runtime: RuntimeKind,
    /// The network of all transports, after [`Sockets::share_thread`]. Otherwise each has its own.
    pub(crate) network: Option<NodeNetwork>,
    pub(crate) tls: MaybeTls,
}

/// The runtime of a replica. It determines the kind of sockets.
#[derive(Clone)]
pub(crate) enum RuntimeKind {
    Std(Arc<dyn Runtime>),
    #[cfg(feature = "tokio")]
    Tokio(Arc<TokioRuntime>),
}

impl Sockets {
    pub(crate) fn new(cluster: &Cluster, id: NodeId) -> Sockets {
        Sockets {
            cluster: cluster.clone(),
            listen: cluster.address(id).map(str::to_owned),
            advertise: None,
            limits: TcpLimits::default(),
            runtime: RuntimeKind::Std(Arc::new(ThreadRuntime::new())),
            network: None,
            tls: None,
        }
    }

    pub(crate) fn runtime(&self) -> Arc<dyn Runtime> {
        match &self.runtime {
            RuntimeKind::Std(runtime) => Arc::clone(runtime),
            #[cfg(feature = "tokio")]
            RuntimeKind::Tokio(runtime) => Arc::clone(runtime) as _,
        }
    }

    /// Replaces the runtime by one whose tasks share the thread of the sockets, if the system allows it.
    pub(crate) fn share_thread(&mut self) -> Result<(), BindError> {
        let failed = |source| BindError { address: self.listen_address(), source };
        let network = NodeNetwork::new(self.runtime()).map_err(failed)?;
        (self.runtime, self.network) = (RuntimeKind::Std(network.runtime()), Some(network));
        Ok(())
    }

    /// See `EventLoop::expect_long_rounds`.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    pub(crate) fn expect_long_rounds(&self) {
        self.network.iter().for_each(|network| network.0.expect_long_rounds());
    }

    fn listen_address(&self) -> String {
        self.listen.clone().unwrap_or_default()
    }

    /// Returns the address at which other nodes reach the node `id`, according to its settings.
    pub(crate) fn own_address(&self, id: NodeId) -> Option<String> {
        let is_wildcard =
            |text: &str| text.parse().is_ok_and(|at: SocketAddr| at.ip().is_unspecified());
        let listen = self.listen.as_deref().filter(|listen| !is_wildcard(listen));
        self.advertise.as_deref().or(listen).or(self.cluster.address(id)).map(str::to_owned)
    }

    pub(crate) fn check_port(&self) -> Result<(), BindError> {
        let address = self.listen_address();
        TcpListener::bind(&address).map(drop).map_err(|source| BindError { address, source })
    }

    /// Waits until the name in the listen address belongs to this machine. An orchestrator may
    /// publish the name only after it has started the process.
    pub(crate) async fn wait_for_own_name(&self, waits_for: &(dyn Fn(String) + Sync)) {
        let (address, runtime) = (self.listen_address(), self.runtime());
        if address.parse::<SocketAddr>().is_ok() || crate::check_address(&address).is_err() {
            return;
        }
        loop {
            let name = address.clone();
            let check = move || {
                let any_port = |found: SocketAddr| SocketAddr::new(found.ip(), 0);
                TcpListener::bind(&*name.to_socket_addrs()?.map(any_port).collect::<Vec<_>>())
            };
            let Ok(Err(error)) = blocking(&*runtime, "look up", check).await else { return };
            waits_for(format!("its own name: {address} does not lead to this machine ({error})"));
            runtime.sleep(LOOK_UP_AGAIN).await;
        }
    }

    /// Opens the port. Returns the transport, and the address on which it listens.
    pub(crate) async fn bind(
        &self,
        identity: Identity,
    ) -> Result<(Arc<dyn Transport>, SocketAddr), BindError> {
        let is_in_use = |error: &BindError| error.source.kind() == io::ErrorKind::AddrInUse;
        retry_while_held(&*self.runtime(), is_in_use, || async { self.bind_once(identity) }).await
    }

    fn bind_once(&self, identity: Identity) -> Result<(Arc<dyn Transport>, SocketAddr), BindError> {
        let Sockets { cluster: peers, advertise, limits, runtime, network, tls, .. } = self.clone();
        let options =
            TcpOptions { identity, listen: self.listen_address(), advertise, peers, limits };
        match runtime {
            RuntimeKind::Std(runtime) => {
                let transport = match network {
                    Some(network) => TcpTransport::create_on(network, options, tls, runtime)?,
                    None => TcpTransport::create(options, tls, runtime)?,
                };
                let address = transport.local_address();
                Ok((transport, address))
            }
            #[cfg(feature = "tokio")]
            RuntimeKind::Tokio(runtime) => {
                let transport = TokioTransport::create(options, tls, runtime)?;
                let address = transport.local_address();
                Ok((transport, address))
            }
        }
    }
}

#[async_trait]
impl Ports for Sockets {
    fn connector(&self, id: Option<ClusterId>) -> Arc<dyn Connector> {
        let Sockets { cluster, limits, runtime, tls, .. } = self.clone();
        match runtime {
            RuntimeKind::Std(runtime) => TcpConnector::create(cluster, id, limits, tls, runtime),
            #[cfg(feature = "tokio")]
            RuntimeKind::Tokio(runtime) => {
                TokioConnector::create(cluster, id, limits, tls, runtime)
            }
        }
    }

    async fn listen(&self, identity: Identity) -> Result<Arc<dyn Transport>, BindError> {
        self.bind(identity).await.map(|(transport, _)| transport)
    }
}

/// Repeats `attempt` for a short time, as long as it fails because another process holds a resource.
pub(crate) async fn retry_while_held<T, E, F: Future<Output = Result<T, E>>>(
    runtime: &dyn Runtime,
    is_held: impl Fn(&E) -> bool,
    attempt: impl Fn() -> F,
) -> Result<T, E> {
    let ends_at = runtime.now().saturating_add(RELEASED_WITHIN);
    loop {
        match attempt().await {
            Err(error) if is_held(&error) && runtime.now() < ends_at => {}
            result => return result,
        }
        runtime.sleep(RELEASED_WITHIN / 40).await;
    }
}
