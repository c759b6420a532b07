//! Parses requests from JSON and writes results as JSON, for HTTP and for the command line. A value that
//! would be altered by the conversion is refused instead.

mod false_nulls;
mod repeated_keys;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use raft_rsm::{Budget, Exceeded, Quoted};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum number of bytes of a JSON text that raise the memory limit for decoding it. That limit is a
/// fixed amount plus the length of the encoded value. JSON is longer than postcard, so without this cap a
/// JSON request would get a much higher limit than the same request in postcard.
const COUNTED_BYTES_MAX: usize = 4 * 1024 * 1024;

static REFUSES_UNKNOWN_FIELDS: AtomicBool = AtomicBool::new(false);

/// Makes this process refuse JSON that has a field unknown to the target Rust type, also in nested values. This
/// holds for all routes, for [`Json`](crate::http::Json), and for the commands `propose`, `query` and `subscribe`.
///
/// Call this function if a dropped field would change what a command does. Suppose that a client writes
/// `verison` for an optional `version`. By default, the node only logs the unknown name, and applies the
/// command as if it had no `version`. The drawback of this function is that an older node also refuses the
/// fields that a newer client has added.
///
/// # Fields that it misses
///
/// For some types, serde first copies the JSON into a buffer, and does not report the fields that it drops
/// from there. So unknown fields are neither refused nor logged anywhere inside:
///
/// - an enum with `#[serde(tag = "...")]` or `#[serde(untagged)]`,
/// - the content of an enum with `#[serde(tag = "...", content = "...")]`, if it precedes the tag,
/// - a struct with a `#[serde(flatten)]` field.
///
/// Put `#[serde(deny_unknown_fields)]` on such an enum, and on each type inside it. With `tag` alone, also
/// write a variant without fields as `Clear {}`, because `Clear` accepts any field. serde does not support
/// that attribute together with `flatten`, so name the fields in the struct itself.
pub fn refuse_unknown_fields() {
    REFUSES_UNKNOWN_FIELDS.store(true, Ordering::Relaxed);
}

/// The reason why a JSON text could not be parsed into the requested type.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonError {
    #[error(transparent)]
    Invalid(serde_json::Error),
    #[error(transparent)]
    RepeatedKey(serde_json::Error),
    #[error(transparent)]
    Exceeded(Exceeded),
    #[error("these fields are unknown: {0}")]
    UnknownFields(String),
    #[error("decoding the request has panicked")]
    Panicked,
}

#[derive(Debug)]
pub(crate) struct Parsed<T> {
    pub(crate) value: T,
    /// The names of the fields that were dropped, if any.
    pub(crate) dropped: Option<String>,
    /// The value's estimated heap memory in bytes, not counting the contents of its strings.
    pub(crate) bytes: usize,
}

pub(crate) fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<Parsed<T>, JsonError> {
    let budget = Budget::for_request(text.len().min(COUNTED_BYTES_MAX));
    let mut json = serde_json::Deserializer::from_slice(text);
    let read = || {
        let value = T::deserialize(budget.limit(&mut json))?;
        json.end().map(|()| value)
    };
    let read = catch_unwind(AssertUnwindSafe(read)).map_err(|_| JsonError::Panicked)?;
    if let Some(limit) = budget.exceeded() {
        return Err(JsonError::Exceeded(limit));
    }
    let value = read.map_err(JsonError::Invalid)?;
    if budget.has_map() {
        repeated_keys::check(text).map_err(JsonError::RepeatedKey)?;
    }
    let bytes = budget.used_bytes();
    Ok(Parsed { value, bytes, dropped: dropped(&budget.into_ignored())? })
}

pub(crate) fn write(value: &impl Serialize) -> serde_json::Result<String> {
    let text = serde_json::to_string(value)?;
    if text.contains("null") {
        false_nulls::check(value)?;
    }
    Ok(text)
}

fn dropped(unknown: &[String]) -> Result<Option<String>, JsonError> {
    if unknown.is_empty() {
        return Ok(None);
    }
    let names = Vec::from_iter(unknown.iter().map(|name| Quoted(name).to_string())).join(", ");
    match REFUSES_UNKNOWN_FIELDS.load(Ordering::Relaxed) {
        true => Err(JsonError::UnknownFields(names)),
        false => Ok(Some(names)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_and_long_integers_are_exact() {
        let mut bits = 0x9e37_79b9_7f4a_7c15_u64;
        for _ in 0..10_000 {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let sent = (f64::from_bits(bits), u128::from(bits) << 64);
            if sent.0.is_finite() {
                let text = serde_json::to_vec(&sent).unwrap();
                assert_eq!(parse::<(f64, u128)>(&text).unwrap().value, sent);
            }
        }
        assert!(parse::<f32>(b"1e39").is_err(), "it is no infinity");
    }

    #[test]
    fn unknown_fields_are_named_at_any_depth() {
        #[derive(Debug, PartialEq, serde::Deserialize)]
        enum Command {
            Delete { version: Option<u64> },
        }
        let Parsed { value: commands, dropped, .. } =
            parse::<Vec<Command>>(br#"[{"Delete": {"verison": 7}}]"#).unwrap();
        assert_eq!(commands, [Command::Delete { version: None }]);
        assert!(dropped.unwrap().contains("verison"));
    }

    /// The documentation of `refuse_unknown_fields` names these exceptions.
    #[test]
    fn unknown_field_that_serde_buffers_is_missed() {
        #[derive(serde::Deserialize)]
        #[serde(tag = "op")]
        enum Internal {
            Delete {},
        }
        #[derive(serde::Deserialize)]
        #[serde(tag = "op", content = "with")]
        enum Adjacent {
            Delete {},
        }
        assert_eq!(parse::<Internal>(br#"{"op": "Delete", "x": 7}"#).unwrap().dropped, None);
        let is_noticed = |text: &[u8]| parse::<Adjacent>(text).unwrap().dropped.is_some();
        assert!(!is_noticed(br#"{"with": {"x": 7}, "op": "Delete"}"#));
        assert!(is_noticed(br#"{"op": "Delete", "with": {"x": 7}}"#));
        assert!(is_noticed(br#"{"op": "Delete", "with": {}, "x": 7}"#));
    }

    #[test]
    fn tagged_enum_with_the_attribute_refuses_unknown_fields() {
        #[derive(serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Inner {}
        #[derive(serde::Deserialize)]
        #[serde(tag = "op", deny_unknown_fields)]
        enum Internal {
            Delete {},
            Put(Inner),
            Unit,
        }
        #[derive(serde::Deserialize)]
        #[serde(tag = "op", content = "with", deny_unknown_fields)]
        enum Adjacent {
            Delete {},
        }
        for (op, refuses) in [("Delete", true), ("Put", true), ("Unit", false)] {
            let with = |rest| parse::<Internal>(format!(r#"{{"op": "{op}"{rest}}}"#).as_bytes());
            assert!(with("").is_ok());
            assert_eq!(with(r#", "x": 7"#).is_err(), refuses, "{op}");
        }
        assert!(parse::<Adjacent>(br#"{"with": {}, "op": "Delete"}"#).is_ok());
        assert!(parse::<Adjacent>(br#"{"with": {"x": 7}, "op": "Delete"}"#).is_err());
    }

    #[test]
    fn repeated_key_of_a_map_is_refused() {
        type Maps = Vec<std::collections::HashMap<String, u128>>;
        let long = u128::MAX;
        assert!(
            parse::<Maps>(format!(r#"[{{"a": 1, "b": {long}}}, {{"a": 1}}]"#).as_bytes()).is_ok()
        );
        let error = parse::<Maps>(br#"[{}, {"a": 1, "b": 2, "\u0061": 3}]"#).unwrap_err();
        assert!(error.to_string().contains("twice"), "{error}");
    }

    #[test]
    fn only_a_true_null_is_written() {
        assert_eq!(
            write(&(None::<f64>, Some(Some(0.5)), Some([None::<u8>]))).unwrap(),
            "[null,0.5,[null]]"
        );
        assert!(write(&vec![(1, Ok::<_, ()>(f64::NAN))]).is_err());
        assert!(write(&std::collections::BTreeMap::from([("a", f32::INFINITY)])).is_err());
        assert!(write(&Some(None::<u8>)).is_err());
    }

    #[test]
    fn map_may_have_bytes_as_keys() {
        let map: std::collections::BTreeMap<bytes::Bytes, u8> =
            parse(br#"{"a": 1}"#).unwrap().value;
        assert_eq!(map, [(bytes::Bytes::from_static(b"a"), 1)].into());
    }

    #[test]
    fn many_short_items_exceed_the_limit_on_memory() {
        let text = format!("[{}null]", "null,".repeat(40_000));
        let error = parse::<Vec<Option<[[u64; 32]; 4]>>>(text.as_bytes()).unwrap_err();
        assert!(matches!(error, JsonError::Exceeded(Exceeded::Memory(_))), "{error}");
    }
}
