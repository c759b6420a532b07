//! Sockets of tokio.

use std::future::Future;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use futures::future::{BoxFuture, Either, select};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::Runtime;
use crate::runtime::TokioRuntime;
use crate::transport::net::batch::{SLICES_MAX, WriteBatch};
use crate::transport::net::frame::FrameDecoder;
use crate::transport::net::socket::{Listener, Network, Socket, refuse_self};

/// Opens connections, and runs their tasks on tokio.
#[derive(Clone)]
pub(super) struct TokioNetwork {
    runtime: Arc<TokioRuntime>,
}

impl TokioNetwork {
    pub(super) fn new(runtime: Arc<TokioRuntime>) -> TokioNetwork {
        TokioNetwork { runtime }
    }
}

impl Network for TokioNetwork {
    type Socket = TokioSocket;

    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(name, task);
    }

    async fn connect(&self, address: SocketAddr, limit: Duration) -> io::Result<TokioSocket> {
        let stream = timeout(limit, TcpStream::connect(address))
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        refuse_self(stream.local_addr()?, stream.peer_addr()?)?;
        TokioSocket::new(stream)
    }
}

/// A flag that tasks can wait for.
#[derive(Default)]
struct Closed {
    is_closed: AtomicBool,
    notify: Notify,
}

impl Closed {
    fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.notify.notify_waiters();
    }

    /// Returns the output of `future`, or `None` if the flag is set first.
    async fn or<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut notified = pin!(self.notify.notified());
        // `enable` registers the waiter, so that a later `close` is not missed.
        notified.as_mut().enable();
        if self.is_closed.load(Ordering::Acquire) {
            return None;
        }
        match select(notified, pin!(future)).await {
            Either::Left(_) => None,
            Either::Right((output, _)) => Some(output),
        }
    }
}

pub(super) struct TokioListener {
    listener: TcpListener,
    closed: Closed,
}

impl TokioListener {
    pub(super) fn new(
        listener: std::net::TcpListener,
        runtime: &TokioRuntime,
    ) -> io::Result<TokioListener> {
        listener.set_nonblocking(true)?;
        let _entered = runtime.handle().enter();
        let listener = TcpListener::from_std(listener)?;
        Ok(TokioListener { listener, closed: Closed::default() })
    }
}

impl Listener for TokioListener {
    type Socket = TokioSocket;

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    async fn accept(&self) -> io::Result<TokioSocket> {
        match self.closed.or(self.listener.accept()).await {
            Some(accepted) => TokioSocket::new(accepted?.0),
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn stop(&self) {
        self.closed.close();
    }
}

#[derive(Clone)]
pub(super) struct TokioSocket(Arc<Inner>);

struct Inner {
    stream: TcpStream,
    peer_address: Option<SocketAddr>,
    closed: Closed,
}

impl TokioSocket {
    fn new(stream: TcpStream) -> io::Result<TokioSocket> {
        stream.set_nodelay(true)?;
        let peer_address = stream.peer_addr().ok();
        Ok(TokioSocket(Arc::new(Inner { stream, peer_address, closed: Closed::default() })))
    }

    /// Reads at most `wanted` bytes, without waiting.
    fn try_read(&self, buffer: &mut BytesMut, wanted: usize) -> io::Result<usize> {
        let would_block = || Err(io::ErrorKind::WouldBlock.into());
        let mut read = would_block();
        let _ = self.0.stream.try_io(Interest::READABLE, || {
            read = self.0.stream.try_read_buf(&mut buffer.limit(wanted));
            // With epoll, a short read shows that no data is left. The error tells this to tokio, which
            // would otherwise find it out by another system call.
            let is_short = read.as_ref().is_ok_and(|got| (1..wanted).contains(got));
            if is_short && cfg!(target_os = "linux") { would_block() } else { Ok(0) }
        });
        read
    }

    /// Waits until `ready` completes, for at most `limit`.
    async fn ready(
        &self,
        ready: impl Future<Output = io::Result<()>>,
        limit: Duration,
    ) -> io::Result<()> {
        match timeout(limit, self.0.closed.or(ready)).await {
            Ok(Some(ready)) => ready,
            Ok(None) => Err(io::ErrorKind::NotConnected.into()),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

impl Socket for TokioSocket {
    async fn read(&self, decoder: &mut FrameDecoder, limit: Duration) -> io::Result<usize> {
        let (buffer, wanted) = decoder.buffer();
        loop {
            // Other tasks get their turn, however busy this connection is.
            tokio::task::consume_budget().await;
            self.ready(self.0.stream.readable(), limit).await?;
            match self.try_read(buffer, wanted) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(got) => {
                    decoder.filled(wanted, got);
                    return Ok(got);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn write(&self, batch: &mut WriteBatch, limit: Duration) -> io::Result<()> {
        while batch.has_remaining() {
            if self.0.closed.is_closed.load(Ordering::Acquire) {
                return Err(io::ErrorKind::NotConnected.into());
            }
            let written = if batch.chunk().len() == batch.remaining() {
                self.0.stream.try_write(batch.chunk())
            } else {
                let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                let count = batch.chunks_vectored(&mut slices);
                self.0.stream.try_write_vectored(&slices[..count])
            };
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => batch.advance(written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.ready(self.0.stream.writable(), limit).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn close(&self) {
        self.0.closed.close();
    }

    fn peer_address(&self) -> Option<SocketAddr> {
        self.0.peer_address
    }
}
