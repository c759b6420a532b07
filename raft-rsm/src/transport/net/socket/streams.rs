//! Streams that the application dials and accepts.
//!
//! The application's code runs in the transport's tasks. A panic in that code would end a link's task, and the
//! node would never dial that peer again. So each panic is caught, and turned into an error on that one stream.
//! A `Drop` is the application's code too, so only a [`Foreign`] may own a stream or an unfinished dial.

use std::fmt;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::{AsyncRead, AsyncWrite, FutureExt, StreamExt, TryFutureExt};

use super::{ByteStream, Listener};
use crate::Principal;
use crate::panics::describe;
use crate::sync::lock;

/// The maximum number of accepted streams that may wait for the node to take them. Further ones are closed.
const BACKLOG_MAX: usize = 4096;

const DIAL: &str = "the function that dials (if it uses tokio, pass the runtime to the method `tokio` of \
                    the options)";

/// Lets the library use the connections of your application, instead of a TCP port of its own. The
/// [guide](crate::guide::embedding) has examples for axum and tonic.
///
/// You provide a function that dials, and pass each connection that you have accepted to [`Streams::accept`].
/// The library does everything else as on its own port. Give a clone to
/// [`ServeOptions::streams`](crate::ServeOptions::streams),
/// `HostOptions::streams` or
/// [`ConnectOptions::streams`](crate::ConnectOptions::streams). A `Streams` and its clones serve one node or
/// host at a time, and any number of clients.
///
/// A stream implements [`AsyncRead`] and [`AsyncWrite`] from the `futures` crate. To adapt a tokio stream, use
/// `compat` from `tokio-util`. The suite `testing::streams` checks these rules:
///
/// - A dialled stream reaches `accept` at the dialled address, at the latest with its first bytes.
///   Each dial gives a stream of its own.
/// - Bytes arrive unchanged and in order, in both directions, once the writer has flushed them. They need no
///   further call by the writer.
/// - Reads and writes may have any size, from one byte to a whole frame. A read keeps the bytes that do not fit
///   into its buffer, and a write returns how many bytes it has taken. A result of 0 means the end.
/// - A call that returns `Pending` has taken no bytes, and the stream wakes the waker of the latest such call
///   when it can continue. One task reads while another one writes, so each direction needs its own waker.
/// - A write waits while the other side reads nothing. This delays neither the opposite direction
///   nor other streams.
/// - The library closes a stream by dropping it. The other side then reads the end or an error. If
///   the accepting side has dropped it, the other side first reads the bytes that were flushed.
///
/// The limits in [`TcpLimits`](crate::transport::TcpLimits) apply. So if a stream stalls, or carries bytes that
/// do not belong to the library's protocol, the library closes it and dials again. A panic in a stream, even in
/// its `Drop`, costs only that stream. The library logs an error of a stream once, with its causes. That is a
/// warning, unless the error's kind means that the other side is gone, as `ConnectionReset` does.
#[derive(Clone)]
pub struct Streams(Arc<Shared>);

type Dial = dyn Fn(String) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> + Send + Sync;

struct Shared {
    dial: Box<Dial>,
    /// Passes accepted streams to the node that most recently started on this `Streams`. The channel closes
    /// when that node stops.
    backlog: Mutex<Option<mpsc::Sender<Box<dyn ByteStream>>>>,
}

impl Streams {
    /// Creates a `Streams` that opens its outgoing connections by calling `dial`. The argument of `dial` is
    /// an address from the [`Cluster`](crate::Cluster), which may be any string that `dial` understands.
    ///
    /// The library calls `dial` in a task on its runtime, for several addresses concurrently. The library
    /// drops the future of `dial` if it has not completed within the sum of
    /// [`connect_timeout`](crate::transport::TcpLimits::connect_timeout) and
    /// [`handshake_timeout`](crate::transport::TcpLimits::handshake_timeout). If `dial` fails, the library
    /// logs the error, and tries again later. If `dial` uses tokio, also call the method `tokio` of
    /// `ServeOptions`, `HostOptions` or `ConnectOptions`.
    pub fn new<F, S>(dial: impl Fn(String) -> F + Send + Sync + 'static) -> Streams
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let dial = move |address| dial(address).map_ok(|stream| guarded(stream, None)).boxed();
        Streams(Arc::new(Shared { dial: Box::new(dial), backlog: Mutex::default() }))
    }

    /// Passes an accepted connection to the node, and returns at once. If no node runs on these
    /// streams, the connection is closed.
    ///
    /// The node's TLS authenticates the other side, so a node without TLS refuses the connection, unless it is
    /// [insecure](crate::ServeOptions::insecure). If your application has authenticated the other side, call
    /// [`Streams::accept_as`] instead.
    pub fn accept(&self, stream: impl AsyncRead + AsyncWrite + Send + 'static) {
        self.queue(guarded(stream, None));
    }

    /// Like [`Streams::accept`], for a connection whose other side your application has authenticated.
    ///
    /// The node serves only the requests that the principal's role allows, and passes `principal` to
    /// [`StateMachine::authorization`](crate::StateMachine::authorization). Only a [`Principal::of_node`] may
    /// take part in Raft and forward commands. If the node also uses TLS, the connection gets only the rights
    /// that both `principal` and the certificate grant, and the client's name is taken from the certificate.
    pub fn accept_as(
        &self,
        principal: Principal,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
    ) {
        self.queue(guarded(stream, Some(principal)));
    }

    fn queue(&self, stream: Box<dyn ByteStream>) {
        let mut backlog = lock(&self.0.backlog);
        let refused = match &mut *backlog {
            Some(backlog) => backlog.try_send(stream).err().map(mpsc::TrySendError::into_inner),
            None => Some(stream),
        };
        // Release the lock before `refused` is dropped, because dropping a stream runs the application's code.
        drop(backlog);
        if refused.is_some() {
            tracing::debug!("closed an accepted stream, because no node takes it");
        }
    }

    /// Returns a listener that yields the streams accepted from now on.
    pub(crate) fn listen(&self) -> io::Result<Box<dyn Listener>> {
        let mut backlog = lock(&self.0.backlog);
        if backlog.as_ref().is_some_and(|backlog| !backlog.is_closed()) {
            let problem = "another node or host runs on the same `Streams`; create one for each";
            return Err(io::Error::new(io::ErrorKind::AddrInUse, problem));
        }
        let (sender, receiver) = mpsc::channel(BACKLOG_MAX);
        *backlog = Some(sender);
        Ok(Box::new(Backlog(Mutex::new(receiver))))
    }

    /// Opens a stream. The caller must apply a timeout.
    pub(crate) async fn dial(&self, address: &str) -> io::Result<Box<dyn ByteStream>> {
        let attempt = async { (self.0.dial)(address.to_owned()).await };
        let mut attempt = Foreign(Some(Box::pin(attempt)));
        poll_fn(|cx| attempt.poll(DIAL, |attempt| attempt.poll(cx))).await
    }
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Streams").finish_non_exhaustive()
    }
}

struct Backlog(Mutex<mpsc::Receiver<Box<dyn ByteStream>>>);

impl Listener for Backlog {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Box<dyn ByteStream>>> {
        let next = ready!(lock(&self.0).poll_next_unpin(cx));
        Poll::Ready(next.ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }
}

trait Duplex: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> Duplex for S {}

/// Owns a value of the application, and catches its panics. The option is `None` only during the drop.
struct Foreign<T: ?Sized>(Option<Pin<Box<T>>>);

impl<T: ?Sized> Foreign<T> {
    /// Returns the result of `call`, or an error that begins with `what` after a panic.
    fn poll<R>(
        &mut self,
        what: &'static str,
        call: impl FnOnce(Pin<&mut T>) -> Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        let value = self.0.as_mut().map(Pin::as_mut);
        let polled = catch_unwind(AssertUnwindSafe(|| value.map(call)));
        match polled {
            Ok(polled) => polled.unwrap_or(Poll::Ready(Err(io::ErrorKind::NotConnected.into()))),
            Err(panic) => Poll::Ready(Err(io::Error::other(describe(what, &panic)))),
        }
    }
}

impl<T: ?Sized> Drop for Foreign<T> {
    fn drop(&mut self) {
        // The panic hook reports the panic.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(self.0.take())));
    }
}

/// One of the application's streams. The reading task and the writing task share it through the mutex.
struct Guarded {
    stream: Mutex<Foreign<dyn Duplex>>,
    principal: Option<Principal>,
}

fn guarded(stream: impl Duplex + 'static, principal: Option<Principal>) -> Box<dyn ByteStream> {
    let stream: Pin<Box<dyn Duplex>> = Box::pin(stream);
    Box::new(Guarded { stream: Mutex::new(Foreign(Some(stream))), principal })
}

impl Guarded {
    fn poll<T>(
        &self,
        call: impl FnOnce(Pin<&mut (dyn Duplex + 'static)>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        lock(&self.stream).poll("the stream", call)
    }
}

/// Fails if a stream claims to have read or written more bytes than the buffer holds.
fn at_most(bytes_max: usize, bytes: usize) -> io::Result<usize> {
    if bytes > bytes_max {
        let problem = format!("the stream reports {bytes} bytes for a buffer of {bytes_max}");
        return Err(io::Error::other(problem));
    }
    Ok(bytes)
}

impl ByteStream for Guarded {
    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
        wanted: usize,
    ) -> Poll<io::Result<usize>> {
        let start = buffer.len();
        buffer.resize(start + wanted, 0);
        let read = self.poll(|stream| stream.poll_read(cx, &mut buffer[start..]));
        let read = read.map(|read| at_most(wanted, read?));
        let got = if let Poll::Ready(Ok(got)) = read { got } else { 0 };
        buffer.truncate(start + got);
        read
    }

    fn poll_write(&self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = ready!(self.poll(|stream| match slices {
            [only] => stream.poll_write(cx, only),
            _ => stream.poll_write_vectored(cx, slices),
        }))?;
        Poll::Ready(at_most(slices.iter().map(|slice| slice.len()).sum(), written))
    }

    fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_flush(cx))
    }

    fn principal(&self) -> Option<&Principal> {
        self.principal.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use futures::io::AllowStdIo;

    use super::*;

    struct PanicsInDrop;

    impl Drop for PanicsInDrop {
        fn drop(&mut self) {
            std::panic::resume_unwind(Box::new("a planned panic"));
        }
    }

    impl io::Read for PanicsInDrop {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Ok(0)
        }
    }

    impl io::Write for PanicsInDrop {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Ok(0)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn panic_in_the_drop_of_a_stream_or_a_dial_is_caught() {
        let streams = Streams::new(|address: String| async move {
            let stream = AllowStdIo::new(PanicsInDrop);
            if address == "hangs" {
                std::future::pending::<()>().await;
            }
            Ok(stream)
        });
        assert!(streams.dial("answers").now_or_never().is_some_and(|dialled| dialled.is_ok()));
        assert!(streams.dial("hangs").now_or_never().is_none());
        streams.accept(AllowStdIo::new(PanicsInDrop));
    }
}
