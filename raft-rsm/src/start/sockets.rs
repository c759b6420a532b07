//! Sets up the connections of a node or a host: over its own TCP port, over the application's streams, or over
//! a user-defined transport.
//!
//! Nodes and hosts both start through [`Sockets::prepare`], so they have the same checks.

use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use raft_core::NodeId;

use crate::identity::check_any_address;
#[cfg(feature = "tokio")]
use crate::runtime::TokioRuntime;
use crate::runtime::event_loop::EventLoop;
use crate::runtime::{ThreadRuntime, blocking};
use crate::transport::budget::{OPEN_FILES_MIN, open_files_max};
use crate::transport::net::security::Protection;
use crate::transport::net::socket::Network;
use crate::transport::{
    BindError, Connector, Streams, TcpConnector, TcpLimits, TcpOptions, TcpTransport,
    TransportFactory, bind_name,
};
use crate::{Cluster, ClusterId, Identity, Quoted, Runtime, ServeError, Transport, check_address};

/// How long a starting node waits for its previous process to release the directory or the port. The kernel
/// needs a few milliseconds to clean up a killed process, and longer if the process used a lot of memory.
const RELEASED_WITHIN: Duration = Duration::from_secs(1);

/// The pause between attempts to resolve the node's own host name.
const LOOK_UP_AGAIN: Duration = Duration::from_millis(500);

/// The settings of a node's connections.
#[derive(Clone)]
pub(crate) struct Sockets {
    id: NodeId,
    pub(crate) cluster: Cluster,
    /// `None` means the node's address in `cluster`.
    pub(crate) listen: Option<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) limits: TcpLimits,
    /// `None` selects the default: an event loop on the library's own threads.
    pub(crate) runtime: Option<RuntimeKind>,
    /// The runtime that starts the threads of that event loop. `None` selects plain threads.
    pub(crate) loop_threads: Option<Arc<dyn Runtime>>,
    pub(crate) protection: Protection,
    pub(crate) streams: Option<Streams>,
    pub(crate) own_transport: Option<Arc<dyn TransportFactory>>,
}

/// A runtime that the user has chosen. It determines the kind of TCP sockets.
#[derive(Clone)]
pub(crate) enum RuntimeKind {
    Std(Arc<dyn Runtime>),
    #[cfg(feature = "tokio")]
    Tokio(Arc<TokioRuntime>),
}

/// Checked settings, with the runtime and the network on which the node runs.
#[derive(Clone)]
pub(crate) struct Prepared {
    pub(crate) sockets: Sockets,
    pub(crate) runtime: Arc<dyn Runtime>,
    /// The same object as `runtime` if that is the default event loop, and otherwise `None`.
    #[cfg_attr(not(feature = "hosts"), expect(dead_code, reason = "only a host reads it"))]
    pub(crate) event_loop: Option<EventLoop>,
    network: Network,
}

impl RuntimeKind {
    /// Returns the runtime, and a new network on it.
    pub(crate) fn with_network(self, streams: Option<Streams>) -> (Arc<dyn Runtime>, Network) {
        let (runtime, tcp): (Arc<dyn Runtime>, _) = match self {
            RuntimeKind::Std(runtime) => (Arc::clone(&runtime), Network::on_threads(runtime)),
            #[cfg(feature = "tokio")]
            RuntimeKind::Tokio(runtime) => (Arc::clone(&runtime) as _, Network::Tokio(runtime)),
        };
        let network = streams.map_or(tcp, |it| Network::Streams(it, Arc::clone(&runtime)));
        (runtime, network)
    }
}

impl Sockets {
    pub(crate) fn new(cluster: &Cluster, id: NodeId) -> Sockets {
        Sockets {
            id,
            cluster: cluster.clone(),
            listen: None,
            advertise: None,
            limits: TcpLimits::default(),
            runtime: None,
            loop_threads: None,
            protection: Protection::default(),
            streams: None,
            own_transport: None,
        }
    }

    /// Raises the connection timeouts that would be too short for this election timeout.
    pub(crate) fn fit_to(&mut self, election_timeout: Duration) {
        let limits = &mut self.limits;
        limits.place_held = limits.place_held.max(election_timeout);
        // Opening a connection takes one round trip. The election timeout should be about ten round trips, so
        // a fifth of it leaves time for two round trips.
        limits.connect_timeout = limits.connect_timeout.max(election_timeout / 5);
    }

    /// Checks the settings, and creates the runtime if the user has chosen none.
    pub(crate) fn prepare(self) -> Result<Prepared, ServeError> {
        self.refuse_unsupported()?;
        if self.listen_address().is_none() && (self.has_port() || self.advertise.is_none()) {
            return Err(ServeError::NotAMember { id: self.id, cluster: self.cluster });
        }
        if let limit @ ..OPEN_FILES_MIN = open_files_max() {
            return Err(ServeError::OpenFiles { limit, needed: OPEN_FILES_MIN });
        }
        // Opening the port checks this too, but only after the start has read or created the data.
        if let Some(Ok(address)) = self.listen_address().filter(|_| self.has_port()).map(str::parse)
        {
            let access = self.protection.access();
            access.check_listen(address).map_err(|source| self.cannot_listen(source))?;
        }
        if let Some(tls) = &self.protection.tls
            && self.cluster.addresses().any(|(id, _)| id != self.id)
        {
            tls.check_for_peers().map_err(|problem| ServeError::Certificate { problem })?;
        }
        if let Some(kind) = self.runtime.clone() {
            let (runtime, network) = kind.with_network(self.streams.clone());
            return Ok(Prepared { sockets: self, runtime, event_loop: None, network });
        }
        let threads = self.loop_threads.clone().unwrap_or_else(|| Arc::new(ThreadRuntime::new()));
        let event_loop = EventLoop::new(threads).map_err(|source| self.cannot_listen(source))?;
        let runtime: Arc<dyn Runtime> = Arc::new(event_loop.clone());
        let network = match self.streams.clone() {
            Some(streams) => Network::Streams(streams, Arc::clone(&runtime)),
            None => Network::on_loop(event_loop.clone()),
        };
        Ok(Prepared { sockets: self, runtime, event_loop: Some(event_loop), network })
    }

    fn refuse_unsupported(&self) -> Result<(), ServeError> {
        let refuse = |feature, problem: &str| {
            Err(ServeError::Unsupported { feature, problem: problem.to_owned() })
        };
        if self.own_transport.is_some() && self.streams.is_some() {
            return refuse(
                "streams",
                "your own transport carries all connections; choose one of both",
            );
        }
        if self.own_transport.is_some() && self.protection.tls.is_some() {
            let problem =
                "the library cannot encrypt your own transport; encrypt it there, or use streams";
            return refuse("tls", problem);
        }
        if !self.has_port() && self.listen.is_some() {
            let problem = "your application accepts the connections, so the library opens no port; \
                           use `advertise` for the address of a node that is not listed";
            return refuse("listen", problem);
        }
        for (id, address) in self.cluster.addresses().filter(|_| self.has_port()) {
            let no_url = if address.contains('/') { Err("it is a URL or a path") } else { Ok(()) };
            if let Err(problem) = no_url.and_then(|()| check_address(address)) {
                let address = Quoted(address);
                let problem = format!(
                    "node {id} is at {address}, but {problem}; list it as HOST:PORT, or use streams"
                );
                return refuse("TCP", &problem);
            }
        }
        if let Some(address) = self.advertise.as_deref().filter(|_| !self.has_port())
            && let Err(problem) = check_any_address(address)
        {
            return refuse("advertise", &format!("{}: {problem}", Quoted(address)));
        }
        if let Some(tls) = self.protection.tls.as_ref().filter(|_| self.streams.is_some()) {
            let listed = self.cluster.addresses().map(|(_, address)| address);
            let mut addresses = listed.chain(self.advertise.as_deref());
            if let Err(denial) = addresses.try_for_each(|address| tls.check_address(address)) {
                return refuse("tls", &format!("{}; use HOST:PORT or a URL", denial.reason));
            }
        }
        Ok(())
    }

    /// Returns whether the library opens a TCP port.
    fn has_port(&self) -> bool {
        self.streams.is_none() && self.own_transport.is_none()
    }

    fn listen_address(&self) -> Option<&str> {
        self.listen.as_deref().or(self.cluster.address(self.id))
    }

    fn cannot_listen(&self, source: io::Error) -> BindError {
        BindError { address: self.listen_address().unwrap_or_default().to_owned(), source }
    }

    /// Returns the address at which other nodes reach this node, according to its settings.
    pub(crate) fn own_address(&self) -> Option<String> {
        let is_wildcard =
            |text: &str| text.parse().is_ok_and(|at: SocketAddr| at.ip().is_unspecified());
        let listen = self.listen.as_deref().filter(|listen| !is_wildcard(listen));
        self.advertise.as_deref().or(listen).or(self.cluster.address(self.id)).map(str::to_owned)
    }
}

impl Prepared {
    /// Returns the address of the TCP port, if the library opens one.
    fn port(&self) -> Option<&str> {
        self.sockets.listen_address().filter(|_| self.sockets.has_port())
    }

    pub(crate) async fn check_port(&self) -> Result<(), BindError> {
        let Some(address) = self.port() else { return Ok(()) };
        let Sockets { id, cluster, protection, .. } = &self.sockets;
        let check = || async {
            let bound = bind_name(address, *id, cluster, protection.access());
            bound.map(drop).map_err(|source| self.sockets.cannot_listen(source))
        };
        retry_while_held(&*self.runtime, is_in_use, check).await
    }

    /// Waits until the host name in the listen address resolves to this computer. An orchestrator may publish
    /// the DNS record only after it has started the process.
    pub(crate) async fn wait_for_own_name(&self, waits_for: &(dyn Fn(String) + Sync)) {
        let Some(address) = self.port() else { return };
        if address.parse::<SocketAddr>().is_ok() || check_address(address).is_err() {
            return;
        }
        loop {
            let name = address.to_owned();
            let check = move || {
                let any_port = |found: SocketAddr| SocketAddr::new(found.ip(), 0);
                TcpListener::bind(&*name.to_socket_addrs()?.map(any_port).collect::<Vec<_>>())
            };
            let Ok(Err(error)) = blocking(&*self.runtime, "look up", check).await else { return };
            waits_for(format!("its own name: {address} does not lead to this machine ({error})"));
            self.runtime.sleep(LOOK_UP_AGAIN).await;
        }
    }

    /// Returns the transport, and the address of its TCP port if the library has opened one.
    pub(crate) async fn bind(
        &self,
        identity: Identity,
    ) -> Result<(Arc<dyn Transport>, Option<SocketAddr>), BindError> {
        retry_while_held(&*self.runtime, is_in_use, || self.bind_once(identity)).await
    }

    async fn bind_once(
        &self,
        identity: Identity,
    ) -> Result<(Arc<dyn Transport>, Option<SocketAddr>), BindError> {
        let sockets = &self.sockets;
        if let Some(factory) = &sockets.own_transport {
            return Ok((factory.listen(identity).await?, None));
        }
        let advertise = match sockets.has_port() {
            true => sockets.advertise.clone(),
            false => sockets.own_address(),
        };
        let options = TcpOptions {
            identity,
            listen: sockets
                .listen_address()
                .or(advertise.as_deref())
                .unwrap_or_default()
                .to_owned(),
            advertise,
            peers: sockets.cluster.clone(),
            limits: sockets.limits.clone(),
        };
        let runtime = Arc::clone(&self.runtime);
        let transport = TcpTransport::create(
            self.network.clone(),
            options,
            sockets.protection.clone(),
            runtime,
        )?;
        let address = sockets.has_port().then(|| transport.local_address());
        Ok((transport, address))
    }
}

#[async_trait]
impl TransportFactory for Prepared {
    fn connector(&self, id: Option<ClusterId>) -> Arc<dyn Connector> {
        let Prepared { sockets, runtime, network, .. } = self.clone();
        let Sockets { cluster, limits, protection, own_transport, .. } = sockets;
        match own_transport {
            Some(factory) => factory.connector(id),
            None => TcpConnector::create(network, cluster, id, limits, protection, runtime),
        }
    }

    async fn listen(&self, identity: Identity) -> Result<Arc<dyn Transport>, BindError> {
        self.bind(identity).await.map(|(transport, _)| transport)
    }
}

fn is_in_use(error: &BindError) -> bool {
    error.source.kind() == io::ErrorKind::AddrInUse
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

#[test]
fn connections_may_take_two_round_trips_of_slow_network() {
    let mut sockets = Sockets::new(&"1=h:1".parse().unwrap(), NodeId(1));
    sockets.fit_to(raft_core::Options::new(NodeId(1)).election_timeout);
    assert_eq!(sockets.limits, TcpLimits::default());
    let round_trip = Duration::from_millis(1200);
    sockets.fit_to(10 * round_trip);
    assert_eq!(sockets.limits.connect_timeout, 2 * round_trip);
}
