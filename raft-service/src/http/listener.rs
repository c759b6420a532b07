//! The listening sockets of the server, one for each address of its host name. If the name resolves to other
//! addresses, the sockets follow, as those of the node's Raft port do.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use raft_rsm::transport::follow_name;
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::time::sleep;

const LOOK_UP_AGAIN: Duration = Duration::from_secs(5);

/// A future that completes with the addresses of the host name, after the next successful look-up.
/// `AssertUnwindSafe` keeps the server `UnwindSafe`.
type LookUp = AssertUnwindSafe<Pin<Box<dyn Future<Output = Vec<SocketAddr>> + Send + Sync>>>;

pub(super) struct Listener {
    pub(super) sockets: Vec<(SocketAddr, TcpListener)>,
    /// The configured listen address, `HOST:PORT`, before name resolution.
    name: String,
    look_up: LookUp,
}

impl Listener {
    pub(super) fn new(
        bound: Vec<(SocketAddr, std::net::TcpListener)>,
        name: String,
    ) -> io::Result<Listener> {
        let mut sockets = Vec::new();
        for (address, socket) in bound {
            sockets.push((address, prepare(socket)?));
        }
        let is_fixed = name.parse::<SocketAddr>().is_ok()
            || sockets.iter().any(|(address, _)| address.ip().is_unspecified());
        let look_up: LookUp = match is_fixed {
            true => AssertUnwindSafe(Box::pin(pending())),
            false => look_up_later(name.clone()),
        };
        Ok(Listener { sockets, name, look_up })
    }

    pub(super) async fn accept(&mut self) -> io::Result<TcpStream> {
        let Listener { sockets, name, look_up } = self;
        loop {
            let found = tokio::select! {
                accepted = poll_fn(|cx| poll_accept(sockets, cx)) => return accepted,
                found = &mut *look_up => found,
            };
            follow_name(name, found, sockets, prepare);
            *look_up = look_up_later(name.clone());
        }
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.sockets.iter().map(|(_, socket)| socket)).finish()
    }
}

fn prepare(socket: std::net::TcpListener) -> io::Result<TcpListener> {
    // Set `TCP_USER_TIMEOUT`, so that the kernel closes a connection whose client no longer
    // acknowledges data. A time limit on writes would not notice such a client for a long time, because
    // the small writes of an event stream keep fitting into the socket's buffer. Accepted connections
    // inherit the option.
    #[cfg(target_os = "linux")]
    if let Ok(millis) = u32::try_from(super::limits::WRITE_TIMEOUT.as_millis()) {
        let _ = rustix::net::sockopt::set_tcp_user_timeout(&socket, millis);
    }
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket)
}

fn poll_accept(
    sockets: &mut [(SocketAddr, TcpListener)],
    cx: &mut Context<'_>,
) -> Poll<io::Result<TcpStream>> {
    for _ in 0..sockets.len() {
        // The sockets take turns, so that a flood at one address does not lock out the others.
        sockets.rotate_left(1);
        if let Poll::Ready(accepted) = sockets[0].1.poll_accept(cx) {
            return Poll::Ready(accepted.map(|(stream, _)| stream));
        }
    }
    Poll::Pending
}

fn look_up_later(name: String) -> LookUp {
    AssertUnwindSafe(Box::pin(async move {
        loop {
            sleep(LOOK_UP_AGAIN).await;
            // A failed look-up does not show that the addresses have changed.
            if let Ok(found) = lookup_host(&name).await {
                return Vec::from_iter(found);
            }
        }
    }))
}
