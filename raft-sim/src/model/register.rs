//! [`VersionedStore`] specifies a key-value store in which each key has a version. A put takes
//! effect only if it states the current version of its key.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;
use std::hash::{BuildHasherDefault, DefaultHasher, Hash};
use std::marker::PhantomData;

use super::Model;

/// A set whose order of iteration is the same in each run.
type FixedHashSet<T> = HashSet<T, BuildHasherDefault<DefaultHasher>>;

/// A request to a versioned store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request<K, V> {
    /// Reads the value of a key and its version.
    Get {
        /// The key to read.
        key: K,
    },
    /// Replaces the value of a key if the key has the given version. Version 0 creates a new key.
    Put {
        /// The key to write.
        key: K,
        /// The new value.
        value: V,
        /// The version that the key must have.
        version: u64,
    },
    /// Removes a key.
    Delete {
        /// The key to remove.
        key: K,
        /// The version that the key must have. `None`: any version.
        version: Option<u64>,
    },
}

/// The answer of a versioned store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reply<V> {
    /// Answer to a get: the version and the value, if the key exists.
    Value(Option<(u64, V)>),
    /// Answer to a put: the value was written.
    Written {
        /// The key's new version: one more than the version that was replaced.
        version: u64,
    },
    /// Answer to a delete: the key was removed.
    Deleted {
        /// The last version that the key had.
        version: u64,
    },
    /// Answer to a put or a delete: nothing changed, because the key has another version.
    VersionMismatch {
        /// The current version of the key.
        current: u64,
    },
    /// Answer to a put with a version other than 0, or to a delete: nothing changed, because the
    /// key does not exist.
    NoKey,
}

/// The specification of a versioned store. A new key has version 1, and each put increases the
/// version by 1. A key that is created again after a delete starts at version 1.
///
/// Values are only compared for equality, so a history can contain digests instead of the values.
#[derive(Debug)]
pub struct VersionedStore<K, V> {
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> VersionedStore<K, V> {
    /// Creates the specification of a store that is empty at first.
    #[must_use]
    pub fn new() -> VersionedStore<K, V> {
        VersionedStore { types: PhantomData }
    }
}

impl<K, V> Default for VersionedStore<K, V> {
    fn default() -> VersionedStore<K, V> {
        VersionedStore::new()
    }
}

impl<K, V> Model for VersionedStore<K, V>
where
    K: Clone + Debug + Ord + Hash + Send + 'static,
    V: Clone + Debug + Eq + Hash + Send + 'static,
{
    type Input = Request<K, V>;
    type Output = Reply<V>;
    /// The version and value of one key, if the key exists.
    type State = Option<(u64, V)>;
    type Key = K;

    fn key(&self, input: &Request<K, V>) -> Option<K> {
        match input {
            Request::Get { key } | Request::Put { key, .. } | Request::Delete { key, .. } => {
                Some(key.clone())
            }
        }
    }

    fn initial(&self) -> Option<(u64, V)> {
        None
    }

    fn step(
        &self,
        state: &Option<(u64, V)>,
        input: &Request<K, V>,
        output: Option<&Reply<V>>,
    ) -> Option<Option<(u64, V)>> {
        let (after, reply) = carry_out(state, input);
        output.is_none_or(|output| *output == reply).then_some(after)
    }

    fn may_change(&self, input: &Request<K, V>, output: Option<&Reply<V>>) -> bool {
        match output {
            Some(Reply::Written { .. } | Reply::Deleted { .. }) => true,
            Some(Reply::Value(_) | Reply::VersionMismatch { .. } | Reply::NoKey) => false,
            None => match input {
                Request::Put { .. } | Request::Delete { .. } => true,
                Request::Get { .. } => false,
            },
        }
    }

    /// Returns the version in the answer to a get. The checker of stale reads requires that the
    /// versions of a key never decrease. This is only true if the history contains no deletes,
    /// because a key that is created again after a delete starts at version 1 again.
    fn version(&self, input: &Request<K, V>, output: &Reply<V>) -> Option<u64> {
        match (input, output) {
            (Request::Get { .. }, Reply::Value(found)) => Some(version_of(found)),
            (Request::Get { .. } | Request::Put { .. } | Request::Delete { .. }, _) => None,
        }
    }

    fn mark(&self, state: &Option<(u64, V)>) -> u64 {
        version_of(state)
    }

    fn changes_only_at(&self, input: &Request<K, V>) -> Option<u64> {
        match input {
            Request::Put { version, .. } => Some(*version),
            Request::Delete { version, .. } => *version,
            Request::Get { .. } => None,
        }
    }

    /// If several puts of unknown outcome expect the same version, and no get returned their
    /// values, no answer shows which of them took effect. So they are all replaced by puts of the
    /// same value, and the checker only has to count them.
    fn representatives(
        &self,
        unknown: &[&Request<K, V>],
        told: &[&Reply<V>],
    ) -> Vec<Request<K, V>> {
        let mut read = FixedHashSet::default();
        for reply in told {
            if let Reply::Value(Some((version, value))) = reply {
                read.insert((*version, value));
            }
        }
        let mut unread = BTreeMap::new();
        let representative = |input: &&Request<K, V>| match input {
            Request::Put { key, value, version }
                if !read.contains(&(version.saturating_add(1), value)) =>
            {
                let value = unread.entry(*version).or_insert_with(|| value.clone()).clone();
                Request::Put { key: key.clone(), value, version: *version }
            }
            Request::Put { .. } | Request::Get { .. } | Request::Delete { .. } => (*input).clone(),
        };
        unknown.iter().map(representative).collect()
    }

    fn describe_state(&self, state: &Option<(u64, V)>) -> String {
        match state {
            Some((version, value)) => format!("version {version}: {value:?}"),
            None => String::from("no such key"),
        }
    }

    fn expected(&self, state: &Option<(u64, V)>, input: &Request<K, V>) -> Option<String> {
        Some(self.describe_output(input, &carry_out(state, input).1))
    }
}

fn version_of<V>(state: &Option<(u64, V)>) -> u64 {
    state.as_ref().map_or(0, |(version, _)| *version)
}

pub(crate) fn carry_out<K, V: Clone>(
    state: &Option<(u64, V)>,
    input: &Request<K, V>,
) -> (Option<(u64, V)>, Reply<V>) {
    let current = version_of(state);
    let refusal = || match state {
        Some(_) => Reply::VersionMismatch { current },
        None => Reply::NoKey,
    };
    match input {
        Request::Get { .. } => (state.clone(), Reply::Value(state.clone())),
        Request::Put { value, version, .. } if *version == current => {
            let version = current.saturating_add(1);
            (Some((version, value.clone())), Reply::Written { version })
        }
        Request::Delete { version, .. }
            if state.is_some() && version.is_none_or(|version| version == current) =>
        {
            (None, Reply::Deleted { version: current })
        }
        Request::Put { .. } | Request::Delete { .. } => (state.clone(), refusal()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value: u64, version: u64) -> Request<char, u64> {
        Request::Put { key: 'k', value, version }
    }

    fn delete(version: Option<u64>) -> Request<char, u64> {
        Request::Delete { key: 'k', version }
    }

    #[test]
    fn put_and_delete_require_the_named_version() {
        let cases = [
            (None, put(7, 0), Some((1, 7)), Reply::Written { version: 1 }),
            (None, put(7, 1), None, Reply::NoKey),
            (Some((3, 5)), put(7, 3), Some((4, 7)), Reply::Written { version: 4 }),
            (Some((3, 5)), put(7, 0), Some((3, 5)), Reply::VersionMismatch { current: 3 }),
            (Some((3, 5)), delete(None), None, Reply::Deleted { version: 3 }),
            (Some((3, 5)), delete(Some(3)), None, Reply::Deleted { version: 3 }),
            (Some((3, 5)), delete(Some(2)), Some((3, 5)), Reply::VersionMismatch { current: 3 }),
            (None, delete(Some(0)), None, Reply::NoKey),
            (None, delete(None), None, Reply::NoKey),
            (Some((3, 5)), Request::Get { key: 'k' }, Some((3, 5)), Reply::Value(Some((3, 5)))),
        ];
        for (state, input, after, reply) in cases {
            assert_eq!(carry_out(&state, &input), (after, reply), "{input:?} at {state:?}");
        }
    }

    #[test]
    fn representatives_merge_puts_of_never_read_values() {
        let model = VersionedStore::<char, u64>::new();
        let read = Reply::Value(Some((2, 7)));
        let unknown = [put(5, 1), put(6, 1), put(7, 1), put(7, 0), put(8, 0), delete(None)];
        let representatives = model.representatives(&unknown.each_ref(), &[&read]);
        assert_eq!(
            representatives,
            [put(5, 1), put(5, 1), put(7, 1), put(7, 0), put(7, 0), delete(None)]
        );
    }

    #[test]
    fn register_hints_agree_with_its_steps() {
        let model = VersionedStore::<char, u64>::new();
        let states = [None, Some((1, 5)), Some((2, 5)), Some((2, 6))];
        let inputs = [
            Request::Get { key: 'k' },
            put(5, 0),
            put(5, 1),
            put(6, 2),
            delete(None),
            delete(Some(0)),
            delete(Some(1)),
            delete(Some(2)),
        ];
        for state in &states {
            for input in &inputs {
                let (after, reply) = carry_out(state, input);
                if after != *state {
                    assert!(model.may_change(input, Some(&reply)) && model.may_change(input, None));
                    let only_at = model.changes_only_at(input);
                    assert!(only_at.is_none_or(|mark| mark == model.mark(state)), "{input:?}");
                }
            }
        }
    }
}
