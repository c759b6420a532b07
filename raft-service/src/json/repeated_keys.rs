//! Finds a key that an object has twice. A map would keep only the last of the two values.

use std::collections::HashSet;
use std::fmt;
use std::hash::{BuildHasher, RandomState};

use raft_rsm::Quoted;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// Fails at the first repeated key of `text`, which must be valid JSON.
pub(super) fn check(text: &[u8]) -> serde_json::Result<()> {
    match serde_json::from_slice::<Checked>(text) {
        Err(error) if error.is_data() => Err(error),
        // Ignore all other errors, because the caller has already parsed the text successfully. This check
        // can still fail at deep nesting or at a very large number inside an unknown field, since it reads
        // such fields, whereas the caller's parse skipped them.
        Ok(Checked) | Err(_) => Ok(()),
    }
}

/// Deserializes from any JSON value in which no object repeats a key. The type also serves as its own serde
/// `Visitor`.
struct Checked;

impl<'de> Deserialize<'de> for Checked {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Checked, D::Error> {
        deserializer.deserialize_any(Checked)
    }
}

macro_rules! accept {
    ($($method:ident($($type:ty)?))*) => {
        $(
            fn $method<E: Error>(self $(, _: $type)?) -> Result<Checked, E> {
                Ok(Checked)
            }
        )*
    };
}

impl<'de> Visitor<'de> for Checked {
    type Value = Checked;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    accept! { visit_unit() visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Checked, A::Error> {
        while let Some(Checked) = items.next_element()? {}
        Ok(Checked)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Checked, A::Error> {
        // Store only hashes. A set of the keys would take several times as much memory as the JSON text.
        let mut hashes = HashSet::new();
        let hasher = RandomState::new();
        while let Some(key) = entries.next_key::<String>()? {
            if !hashes.insert(hasher.hash_one(&key)) {
                return Err(Error::custom(format!("an object has the key {} twice", Quoted(&key))));
            }
            entries.next_value::<Checked>()?;
        }
        Ok(Checked)
    }
}
