//! A socket that fails with a timeout if the client reads too slowly.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};

use super::limits::{WRITE_TIMEOUT, transfer_time_max};

pub(super) struct WriteTimeout<S = TcpStream> {
    stream: S,
    /// The total time that completed writes have waited for the client to read. Each new request
    /// resets it.
    waited: Duration,
    /// The number of bytes that the socket has accepted since the client's last request.
    taken_bytes: usize,
    /// The write that is waiting, if any.
    waiting: Option<Waiting>,
}

struct Waiting {
    since: Instant,
    give_up: Pin<Box<Sleep>>,
}

impl<S> WriteTimeout<S> {
    pub(super) fn new(stream: S) -> WriteTimeout<S> {
        WriteTimeout { stream, waited: Duration::ZERO, taken_bytes: 0, waiting: None }
    }

    fn with_timeout(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(written) = written {
            if let Some(Waiting { since, .. }) = self.waiting.take() {
                self.waited += since.elapsed();
            }
            let bytes = written.as_ref().map_or(0, |bytes| *bytes);
            self.taken_bytes = self.taken_bytes.saturating_add(bytes);
            return Poll::Ready(written);
        }
        let all = (WRITE_TIMEOUT + transfer_time_max(self.taken_bytes)).saturating_sub(self.waited);
        let waiting = self.waiting.get_or_insert_with(|| {
            let now = Instant::now();
            let give_up = Box::pin(sleep_until(now + all.min(WRITE_TIMEOUT)));
            Waiting { since: now, give_up }
        });
        ready!(waiting.give_up.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            // The client has begun its next request, so reset the time limit for the response.
            self.waited = Duration::ZERO;
            self.taken_bytes = 0;
        }
        read
    }
}

/// A stream whose vectored write raises no SIGPIPE, which would kill a program that does not ignore it.
pub(super) trait WriteParts: AsyncWrite + Unpin {
    fn poll_write_parts(
        &mut self,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(self).poll_write_vectored(cx, parts)
    }
}

impl WriteParts for TcpStream {
    /// Windows has no such signal, and on Apple's systems each socket has the option `SO_NOSIGPIPE`.
    #[cfg(all(unix, not(target_vendor = "apple")))]
    fn poll_write_parts(
        &mut self,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
        let socket = &*self;
        let send = || {
            sendmsg(socket, parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)
                .map_err(io::Error::from)
        };
        loop {
            ready!(socket.poll_write_ready(cx))?;
            match socket.try_io(tokio::io::Interest::WRITABLE, send) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }
}

impl<S: WriteParts> AsyncWrite for WriteTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.with_timeout(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = self.stream.poll_write_parts(cx, parts);
        self.with_timeout(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    impl WriteParts for tokio::io::DuplexStream {}

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn response_to_a_closed_connection_raises_no_sigpipe() {
        use futures::FutureExt;
        use rustix::process::{Signal, getpid, kill_process};
        use tokio::signal::unix::{SignalKind, signal};

        let mut broken_pipes = signal(SignalKind::pipe()).unwrap();
        let mut later_signals = signal(SignalKind::window_change()).unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
        drop(port.accept().unwrap());
        let mut socket = WriteTimeout::new(stream);
        let parts = [io::IoSlice::new(b"a"), io::IoSlice::new(b"b")];
        let is_broken = |error: io::Error| error.kind() == io::ErrorKind::BrokenPipe;
        while !socket.write_vectored(&parts).await.is_err_and(is_broken) {}
        // Once tokio has reported this signal, it has also reported all earlier ones.
        kill_process(getpid(), Signal::WINCH).unwrap();
        later_signals.recv().await;
        assert!(broken_pipes.recv().now_or_never().is_none());
    }

    /// Simulates a client that reads an endless response at this rate. Returns the time after which
    /// the client is disconnected, or [`test_length`] if it stays connected. Like hyper, the test writes a
    /// part of the response only when the client has taken the previous part.
    async fn lasts(bytes_a_second: usize) -> Duration {
        let (stream, mut reader) = tokio::io::duplex(1024);
        let mut socket = WriteTimeout::new(stream);
        let begun = Instant::now();
        let writing = async {
            loop {
                if let Err(error) = socket.write_all(&[0; 64 * 1024]).await {
                    return error.kind();
                }
            }
        };
        let reading = async {
            let mut taken = vec![0; bytes_a_second];
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                reader.read_exact(&mut taken).await.unwrap();
            }
        };
        tokio::select! {
            biased;
            kind = writing => assert_eq!(kind, io::ErrorKind::TimedOut),
            () = reading => {}
            () = tokio::time::sleep(test_length()) => {}
        }
        begun.elapsed()
    }

    fn test_length() -> Duration {
        test_support::short_or_long(10 * WRITE_TIMEOUT, Duration::from_hours(1))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_times_out_and_fast_reader_does_not() {
        assert_eq!(lasts(1).await.as_secs(), 30);
        let slow = lasts(4 * 1024).await;
        assert!(slow > WRITE_TIMEOUT && slow < 2 * WRITE_TIMEOUT, "{slow:?}");
        assert_eq!(lasts(40 * 1024).await, test_length());
    }
}
