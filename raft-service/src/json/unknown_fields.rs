//! Finds a field of a request that its type has dropped.
//!
//! serde reports the fields that it skips in its input. But it first copies a tagged or untagged enum, and the
//! fields for `flatten`, into a buffer, and reports nothing that it drops from there. So a field is a *suspect*
//! unless the value has it when it is written again. That proves nothing yet, because of `alias` and
//! `skip_serializing_if`, so `probe.rs` decides.
//!
//! Invariant: a field is refused only if its type is known to skip it. The number of probes is limited, so the time
//! is linear in the size of the request.

use std::collections::{BTreeMap, VecDeque};

use raft_rsm::Budget;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::COUNTED_BYTES_MAX;
use super::probe::{Parses, Place, address, is_skipped};

/// Each probe parses the request again. Together they parse this many bytes, within the following limits.
const PROBED_BYTES: usize = 16 * 1024 * 1024;
const PROBES_MIN: usize = 16;
const PROBES_MAX: usize = 256;

/// A field with more different strings is not taken for a tag.
const VARIANTS_MAX: usize = 16;

type Object<'j> = &'j Map<String, Value>;

/// A key of an object, and whether it is a suspect.
type Key<'j> = (&'j str, bool);

/// The objects that have suspects, by their keys. Objects with the same keys share their probes, so a long list needs
/// no more probes than a short one.
type Suspects<'j> = BTreeMap<Vec<Key<'j>>, Vec<Object<'j>>>;

/// Returns the name of a dropped field. `echo` is the parsed value as JSON, and serde has reported `skipped`.
pub(super) fn find(
    text: &[u8],
    echo: Option<Vec<u8>>,
    skipped: Vec<String>,
    parses: Parses,
) -> Option<String> {
    if echo.as_deref() == Some(text) {
        return None;
    }
    let is_certain = echo.is_none() && !skipped.is_empty();
    let Some(json) = (!is_certain).then(|| tree(text)).flatten() else {
        return skipped.into_iter().next();
    };
    let mut suspects = Suspects::new();
    collect(&json, echo.as_deref().and_then(tree).as_ref(), &mut suspects);
    // A skipped field that is no suspect belongs to the type, like the tag of a struct with `#[serde(tag)]`.
    let is_suspect = |name: &String| {
        suspects.keys().flatten().any(|(key, is_suspect)| *is_suspect && key == name)
    };
    let probes = (PROBED_BYTES / text.len().max(1)).clamp(PROBES_MIN, PROBES_MAX);
    skipped.into_iter().find(is_suspect).or_else(|| probe(&json, suspects, probes, parses))
}

fn tree(text: &[u8]) -> Option<Value> {
    let budget = Budget::for_request(text.len().min(COUNTED_BYTES_MAX));
    Value::deserialize(budget.limit(&mut serde_json::Deserializer::from_slice(text))).ok()
}

fn collect<'j>(json: &'j Value, echo: Option<&Value>, suspects: &mut Suspects<'j>) {
    match json {
        Value::Array(items) => {
            for (at, item) in items.iter().enumerate() {
                collect(item, echo.and_then(|it| it.get(at)), suspects);
            }
        }
        Value::Object(object) => {
            let echo_of = |key: &str| echo.and_then(|it| it.get(key));
            let is_suspect = |key: &str, value: &Value| match (value, echo_of(key)) {
                (Value::Array(_), Some(Value::Array(_)))
                | (Value::Object(_), Some(Value::Object(_))) => false,
                (value, echoed) => echoed != Some(value),
            };
            if object.iter().any(|(key, value)| is_suspect(key, value)) {
                let keys = object.iter().map(|(key, value)| (key.as_str(), is_suspect(key, value)));
                suspects.entry(keys.collect()).or_default().push(object);
            }
            object.iter().for_each(|(key, value)| collect(value, echo_of(key), suspects));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn probe(
    json: &Value,
    suspects: Suspects<'_>,
    mut probes: usize,
    parses: Parses,
) -> Option<String> {
    let mut skips = |traps: Place<'_>| {
        probes = probes.checked_sub(1)?;
        Some(is_skipped(json, traps, parses))
    };
    let mut groups =
        VecDeque::from_iter(suspects.iter().map(|(keys, all)| (keys, all.clone(), true)));
    while let Some((keys, objects, may_split)) = groups.pop_front() {
        let mut addresses = Vec::from_iter(objects.iter().map(|it| address(it)));
        addresses.sort_unstable();
        let names =
            Vec::from_iter(keys.iter().filter_map(|(key, is_suspect)| is_suspect.then_some(*key)));
        // One probe shows that an object is a map, however many keys it has.
        if names.len() > 2 && !skips(Place::Added(&addresses))? {
            continue;
        }
        for name in names {
            if skips(Place::Field(name, &addresses))? {
                return Some(name.to_owned());
            }
        }
        // One object that reads a field springs the trap for its whole group, so probe each variant alone too.
        if may_split {
            groups.extend(variants(keys, &objects).into_iter().map(|it| (keys, it, false)));
        }
    }
    None
}

/// Splits objects by the field that most likely holds their tag: the one with the fewest different strings.
fn variants<'j>(keys: &[Key<'_>], objects: &[Object<'j>]) -> Vec<Vec<Object<'j>>> {
    let split = |(key, _): &Key<'_>| {
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for object in objects {
            parts.entry(object.get(*key)?.as_str()?).or_default().push(*object);
        }
        (2..=VARIANTS_MAX).contains(&parts.len()).then(|| Vec::from_iter(parts.into_values()))
    };
    keys.iter().filter_map(split).min_by_key(Vec::len).unwrap_or_default()
}

#[cfg(test)]
mod tests;
