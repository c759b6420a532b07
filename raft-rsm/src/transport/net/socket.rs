//! One interface over three kinds of sockets.
//!
//! | file | sockets | used by |
//! |---|---|---|
//! | `polled.rs` | of std, on one event loop | `TcpTransport` on Linux and Android |
//! | `threads.rs` | of std, with a thread for each task | `TcpConnector`; `TcpTransport` on other systems |
//! | `tokio.rs` | of tokio | `TokioTransport`, `TokioConnector` |
//!
//! The futures of this interface may block the thread that polls them. So a task awaits one of them
//! at a time, and never selects between two. Another task can end the wait with [`Socket::close`] or
//! [`Listener::stop`].

#[cfg(any(target_os = "linux", target_os = "android"))]
mod polled;
pub(crate) mod threads;
#[cfg(feature = "tokio")]
pub(crate) mod tokio;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Buf;
use futures::future::BoxFuture;

#[cfg(any(target_os = "linux", target_os = "android"))]
pub(crate) use self::polled::PolledNetwork as NodeNetwork;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
pub(crate) use self::threads::ThreadNetwork as NodeNetwork;
use super::batch::WriteBatch;
use super::frame::FrameDecoder;

/// Opens connections and runs the tasks that use them.
#[async_trait]
pub(crate) trait Network: Send + Sync + 'static {
    /// Runs a task beside all others. The task may block only in the calls of its sockets.
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>);

    fn listen(&self, listener: TcpListener) -> io::Result<Arc<dyn Listener>>;

    async fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Socket>;
}

#[async_trait]
pub(crate) trait Listener: Send + Sync {
    /// Returns the next connection, or an error after [`Listener::stop`].
    async fn accept(&self) -> io::Result<Socket>;

    /// Makes the current call of [`Listener::accept`] fail. If there is none, the next call fails.
    fn stop(&self);
}

/// A connected socket. One task reads, one writes, and any task may close it.
///
/// This is an enum, because a trait object would allocate a future for each read and write.
pub(crate) enum Socket {
    Blocking(threads::BlockingSocket),
    #[cfg(any(target_os = "linux", target_os = "android"))]
    Polled(polled::PolledSocket),
    #[cfg(feature = "tokio")]
    Tokio(tokio::TokioSocket),
}

impl Socket {
    /// Reads the available data into the decoder, at least one byte. Returns the number of bytes.
    ///
    /// # Errors
    /// `UnexpectedEof` if the other side has closed the connection. `TimedOut` or `WouldBlock` if
    /// no data has arrived within `timeout`.
    pub(crate) async fn read(
        &self,
        decoder: &mut FrameDecoder,
        timeout: Duration,
    ) -> io::Result<usize> {
        let (buffer, wanted) = decoder.buffer();
        let got = match self {
            Socket::Blocking(socket) => socket.read(buffer, wanted, timeout)?,
            #[cfg(any(target_os = "linux", target_os = "android"))]
            Socket::Polled(socket) => socket.read(buffer, wanted, timeout).await?,
            #[cfg(feature = "tokio")]
            Socket::Tokio(socket) => socket.read(buffer, wanted, timeout).await?,
        };
        if got == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        decoder.filled(wanted, got);
        Ok(got)
    }

    /// Writes the whole batch.
    ///
    /// # Errors
    /// `TimedOut` or `WouldBlock` if the other side has accepted no data for `timeout`.
    pub(crate) async fn write(&self, batch: &mut WriteBatch, timeout: Duration) -> io::Result<()> {
        while batch.has_remaining() {
            let written = match self {
                Socket::Blocking(socket) => socket.write(batch, timeout)?,
                #[cfg(any(target_os = "linux", target_os = "android"))]
                Socket::Polled(socket) => socket.write(batch, timeout).await?,
                #[cfg(feature = "tokio")]
                Socket::Tokio(socket) => socket.write(batch, timeout).await?,
            };
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            batch.advance(written);
        }
        Ok(())
    }

    /// Closes the connection. Reads and writes that are in progress fail, and so do all later ones.
    pub(crate) fn close(&self) {
        match self {
            Socket::Blocking(socket) => socket.close(),
            #[cfg(any(target_os = "linux", target_os = "android"))]
            Socket::Polled(socket) => socket.close(),
            #[cfg(feature = "tokio")]
            Socket::Tokio(socket) => socket.closed.set(),
        }
    }

    pub(crate) fn peer_address(&self) -> io::Result<SocketAddr> {
        match self {
            Socket::Blocking(socket) => socket.stream.peer_addr(),
            #[cfg(any(target_os = "linux", target_os = "android"))]
            Socket::Polled(socket) => socket.stream.peer_addr(),
            #[cfg(feature = "tokio")]
            Socket::Tokio(socket) => socket.stream.peer_addr(),
        }
    }
}

/// Returns whether a read or write has timed out. The operating system chooses the kind of the error.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    [io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut].contains(&error.kind())
}

/// Refuses a connection from a port to itself. Such a connection can arise if no process listens on
/// the dialled local port, and the operating system chooses the same port for the dialling side.
fn refuse_self(local: SocketAddr, peer: SocketAddr) -> io::Result<()> {
    if local == peer { Err(io::ErrorKind::ConnectionRefused.into()) } else { Ok(()) }
}
