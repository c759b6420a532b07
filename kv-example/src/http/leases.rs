//! `/v1/leases`: grants, renews, shows and revokes leases.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, Path};
use axum::http::header::{FORWARDED, LOCATION, VIA};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Version};
use axum::response::Response;
use raft_service::http::{HttpError, Json};
use serde::Deserialize;
use serde_json::json;

use super::request::{NoParameters, Parameters};
use super::write::carry_out;
use super::{Node, error, json_response};
use crate::clerk::{self, LeaseError};
use crate::store::{Answer, Command, LeaseId, LeaseInfo, Query, Response as Outcome};

/// The maximum size of the body of a request for a lease.
const BODY_BYTES_MAX: usize = 4 * 1024;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GrantBody {
    ttl_seconds: f64,
}

/// The lease in the path of a request.
pub(super) struct Id(LeaseId);

impl<S: Send + Sync> FromRequestParts<S> for Id {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Id, HttpError> {
        match Path::<u64>::from_request_parts(parts, state).await {
            Ok(Path(id)) => Ok(Id(LeaseId(id))),
            Err(_) => Err(error::bad("bad-lease", "the id of a lease must be a number")),
        }
    }
}

/// Grants a lease, which ends unless it is kept alive.
pub(super) async fn grant(
    node: Node,
    version: Version,
    _: Parameters<NoParameters>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    let read = node.caller.read_body(&headers, body, BODY_BYTES_MAX).await?;
    let Json(GrantBody { ttl_seconds }) = Json::from_bytes(&read.bytes)?;
    let ttl = Duration::try_from_secs_f64(ttl_seconds).ok().filter(|ttl| !ttl.is_zero());
    let Some(ttl) = ttl else {
        return Err(error::bad("bad-json", "ttl_seconds must be a number greater than 0"));
    };
    match clerk::granted(&carry_out(&node, Command::Grant { ttl }).await?) {
        Ok(lease) => {
            let granted = json!({ "id": lease.0, "ttl_seconds": ttl.as_secs_f64() });
            let mut response = json_response(StatusCode::CREATED, &granted);
            if let Ok(location) = HeaderValue::from_str(&location(lease, version, &headers)) {
                response.headers_mut().insert(LOCATION, location);
            }
            Ok(response)
        }
        Err(LeaseError::TooMany) => {
            Err(HttpError::unavailable("leases-full", "there are too many leases"))
        }
        Err(LeaseError::NoLease | LeaseError::Client(_)) => Err(error::wrong_kind()),
    }
}

/// Returns the `Location` of a new lease. If the request came through a proxy, the client gets a relative
/// link, because the proxy may have removed a prefix from the path. Other clients get an absolute path,
/// because they may append the link to the address of the node.
fn location(lease: LeaseId, version: Version, headers: &HeaderMap) -> String {
    let is_of_proxy = |name: &HeaderName| {
        name == FORWARDED || name == VIA || name.as_str().starts_with("x-forwarded-")
    };
    // HTTP/1.0 also counts as a sign of a proxy. By default, nginx adds none of these headers, but forwards
    // requests with HTTP/1.0.
    match version == Version::HTTP_10 || headers.keys().any(is_of_proxy) {
        true => format!("leases/{lease}"),
        false => format!("/v1/leases/{lease}"),
    }
}

/// Renews a lease, so that its time to live starts again.
pub(super) async fn keep_alive(
    node: Node,
    Id(lease): Id,
    _: Parameters<NoParameters>,
) -> Result<Response, HttpError> {
    match clerk::kept_alive(&carry_out(&node, Command::KeepAlive { lease }).await?) {
        Ok(ttl) => {
            let kept = json!({ "id": lease.0, "ttl_seconds": ttl.as_secs_f64() });
            Ok(json_response(StatusCode::OK, &kept))
        }
        Err(LeaseError::NoLease) => Err(error::no_lease(StatusCode::NOT_FOUND)),
        Err(LeaseError::TooMany | LeaseError::Client(_)) => Err(error::wrong_kind()),
    }
}

/// Ends a lease, and deletes its keys.
pub(super) async fn revoke(
    node: Node,
    Id(lease): Id,
    _: Parameters<NoParameters>,
) -> Result<StatusCode, HttpError> {
    match carry_out(&node, Command::Revoke { lease }).await? {
        Outcome::Revoked => Ok(StatusCode::NO_CONTENT),
        Outcome::NoLease => Err(error::no_lease(StatusCode::NOT_FOUND)),
        Outcome::Written { .. }
        | Outcome::Created { .. }
        | Outcome::Deleted { .. }
        | Outcome::VersionMismatch { .. }
        | Outcome::NoKey
        | Outcome::Committed { .. }
        | Outcome::ConditionFailed { .. }
        | Outcome::Granted { .. }
        | Outcome::KeptAlive { .. }
        | Outcome::TooMany => Err(error::wrong_kind()),
    }
}

/// Returns the remaining time of a lease, and the keys that end with it.
pub(super) async fn get(
    node: Node,
    Id(lease): Id,
    _: Parameters<NoParameters>,
) -> Result<Response, HttpError> {
    match node.caller.query(Query::Lease { lease }).await? {
        Answer::Lease(Some(LeaseInfo { ttl, left, keys })) => {
            let info = json!({
                "id": lease.0,
                "ttl_seconds": ttl.as_secs_f64(),
                "left_seconds": left.as_secs_f64(),
                "keys": keys,
            });
            Ok(json_response(StatusCode::OK, &info))
        }
        Answer::Lease(None) => Err(error::no_lease(StatusCode::NOT_FOUND)),
        Answer::Value(_) | Answer::Page(_) | Answer::Changes(_) | Answer::NodeInfo(_) => {
            Err(error::wrong_kind())
        }
    }
}
