//! Slices of log entries with shared ownership.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::hash::{Hash, Hasher};
use core::num::NonZeroUsize;
use core::ops::{Deref, Range};

use crate::{Entry, Payload};

/// A run of log entries, that is, a slice with shared ownership. The log, the write to disk and the
/// messages to all followers share one copy of the entries. Cloning or slicing a run copies no
/// entry.
///
/// It dereferences to `[Entry]`. Create it from a `Vec<Entry>` or with `collect`.
#[derive(Clone, Default)]
pub struct Entries {
    shared: Option<Arc<[Entry]>>,
    range: Range<usize>,
    /// The result of [`Entries::cost_bytes`], if the run is known to be [plain](Entries::is_plain).
    plain_bytes: Option<NonZeroUsize>,
}

impl Entries {
    /// Creates an empty run.
    #[must_use]
    pub fn new() -> Entries {
        Entries::default()
    }

    #[inline]
    fn of(shared: Arc<[Entry]>) -> Entries {
        Entries {
            range: 0..shared.len(),
            plain_bytes: plain_bytes(&shared),
            shared: Some(shared).filter(|shared| !shared.is_empty()),
        }
    }

    /// Returns a part of this run, without a copy. `range` counts from 0 at the first entry of the
    /// run, not by log index.
    ///
    /// # Panics
    /// Panics if `range` does not lie within `0..self.len()`.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Entries {
        assert!(
            range.start <= range.end && range.end <= self.range.len(),
            "the range is out of bounds"
        );
        let start = self.range.start;
        let plain_bytes = self.plain_bytes.filter(|_| range.len() == self.range.len());
        Entries {
            shared: self.shared.clone(),
            range: start + range.start..start + range.end,
            plain_bytes,
        }
    }

    /// Returns the sum of [`Entry::cost_bytes`] of all entries.
    #[must_use]
    #[inline]
    pub fn cost_bytes(&self) -> usize {
        self.plain_bytes.map_or_else(|| self.iter().map(Entry::cost_bytes).sum(), NonZeroUsize::get)
    }

    /// Whether the run is known to contain only commands, all of one term and with consecutive indexes. Most
    /// runs are plain in this sense. To check a plain run, the node needs to look only at its first entry.
    pub(crate) fn is_plain(&self) -> bool {
        self.plain_bytes.is_some()
    }
}

fn plain_bytes(entries: &[Entry]) -> Option<NonZeroUsize> {
    let mut next = entries.first()?.id;
    let mut bytes = 0;
    for entry in entries {
        let Payload::Command(command) = &entry.payload else { return None };
        if entry.id != next {
            return None;
        }
        next.index.0 = next.index.0.checked_add(1)?;
        bytes += Entry::OVERHEAD_BYTES + command.len();
    }
    NonZeroUsize::new(bytes)
}

impl Deref for Entries {
    type Target = [Entry];

    #[inline]
    fn deref(&self) -> &[Entry] {
        self.shared.as_ref().map_or(&[], |shared| &shared[self.range.clone()])
    }
}

impl FromIterator<Entry> for Entries {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Entries {
        Entries::of(entries.into_iter().collect())
    }
}

impl From<Vec<Entry>> for Entries {
    fn from(entries: Vec<Entry>) -> Entries {
        Entries::of(entries.into())
    }
}

impl<'a> IntoIterator for &'a Entries {
    type Item = &'a Entry;
    type IntoIter = core::slice::Iter<'a, Entry>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Entries) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Entries {}

impl Hash for Entries {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self[..].hash(state);
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Entries {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Entries {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Entries, D::Error> {
        Vec::<Entry>::deserialize(deserializer).map(Entries::from)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Entries, Entry, EntryId, LogIndex, Term};

    fn entries(terms: &[u64]) -> Entries {
        let entry = |(i, term): (u64, &u64)| {
            Entry::command(EntryId::new(Term(*term), LogIndex(i)), alloc::vec![7])
        };
        (1..).zip(terms).map(entry).collect()
    }

    #[test]
    fn entries_compare_by_content() {
        assert_eq!(entries(&[1, 1, 2]).slice(0..2), entries(&[1, 1]));
        assert_ne!(entries(&[1, 1]), entries(&[1, 2]));
        assert_ne!(entries(&[1, 1]), entries(&[1]));
    }

    #[test]
    fn entries_hash_by_content() {
        extern crate std;
        use core::hash::{BuildHasher, BuildHasherDefault};
        let hasher = BuildHasherDefault::<std::hash::DefaultHasher>::default();
        let hash = |entries: Entries| hasher.hash_one(entries);
        assert_eq!(hash(entries(&[1, 1, 2]).slice(0..2)), hash(entries(&[1, 1])));
        assert_ne!(hash(entries(&[1, 1])), hash(entries(&[1, 2])));
    }
}

#[test]
fn only_consecutive_commands_of_one_term_are_plain() {
    use crate::{EntryId, LogIndex, Term};
    let command = |term, index| Entry::command(EntryId::new(Term(term), LogIndex(index)), "abc");
    let with = |second| Entries::from_iter([command(1, 1), second]);
    let empty = Entry { payload: Payload::Empty, ..command(1, 2) };
    for second in [command(1, 1), command(1, 3), command(2, 2), empty] {
        assert!(!with(second).is_plain());
    }
    let plain = with(command(1, 2));
    assert!(plain.is_plain());
    assert_eq!((plain.cost_bytes(), plain.slice(1..2).cost_bytes()), (134, 67));
}
