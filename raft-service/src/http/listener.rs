//! The listening socket of the server. If the server's host name resolves to a new address, the server
//! binds that address instead, as the node does for its Raft port.

use std::future::pending;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::time::Duration;
use std::{fmt, io};

use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::time::sleep;

const LOOK_UP_AGAIN: Duration = Duration::from_secs(5);

/// A future that completes with a new socket when the host name has resolved to another address.
/// `AssertUnwindSafe` keeps the server `UnwindSafe`.
type Moved = AssertUnwindSafe<Pin<Box<dyn Future<Output = TcpListener> + Send + Sync>>>;

pub(super) struct Listener {
    pub(super) socket: TcpListener,
    /// The configured listen address, `HOST:PORT`, before name resolution.
    name: String,
    moved: Moved,
}

impl Listener {
    pub(super) fn new(socket: TcpListener, name: String) -> Listener {
        // Set `TCP_USER_TIMEOUT`, so that the kernel closes a connection whose client no longer
        // acknowledges data. A time limit on writes would not notice such a client for a long time, because
        // the small writes of an event stream keep fitting into the socket's buffer. Accepted connections
        // inherit the option.
        #[cfg(target_os = "linux")]
        if let Ok(millis) = u32::try_from(super::limits::WRITE_TIMEOUT.as_millis()) {
            let _ = rustix::net::sockopt::set_tcp_user_timeout(&socket, millis);
        }
        let has_name = name.parse::<SocketAddr>().is_err();
        let moved: Moved = match socket.local_addr() {
            Ok(bound) if has_name && !bound.ip().is_unspecified() => {
                AssertUnwindSafe(Box::pin(bind_next_address(name.clone(), bound)))
            }
            Ok(_) | Err(_) => AssertUnwindSafe(Box::pin(pending())),
        };
        Listener { socket, name, moved }
    }

    pub(super) async fn accept(&mut self) -> io::Result<TcpStream> {
        loop {
            tokio::select! {
                accepted = self.socket.accept() => return accepted.map(|(stream, _)| stream),
                socket = &mut self.moved => *self = Listener::new(socket, self.name.clone()),
            }
        }
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}

async fn bind_next_address(name: String, bound: SocketAddr) -> TcpListener {
    let is_loopback = |address: &SocketAddr| address.ip().to_canonical().is_loopback();
    loop {
        sleep(LOOK_UP_AGAIN).await;
        // Keep the current socket after a failed look-up, which does not show that the address has changed.
        let Ok(found) = lookup_host(&name).await else { continue };
        // Never move from a loopback address to an external address, which would expose the port to other
        // machines. Never move in the other direction either.
        let found = found.filter(|address| is_loopback(address) == is_loopback(&bound));
        let found = Vec::from_iter(found.map(|it| SocketAddr::new(it.ip(), bound.port())));
        if found.is_empty() || found.iter().any(|address| address.ip() == bound.ip()) {
            continue;
        }
        match TcpListener::bind(&*found).await {
            Ok(socket) => {
                tracing::warn!(
                    name,
                    ?found,
                    "the name of the HTTP port has a new address; listening there"
                );
                return socket;
            }
            Err(error) => {
                tracing::warn!(name, ?found, %error, "cannot listen on the new address of the HTTP port");
            }
        }
    }
}
