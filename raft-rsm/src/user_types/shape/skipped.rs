//! Collects the keys that decoding skips within a `SelfDescribing`. The next snapshot would delete their values.

use std::cell::RefCell;

use super::images::scoped;
use crate::quoted::Quoted;

const KEYS_MAX: usize = 8;
const KEY_CHARS_MAX: usize = 100;

thread_local! {
    static SKIPPED: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Calls `read`, and also returns a clause that names the keys that it has skipped on this thread.
pub(crate) fn skipped_keys<T>(read: impl FnOnce() -> T) -> (T, Option<String>) {
    let (result, keys) = scoped(&SKIPPED, Vec::new(), read);
    (result, list(&keys))
}

fn list(keys: &[String]) -> Option<String> {
    let quoted: Vec<_> = keys.iter().take(KEYS_MAX).map(|key| Quoted(key).to_string()).collect();
    let more = if keys.len() > KEYS_MAX { " and more" } else { "" };
    (!keys.is_empty()).then(|| {
        format!("decoding has skipped {}{more} within a `SelfDescribing`", quoted.join(", "))
    })
}

#[cold]
pub(in crate::user_types) fn note(key: &str) {
    SKIPPED.with_borrow_mut(|keys| {
        let Some(keys) = keys.as_mut().filter(|keys| keys.len() <= KEYS_MAX) else { return };
        let key: String = key.chars().take(KEY_CHARS_MAX).collect();
        // The items within a skipped value are skipped too, without a key.
        if !key.is_empty() && !keys.contains(&key) {
            keys.push(key);
        }
    });
}
