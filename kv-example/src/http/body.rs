//! Reads the body of a request within its limits.

use axum::body::{Body, BodyDataStream};
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures::StreamExt;
use tokio::time::{Instant, timeout_at};

use super::error::HttpError;
use super::memory_budget::{Budget, Reservation};
use super::{BODY_PAUSE_MAX, Node, transfer_time_max};

/// The body of a request, and the memory reserved for it.
pub(super) struct Read {
    pub(super) bytes: Bytes,
    _reservation: Reservation,
}

/// Reads a body of at most `bytes_max`. This function reserves memory for the bytes that have
/// arrived, and not for the declared length.
///
/// # Errors
/// The body is too large, too slow or incomplete, or there is not enough memory.
pub(super) async fn read(
    node: &Node,
    headers: &HeaderMap,
    body: Body,
    bytes_max: usize,
) -> Result<Read, HttpError> {
    let too_large = || {
        let message = format!("the body is larger than the limit of {bytes_max} bytes");
        HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, "body-too-large", message)
    };
    let declared = headers.get(CONTENT_LENGTH).and_then(|len| len.to_str().ok()?.parse().ok());
    let len_max: usize = declared.unwrap_or(bytes_max);
    let mut body = body.into_data_stream();
    if len_max > bytes_max {
        return Err(too_large());
    }
    match collect(&mut body, len_max, &node.bodies).await {
        Ok(read) => Ok(read),
        Err(Unread::TooLarge) => Err(too_large()),
        Err(Unread::BrokenOff(error)) => Err(HttpError::bad("body-broken-off", error)),
        Err(Unread::NoMemory(error)) => Err(error),
        Err(Unread::TooSlow) => {
            let message = "the body arrives too slowly";
            Err(HttpError::new(StatusCode::REQUEST_TIMEOUT, "body-too-slow", message))
        }
    }
}

/// Why a body was not read.
enum Unread {
    TooLarge,
    TooSlow,
    BrokenOff(axum::Error),
    NoMemory(HttpError),
}

async fn collect(
    body: &mut BodyDataStream,
    len_max: usize,
    budget: &Budget,
) -> Result<Read, Unread> {
    let begun = Instant::now();
    let (mut bytes, mut reservation) = (Vec::new(), budget.take(0).map_err(Unread::NoMemory)?);
    loop {
        let part = match timeout_at(give_up_at(begun, bytes.len()), body.next()).await {
            Ok(Some(part)) => part.map_err(Unread::BrokenOff)?,
            Ok(None) => return Ok(Read { bytes: bytes.into(), _reservation: reservation }),
            Err(_) => return Err(Unread::TooSlow),
        };
        let len = bytes.len() + part.len();
        if len > len_max {
            return Err(Unread::TooLarge);
        }
        if len > bytes.capacity() {
            // The capacity doubles each time, so that the body is copied only a few times.
            let capacity = len.max(2 * bytes.capacity()).min(len_max);
            let more = budget.take(capacity.saturating_sub(reservation.bytes()));
            reservation.grow(more.map_err(Unread::NoMemory)?);
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&part);
    }
}

/// Returns the deadline for the next part of a body. `bytes` is the number of bytes that have
/// arrived so far.
fn give_up_at(begun: Instant, bytes: usize) -> Instant {
    let pause_ends = Instant::now() + BODY_PAUSE_MAX;
    pause_ends.min(begun + BODY_PAUSE_MAX + transfer_time_max(bytes))
}
