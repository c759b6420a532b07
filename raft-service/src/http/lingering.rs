//! Closes connections whose client may still be sending a request.
//!
//! A node often responds before it has read the whole request, for example if the body is too large.
//! If it then closed the socket, TCP would answer the rest of the request with a reset, and the
//! client would lose the response. So the node first closes only its own direction, and discards what
//! arrives until the client closes the connection: see RFC 9112, section 9.6.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::Request;
use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The maximum number of bytes that the node discards. It exceeds the largest request that a node
/// accepts.
const BYTES_MAX: usize = 64 * 1024 * 1024;

/// The longest time for which the node waits for the client to close the connection.
const LINGER_MAX: Duration = Duration::from_secs(10);

/// Shuts down the write half of a connection. Then discards incoming data until the client closes the
/// connection, or until `BYTES_MAX` or `LINGER_MAX` is reached.
pub(super) async fn linger<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S) {
    let discard = async {
        let _ = stream.shutdown().await;
        let mut part = vec![0; 16 * 1024];
        let mut left = BYTES_MAX;
        while let Ok(bytes) = stream.read(&mut part).await
            && bytes > 0
            && bytes <= left
        {
            left -= bytes;
        }
    };
    let _ = timeout(LINGER_MAX, discard).await;
}

/// A flag that is set when the body of a request has arrived completely. `None` for a request without a body.
pub(super) struct Arrival(Option<Arc<AtomicBool>>);

impl Arrival {
    /// Wraps the request's body. Returns the new request, and a flag that is set when the body ends.
    pub(super) fn of(request: Request<Incoming>) -> (Request<Observed>, Arrival) {
        let is_complete = (!request.body().is_end_stream()).then(Arc::default);
        let arrival = Arrival(is_complete.clone());
        (request.map(|body| Observed { body, is_complete }), arrival)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.as_ref().is_none_or(|flag| flag.load(Ordering::Relaxed))
    }
}

/// A request body that sets its [`Arrival`] flag when it ends.
pub(super) struct Observed {
    body: Incoming,
    is_complete: Option<Arc<AtomicBool>>,
}

impl Body for Observed {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() || self.body.is_end_stream() {
            self.is_complete.iter().for_each(|flag| flag.store(true, Ordering::Relaxed));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn linger_ends_with_client_or_at_its_limits() {
        let lasts = async |pause: Duration| {
            let (mut stream, mut client) = tokio::io::duplex(1024);
            let begun = Instant::now();
            let sending = async {
                for _ in 0..4 {
                    tokio::time::sleep(pause).await;
                    let _ = client.write_all(b"more").await;
                }
                drop(client);
            };
            tokio::join!(linger(&mut stream), sending);
            begun.elapsed()
        };
        assert_eq!(lasts(Duration::from_secs(1)).await.as_secs(), 4);
        let (mut stream, client) = tokio::io::duplex(1024);
        let begun = Instant::now();
        linger(&mut stream).await;
        assert_eq!(begun.elapsed(), LINGER_MAX);
        drop(client);
    }
}
