//! All connections are byte streams. A [`Socket`] adds timeouts to a stream, and lets any task close it. The
//! rest of the transport uses only `Socket`, and so does not need to know where the streams come from.
//!
//! | file | source of the streams |
//! |---|---|
//! | `network.rs` | chooses one of the three sources |
//! | `mio.rs` | TCP, on the library's event loop |
//! | `tokio.rs` | TCP, on tokio |
//! | `streams.rs` | the application, through [`Streams`] |
//! | `tcp_port.rs` | accepts TCP connections on all addresses of a host name |

mod mio;
mod network;
mod streams;
mod tcp_port;
#[cfg(test)]
mod tests;
#[cfg(feature = "tokio")]
mod tokio;

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;

pub(crate) use self::network::{Network, Port};
pub use self::streams::Streams;
pub(crate) use self::tcp_port::TcpPort;
use super::batch::{SLICES_MAX, WriteBatch};
use super::frame::FrameDecoder;
use crate::runtime::event_loop::Side;
use crate::sync::lock;
use crate::{Principal, Runtime};

/// A connection. One task reads, and one writes. Dropping the stream closes it.
pub(crate) trait ByteStream: Send + Sync {
    /// Appends at most `wanted` bytes to `buffer`, and returns how many it has appended. A result of 0 means
    /// that the other side has closed the connection.
    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
        wanted: usize,
    ) -> Poll<io::Result<usize>>;

    /// Writes a part of `slices`, and returns its length.
    fn poll_write(&self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>>;

    fn poll_flush(&self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Makes the next poll try the system call, even if no readiness event has been reported.
    fn assume_ready(&self, _side: Side) {}

    fn peer_address(&self) -> Option<SocketAddr> {
        None
    }

    /// Returns the local address and the peer's address. Fails if a TCP connection was reset.
    fn addresses(&self) -> io::Result<(SocketAddr, SocketAddr)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the client or node on the other side, if the application has authenticated it.
    fn principal(&self) -> Option<&Principal> {
        None
    }
}

/// Accepts incoming connections. Dropping the listener frees its address.
pub(crate) trait Listener: Send + Sync {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Box<dyn ByteStream>>>;
}

/// A stream with timeouts. One task reads, one writes, and any task may close it.
pub(crate) struct Socket {
    pub(crate) stream: Box<dyn ByteStream>,
    /// The runtime of the tasks that use the stream.
    runtime: Arc<dyn Runtime>,
    /// The state of the reading task and of the writing task, indexed by [`Side`].
    sides: [Waiter; 2],
}

#[derive(Default)]
struct Waiter {
    closed: Closed,
    /// A timer, and the time at which it fires. Creating a timer for each wait would be slow, so a wait with
    /// a later deadline reuses this timer. If the timer fires before that later deadline, and the wait is
    /// still going on, the wait creates a new timer for the remaining time.
    timer: Mutex<Option<(Duration, BoxFuture<'static, ()>)>>,
}

/// A flag that marks a socket or a listener as closed. Setting it wakes the one task that is waiting there.
#[derive(Default)]
pub(crate) struct Closed {
    is_set: AtomicBool,
    waker: AtomicWaker,
}

impl Socket {
    pub(crate) fn new(stream: Box<dyn ByteStream>, runtime: Arc<dyn Runtime>) -> Socket {
        Socket { stream, runtime, sides: Default::default() }
    }

    /// Reads the available data into the decoder, at least one byte. Returns the number of bytes.
    ///
    /// # Errors
    /// `UnexpectedEof` if the other side has closed the connection. `TimedOut` if no data has arrived
    /// within `timeout`.
    pub(crate) async fn read(
        &self,
        decoder: &mut FrameDecoder,
        timeout: Duration,
    ) -> io::Result<usize> {
        let (buffer, wanted) = decoder.buffer();
        let read = |cx: &mut Context<'_>| self.stream.poll_read(cx, buffer, wanted);
        let got = self.wait(Side::Read, timeout, read).await?;
        if got == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        decoder.filled(wanted, got);
        Ok(got)
    }

    /// Writes the whole batch, and flushes the stream.
    ///
    /// # Errors
    /// `TimedOut` if the other side has accepted no data for `timeout`.
    pub(crate) async fn write(&self, batch: &mut WriteBatch, timeout: Duration) -> io::Result<()> {
        while batch.has_remaining() {
            let written = self.wait(Side::Write, timeout, |cx| self.poll_write(cx, batch)).await?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            batch.advance(written);
        }
        self.wait(Side::Write, timeout, |cx| self.stream.poll_flush(cx)).await
    }

    fn poll_write(&self, cx: &mut Context<'_>, batch: &WriteBatch) -> Poll<io::Result<usize>> {
        if batch.chunk().len() == batch.remaining() {
            return self.stream.poll_write(cx, &[IoSlice::new(batch.chunk())]);
        }
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let count = batch.chunks_vectored(&mut slices);
        self.stream.poll_write(cx, &slices[..count])
    }

    /// Repeats `poll` until it is ready, the socket is closed, or `timeout` has passed.
    fn wait<T>(
        &self,
        side: Side,
        timeout: Duration,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> impl Future<Output = io::Result<T>> {
        let waiter = &self.sides[side as usize];
        let mut deadline = None;
        poll_fn(move |cx| {
            waiter.closed.check()?;
            if let done @ Poll::Ready(_) = poll(cx) {
                return done;
            }
            waiter.closed.watch(cx)?;
            let deadline =
                *deadline.get_or_insert_with(|| self.runtime.now().saturating_add(timeout));
            ready!(waiter.poll_timer(cx, deadline, &*self.runtime));
            // The timer has fired, but poll the stream once more before reporting a timeout. If the process
            // was paused, data may have arrived long ago, and the event loop may not have reported it yet.
            self.stream.assume_ready(side);
            match poll(cx) {
                Poll::Pending => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
                done @ Poll::Ready(_) => done,
            }
        })
    }

    /// Makes all current and later reads and writes fail. Their tasks then end, and drop the stream.
    pub(crate) fn close(&self) {
        self.sides.iter().for_each(|waiter| waiter.closed.set());
    }
}

impl Waiter {
    /// Returns `Ready` once the clock has reached `deadline`.
    fn poll_timer(
        &self,
        cx: &mut Context<'_>,
        deadline: Duration,
        runtime: &dyn Runtime,
    ) -> Poll<()> {
        let mut timer = lock(&self.timer);
        timer.take_if(|(fires_at, _)| *fires_at > deadline);
        loop {
            let sleep = || runtime.sleep(deadline.saturating_sub(runtime.now()));
            let (fires_at, sleep) = timer.get_or_insert_with(|| (deadline, sleep()));
            ready!(sleep.poll_unpin(cx));
            let is_due = *fires_at == deadline;
            *timer = None;
            if is_due {
                return Poll::Ready(());
            }
        }
    }
}

impl Closed {
    pub(crate) fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.waker.wake();
    }

    fn check(&self) -> io::Result<()> {
        let is_set = self.is_set.load(Ordering::Acquire);
        if is_set { Err(io::ErrorKind::NotConnected.into()) } else { Ok(()) }
    }

    /// Fails if the flag is set. Otherwise registers the task, so that [`Closed::set`] will wake it.
    pub(crate) fn watch(&self, cx: &Context<'_>) -> io::Result<()> {
        self.waker.register(cx.waker());
        self.check()
    }
}

/// Returns whether a read or write has timed out.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::TimedOut
}

/// Returns whether an error is of a kind that a connection gets when the other side stops or is cut off.
pub(crate) fn is_disconnection(error: &io::Error) -> bool {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, TimedOut, UnexpectedEof,
        WriteZero,
    };
    matches!(
        error.kind(),
        BrokenPipe
            | ConnectionAborted
            | ConnectionReset
            | NotConnected
            | TimedOut
            | UnexpectedEof
            | WriteZero
    )
}

/// Writes to a TCP socket. `write_vectored` would raise SIGPIPE if the other side has closed the connection,
/// and that signal kills a program that does not ignore it. Windows has no such signal, and on Apple's systems
/// each socket has the option `SO_NOSIGPIPE`.
#[cfg(all(unix, not(target_vendor = "apple")))]
fn send_vectored(socket: impl std::os::fd::AsFd, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
    Ok(sendmsg(socket, slices, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)?)
}

/// Refuses a connection from a port to itself. Such a connection can arise if no process listens on
/// the dialled local port, and the operating system chooses the same port for the dialling side.
fn refuse_self(local: SocketAddr, peer: SocketAddr) -> io::Result<()> {
    if local == peer { Err(io::ErrorKind::ConnectionRefused.into()) } else { Ok(()) }
}
