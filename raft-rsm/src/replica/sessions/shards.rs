//! A map whose copies are cheap, however many items it has. A persistent map would do the same, but needs
//! another dependency and more memory for each session.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher, RandomState};
use std::sync::Arc;

use super::SessionId;

/// The number of parts into which a map is split. A copy of the map shares all parts with the original.
/// Making the copy increments this many reference counts. When either map then changes a shared part for the
/// first time, only this part is copied, which is about a 512th of the map.
const SHARDS: usize = 512;

/// A map in parts. Two maps with the same content are iterated in the same order.
#[derive(Clone, Debug)]
pub(super) struct Shards<K, V, S = RandomState> {
    /// The parts. An empty map allocates none, because the list of parts alone takes 4 KiB.
    shards: Box<[Arc<HashMap<K, V, S>>]>,
    len: usize,
}

impl<K: Eq + Hash, V: PartialEq, S: BuildHasher> PartialEq for Shards<K, V, S> {
    fn eq(&self, other: &Self) -> bool {
        self.shards == other.shards
    }
}

/// A quick hash for the ids of sessions. Clients cannot choose these ids, so it needs no secret key.
pub(super) type IdHash = BuildHasherDefault<IdHasher>;

#[derive(Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    fn write_u64(&mut self, number: u64) {
        // This factor differs from that of `Key::shard`. Otherwise all ids in one part of the map
        // would have some equal bits in their hashes.
        let product = (self.0 ^ number).wrapping_mul(0xD6E8_FEB8_6659_FD93);
        self.0 = product ^ (product >> 32);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// A key of [`Shards`].
pub(super) trait Key: Ord + Hash + Clone + Borrow<Self::Borrowed> {
    /// The form in which the key is looked up.
    type Borrowed: Eq + Hash + ?Sized;

    /// Returns the number of the part that holds `key`. The result is the same in every process.
    fn shard(key: &Self::Borrowed) -> usize;
}

impl Key for SessionId {
    type Borrowed = SessionId;

    fn shard(id: &SessionId) -> usize {
        /// 2^64 divided by the golden ratio. Multiplication with this factor spreads numbers evenly
        /// over the parts even if the numbers grow in equal steps.
        const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;
        (id.0.wrapping_mul(GOLDEN) >> 32) as usize % SHARDS
    }
}

impl Key for Arc<[u8]> {
    type Borrowed = [u8];

    fn shard(name: &[u8]) -> usize {
        crc32fast::hash(name) as usize % SHARDS
    }
}

impl<K, V, S> Default for Shards<K, V, S> {
    fn default() -> Self {
        Shards { shards: Box::default(), len: 0 }
    }
}

impl<K: Key, V: Clone, S: BuildHasher + Clone + Default> Shards<K, V, S> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.shards.iter().flat_map(|shard| {
            // The order of a `HashMap` differs between processes. Sorting lets all replicas write the same image.
            let mut pairs = Vec::from_iter(shard.iter());
            pairs.sort_unstable_by_key(|(key, _)| *key);
            pairs
        })
    }

    pub(super) fn get(&self, key: &K::Borrowed) -> Option<&V> {
        self.shards.get(K::shard(key))?.get(key)
    }

    pub(super) fn get_mut(&mut self, key: &K::Borrowed) -> Option<&mut V> {
        let shard = self.shards.get_mut(K::shard(key))?;
        // A key that is not in the map must not cause a copy of the part.
        if Arc::strong_count(shard) > 1 && !shard.contains_key(key) {
            return None;
        }
        Arc::make_mut(shard).get_mut(key)
    }

    /// Inserts a value. Returns the previous value of `key`.
    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        if self.shards.is_empty() {
            self.shards = std::iter::repeat_n(Arc::default(), SHARDS).collect();
        }
        let shard = &mut self.shards[K::shard(key.borrow())];
        let before = Arc::make_mut(shard).insert(key, value);
        if before.is_none() {
            self.len += 1;
        }
        before
    }

    pub(super) fn remove(&mut self, key: &K::Borrowed) -> Option<V> {
        let shard = self.shards.get_mut(K::shard(key)).filter(|shard| shard.contains_key(key))?;
        let shard = Arc::make_mut(shard);
        let removed = shard.remove(key);
        if shard.len() < shard.capacity() / 4 {
            shard.shrink_to_fit();
        }
        self.len -= 1;
        if self.len == 0 {
            self.shards = Box::default();
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(count: u64, step: u64) -> Shards<SessionId, u64> {
        let mut map = Shards::default();
        for number in 0..count {
            assert_eq!(map.insert(SessionId(number * step), number), None);
        }
        map
    }

    #[test]
    fn shards_behave_like_a_map() {
        let mut map = numbered(1000, 7);
        assert_eq!((map.len(), map.iter().count()), (1000, 1000));
        assert_eq!((map.get(&SessionId(70)), map.get(&SessionId(71))), (Some(&10), None));
        *map.get_mut(&SessionId(70)).unwrap() = 99;
        assert_eq!(map.insert(SessionId(70), 100), Some(99));
        assert_eq!((map.remove(&SessionId(70)), map.remove(&SessionId(70))), (Some(100), None));
        assert_eq!((map.len(), map.get_mut(&SessionId(70))), (999, None));
    }

    #[test]
    fn empty_map_holds_no_memory() {
        assert!(numbered(0, 1).shards.is_empty());
        let mut map = numbered(2, 1);
        let frozen = map.clone();
        assert_eq!([0, 1, 1].map(|id| map.remove(&SessionId(id))), [Some(0), Some(1), None]);
        assert!(map.shards.is_empty() && map.get(&SessionId(0)).is_none());
        assert_eq!((map, frozen), (Shards::default(), numbered(2, 1)));
    }

    #[test]
    fn copy_shares_unchanged_shards_and_hides_later_changes() {
        let mut map = numbered(10_000, 1);
        let frozen = map.clone();
        assert!(
            map.get_mut(&SessionId(20_000)).is_none() && map.remove(&SessionId(20_000)).is_none()
        );
        *map.get_mut(&SessionId(1)).unwrap() = 99;
        map.remove(&SessionId(2));
        map.insert(SessionId(20_000), 0);
        assert_eq!(frozen, numbered(10_000, 1));
        let pairs = map.shards.iter().zip(&frozen.shards);
        let copied = pairs.filter(|(one, other)| !Arc::ptr_eq(one, other)).count();
        assert!((1..=3).contains(&copied), "{copied} of {SHARDS} parts were copied");
    }

    /// Session ids may grow in equal steps. The parts must be filled evenly whatever the step is,
    /// even if it is a multiple of the number of parts.
    #[test]
    fn sessions_are_spread_evenly_over_shards() {
        for step in [1, 2, 3, 64, SHARDS as u64, 1000, 1 << 20] {
            let map = numbered(100 * SHARDS as u64, step);
            let longest = map.shards.iter().map(|shard| shard.len()).max().unwrap();
            assert!(longest < 300, "with a distance of {step}, one has {longest} instead of 100");
        }
    }
}
