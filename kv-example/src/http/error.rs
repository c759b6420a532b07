//! The errors that concern keys, leases and the limits of the store.

use axum::http::header::ETAG;
use axum::http::{HeaderValue, StatusCode};
use raft_service::http::HttpError;

use crate::limits::LimitError;
use crate::store::{Command, Version};

/// Returns the error for an invalid request.
pub(super) fn bad(code: &'static str, message: impl ToString) -> HttpError {
    HttpError::new(StatusCode::BAD_REQUEST, code, message)
}

/// Returns the error for a key that does not have the expected version. `tag` is its current entity tag.
pub(super) fn version_mismatch(current: Version, tag: Option<HeaderValue>) -> HttpError {
    let message = match current {
        Version::ABSENT => "the key does not exist".to_owned(),
        current => format!("the key has version {current}"),
    };
    let error = HttpError::new(StatusCode::PRECONDITION_FAILED, "version-mismatch", message);
    let error = error.with("current_version", current.0);
    match tag {
        Some(tag) => error.with_header(ETAG, tag),
        None => error,
    }
}

pub(super) fn no_key() -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, "no-key", "there is no such key")
}

/// Returns the error for a lease that has ended or never existed.
pub(super) fn no_lease(status: StatusCode) -> HttpError {
    HttpError::new(status, "no-lease", "the lease does not exist, or has ended")
}

pub(super) fn lease_full() -> HttpError {
    HttpError::new(StatusCode::CONFLICT, "lease-full", "too many keys are tied to the lease")
}

/// Returns the error for an answer of the wrong kind, which only a bug in this program can cause.
/// The request may have taken effect.
pub(super) fn wrong_kind() -> HttpError {
    let message = "the answer of the store does not fit the request";
    HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", message).maybe()
}

pub(super) fn of_limit(error: LimitError, command: &Command) -> HttpError {
    let message = error.explain(command);
    let large = |code| HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, code, &message);
    match error {
        LimitError::Key { .. } => large("key-too-large"),
        LimitError::Value { .. } => large("value-too-large"),
        LimitError::Transaction { .. } => large("transaction-too-large"),
        LimitError::Ttl { .. } => bad("ttl-too-long", &message),
    }
}
