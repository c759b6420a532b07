//! Collects the keys that decoding skips within a `SelfDescribing`. The next snapshot would delete their values.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::DropGuard;

use super::images::scoped;
use super::layout::Place;
use crate::quoted::Quoted;

const KEYS_MAX: usize = 256;
const LISTED_KEYS_MAX: usize = 8;
const KEY_CHARS_MAX: usize = 100;

thread_local! {
    static SKIPPED: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// The fields within a `SelfDescribing` that a stored shape has and this program lacks: the place of each key.
///
/// Neither such a field nor a skipped key alone shows a loss. No stored value may have the field, and a type with
/// `skip_deserializing` always skips a key that it has written. So a node refuses only if it sees both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DroppedFields(BTreeMap<String, String>);

impl DroppedFields {
    pub(super) fn add(&mut self, key: &str, place: Place<'_>) {
        self.0.entry(key.to_owned()).or_insert_with(|| place.to_string());
    }

    pub(super) fn append(&mut self, mut other: DroppedFields) {
        self.0.append(&mut other.0);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Collects the keys that this thread skips, until the result is dropped.
    pub(crate) fn watch() -> impl Drop {
        let is_outermost = SKIPPED.with_borrow(Option::is_none);
        SKIPPED.with_borrow_mut(|keys| _ = keys.get_or_insert_default());
        DropGuard::new((), move |()| {
            SKIPPED.with_borrow_mut(|keys| drop(keys.take_if(|_| is_outermost)))
        })
    }

    /// Returns the [loss](DroppedFields::loss) since the call of [`DroppedFields::watch`].
    pub(crate) fn watched_loss(&self) -> Option<String> {
        SKIPPED.with_borrow(|keys| self.loss(keys.as_deref()?))
    }

    /// Returns a clause that names the first of these fields that is among the `skipped` keys.
    pub(super) fn loss(&self, skipped: &[String]) -> Option<String> {
        let place = skipped.iter().find_map(|key| self.0.get(key))?;
        Some(format!(
            "a stored {place} would be lost, because `SelfDescribing` stores names, and this program lacks that \
             field; give a renamed field its stored name with `#[serde(rename)]`"
        ))
    }
}

/// Calls `read`, and also returns the keys that it has skipped on this thread. An outer call gets them too.
pub(super) fn collect<T>(read: impl FnOnce() -> T) -> (T, Vec<String>) {
    let (result, keys) = scoped(&SKIPPED, Some(Vec::new()), read);
    let keys = keys.unwrap_or_default();
    keys.iter().for_each(|key| note(key));
    (result, keys)
}

/// Like [`collect`], but returns a clause that names the keys.
pub(crate) fn skipped_keys<T>(read: impl FnOnce() -> T) -> (T, Option<String>) {
    let (result, keys) = collect(read);
    (result, list(&keys))
}

fn list(keys: &[String]) -> Option<String> {
    let listed = keys.iter().take(LISTED_KEYS_MAX);
    let quoted: Vec<_> = listed.map(|key| Quoted(key).to_string()).collect();
    let more = if keys.len() > LISTED_KEYS_MAX { " and more" } else { "" };
    (!keys.is_empty()).then(|| {
        format!("decoding has skipped {}{more} within a `SelfDescribing`", quoted.join(", "))
    })
}

#[cold]
pub(in crate::user_types) fn note(key: &str) {
    SKIPPED.with_borrow_mut(|keys| {
        let Some(keys) = keys.as_mut().filter(|keys| keys.len() < KEYS_MAX) else { return };
        let key: String = key.chars().take(KEY_CHARS_MAX).collect();
        // The items within a skipped value are skipped too, without a key.
        if !key.is_empty() && !keys.contains(&key) {
            keys.push(key);
        }
    });
}
