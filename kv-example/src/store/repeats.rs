//! Records which keys may have had the same version for two values, before version 3 of the state machine.
//!
//! An entity tag in HTTP must identify one value of a key forever. For a value from that time, the version
//! alone is not enough in two cases:
//!
//! - A deleted key is created again. Its versions start again at 1.
//! - The cluster was recovered after the loss of a majority. Later writes reuse the versions of the
//!   lost writes.

use imbl::OrdMap;

use super::command::{Revision, Versioned};

/// At the first recovery of a cluster, the revision jumps forward by at least this much. The store detects
/// the recovery by this jump.
pub(crate) const RECOVERY_SKIPS: u64 = 1 << 32;

/// The number of deleted keys that the store remembers. All nodes must have the same limit.
const DELETIONS_MAX: usize = 1_000_000;

/// The deletions and the recovery after which keys may reuse versions. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Repeats {
    /// For the hash of each deleted key, the revision of the key's first deletion.
    pub(super) deletions: OrdMap<u64, Revision>,
    /// The revision of the first deletion that did not fit into `deletions`, or 0 if all fit. Any
    /// key that was created after this revision may have existed before.
    pub(super) overflowed: Revision,
    /// The revision of the first change after a recovery, or 0.
    pub(super) recovered: Revision,
    /// The revision at which version 3 came into force. The record does not change afterwards.
    pub(crate) ended: Option<Revision>,
}

impl Repeats {
    /// Returns whether `value` is the only value that `key` has ever had at version `value.version`.
    pub(crate) fn is_unique(&self, key: &str, value: &Versioned) -> bool {
        if self.ended.is_some_and(|ended| value.modified >= ended) {
            return true;
        }
        self.first_deletion(key).is_none_or(|deletion| value.created < deletion)
            && (self.recovered == Revision(0) || value.modified < self.recovered)
    }

    /// Returns whether `key` has never reused a version.
    pub(crate) fn has_only_unique(&self, key: &str) -> bool {
        self.recovered == Revision(0) && self.first_deletion(key).is_none()
    }

    /// Returns the earliest revision at which `key` may have been deleted.
    fn first_deletion(&self, key: &str) -> Option<Revision> {
        let overflowed = Some(self.overflowed).filter(|at| *at != Revision(0));
        self.deletions.get(&hash(key)).copied().or(overflowed)
    }

    /// Records the cluster's first recovery if it lies between `before` and `at`, the revisions of two
    /// consecutive changes. Returns whether this call has recorded the recovery.
    pub(super) fn changed(&mut self, before: Revision, at: Revision) -> bool {
        let is_first = self.recovered == Revision(0) && at.0 - before.0.min(at.0) >= RECOVERY_SKIPS;
        if is_first {
            self.recovered = at;
        }
        is_first
    }

    /// Records the deletion of a key. Returns whether this call has changed `self`.
    pub(super) fn deleted(&mut self, key: &str, at: Revision) -> bool {
        self.deleted_within(DELETIONS_MAX, key, at)
    }

    fn deleted_within(&mut self, deletions_max: usize, key: &str, at: Revision) -> bool {
        let is_first = self.first_deletion(key).is_none();
        if is_first && self.deletions.len() < deletions_max {
            self.deletions.insert(hash(key), at);
        } else if is_first {
            self.overflowed = at;
        }
        is_first
    }
}

/// Returns the FNV-1a hash of a key. The hashes are part of the replicated state, so this function
/// must never change.
fn hash(key: &str) -> u64 {
    key.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletions_affect_other_keys_only_beyond_the_limit() {
        let limit = test_support::short_or_long(10_000, DELETIONS_MAX);
        let delete = |repeats: &mut Repeats, key: &str, at| match limit {
            DELETIONS_MAX => repeats.deleted(key, at),
            _ => repeats.deleted_within(limit, key, at),
        };
        let mut repeats = Repeats::default();
        for number in 0..limit {
            delete(&mut repeats, &format!("lock{number}"), Revision(5));
        }
        assert!((0..1000).all(|number| repeats.has_only_unique(&format!("user{number}"))));
        delete(&mut repeats, "one more", Revision(7));
        delete(&mut repeats, "two more", Revision(8));
        assert_eq!(repeats.deletions.len(), limit);
        assert_eq!(repeats.first_deletion("lock1"), Some(Revision(5)));
        assert_eq!(repeats.first_deletion("two more"), Some(Revision(7)));
    }
}
