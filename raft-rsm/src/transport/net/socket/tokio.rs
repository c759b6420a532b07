//! TCP sockets on tokio (feature `tokio`).

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};

use super::{ByteStream, Listener, refuse_self};
use crate::runtime::TokioRuntime;

pub(super) fn listen(
    runtime: &TokioRuntime,
    listener: std::net::TcpListener,
) -> io::Result<Box<dyn Listener>> {
    listener.set_nonblocking(true)?;
    let _entered = runtime.handle().enter();
    Ok(Box::new(TcpListener::from_std(listener)?))
}

pub(super) async fn connect(address: SocketAddr) -> io::Result<Box<dyn ByteStream>> {
    let stream = TcpStream::connect(address).await?;
    refuse_self(stream.local_addr()?, stream.peer_addr()?)?;
    boxed(stream)
}

fn boxed(stream: TcpStream) -> io::Result<Box<dyn ByteStream>> {
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

impl Listener for TcpListener {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Box<dyn ByteStream>>> {
        TcpListener::poll_accept(self, cx).map(|accepted| boxed(accepted?.0))
    }
}

impl ByteStream for TcpStream {
    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
        wanted: usize,
    ) -> Poll<io::Result<usize>> {
        loop {
            // Call `poll_read_ready` before each read, because it consumes tokio's cooperative budget. The
            // task then yields to other tasks from time to time, however busy the connection is.
            ready!(self.poll_read_ready(cx))?;
            match try_read(self, buffer, wanted) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
        }
    }

    fn poll_write(&self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        loop {
            let written = match slices {
                [only] => self.try_write(only),
                #[cfg(all(unix, not(target_vendor = "apple")))]
                _ => self.try_io(Interest::WRITABLE, || super::send_vectored(self, slices)),
                #[cfg(any(not(unix), target_vendor = "apple"))]
                _ => self.try_write_vectored(slices),
            };
            match written {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
            ready!(self.poll_write_ready(cx))?;
        }
    }

    fn peer_address(&self) -> Option<SocketAddr> {
        self.peer_addr().ok()
    }

    fn addresses(&self) -> io::Result<(SocketAddr, SocketAddr)> {
        Ok((self.local_addr()?, self.peer_addr()?))
    }
}

fn try_read(stream: &TcpStream, buffer: &mut BytesMut, wanted: usize) -> io::Result<usize> {
    let would_block = || Err(io::ErrorKind::WouldBlock.into());
    let mut read = would_block();
    let _ = stream.try_io(Interest::READABLE, || {
        read = stream.try_read_buf(&mut buffer.limit(wanted));
        // With epoll, a short read (fewer than `wanted` bytes) shows that no data is left. In that case,
        // return `WouldBlock` to `try_io`, which clears tokio's readiness flag. Otherwise clearing the flag
        // would cost one more system call. The decoder has reserved room for `wanted` bytes, so a read is
        // never short merely because the buffer is full.
        let is_short = read.as_ref().is_ok_and(|got| (1..wanted).contains(got));
        if is_short && cfg!(target_os = "linux") { would_block() } else { Ok(0) }
    });
    read
}
