//! Chooses the version of each write, from version 3 of the state machine on.
//!
//! **Invariant: a key never gets the same version twice.** Otherwise a client that has read the first value
//! could overwrite the second one, which it has never seen. Counting up is not enough, because the store forgets
//! a deleted key, and a recovery forgets writes. So it remembers two numbers that cover the forgotten versions.

use std::time::Duration;

use raft_rsm::Context;

use super::command::{Revision, Version};
use super::limits::TRANSACTION_PARTS_MAX;
use super::repeats::{RECOVERY_SKIPS, Repeats};

/// A recovery continues at the number of microseconds since 1970, which is above this one.
const RECOVERED_INDEX_MIN: u64 = 1 << 50;

/// Up to release 0.2.0, a new cluster ran version 1 of the state machine until its last member had started, and recorded
/// no deletions meanwhile. Up to this log time, the store assumes that there were none, so that its keys still count from 1.
pub(crate) const FOUNDING_MAX: Duration = Duration::from_mins(1);

/// Upper bounds for the versions that the store has forgotten.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Forgotten {
    /// No deleted key has had a greater version. It is at least `lost`.
    pub(super) deleted: Version,
    /// No write that a recovery has lost had a greater version.
    pub(super) lost: Version,
}

impl Forgotten {
    /// Returns the bounds for what earlier versions of the state machine have forgotten. They have recorded which
    /// keys were deleted, but not with which versions. `recorded_from` is a revision from which `repeats` is complete.
    pub(super) fn before(
        context: &Context,
        repeats: &Repeats,
        recorded_from: Revision,
    ) -> Forgotten {
        // One entry can write a key many times. The index after a recovery already exceeds every version, and
        // must not be multiplied, because it has to stay below the index of the next recovery.
        let index = context.index.0;
        let writes_max = index.saturating_mul(TRANSACTION_PARTS_MAX as u64);
        let bound = Version(writes_max.min(RECOVERED_INDEX_MIN).max(index));
        let is_recovered = index >= RECOVERY_SKIPS;
        let has_gap = recorded_from > Revision(1) && context.time > FOUNDING_MAX;
        if is_recovered || has_gap {
            Forgotten { deleted: bound, lost: bound }
        } else if repeats.deletions.is_empty() {
            Forgotten::default()
        } else {
            Forgotten { deleted: bound, lost: Version::ABSENT }
        }
    }

    /// Returns the version of the write that replaces `current`. `was_deleted` says whether the key may have had
    /// greater versions before a deletion.
    pub(super) fn version_after(self, current: Version, was_deleted: bool) -> Version {
        current.max(if was_deleted { self.deleted } else { self.lost }).next()
    }

    pub(super) fn add_deleted(&mut self, version: Version) {
        self.deleted = self.deleted.max(version);
    }

    /// Covers the writes that the recovery at `at` has lost. Each write raises the greatest version by at most one,
    /// and a store makes fewer than a million writes a second on average. So no version has reached `at`.
    pub(super) fn add_recovery(&mut self, at: Revision) {
        self.lost = self.deleted.max(Version(at.0));
        self.deleted = self.lost;
    }
}
