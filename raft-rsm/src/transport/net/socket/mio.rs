//! TCP sockets whose tasks share the thread of an [`EventLoop`].

use std::future::poll_fn;
use std::io::{self, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use mio::net::{TcpListener, TcpStream};

use super::{ByteStream, Listener, refuse_self};
use crate::runtime::event_loop::{EventLoop, Registered, Side};

/// A connection's task yields to the other tasks after this many bytes have been read or written.
const TURN_BYTES: usize = 256 << 10;

/// Each read or write counts as at least this many bytes towards `TURN_BYTES`, to account for the cost of the
/// system call.
const CALL_BYTES: usize = 8 << 10;

/// Whether a read that returns fewer bytes than requested shows that no data is left. This holds with epoll.
/// On other systems, the next readiness event might not come until a read has returned `WouldBlock`.
const SHORT_READ_DRAINS: bool = cfg!(any(target_os = "linux", target_os = "android"));

pub(super) fn listen(
    event_loop: EventLoop,
    listener: std::net::TcpListener,
) -> io::Result<Box<dyn Listener>> {
    listener.set_nonblocking(true)?;
    let listener = event_loop.register(TcpListener::from_std(listener))?;
    Ok(Box::new(MioListener { listener, event_loop }))
}

pub(super) async fn connect(
    event_loop: EventLoop,
    address: SocketAddr,
) -> io::Result<Box<dyn ByteStream>> {
    let stream = event_loop.register_connecting(TcpStream::connect(address)?)?;
    let connected = |socket: &TcpStream| socket.try_io(|| check_connected(socket));
    poll_fn(|cx| stream.poll(Side::Write, cx, connected, |()| false)).await?;
    refuse_self(stream.socket.local_addr()?, stream.socket.peer_addr()?)?;
    MioStream::boxed(stream)
}

/// Fails with `WouldBlock` while the connection is being established.
fn check_connected(socket: &TcpStream) -> io::Result<()> {
    if let Some(error) = socket.take_error()? {
        return Err(error);
    }
    // Any error of `peer_addr` counts as "not connected yet". This hides no failure: if the attempt fails
    // after `take_error`, the event loop reports another event, and the next call of this function finds the
    // error.
    socket.peer_addr().map(drop).map_err(|_| io::ErrorKind::WouldBlock.into())
}

struct MioListener {
    listener: Registered<TcpListener>,
    event_loop: EventLoop,
}

impl Listener for MioListener {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Box<dyn ByteStream>>> {
        let (stream, _) =
            ready!(self.listener.poll(Side::Read, cx, TcpListener::accept, |_| false))?;
        Poll::Ready(self.event_loop.register(stream).and_then(MioStream::boxed))
    }
}

struct MioStream {
    stream: Registered<TcpStream>,
    /// The bytes read or written since the connection last yielded: see [`TURN_BYTES`].
    turn_bytes: AtomicUsize,
}

impl MioStream {
    fn boxed(stream: Registered<TcpStream>) -> io::Result<Box<dyn ByteStream>> {
        stream.socket.set_nodelay(true)?;
        Ok(Box::new(MioStream { stream, turn_bytes: AtomicUsize::new(0) }))
    }

    fn poll_in_turn(
        &self,
        side: Side,
        cx: &Context<'_>,
        call: impl FnMut(&TcpStream) -> io::Result<usize>,
        is_drained: impl Fn(&usize) -> bool,
    ) -> Poll<io::Result<usize>> {
        if self.turn_bytes.load(Ordering::Relaxed) >= TURN_BYTES {
            self.turn_bytes.store(0, Ordering::Relaxed);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let bytes = ready!(self.stream.poll(side, cx, call, is_drained))?;
        self.turn_bytes.fetch_add(bytes.max(CALL_BYTES), Ordering::Relaxed);
        Poll::Ready(Ok(bytes))
    }
}

impl ByteStream for MioStream {
    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
        wanted: usize,
    ) -> Poll<io::Result<usize>> {
        let read = |mut socket: &TcpStream| {
            let start = buffer.len();
            // Reading without `unsafe` requires an initialized buffer.
            buffer.resize(start + wanted, 0);
            let read = socket.read(&mut buffer[start..]);
            buffer.truncate(start + read.as_ref().copied().unwrap_or(0));
            read
        };
        let is_drained = |got: &usize| SHORT_READ_DRAINS && (1..wanted).contains(got);
        self.poll_in_turn(Side::Read, cx, read, is_drained)
    }

    fn poll_write(&self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let write = |mut socket: &TcpStream| match slices {
            [only] => socket.write(only),
            #[cfg(all(unix, not(target_vendor = "apple")))]
            _ => socket.try_io(|| super::send_vectored(socket, slices)),
            #[cfg(any(not(unix), target_vendor = "apple"))]
            _ => socket.write_vectored(slices),
        };
        self.poll_in_turn(Side::Write, cx, write, |_| false)
    }

    fn assume_ready(&self, side: Side) {
        self.turn_bytes.store(0, Ordering::Relaxed);
        self.stream.assume_ready(side);
    }

    fn peer_address(&self) -> Option<SocketAddr> {
        self.stream.socket.peer_addr().ok()
    }

    fn addresses(&self) -> io::Result<(SocketAddr, SocketAddr)> {
        Ok((self.stream.socket.local_addr()?, self.stream.socket.peer_addr()?))
    }
}
