//! A TCP port, with one listening socket for each of its addresses.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;

use super::{ByteStream, Listener, Network};
use crate::sync::lock;
use crate::transport::listen::follow_name;

type Sockets = Vec<(SocketAddr, Box<dyn Listener>)>;

pub(crate) struct TcpPort {
    sockets: Mutex<Sockets>,
    /// Wakes the accepting task, so that it also polls new sockets.
    accepting: AtomicWaker,
}

impl TcpPort {
    pub(super) fn new(sockets: Sockets) -> Arc<TcpPort> {
        Arc::new(TcpPort { sockets: Mutex::new(sockets), accepting: AtomicWaker::new() })
    }

    /// Moves the port to `found`, the current addresses of `name`: see [`follow_name`].
    pub(crate) fn follow(&self, name: &str, found: Vec<SocketAddr>, network: &Network) {
        follow_name(name, found, &mut lock(&self.sockets), |socket| network.accept_on(socket));
        self.accepting.wake();
    }
}

impl Listener for Arc<TcpPort> {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Box<dyn ByteStream>>> {
        self.accepting.register(cx.waker());
        let mut sockets = lock(&self.sockets);
        for _ in 0..sockets.len() {
            // The sockets take turns, so that a flood at one address does not lock out the others.
            sockets.rotate_left(1);
            if let accepted @ Poll::Ready(_) = sockets[0].1.poll_accept(cx) {
                return accepted;
            }
        }
        Poll::Pending
    }
}
