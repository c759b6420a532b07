//! Sockets of the standard library. They block, so each task gets a thread.

use std::io::{self, IoSlice, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Buf, BytesMut};
use futures::executor::block_on;
use futures::future::BoxFuture;

use super::{Listener, Network, Socket, refuse_self};
use crate::Runtime;
use crate::transport::net::batch::{SLICES_MAX, WriteBatch};

/// The timeout of the connection attempt in [`Listener::stop`].
const WAKE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct ThreadNetwork(pub(crate) Arc<dyn Runtime>);

/// Only systems without the event loop need these methods.
#[cfg_attr(any(target_os = "linux", target_os = "android"), expect(dead_code))]
impl ThreadNetwork {
    pub(crate) fn new(runtime: Arc<dyn Runtime>) -> io::Result<ThreadNetwork> {
        Ok(ThreadNetwork(runtime))
    }

    pub(crate) fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::clone(&self.0)
    }
}

#[async_trait]
impl Network for ThreadNetwork {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.0.spawn_blocking(name, Box::new(move || block_on(task)));
    }

    fn listen(&self, listener: TcpListener) -> io::Result<Arc<dyn Listener>> {
        Ok(Arc::new(BlockingListener { listener, stopped: AtomicBool::new(false) }))
    }

    async fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Socket> {
        socket(connect(address, timeout)?)
    }
}

struct BlockingListener {
    listener: TcpListener,
    stopped: AtomicBool,
}

#[async_trait]
impl Listener for BlockingListener {
    async fn accept(&self) -> io::Result<Socket> {
        let accepted = self.listener.accept();
        if self.stopped.load(Ordering::Acquire) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        socket(accepted?.0)
    }

    /// Connects to the listener, because the standard library has no other way to end an `accept`
    /// that waits for a connection.
    fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        let Ok(mut address) = self.listener.local_addr() else { return };
        if address.ip().is_unspecified() {
            address.set_ip(match address.ip() {
                IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            });
        }
        if let Err(error) = TcpStream::connect_timeout(&address, WAKE_TIMEOUT) {
            tracing::debug!(%address, %error, "cannot wake the listener");
        }
    }
}

pub(crate) struct BlockingSocket {
    pub(super) stream: TcpStream,
    /// The read and the write timeout that are set on the socket, in microseconds. They are stored
    /// here so that an unchanged timeout needs no system call.
    read_timeout_micros: AtomicU64,
    write_timeout_micros: AtomicU64,
}

fn socket(stream: TcpStream) -> io::Result<Socket> {
    stream.set_nodelay(true)?;
    let (read_timeout_micros, write_timeout_micros) = Default::default();
    Ok(Socket::Blocking(BlockingSocket { stream, read_timeout_micros, write_timeout_micros }))
}

impl BlockingSocket {
    /// Appends at most `wanted` bytes to `buffer`.
    pub(super) fn read(
        &self,
        buffer: &mut BytesMut,
        wanted: usize,
        timeout: Duration,
    ) -> io::Result<usize> {
        if let Some(timeout) = changed(&self.read_timeout_micros, timeout) {
            self.stream.set_read_timeout(Some(timeout))?;
        }
        read_into(&self.stream, buffer, wanted)
    }

    /// Writes a part of `batch`, and returns its length.
    pub(super) fn write(&self, batch: &WriteBatch, timeout: Duration) -> io::Result<usize> {
        if let Some(timeout) = changed(&self.write_timeout_micros, timeout) {
            self.stream.set_write_timeout(Some(timeout))?;
        }
        write_from(&self.stream, batch)
    }

    pub(super) fn close(&self) {
        // The call fails only if the connection is closed already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

pub(super) fn connect(address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    refuse_self(stream.local_addr()?, stream.peer_addr()?)?;
    Ok(stream)
}

/// Appends at most `wanted` bytes to `buffer`.
pub(super) fn read_into(
    mut stream: &TcpStream,
    buffer: &mut BytesMut,
    wanted: usize,
) -> io::Result<usize> {
    let start = buffer.len();
    // A read without unsafe code needs initialized memory.
    buffer.resize(start + wanted, 0);
    let read = retry_interrupted(|| stream.read(&mut buffer[start..]));
    buffer.truncate(start + read.as_ref().copied().unwrap_or(0));
    read
}

/// Writes a part of `batch`, and returns its length.
pub(super) fn write_from(mut stream: &TcpStream, batch: &WriteBatch) -> io::Result<usize> {
    if batch.chunk().len() == batch.remaining() {
        return retry_interrupted(|| stream.write(batch.chunk()));
    }
    let mut slices = [IoSlice::new(&[]); SLICES_MAX];
    let count = batch.chunks_vectored(&mut slices);
    retry_interrupted(|| stream.write_vectored(&slices[..count]))
}

/// Stores `timeout` in `set`. Returns the timeout if it differs from the previous one, and
/// otherwise `None`. Sockets refuse a timeout of zero, so the minimum is one microsecond.
fn changed(set: &AtomicU64, timeout: Duration) -> Option<Duration> {
    let micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX).max(1);
    (set.swap(micros, Ordering::Relaxed) != micros).then(|| Duration::from_micros(micros))
}

fn retry_interrupted(mut call: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
