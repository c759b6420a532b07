//! `/v1/transactions`: writes several keys atomically.

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use raft_service::http::{HttpError, Json};
use serde::Deserialize;
use serde_json::json;

use super::entry::value_of;
use super::request::{NoParameters, Parameters};
use super::write::carry_out;
use super::{Node, error, json_response};
use crate::limits::TRANSACTION_PARTS_MAX;
use crate::output::quoted;
use crate::store::{
    Command, Condition, LeaseId, Response as Outcome, Revision, Transaction, Version, Write,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TransactionBody {
    #[serde(default)]
    conditions: Vec<AskedCondition>,
    writes: Vec<AskedWrite>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AskedCondition {
    key: String,
    version: Option<u64>,
    modified: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum AskedWrite {
    Put(AskedPut),
    Delete(AskedDelete),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AskedPut {
    key: String,
    value: Option<String>,
    value_base64: Option<String>,
    lease: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AskedDelete {
    key: String,
}

/// Applies all writes if all conditions hold. Otherwise applies none.
pub(super) async fn post(
    node: Node,
    _: Parameters<NoParameters>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    let transaction = {
        let read = node.caller.read_body(&headers, body, node.transaction_bytes_max()).await?;
        let Json(asked) = Json::from_bytes(&read.bytes)?;
        transaction(asked).map_err(|problem| error::bad("bad-json", problem))?
    };
    match carry_out(&node, Command::Transact(transaction)).await? {
        Outcome::Committed { revision } => {
            Ok(json_response(StatusCode::OK, &json!({ "revision": revision.0 })))
        }
        Outcome::ConditionFailed { key, current } => {
            let status = StatusCode::PRECONDITION_FAILED;
            let message = match current {
                Version::ABSENT => format!("there is no key {}", quoted(&key)),
                current => format!("key {} has version {current}", quoted(&key)),
            };
            let error = HttpError::new(status, "condition-failed", message);
            Err(error.with("key", key).with("current_version", current.0))
        }
        Outcome::NoLease => Err(error::no_lease(StatusCode::CONFLICT)),
        Outcome::TooMany => Err(error::lease_full()),
        Outcome::Written { .. }
        | Outcome::Deleted { .. }
        | Outcome::VersionMismatch { .. }
        | Outcome::NoKey
        | Outcome::Granted { .. }
        | Outcome::KeptAlive { .. }
        | Outcome::Created { .. }
        | Outcome::Revoked => Err(error::wrong_kind()),
    }
}

impl Node {
    /// Returns the maximum size of the request body. A transaction's values may total `value_bytes_max`, and
    /// base64 makes them a third longer. In addition, each key may take `key_bytes_max`.
    fn transaction_bytes_max(&self) -> usize {
        2 * self.limits.value_bytes_max + TRANSACTION_PARTS_MAX * (self.limits.key_bytes_max + 128)
    }
}

pub(super) fn transaction(asked: TransactionBody) -> Result<Transaction, String> {
    let conditions =
        asked.conditions.into_iter().map(|AskedCondition { key, version, modified }| {
            let version = match (version, modified) {
                (Some(version), None) => Version(version),
                (None, Some(modified)) => Version::written_at(Revision(modified)),
                (None, None) | (Some(_), Some(_)) => {
                    return Err("a condition needs either version or modified".to_owned());
                }
            };
            Ok(Condition { key, version })
        });
    let writes = asked.writes.into_iter().map(|write| match write {
        AskedWrite::Put(AskedPut { key, value, value_base64, lease }) => {
            let value = value_of(value, value_base64)?;
            Ok(Write::Put { key, value, lease: lease.map(LeaseId) })
        }
        AskedWrite::Delete(AskedDelete { key }) => Ok(Write::Delete { key }),
    });
    Ok(Transaction {
        conditions: conditions.collect::<Result<_, String>>()?,
        writes: writes.collect::<Result<_, String>>()?,
    })
}
