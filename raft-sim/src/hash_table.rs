//! A stand-in for hash tables. A real one would have a random order, so a seed could not repeat its run.

use raft_rsm::Rules;
use serde::ser::{SerializeSeq, Serializer};
use serde::{Deserialize, Serialize};

const ITEMS: u8 = 7;

/// The first version of the library that ignores the order of a hash table.
const IGNORED_SINCE: u32 = 4;

/// A map and a set. All values have the same items, and only their order differs. Under earlier versions of the library
/// both are sorted lists with the same bytes, because no working program had hash tables there.
#[derive(Copy, Clone, Serialize, Deserialize)]
pub(crate) struct HashTables {
    map: Map,
    set: Set,
}

impl HashTables {
    pub(crate) fn in_order(order: u64) -> HashTables {
        let first = u8::try_from(order % u64::from(ITEMS)).unwrap_or_default();
        HashTables { map: Map(first), set: Set(first) }
    }
}

fn has_fixed_order() -> bool {
    Rules::current().library < IGNORED_SINCE
}

fn items(first: u8) -> impl ExactSizeIterator<Item = u8> {
    (0..ITEMS).map(move |item| (item + first) % ITEMS)
}

#[derive(Copy, Clone, Deserialize)]
#[serde(from = "Vec<(u8, u8)>")]
struct Map(u8);

impl From<Vec<(u8, u8)>> for Map {
    fn from(entries: Vec<(u8, u8)>) -> Map {
        Map(entries.first().map_or(0, |(key, _)| key % ITEMS))
    }
}

impl Serialize for Map {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let entries = |first| items(first).map(|key| (key, !key));
        match has_fixed_order() {
            true => serializer.collect_seq(entries(0)),
            false => serializer.collect_map(entries(self.0)),
        }
    }
}

/// Serializes as the hash set of `imbl` does.
#[derive(Copy, Clone, Deserialize)]
#[serde(from = "Vec<u8>")]
struct Set(u8);

impl From<Vec<u8>> for Set {
    fn from(items: Vec<u8>) -> Set {
        Set(items.first().map_or(0, |item| item % ITEMS))
    }
}

impl Serialize for Set {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if has_fixed_order() {
            return serializer.collect_seq(items(0));
        }
        let mut set = serializer.serialize_seq(Some(ITEMS.into()))?;
        items(self.0).try_for_each(|item| set.serialize_element(&item))?;
        set.end()
    }
}
