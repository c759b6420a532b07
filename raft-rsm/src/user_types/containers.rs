//! Tells sets from lists. serde serializes both in the same way, so only the name of the type shows the difference.
//!
//! A sequence arrives in one of two ways. The containers of std pass themselves to `collect_seq`, so their name is
//! certain. Other crates call `serialize_seq`, and then a wrapper with `#[serde(transparent)]` can hide the name. Such
//! a sequence counts as a set unless it is one of the [`LISTS`], because a hash set that is taken for a list stops a
//! healthy node. The opposite mistake needs another fault to do harm: it overlooks a changed order in a response, or in a
//! second command under one name.

/// The lists that call `serialize_seq`. A change would change the canonical form.
const LISTS: [&str; 8] = [
    "arrayvec::",
    "heapless::deque::",
    "heapless::vec::",
    "im::vector::",
    "imbl::vector::",
    "smallvec::",
    "thin_vec::",
    "tinyvec::",
];

/// The modules of hash tables whose order means nothing.
const HASH_TABLES: [&str; 5] =
    ["dashmap::", "hashbrown::", "im::hash::", "imbl::hash::", "std::collections::hash::"];

/// Types that pass the serialization on to their first parameter, or that iterate over it.
const WRAPPERS: [&str; 7] = [
    "alloc::borrow::",
    "alloc::boxed::",
    "alloc::rc::",
    "alloc::sync::",
    "core::cell::",
    "core::iter::",
    "std::sync::",
];

/// Returns the path of the type `name` without parameters, references and wrappers. An array or a slice gives `[`.
pub(super) fn container(mut name: &str) -> &str {
    loop {
        name = name.trim_start_matches("'_, ").trim_start_matches('&').trim_start_matches("mut ");
        match name.split_once('<') {
            _ if name.starts_with('[') => return "[",
            Some((path, inner)) if WRAPPERS.iter().any(|it| path.starts_with(it)) => name = inner,
            Some((path, _)) => return path,
            None => return name,
        }
    }
}

/// Returns whether the argument of `collect_seq` is a set, or iterates over a hash table.
#[inline]
pub(super) fn is_set(name: &str) -> bool {
    // The compiler evaluates this for each type, so a `Vec` costs no search.
    !name.starts_with("&alloc::vec::Vec<") && names_set(container(name))
}

fn names_set(path: &str) -> bool {
    path.ends_with("Set") || path.contains("::hash::") || path.starts_with("hashbrown::")
}

/// Returns whether a type is certainly a hash table, so that sorting its items cannot change a stored value. An
/// iterator does not count, because a list of the keys may belong to a second list of the values.
#[inline]
pub(super) fn is_hash_table(name: &str) -> bool {
    let is_table = |path: &str| {
        (path.ends_with("Map") || path.ends_with("Set"))
            && HASH_TABLES.iter().any(|it| path.starts_with(it))
    };
    !name.starts_with("&alloc::vec::Vec<") && is_table(container(name))
}

/// Returns whether a type that calls `serialize_seq` is a known list.
pub(super) fn is_list(name: &str) -> bool {
    let path = container(name);
    LISTS.iter().any(|it| path.starts_with(it))
}
