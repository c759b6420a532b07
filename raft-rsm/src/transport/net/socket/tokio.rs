//! Sockets of tokio (feature `tokio`).

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Buf, BufMut, BytesMut};
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::{Listener, Network, Socket, refuse_self};
use crate::Runtime;
use crate::runtime::TokioRuntime;
use crate::sync::lock;
use crate::transport::net::batch::{SLICES_MAX, WriteBatch};

/// The longest wait for data: 30 years. A longer one could overflow an `Instant`.
const WAIT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

pub(crate) struct TokioNetwork(pub(crate) Arc<TokioRuntime>);

#[async_trait]
impl Network for TokioNetwork {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.0.spawn(name, task);
    }

    fn listen(&self, listener: std::net::TcpListener) -> io::Result<Arc<dyn Listener>> {
        listener.set_nonblocking(true)?;
        let _entered = self.0.handle().enter();
        let listener = TcpListener::from_std(listener)?;
        Ok(Arc::new(TokioListener { listener, closed: Closed::default() }))
    }

    async fn connect(&self, address: SocketAddr, limit: Duration) -> io::Result<Socket> {
        let stream = timeout(limit, TcpStream::connect(address)).await??;
        refuse_self(stream.local_addr()?, stream.peer_addr()?)?;
        socket(stream)
    }
}

/// A flag that ends the waits of a socket.
#[derive(Default)]
pub(super) struct Closed {
    is_set: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Closed {
    pub(super) fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.reader.wake();
        self.writer.wake();
    }

    fn check(&self) -> io::Result<()> {
        let is_set = self.is_set.load(Ordering::Acquire);
        if is_set { Err(io::ErrorKind::NotConnected.into()) } else { Ok(()) }
    }

    /// Fails if the flag is set. Otherwise [`Closed::set`] wakes the task, through `waker`.
    fn watch(&self, waker: &AtomicWaker, cx: &Context<'_>) -> io::Result<()> {
        waker.register(cx.waker());
        self.check()
    }
}

struct TokioListener {
    listener: TcpListener,
    closed: Closed,
}

#[async_trait]
impl Listener for TokioListener {
    async fn accept(&self) -> io::Result<Socket> {
        let accept = poll_fn(|cx| {
            self.closed.watch(&self.closed.reader, cx)?;
            self.listener.poll_accept(cx)
        });
        socket(accept.await?.0)
    }

    fn stop(&self) {
        self.closed.set();
    }
}

pub(crate) struct TokioSocket {
    pub(super) stream: TcpStream,
    pub(super) closed: Closed,
    /// All reads share one timer, because tokio postpones a timer without a lock.
    read_timer: Mutex<Pin<Box<Sleep>>>,
}

fn socket(stream: TcpStream) -> io::Result<Socket> {
    stream.set_nodelay(true)?;
    let read_timer = Mutex::new(Box::pin(sleep(WAIT_MAX)));
    Ok(Socket::Tokio(TokioSocket { stream, closed: Closed::default(), read_timer }))
}

impl TokioSocket {
    /// Appends at most `wanted` bytes to `buffer`.
    pub(super) async fn read(
        &self,
        buffer: &mut BytesMut,
        wanted: usize,
        limit: Duration,
    ) -> io::Result<usize> {
        loop {
            self.readable(limit).await?;
            match self.try_read(buffer, wanted) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
        }
    }

    /// Waits until the socket may have data. This uses up tokio's budget for the task, so other tasks
    /// get their turn, however busy the connection is.
    async fn readable(&self, limit: Duration) -> io::Result<()> {
        let mut is_timer_set = false;
        poll_fn(|cx| {
            self.closed.watch(&self.closed.reader, cx)?;
            if let ready @ Poll::Ready(_) = self.stream.poll_read_ready(cx) {
                return ready;
            }
            let mut timer = lock(&self.read_timer);
            if !std::mem::replace(&mut is_timer_set, true) {
                timer.as_mut().reset(Instant::now() + limit.min(WAIT_MAX));
            }
            timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
        })
        .await
    }

    fn try_read(&self, buffer: &mut BytesMut, wanted: usize) -> io::Result<usize> {
        let would_block = || Err(io::ErrorKind::WouldBlock.into());
        let mut read = would_block();
        let _ = self.stream.try_io(Interest::READABLE, || {
            read = self.stream.try_read_buf(&mut buffer.limit(wanted));
            // With epoll, a short read shows that no data is left. The error tells this to tokio,
            // which would otherwise find it out by another system call. The decoder has reserved
            // room for `wanted` bytes, so no read is short for lack of room.
            let is_short = read.as_ref().is_ok_and(|got| (1..wanted).contains(got));
            if is_short && cfg!(target_os = "linux") { would_block() } else { Ok(0) }
        });
        read
    }

    /// Writes a part of `batch`, and returns its length.
    pub(super) async fn write(&self, batch: &WriteBatch, limit: Duration) -> io::Result<usize> {
        loop {
            self.closed.check()?;
            let written = if batch.chunk().len() == batch.remaining() {
                self.stream.try_write(batch.chunk())
            } else {
                let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                let count = batch.chunks_vectored(&mut slices);
                self.stream.try_write_vectored(&slices[..count])
            };
            match written {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return written,
            }
            let writable = poll_fn(|cx| {
                self.closed.watch(&self.closed.writer, cx)?;
                self.stream.poll_write_ready(cx)
            });
            timeout(limit, writable).await??;
        }
    }
}
