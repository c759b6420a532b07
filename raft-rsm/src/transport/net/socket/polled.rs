//! Non-blocking sockets of the standard library, whose tasks share the thread of an [`EventLoop`].

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::BytesMut;
use futures::future::BoxFuture;

use super::threads::{connect, read_into, write_from};
use super::{Listener, Network, Socket};
use crate::Runtime;
use crate::runtime::event_loop::{EventLoop, Registration, Side};
use crate::runtime::{blocking, yield_now};
use crate::transport::net::batch::WriteBatch;

/// The tasks of a connection let the other tasks run after they have moved this many bytes.
const TURN_BYTES: usize = 256 << 10;

/// Each read or write counts as at least this many bytes, because of its system call.
const CALL_BYTES: usize = 8 << 10;

#[derive(Clone)]
pub(crate) struct PolledNetwork(pub(crate) EventLoop);

impl PolledNetwork {
    pub(crate) fn new(threads: Arc<dyn Runtime>) -> io::Result<PolledNetwork> {
        EventLoop::new(threads).map(PolledNetwork)
    }

    /// Returns a runtime whose tasks share the thread of the sockets.
    pub(crate) fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(self.0.clone())
    }

    fn socket(&self, stream: TcpStream) -> io::Result<Socket> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let registration = self.0.register(&stream)?;
        Ok(Socket::Polled(PolledSocket { stream, registration, turn_bytes: 0.into() }))
    }
}

#[async_trait]
impl Network for PolledNetwork {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.0.spawn(name, task);
    }

    fn listen(&self, listener: TcpListener) -> io::Result<Arc<dyn Listener>> {
        listener.set_nonblocking(true)?;
        let (registration, network) = (self.0.register(&listener)?, self.clone());
        Ok(Arc::new(PolledListener { listener, registration, network, stopped: false.into() }))
    }

    /// A node dials only its few peers, so a thread for each attempt costs little.
    async fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Socket> {
        let connected = blocking(&self.0, "net-connect", move || connect(address, timeout)).await;
        self.socket(connected.map_err(io::Error::other)??)
    }
}

struct PolledListener {
    listener: TcpListener,
    registration: Registration,
    network: PolledNetwork,
    stopped: AtomicBool,
}

#[async_trait]
impl Listener for PolledListener {
    async fn accept(&self) -> io::Result<Socket> {
        // The previous connection begins its handshake first. Otherwise a burst of connections would
        // exceed the limit on handshakes.
        yield_now().await;
        let accept = || match self.stopped.load(Ordering::Acquire) {
            true => Err(io::ErrorKind::NotConnected.into()),
            false => self.listener.accept(),
        };
        let accepted = self.registration.attempt(Side::Read, Duration::MAX, accept, |_| false);
        self.network.socket(accepted.await?.0)
    }

    fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        self.registration.wake();
    }
}

pub(crate) struct PolledSocket {
    pub(super) stream: TcpStream,
    registration: Registration,
    /// The bytes that count towards [`TURN_BYTES`].
    turn_bytes: AtomicUsize,
}

impl PolledSocket {
    /// Appends at most `wanted` bytes to `buffer`.
    pub(super) async fn read(
        &self,
        buffer: &mut BytesMut,
        wanted: usize,
        timeout: Duration,
    ) -> io::Result<usize> {
        let read = || read_into(&self.stream, buffer, wanted);
        let is_short = |got: &usize| (1..wanted).contains(got);
        self.in_turn(self.registration.attempt(Side::Read, timeout, read, is_short)).await
    }

    /// Writes a part of `batch`, and returns its length.
    pub(super) async fn write(&self, batch: &WriteBatch, timeout: Duration) -> io::Result<usize> {
        let write = || write_from(&self.stream, batch);
        self.in_turn(self.registration.attempt(Side::Write, timeout, write, |_| false)).await
    }

    async fn in_turn(&self, call: impl Future<Output = io::Result<usize>>) -> io::Result<usize> {
        if self.turn_bytes.load(Ordering::Relaxed) >= TURN_BYTES {
            self.turn_bytes.store(0, Ordering::Relaxed);
            yield_now().await;
        }
        let bytes = call.await?;
        self.turn_bytes.fetch_add(bytes.max(CALL_BYTES), Ordering::Relaxed);
        Ok(bytes)
    }

    /// The shutdown causes an event, which wakes the waiting tasks.
    pub(super) fn close(&self) {
        // The call fails only if the connection is closed already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}
