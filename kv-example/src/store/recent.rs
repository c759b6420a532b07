//! Tracks which keys have changed recently, so that a node still knows them after it has restored a
//! snapshot.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use imbl::Vector;

use super::command::Revision;
use super::history::EVENT_OVERHEAD_BYTES;
use super::{Key, Map};

/// The maximum size of the list of recently changed keys, in bytes. The list must reach back at least as far
/// as a history with the same limit, so that watches can continue after a restore. So the size of a listed
/// key is computed like that of an event in the history: with the same overhead, but without a value.
pub(super) const RECENT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The recent changes that cannot be derived from the store's map, which holds only the last write of each
/// key. These are deletions, and writes that another write of the same revision has replaced.
///
/// This list is part of the replicated state. It is cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HiddenChanges {
    /// The list is complete from this revision on.
    pub(super) oldest: Revision,
    /// The revision and the key of each change, oldest first.
    pub(super) changes: Vector<(Revision, Key)>,
    bytes: usize,
}

impl HiddenChanges {
    /// Creates an empty list for the changes from `oldest` on.
    pub(super) fn from(oldest: Revision) -> HiddenChanges {
        HiddenChanges { oldest, changes: Vector::new(), bytes: 0 }
    }

    pub(super) fn push(&mut self, at: Revision, key: Key) {
        self.bytes += cost(&key);
        self.changes.push_back((at, key));
        // As in the history, keep the latest revision, and discard only whole revisions.
        while let Some((revision, key)) = self.changes.front()
            && (*revision < self.oldest || (self.bytes > RECENT_BYTES_MAX && *revision < at))
        {
            self.bytes -= cost(key);
            self.oldest = self.oldest.max(revision.next());
            self.changes.pop_front();
        }
    }
}

/// Lists the recently changed keys, each with the revision of its change, oldest first. Returns the
/// revision from which the list is complete, and the list.
pub(super) fn recent_keys(map: &Map, hidden: &HiddenChanges) -> (Revision, Vec<(Revision, Key)>) {
    let HiddenChanges { mut oldest, ref changes, .. } = *hidden;
    let written = map.iter().map(|(key, value)| (value.modified, key));
    let hidden = changes.iter().map(|(revision, key)| (*revision, key));
    let mut recent = BinaryHeap::new();
    let mut bytes = 0;
    for (revision, key) in written.chain(hidden) {
        if revision >= oldest {
            recent.push(Reverse((revision, key.clone())));
            bytes += cost(key);
        }
        while bytes > RECENT_BYTES_MAX
            && let Some(Reverse((revision, key))) = recent.pop()
        {
            bytes -= cost(&key);
            oldest = revision.next();
        }
    }
    let mut recent: Vec<_> = recent.into_iter().map(|Reverse(change)| change).collect();
    recent.retain(|(revision, _)| *revision >= oldest);
    recent.sort_unstable();
    (oldest, recent)
}

fn cost(key: &str) -> usize {
    EVENT_OVERHEAD_BYTES + key.len()
}
