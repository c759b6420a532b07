//! Parses the parameters of a URL, and headers that may be sent only once.

use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Uri};
use raft_service::http::HttpError;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error;

/// The parameters of a query string. Unlike axum's `Query`, it fails with an [`HttpError`].
pub(super) struct Parameters<T>(pub(super) T);

/// An empty set of parameters.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoParameters {}

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Parameters<T> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Parameters<T>, HttpError> {
        parameters(&parts.uri).map(Parameters)
    }
}

/// Parses the query string as [`Parameters`] does.
pub(super) fn parameters<T: DeserializeOwned>(uri: &Uri) -> Result<T, HttpError> {
    match Query::try_from_uri(uri) {
        Ok(Query(parameters)) => Ok(parameters),
        Err(rejection) => Err(error::bad("bad-query", rejection.body_text())),
    }
}

/// Returns the value of a header that may be sent only once.
pub(super) fn only<'h>(
    headers: &'h HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'h [u8]>, HttpError> {
    let mut values = headers.get_all(name).iter();
    let value = values.next().map(|value| value.as_bytes().trim_ascii());
    match values.next() {
        None => Ok(value),
        Some(_) => Err(error::bad("bad-header", format!("{name} may be sent only once"))),
    }
}
