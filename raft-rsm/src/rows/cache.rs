//! Keeps the checksums of rows in memory. A change needs the old checksum for the sum, and a lookup in the engine would
//! cost more than the change itself.
//!
//! Invariant: each cached summary is that of the machine's current row.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

/// This many rows take 26 MiB, or twice that after many deletions.
pub(super) const ROWS_MAX: usize = 900_000;
/// The limit for a replica on a host.
pub(super) const SHARED_ROWS_MAX: usize = 7_000;

/// A row's part of the totals. The fields are split so that an entry of the cache has no padding.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) checksum: [u8; 8],
    pub(super) image_bytes: u32,
}

pub(super) struct Cache {
    /// Instead of its key, a row has a hash of 96 bits, whose seed no client knows.
    rows: HashMap<[u32; 3], Summary>,
    seed: RandomState,
    rows_max: usize,
    coverage: Coverage,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Coverage {
    /// A pass through all rows is filling the cache.
    Filling,
    Complete,
    /// The rows do not fit, so the cache has only the latest changes.
    Recent,
}

impl Cache {
    pub(super) fn new(rows_max: usize) -> Cache {
        Cache {
            rows: HashMap::new(),
            seed: RandomState::new(),
            rows_max,
            coverage: Coverage::Filling,
        }
    }

    /// Returns `Some(None)` if the row does not exist, and `None` if only the engine knows.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Summary>> {
        let found = self.rows.get(&self.hash(key)).copied();
        (found.is_some() || self.coverage == Coverage::Complete).then_some(found)
    }

    pub(super) fn set(&mut self, key: &[u8], summary: Option<Summary>) {
        let hash = self.hash(key);
        let Some(summary) = summary else {
            self.rows.remove(&hash);
            return;
        };
        if self.rows.len() >= self.rows_max {
            self.rows.clear();
            self.coverage = Coverage::Recent;
        }
        self.rows.insert(hash, summary);
    }

    /// Records a row that a pass has checked.
    pub(super) fn passed(&mut self, key: &[u8], summary: Summary) {
        if self.coverage == Coverage::Filling {
            self.set(key, Some(summary));
        }
    }

    pub(super) fn end_pass(&mut self) {
        if self.coverage == Coverage::Filling {
            self.coverage = Coverage::Complete;
        }
    }

    /// Records that there are no rows.
    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.coverage = Coverage::Complete;
    }

    fn hash(&self, key: &[u8]) -> [u32; 3] {
        let [first, second] = [false, true].map(|part| self.seed.hash_one((part, key)));
        [first, first >> 32, second]
            .map(|bits| u32::try_from(bits & u64::from(u32::MAX)).unwrap_or(0))
    }
}
