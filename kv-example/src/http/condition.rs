//! Parses the condition of a write.

use axum::http::HeaderMap;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use raft_service::http::HttpError;

use super::request::only;
use super::{Node, error};
use crate::store::{Revision, Version};

impl Node {
    /// Converts the conditional headers of a write into the version that the store must check.
    ///
    /// # Errors
    /// The condition has a form that the store does not support.
    pub(super) fn condition(&self, headers: &HeaderMap) -> Result<Option<Version>, HttpError> {
        let condition = condition(headers)?;
        Ok(condition.map(|condition| match condition {
            Condition::Absent => Version::ABSENT,
            Condition::Version(version) => version.unique(),
            Condition::WrittenAt(revision) => Version::written_at(revision),
        }))
    }
}

/// The condition in the header `If-Match` or `If-None-Match`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Absent,
    /// The key must have this version. The entity tag has the form `"3"`.
    Version(Version),
    /// The key must have been written last at this revision. The entity tag has the form `"3-17"`.
    WrittenAt(Revision),
}

/// Parses the `If-Match` or `If-None-Match` header of a write. Returns `None` if the write has neither.
///
/// # Errors
/// The header has a form that the store does not support: a list, a weak tag, or another value that
/// is not a single tag.
pub(super) fn condition(headers: &HeaderMap) -> Result<Option<Condition>, HttpError> {
    match (only(headers, &IF_MATCH)?, only(headers, &IF_NONE_MATCH)?) {
        (None, None) => Ok(None),
        (Some(tag), None) => of_tag(tag).map(Some),
        (None, Some(b"*")) => Ok(Some(Condition::Absent)),
        (None, Some(_)) => Err(bad(
            "If-None-Match of a write must be *: the write is made only if the key does not exist",
        )),
        (Some(_), Some(_)) => Err(bad("a write can have If-Match or If-None-Match, not both")),
    }
}

fn of_tag(tag: &[u8]) -> Result<Condition, HttpError> {
    let text =
        tag.strip_prefix(b"\"").and_then(|tag| str::from_utf8(tag.strip_suffix(b"\"")?).ok());
    let number = |digits: &str| {
        let is_number = digits.bytes().all(|digit| digit.is_ascii_digit());
        digits.parse().ok().filter(|number| is_number && *number > 0)
    };
    let condition = text.and_then(|text| match text.split_once('-') {
        Some((version, revision)) => {
            number(version)?;
            number(revision).map(Revision).map(Condition::WrittenAt)
        }
        None => number(text).map(Version).map(Condition::Version),
    });
    condition.ok_or_else(|| {
        bad("If-Match must be one ETag of this key, like \"3\"; lists, W/ and * are not supported")
    })
}

fn bad(message: &str) -> HttpError {
    error::bad("bad-condition", message)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    fn of(pairs: &[(HeaderName, &str)]) -> Result<Option<Condition>, HttpError> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(name, value.parse().unwrap());
        }
        condition(&headers)
    }

    #[test]
    fn condition_accepts_one_tag_or_absence() {
        assert_eq!(of(&[]).unwrap(), None);
        assert_eq!(of(&[(IF_MATCH, "\"3\"")]).unwrap(), Some(Condition::Version(Version(3))));
        let written_at = Condition::WrittenAt(Revision(17));
        assert_eq!(of(&[(IF_MATCH, "\"3-17\"")]).unwrap(), Some(written_at));
        assert_eq!(of(&[(IF_NONE_MATCH, "*")]).unwrap(), Some(Condition::Absent));
    }

    #[test]
    fn condition_refuses_anything_but_one_tag() {
        for senseless in [
            "3",
            "\"0\"",
            "\"\"",
            "\"",
            "*",
            "W/\"3\"",
            "\"1\", \"2\"",
            "\"+3\"",
            "\"-1\"",
            "\"99999999999999999999\"",
            "\"three\"",
            "\"3-\"",
            "\"3-0\"",
            "\"3-1-7\"",
        ] {
            assert!(of(&[(IF_MATCH, senseless)]).is_err(), "{senseless}");
        }
        assert!(of(&[(IF_NONE_MATCH, "\"3\"")]).is_err());
        assert!(of(&[(IF_MATCH, "\"3\""), (IF_NONE_MATCH, "*")]).is_err());
        assert!(of(&[(IF_MATCH, "\"3\""), (IF_MATCH, "\"4\"")]).is_err());
    }
}
