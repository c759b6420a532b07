//! Random numbers for the runtimes, and for fault injection in the in-memory network.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

/// A SplitMix64 generator that threads share without a lock. It is not suitable for secrets.
#[derive(Default)]
pub(crate) struct Random(pub(crate) AtomicU64);

impl Random {
    /// The seed comes from the operating system, through the random keys of the standard library's
    /// hasher.
    pub(super) fn new() -> Random {
        Random(AtomicU64::new(RandomState::new().build_hasher().finish()))
    }

    pub(crate) fn next(&self) -> u64 {
        const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;
        let mut z = self.0.fetch_add(GOLDEN_GAMMA, Ordering::Relaxed).wrapping_add(GOLDEN_GAMMA);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// A hash that is the same on all hosts and in all releases.
pub(crate) fn hash(numbers: impl IntoIterator<Item = u64>) -> u64 {
    let mix = |hash, number: u64| Random(u64::into(hash ^ number)).next();
    numbers.into_iter().fold(0, mix)
}
