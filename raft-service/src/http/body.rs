//! Reads the body of a request within its limits.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use axum::body::{Body, HttpBody};
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures::StreamExt;
use hyper::body::Frame;
use tokio::time::{Instant, Sleep, sleep_until};

use super::error::HttpError;
use super::limits::{BODY_PAUSE_MAX, transfer_time_max};
use super::memory_budget::{Budget, Reservation};

/// The body of a request, from [`Caller::read_body`](super::Caller::read_body). It counts against the
/// server's memory for request bodies until this value is dropped.
#[derive(Debug)]
#[non_exhaustive]
pub struct RequestBody {
    /// The whole body.
    pub bytes: Bytes,
    _reservation: Option<Reservation>,
}

/// Reads a body of at most `bytes_max`. This function reserves memory for the bytes that have
/// arrived, and not for the declared length.
///
/// # Errors
/// The body is too large, too slow or incomplete, or there is not enough memory.
pub(super) async fn read(
    budget: &Budget,
    headers: &HeaderMap,
    body: Body,
    bytes_max: usize,
) -> Result<RequestBody, HttpError> {
    let too_large = || {
        let message = format!("the body is larger than the limit of {bytes_max} bytes");
        HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, "body-too-large", message)
    };
    let declared = headers.get(CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse().ok());
    let len_max: usize = declared.unwrap_or(bytes_max);
    if len_max > bytes_max {
        return Err(too_large());
    }
    let mut body = body.into_data_stream();
    let mut bytes = Vec::new();
    let mut reservation = None::<Reservation>;
    while let Some(part) = body.next().await {
        let part = part.map_err(|error| unread(&error))?;
        let len = bytes.len() + part.len();
        if len > len_max {
            return Err(too_large());
        }
        if len > bytes.capacity() {
            // The capacity doubles each time, so that the body is copied only a few times.
            let capacity = len.max(2 * bytes.capacity()).min(len_max);
            match &mut reservation {
                Some(held) => held.grow(budget.take(capacity.saturating_sub(held.bytes()))?),
                None => reservation = Some(budget.take(capacity)?),
            }
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&part);
    }
    Ok(RequestBody { bytes: bytes.into(), _reservation: reservation })
}

fn unread(error: &axum::Error) -> HttpError {
    let mut causes = std::iter::successors(error.source(), |error| (*error).source());
    match causes.any(|cause| cause.is::<TooSlow>()) {
        true => HttpError::new(StatusCode::REQUEST_TIMEOUT, "body-too-slow", TooSlow),
        false => HttpError::bad("body-broken-off", error),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the body arrives too slowly")]
struct TooSlow;

/// Wraps a body so that reading fails if the client sends too slowly. The time limit is enforced here and not
/// in [`read`], so that it also applies when a user's route reads the body with an axum extractor.
pub(super) fn with_time_limit<B>(body: B) -> Body
where
    B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    if body.is_end_stream() {
        return Body::empty();
    }
    Body::new(Timed { body: Some(body), begun: None, bytes: 0, give_up: None })
}

/// A body with a time limit. The timer is created only when the reader has to wait, because most bodies
/// arrive together with the head of their request.
struct Timed<B> {
    /// `None` after the time limit has passed.
    body: Option<B>,
    /// When the reader first had to wait.
    begun: Option<Instant>,
    /// The number of bytes that have arrived.
    bytes: usize,
    /// The timer for the part that the reader is waiting for.
    give_up: Option<Pin<Box<Sleep>>>,
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>> + Unpin> HttpBody for Timed<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Timed { body: Some(body), begun, bytes, give_up } = &mut *self else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(cx).map_err(Into::into)? {
            *give_up = None;
            let data = frame.as_ref().and_then(Frame::data_ref);
            *bytes = bytes.saturating_add(data.map_or(0, Bytes::len));
            return Poll::Ready(frame.map(Ok));
        }
        let begun = *begun.get_or_insert_with(Instant::now);
        let timer = give_up.get_or_insert_with(|| Box::pin(sleep_until(give_up_at(begun, *bytes))));
        ready!(timer.as_mut().poll(cx));
        self.body = None;
        Poll::Ready(Some(Err(TooSlow.into())))
    }
}

/// Returns the deadline for the next part of a body. `bytes` is the number of bytes that have
/// arrived so far.
fn give_up_at(begun: Instant, bytes: usize) -> Instant {
    let pause_ends = Instant::now() + BODY_PAUSE_MAX;
    pause_ends.min(begun + BODY_PAUSE_MAX + transfer_time_max(bytes))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::{FutureExt, stream};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn body_that_pauses_fails_for_every_reader() {
        let pausing = || {
            let first = stream::iter([Ok::<_, BoxError>("[")]);
            with_time_limit(Body::from_stream(first.chain(stream::pending())))
        };
        let error = read(&Budget::new(100), &HeaderMap::new(), pausing(), 100).await.err();
        assert_eq!(error.unwrap().code(), "body-too-slow");
        assert!(axum::body::to_bytes(pausing(), 100).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn body_without_long_pauses_needs_the_minimum_rate() {
        let error_at = async |bytes_a_second: usize| {
            let parts = stream::iter(0..30).then(move |_| async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Ok::<_, BoxError>(vec![0; bytes_a_second])
            });
            let body = with_time_limit(Body::from_stream(parts));
            let read = read(&Budget::new(1 << 24), &HeaderMap::new(), body, 1 << 24).await;
            read.err().map(|error| error.code())
        };
        assert_eq!(error_at(1024).await, Some("body-too-slow"));
        assert_eq!(error_at(40 * 1024).await, None);
    }

    /// The test has no runtime, so a timer would panic.
    #[test]
    fn body_that_has_arrived_needs_no_timer() {
        let body = with_time_limit(Body::from("[]"));
        let read = read(&Budget::new(100), &HeaderMap::new(), body, 100).now_or_never();
        assert_eq!(read.unwrap().unwrap().bytes, "[]");
    }
}
