//! Parses requests from JSON and writes results as JSON, for HTTP and for the command line. A value that
//! would be altered by the conversion is refused instead.

mod false_nulls;
mod probe;
mod repeated_keys;
mod unknown_fields;

use std::panic::{AssertUnwindSafe, catch_unwind};

use raft_rsm::{Budget, Exceeded, Quoted};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum number of bytes of a JSON text that raise the memory limit for decoding it. That limit is a
/// fixed amount plus the length of the encoded value. JSON is longer than postcard, so without this cap a
/// JSON request would get a much higher limit than the same request in postcard.
const COUNTED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The reason why a JSON text could not be parsed into the requested type.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonError {
    #[error(transparent)]
    Invalid(serde_json::Error),
    #[error(transparent)]
    RepeatedKey(serde_json::Error),
    #[error(transparent)]
    Exceeded(Exceeded),
    #[error("the field {} is unknown; correct its name, or leave it out", Quoted(.0))]
    UnknownField(String),
    #[error("decoding the request has panicked")]
    Panicked,
}

#[derive(Debug)]
pub(crate) struct Parsed<T> {
    pub(crate) value: T,
    /// The value's estimated heap memory in bytes, not counting the contents of its strings.
    pub(crate) bytes: usize,
}

/// Writes a parsed value as JSON again. That shows most of its fields to be known, at little cost.
pub(crate) type Echo<T> = fn(&T) -> Option<Vec<u8>>;

pub(crate) fn echo<T: Serialize>(value: &T) -> Option<Vec<u8>> {
    serde_json::to_vec(value).ok()
}

/// The [`Echo`] of a type that may lack `Serialize`.
pub(crate) fn no_echo<T>(_: &T) -> Option<Vec<u8>> {
    None
}

pub(crate) fn parse<T: DeserializeOwned>(
    text: &[u8],
    echo: Echo<T>,
) -> Result<Parsed<T>, JsonError> {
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
    let has_untyped = budget.has_untyped();
    let skipped = budget.into_ignored();
    if has_untyped || !skipped.is_empty() {
        let find = || unknown_fields::find(text, echo(&value), skipped, probe::parses::<T>);
        let found = catch_unwind(AssertUnwindSafe(find)).map_err(|_| JsonError::Panicked)?;
        found.map_or(Ok(()), |name| Err(JsonError::UnknownField(name)))?;
    }
    Ok(Parsed { value, bytes })
}

pub(crate) fn write(value: &impl Serialize) -> serde_json::Result<String> {
    let text = serde_json::to_string(value)?;
    if text.contains("null") {
        false_nulls::check(value)?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<Parsed<T>, JsonError> {
        super::parse(text, no_echo)
    }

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
        assert_matches!(error, JsonError::Exceeded(Exceeded::Memory(_)));
    }
}
