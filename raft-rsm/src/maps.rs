//! Builds small maps with little code.

use std::collections::BTreeMap;

/// Has the same result as `collect`, which compiles a whole sorting algorithm for each type of iterator.
pub(crate) fn map_of<K: Ord, V>(entries: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, V> {
    let mut map = BTreeMap::new();
    map.extend(entries);
    map
}
