//! `/v1/kv/{key}`: reads, writes and deletes one key.

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, ETAG};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use raft_service::http::{HttpError, Json};
use serde::{Deserialize, Serialize};

use super::request::{NoParameters, parameters};
use super::tags::{Precondition, conditions, precondition};
use super::write::{carry_out, overwrite};
use super::{Node, error, key};
use crate::connect::Consistency;
use crate::store::{Answer, Command, LeaseId, Query, Response as Outcome, Version, Versioned};

pub(super) const KV_CREATED_REVISION: HeaderName = HeaderName::from_static("kv-created-revision");
pub(super) const KV_MODIFIED_REVISION: HeaderName = HeaderName::from_static("kv-modified-revision");
pub(super) const KV_LEASE: HeaderName = HeaderName::from_static("kv-lease");
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GetParameters {
    #[serde(default)]
    consistency: Consistency,
}

/// Returns the value of a key as the body of the response.
pub(super) async fn get(node: Node, request: Request) -> Result<Response, HttpError> {
    let key = key::of(request.uri())?;
    let GetParameters { consistency } = parameters(request.uri())?;
    let conditions = conditions(request);
    match node.caller.query_with(Query::Get { key: key.clone() }, consistency.into()).await? {
        Answer::Value(Some(versioned)) => {
            let tag = node.tag(&key, &versioned);
            match precondition(&conditions, &tag) {
                Precondition::Holds => {}
                Precondition::Failed => {
                    return Err(error::version_mismatch(versioned.version, Some(tag)));
                }
                Precondition::NotModified => {
                    return Ok((StatusCode::NOT_MODIFIED, [(ETAG, tag)]).into_response());
                }
            }
            // The response keeps the value in memory until it is sent, even if the key is deleted.
            // The value therefore counts against the memory budget.
            let reservation = node.caller.reserve(versioned.value.len())?;
            Ok(reservation.attach(value_response(versioned, tag)))
        }
        Answer::Value(None) => Err(error::no_key()),
        Answer::Page(_) | Answer::Changes(_) | Answer::Lease(_) | Answer::NodeInfo(_) => {
            Err(error::wrong_kind())
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PutParameters {
    lease: Option<u64>,
}

#[derive(Serialize)]
struct Written {
    version: u64,
}

/// Creates a key, or replaces its value.
pub(super) async fn put(node: Node, request: Request) -> Result<Response, HttpError> {
    let key = key::of(request.uri())?;
    let PutParameters { lease } = parameters(request.uri())?;
    let condition = node.condition(request.headers())?;
    let may_be_duplicate = request.headers().contains_key(IDEMPOTENCY_KEY);
    let read = {
        let (head, body) = request.into_parts();
        node.caller.read_body(&head.headers, body, node.limits.value_bytes_max).await?
    };
    let value = read.bytes.clone();
    let lease = lease.map(LeaseId);
    // The response must not carry the entity tag of another client's value. The tag is computed from the
    // key's value after the write. But a request with an idempotency key may be a duplicate, which writes
    // nothing. If another client has deleted and recreated the key since the original write, the key holds
    // that client's value. To detect this, note the value's revision before the write. `is_own` accepts only
    // a value with a later revision.
    let before = match may_be_duplicate {
        true => node.value_with_long_tag(&key).await?.map(|value| value.modified),
        false => None,
    };
    let is_own = |now: &Versioned| Some(now.modified) > before && now.value == read.bytes;
    let outcome = match condition {
        Some(_) => {
            let command = Command::Set { key: key.clone(), value, version: condition, lease };
            carry_out(&node, command).await?
        }
        None => overwrite(&node, &key, &value, lease).await?,
    };
    let created = matches!(outcome, Outcome::Created { .. }) || condition == Some(Version::ABSENT);
    match outcome {
        Outcome::Written { version } | Outcome::Created { version } => {
            let status = if created { StatusCode::CREATED } else { StatusCode::OK };
            let tag = node.tag_after_write(key, version, is_own).await;
            let mut response = (status, Json(Written { version: version.0 })).into_response();
            response.headers_mut().extend(tag.map(|tag| (ETAG, tag)));
            Ok(response)
        }
        Outcome::VersionMismatch { current } => {
            let tag = node.tag_after_write(key, current, |_| true).await;
            Err(error::version_mismatch(current, tag))
        }
        Outcome::NoKey => Err(error::version_mismatch(Version::ABSENT, None)),
        Outcome::NoLease => Err(error::no_lease(StatusCode::CONFLICT)),
        Outcome::TooMany => Err(error::lease_full()),
        Outcome::Deleted { .. }
        | Outcome::Committed { .. }
        | Outcome::ConditionFailed { .. }
        | Outcome::Granted { .. }
        | Outcome::KeptAlive { .. }
        | Outcome::Revoked => Err(error::wrong_kind()),
    }
}

/// Deletes a key.
pub(super) async fn delete(node: Node, request: Request) -> Result<StatusCode, HttpError> {
    let key = key::of(request.uri())?;
    let NoParameters {} = parameters(request.uri())?;
    let version = node.condition(request.headers())?;
    if version == Some(Version::ABSENT) {
        return Err(error::bad("bad-condition", "a DELETE cannot have If-None-Match"));
    }
    let command = Command::Delete { key: key.clone(), version };
    match carry_out(&node, command).await? {
        Outcome::Deleted { .. } => Ok(StatusCode::NO_CONTENT),
        Outcome::VersionMismatch { current } => {
            let tag = node.tag_after_write(key, current, |_| true).await;
            Err(error::version_mismatch(current, tag))
        }
        Outcome::NoKey => Err(error::no_key()),
        Outcome::Written { .. }
        | Outcome::Committed { .. }
        | Outcome::ConditionFailed { .. }
        | Outcome::Granted { .. }
        | Outcome::KeptAlive { .. }
        | Outcome::Created { .. }
        | Outcome::Revoked
        | Outcome::NoLease
        | Outcome::TooMany => Err(error::wrong_kind()),
    }
}

fn value_response(versioned: Versioned, tag: HeaderValue) -> Response {
    let Versioned { version: _, value, created, modified, lease } = versioned;
    // Without a charset, clients guess the encoding of text. `docs/http.md` promises none for other values.
    // The compiler vectorizes this loop, which makes it faster than `is_ascii`.
    let is_ascii = value.iter().fold(0, |bits, byte| bits | byte).is_ascii();
    let content_type = if !is_ascii && str::from_utf8(&value).is_ok() {
        const { HeaderValue::from_static("application/octet-stream; charset=utf-8") }
    } else {
        const { HeaderValue::from_static("application/octet-stream") }
    };
    let mut response = Response::new(Body::from(value));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    headers.insert(ETAG, tag);
    headers.insert(KV_CREATED_REVISION, HeaderValue::from(created.0));
    headers.insert(KV_MODIFIED_REVISION, HeaderValue::from(modified.0));
    if let Some(lease) = lease {
        headers.insert(KV_LEASE, HeaderValue::from(lease.0));
    }
    response
}
