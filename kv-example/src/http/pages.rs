//! `/v1/kv`: lists keys, page by page.

use raft_service::http::{HttpError, Json};
use serde::Deserialize;
use serde_json::{Value, json};

use super::request::Parameters;
use super::{Node, error};
use crate::connect::Consistency;
use crate::output::entry_json;
use crate::store::{Answer, Page, Query};

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 1000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PageParameters {
    #[serde(default)]
    prefix: String,
    after: Option<String>,
    limit: Option<u32>,
    #[serde(default)]
    consistency: Consistency,
}

/// Returns a page of the keys that begin with a prefix.
pub(super) async fn get(
    node: Node,
    Parameters(parameters): Parameters<PageParameters>,
) -> Result<Json<Value>, HttpError> {
    let PageParameters { prefix, after, limit, consistency } = parameters;
    let limit = limit.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        let message = format!("limit is {limit}; expected a number from 1 to {LIMIT_MAX}");
        return Err(error::bad("bad-query", message));
    }
    let answer =
        node.caller.query_with(Query::Scan { prefix, after, limit }, consistency.into()).await?;
    let Answer::Page(page) = answer else { return Err(error::wrong_kind()) };
    Ok(Json(page_json(&page)))
}

fn page_json(page: &Page) -> Value {
    let entries = page.entries.iter().map(|(key, versioned)| entry_json(key, versioned));
    json!({
        "entries": Value::from_iter(entries),
        "more": page.more,
        "revision": page.revision.0,
    })
}
