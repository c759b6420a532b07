//! The wrapper for types that postcard cannot carry.
//!
//! The bytes are CBOR (RFC 8949), whose items `cbor4ii` writes and reads. But `encoder.rs` and `decoder.rs`
//! map serde's types to these items themselves. The mapping is part of our stored formats, so it must not
//! change with a dependency. Also, the usual mappings read `Some(None)` as `None`, and do not sort maps.

mod decoder;
mod encoder;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::mem::DropGuard;
use std::ops::{Deref, DerefMut};

use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use self::decoder::Decoder;
use self::encoder::{Encoder, Sorting};
use super::budget::Budget;
use super::encode::SerdeError;

/// The name of the newtype struct by which our serializers and deserializers recognize the wrapper.
pub(super) const NAME: &str = "raft_rsm::SelfDescribing";

/// The bytes of the CBOR tag that marks a `Some` whose content would otherwise be read as `None`.
const SOME: &[u8] = b"\xdaSOME";

/// Carries a value that postcard cannot carry, in a command, a query, a result or a state.
///
/// postcard stores neither names nor types. So it cannot read `serde_json::Value`, `rust_decimal::Decimal`,
/// or a type with the attributes `flatten`, `untagged`, `tag` or `skip_serializing_if`. This wrapper stores
/// its value as CBOR, which has both. In JSON and other readable formats, the wrapper is invisible.
///
/// ```
/// use raft_rsm::SelfDescribing;
/// use serde_json::{Value, json};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Put {
///     key: String,
///     document: SelfDescribing<Value>,
/// }
///
/// let put = Put { key: "nail".into(), document: SelfDescribing::new(json!({"count": 5})) };
/// assert_eq!(put.document["count"], 5);
/// assert_eq!(serde_json::to_string(&put)?, r#"{"key":"nail","document":{"count":5}}"#);
/// # Ok::<(), serde_json::Error>(())
/// ```
///
/// The wrapper sorts maps and std's `HashSet`. A map that remembers its
/// order of insertion therefore arrives in another order. Only the image of
/// [`checked_snapshot_of`](crate::checked_snapshot_of) keeps that order.
///
/// Wrapping a type changes its bytes, so read the [guide](crate::guide::types) before you wrap a type in a
/// deployed service. The wrapper stores names, so a renamed field must keep its
/// old name with `#[serde(rename = "OLD")]`. An `alias` is not enough, because old nodes would skip the new name.
/// A new field needs `default` and [`Since`](crate::Since), and a name that no flattened map beside it has had
/// as a key. serde's own rules still hold: an untagged enum is read as the first variant that fits, and a field
/// that is left out needs `default` unless it is an `Option`.
///
/// serde_json's feature `arbitrary_precision` changes how a `Value` stores its numbers, so a build without it
/// may be outvoted. Any dependency can turn it on: check with `cargo tree -e features -i serde_json`.
///
/// # Mistakes that the library misses
///
/// The process that serializes a value refuses only what is certainly wrong, because a type may normalize its
/// value when it is read. So `Serialize` and `Deserialize` can disagree unnoticed if the bytes happen to decode.
/// Examples are `skip_serializing` on one field with `skip_deserializing` on another, `skip_serializing_if` in a
/// tuple, and a `serialize_with` without its `deserialize_with`. The stored response of a repeated command, and a
/// row of [`encode_row`](crate::encode_row), are not checked.
#[derive(Copy, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
#[doc(alias = "CBOR", alias = "JSON")]
pub struct SelfDescribing<T>(pub T);

impl<T> SelfDescribing<T> {
    /// Wraps `value`.
    pub const fn new(value: T) -> SelfDescribing<T> {
        SelfDescribing(value)
    }
}

impl<T> From<T> for SelfDescribing<T> {
    fn from(value: T) -> SelfDescribing<T> {
        SelfDescribing(value)
    }
}

impl<T> Deref for SelfDescribing<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for SelfDescribing<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: fmt::Debug> fmt::Debug for SelfDescribing<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

thread_local! {
    static SORTING: Cell<Sorting> = const { Cell::new(Sorting::Stored) };
}

/// Calls `write`, during which the wrapper keeps the order of maps. An image needs this. Suppose that `apply`
/// takes the oldest entry from an `IndexMap`: a node that has restored a sorted map would take another one.
pub(super) fn keeping_order<T>(write: impl FnOnce() -> T) -> T {
    with_sorting(Sorting::Nothing, write).0
}

/// Calls `write`, during which the wrapper writes the canonical form. Also returns whether it has sorted a set that
/// is stored unsorted.
pub(super) fn sorting_all_sets<T>(write: impl FnOnce() -> T) -> (T, bool) {
    let (written, sorting) = with_sorting(Sorting::Canonical { has_sorted_more: false }, write);
    (written, sorting == Sorting::Canonical { has_sorted_more: true })
}

/// Calls `write`, during which the wrapper also sorts the hash sets of other crates.
pub(super) fn sorting_hash_tables<T>(write: impl FnOnce() -> T) -> T {
    with_sorting(Sorting::Row, write).0
}

fn with_sorting<T>(sorting: Sorting, write: impl FnOnce() -> T) -> (T, Sorting) {
    let before = SORTING.replace(sorting);
    let _restore = DropGuard::new((), move |()| SORTING.set(before));
    (write(), SORTING.get())
}

impl<T: Serialize> Serialize for SelfDescribing<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match serializer.is_human_readable() {
            true => self.0.serialize(serializer),
            false => serializer.serialize_newtype_struct(NAME, &AsCbor(&self.0)),
        }
    }
}

struct AsCbor<'v, T>(&'v T);

impl<T: Serialize> Serialize for AsCbor<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut encoder = Encoder::new(SORTING.get());
        encoder.part(self.0).map_err(ser::Error::custom)?;
        SORTING.set(encoder.sorting);
        serializer.serialize_bytes(&encoder.bytes)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for SelfDescribing<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = match deserializer.is_human_readable() {
            true => T::deserialize(deserializer),
            false => deserializer.deserialize_newtype_struct(NAME, FromCbor(PhantomData)),
        };
        value.map(SelfDescribing)
    }
}

struct FromCbor<T>(PhantomData<T>);

impl<'de, T: DeserializeOwned> Visitor<'de> for FromCbor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the bytes of a CBOR value")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        // With `deserialize_bytes`, a restore would keep the bytes until its end.
        deserializer.deserialize_byte_buf(self)
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<T, E> {
        let decode = |budget: &Budget| -> Result<T, SerdeError> {
            let mut decoder = Decoder { rest: bytes };
            let value = T::deserialize(budget.limit(&mut decoder))?;
            decoder.end().map(|()| value)
        };
        Budget::with_lent(decode).map_err(E::custom)
    }
}
