//! Chooses where a transport or a connector gets its streams, and on which runtime their tasks run.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, Weak};

use super::{ByteStream, Listener, Streams, TcpPort, mio};
use crate::Runtime;
use crate::identity::{check_address, check_any_address};
#[cfg(feature = "tokio")]
use crate::runtime::TokioRuntime;
use crate::runtime::event_loop::EventLoop;
use crate::sync::lock;
use crate::transport::listen::bind_name;
use crate::transport::{PortAccess, TcpOptions};

/// The source of streams: TCP on the library's event loop, TCP on tokio, or the application. Clones share
/// their event loop.
#[derive(Clone)]
pub(crate) enum Network {
    Mio(Arc<LazyLoop>),
    #[cfg(feature = "tokio")]
    Tokio(Arc<TokioRuntime>),
    Streams(Streams, Arc<dyn Runtime>),
}

/// An event loop that is created at its first use. Its creation needs descriptors and can fail, but the
/// constructor of a connector cannot return an error. So the connector's first request creates the loop, and
/// returns the error if the creation fails.
pub(crate) struct LazyLoop {
    threads: Arc<dyn Runtime>,
    created: Mutex<Option<EventLoop>>,
}

/// A node's listener, with its addresses. The listener is either an open TCP port, or the queue of the
/// streams that the application passes to `Streams::accept`.
pub(crate) struct Port {
    pub(crate) listener: Box<dyn Listener>,
    /// The sockets of `listener`, if it is a TCP port.
    pub(crate) sockets: Weak<TcpPort>,
    /// The first address of the port. `None` if the application accepts the connections.
    pub(crate) local_address: Option<SocketAddr>,
    /// The address that the node reports to the peers that it dials.
    pub(crate) advertised: Option<String>,
}

impl LazyLoop {
    fn event_loop(&self) -> io::Result<EventLoop> {
        match &mut *lock(&self.created) {
            Some(created) => Ok(created.clone()),
            absent => Ok(absent.insert(EventLoop::new(Arc::clone(&self.threads))?).clone()),
        }
    }
}

impl Network {
    /// Returns a TCP network on a new event loop, which gets its threads by calling `spawn_blocking` on
    /// `threads`.
    pub(crate) fn on_threads(threads: Arc<dyn Runtime>) -> Network {
        Network::Mio(Arc::new(LazyLoop { threads, created: Mutex::default() }))
    }

    /// Returns a TCP network on an existing event loop.
    pub(crate) fn on_loop(event_loop: EventLoop) -> Network {
        let created = Mutex::new(Some(event_loop.clone()));
        Network::Mio(Arc::new(LazyLoop { threads: Arc::new(event_loop), created }))
    }

    /// Returns the runtime on which the tasks that use the streams must run.
    ///
    /// # Errors
    /// The process has too many open files for an event loop.
    pub(crate) fn runtime(&self) -> io::Result<Arc<dyn Runtime>> {
        Ok(match self {
            Network::Mio(lazy) => Arc::new(lazy.event_loop()?),
            #[cfg(feature = "tokio")]
            Network::Tokio(runtime) => Arc::clone(runtime) as _,
            Network::Streams(_, runtime) => Arc::clone(runtime),
        })
    }

    pub(crate) fn streams(&self) -> Option<&Streams> {
        if let Network::Streams(streams, _) = self { Some(streams) } else { None }
    }

    /// Returns whether this network can dial addresses of this form.
    pub(crate) fn understands(&self, address: &str) -> bool {
        let check = if self.streams().is_some() { check_any_address } else { check_address };
        check(address).is_ok()
    }

    pub(crate) fn listen(&self, options: &TcpOptions, access: PortAccess) -> io::Result<Port> {
        let Some(streams) = self.streams() else { return self.open_port(options, access) };
        Ok(Port {
            listener: streams.listen()?,
            sockets: Weak::new(),
            local_address: None,
            advertised: options.advertise.clone(),
        })
    }

    fn open_port(&self, options: &TcpOptions, access: PortAccess) -> io::Result<Port> {
        let (bound, name) =
            bind_name(&options.listen, options.identity.node, &options.peers, access)?;
        let first = bound.first().ok_or(io::ErrorKind::AddrNotAvailable)?.0;
        let advertise = options.advertise.clone().or(name);
        let advertised = TcpOptions { advertise, ..options.clone() }.advertised(first)?;
        let mut sockets = Vec::new();
        for (address, socket) in bound {
            sockets.push((address, self.accept_on(socket)?));
        }
        let port = TcpPort::new(sockets);
        let sockets = Arc::downgrade(&port);
        Ok(Port { listener: Box::new(port), sockets, local_address: Some(first), advertised })
    }

    pub(super) fn accept_on(&self, socket: TcpListener) -> io::Result<Box<dyn Listener>> {
        match self {
            Network::Mio(lazy) => mio::listen(lazy.event_loop()?, socket),
            #[cfg(feature = "tokio")]
            Network::Tokio(runtime) => super::tokio::listen(runtime, socket),
            Network::Streams(..) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Opens a stream to one IP address. The caller must apply a timeout.
    pub(crate) async fn connect(&self, address: SocketAddr) -> io::Result<Box<dyn ByteStream>> {
        match self {
            Network::Mio(lazy) => mio::connect(lazy.event_loop()?, address).await,
            #[cfg(feature = "tokio")]
            Network::Tokio(_) => super::tokio::connect(address).await,
            Network::Streams(streams, _) => streams.dial(&address.to_string()).await,
        }
    }
}
