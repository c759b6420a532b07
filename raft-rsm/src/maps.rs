//! Maps for few entries, such as one for each peer.
//!
//! The compiler generates all of `BTreeMap` again for each pair of key and value types, and each user's build waits for
//! that. A `BTreeMap` also allocates space for at least eleven entries, which adds up over a host's many replicas.

use std::collections::BTreeMap;

/// Has the same result as `collect`, which compiles a whole sorting algorithm for each type of iterator.
pub(crate) fn map_of<K: Ord, V>(entries: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, V> {
    let mut map = BTreeMap::new();
    map.extend(entries);
    map
}

/// A sorted list with the methods of a `BTreeMap`. An insertion or a removal allocates the list anew.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SmallMap<K, V>(Box<[(K, V)]>);

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> SmallMap<K, V> {
        SmallMap::new()
    }
}

impl<K, V> SmallMap<K, V> {
    pub(crate) fn new() -> SmallMap<K, V> {
        SmallMap(Box::default())
    }

    fn resize<T>(&mut self, change: impl FnOnce(&mut Vec<(K, V)>) -> T) -> T {
        let mut entries = std::mem::take(&mut self.0).into_vec();
        let result = change(&mut entries);
        self.0 = entries.into_boxed_slice();
        result
    }

    fn insert_at(&mut self, at: usize, entry: (K, V)) {
        self.resize(|entries| {
            entries.reserve_exact(1);
            entries.insert(at, entry);
        });
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.0.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.0.iter().map(|(_, value)| value)
    }

    pub(crate) fn pop_last(&mut self) -> Option<(K, V)> {
        self.resize(Vec::pop)
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        (!self.0.is_empty()).then(|| self.resize(|entries| entries.remove(0)))
    }

    pub(crate) fn retain(&mut self, mut keeps: impl FnMut(&K, &mut V) -> bool) {
        self.resize(|entries| entries.retain_mut(|(key, value)| keeps(key, value)));
    }

    pub(crate) fn clear(&mut self) {
        self.0 = Box::default();
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    fn search(&self, key: &K) -> Result<usize, usize> {
        self.0.binary_search_by(|(other, _)| other.cmp(key))
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.search(key).is_ok()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        Some(&self.0[self.search(key).ok()?].1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let at = self.search(key).ok()?;
        Some(&mut self.0[at].1)
    }

    pub(crate) fn get_or_insert_with(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        let at = self.search(&key).unwrap_or_else(|at| {
            self.insert_at(at, (key, new()));
            at
        });
        &mut self.0[at].1
    }

    /// Returns the previous value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(at) => Some(std::mem::replace(&mut self.0[at].1, value)),
            Err(at) => {
                self.insert_at(at, (key, value));
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let at = self.search(key).ok()?;
        Some(self.resize(|entries| entries.remove(at)).1)
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SmallMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> SmallMap<K, V> {
        let mut map = SmallMap::new();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K, V> IntoIterator for SmallMap<K, V> {
    type Item = (K, V);
    type IntoIter = std::vec::IntoIter<(K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_vec().into_iter()
    }
}

#[test]
fn small_map_is_sorted() {
    let mut map = SmallMap::new();
    let replaced = [(3, 'a'), (1, 'b'), (3, 'c')].map(|(key, it)| map.insert(key, it));
    assert_eq!(replaced, [None, None, Some('a')]);
    assert_eq!([2, 3].map(|key| *map.get_or_insert_with(key, || 'd')), ['d', 'c']);
    assert_eq!(String::from_iter(map.values()), "bdc");
    assert_eq!([2, 2].map(|key| map.remove(&key)), [Some('d'), None]);
    assert_eq!([1, 2].map(|key| map.get(&key)), [Some(&'b'), None]);
}
