//! Entity tags, each of which identifies one value of a key forever.
//!
//! The tag is normally the version of the key, as in `"3"`. Before version 3 of the state machine, an
//! earlier value of the key may have had the same version. The tag of such a value also contains the revision of
//! its write, as in `"3-17"`.

use std::sync::{PoisonError, RwLockReadGuard};

use axum::extract::Request;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use raft_rsm::Consistency;
use raft_service::http::HttpError;

use super::Node;
use crate::store::{Answer, Query, Repeats, Revision, Version, Versioned};

impl Node {
    pub(super) fn tag(&self, key: &str, value: &Versioned) -> HeaderValue {
        let is_unique = self.repeats().is_unique(key, value);
        tag_of(value.version, (!is_unique).then_some(value.modified))
    }

    /// Returns the entity tag for the response to a write.
    ///
    /// The tag may need a revision, but the store's response contains only `version`. So this function takes
    /// the revision from the key's current value. If that value has another version, or `is_expected` rejects
    /// the value, the tag is the version alone. Such a tag matches no other value.
    pub(super) async fn tag_after_write(
        &self,
        key: String,
        version: Version,
        is_expected: impl FnOnce(&Versioned) -> bool,
    ) -> Option<HeaderValue> {
        if version == Version::ABSENT {
            return None;
        }
        let now = self.value_with_long_tag(&key).await.ok().flatten();
        let expected = now.filter(|now| now.version == version && is_expected(now));
        Some(expected.map_or_else(|| tag_of(version, None), |now| self.tag(&key, &now)))
    }

    /// Returns the current value of a key if its entity tag may need a revision. Returns `None` if
    /// the key has never reused a version.
    pub(super) async fn value_with_long_tag(
        &self,
        key: &str,
    ) -> Result<Option<Versioned>, HttpError> {
        let get = || Query::Get { key: key.to_owned() };
        // The code below reads this node's local state. On a follower, that state could lack even a write
        // that the follower has just forwarded. So make a linearizable query first, which waits until the
        // node has applied all committed writes.
        if self.caller.raft().leadership().is_none() {
            self.caller.query(get()).await?;
        }
        if self.repeats().has_only_unique(key) {
            return Ok(None);
        }
        let now = self.caller.raft().query_with(get(), Consistency::Stale).await;
        Ok(if let Ok(Answer::Value(now)) = now { now } else { None })
    }

    pub(super) fn repeats(&self) -> RwLockReadGuard<'_, Repeats> {
        self.repeats.read().unwrap_or_else(PoisonError::into_inner)
    }
}

fn tag_of(version: Version, modified: Option<Revision>) -> HeaderValue {
    let tag = match modified {
        Some(modified) => format!("\"{version}-{modified}\""),
        None => format!("\"{version}\""),
    };
    HeaderValue::from_str(&tag).unwrap_or(HeaderValue::from_static("\"0\""))
}

/// How to answer a read with conditions.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Precondition {
    Holds,
    /// `If-Match` does not list the tag of the value.
    Failed,
    /// The client has this value already, according to `If-None-Match`.
    NotModified,
}

/// Returns the headers of a read if it has `If-Match` or `If-None-Match`. Otherwise returns an empty map,
/// so that the memory of the request is freed before the read waits for its answer.
pub(super) fn conditions(request: Request) -> HeaderMap {
    let headers = request.into_parts().0.headers;
    match headers.contains_key(IF_MATCH) || headers.contains_key(IF_NONE_MATCH) {
        true => headers,
        false => HeaderMap::new(),
    }
}

/// Compares the conditions of a read with the tag of the value.
pub(super) fn precondition(headers: &HeaderMap, tag: &HeaderValue) -> Precondition {
    let has = |name: &HeaderName, weak: &[u8]| {
        let values = headers.get_all(name).iter().map(HeaderValue::as_bytes);
        let mut tags = values.flat_map(|value| value.split(|byte| *byte == b',')).peekable();
        tags.peek()?;
        Some(
            tags.map(<[u8]>::trim_ascii)
                .any(|other| other == b"*" || other.trim_prefix(weak) == tag.as_bytes()),
        )
    };
    // RFC 9110, section 13.1: a weak tag (`W/`) never satisfies `If-Match`.
    if has(&IF_MATCH, b"") == Some(false) {
        return Precondition::Failed;
    }
    match has(&IF_NONE_MATCH, b"W/") {
        Some(true) => Precondition::NotModified,
        Some(false) | None => Precondition::Holds,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn precondition_of_read_compares_lists_of_tags() {
        let of = |name: HeaderName, value: &str| {
            let headers = [(name, value.parse().unwrap())].into_iter().collect();
            precondition(&headers, &HeaderValue::from_static("\"3\""))
        };
        assert_eq!(precondition(&HeaderMap::new(), &tag_of(Version(3), None)), Precondition::Holds);
        for (value, is_match, is_none_match) in [
            ("\"3\"", Precondition::Holds, Precondition::NotModified),
            ("\"1\", \"3\"", Precondition::Holds, Precondition::NotModified),
            ("*", Precondition::Holds, Precondition::NotModified),
            ("W/\"3\"", Precondition::Failed, Precondition::NotModified),
            ("\"3-17\"", Precondition::Failed, Precondition::Holds),
            ("", Precondition::Failed, Precondition::Holds),
        ] {
            assert_eq!(of(IF_MATCH, value), is_match, "{value}");
            assert_eq!(of(IF_NONE_MATCH, value), is_none_match, "{value}");
        }
    }
}
