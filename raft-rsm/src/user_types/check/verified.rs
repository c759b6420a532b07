//! A cache of the variants that are known to be read as themselves. Each request looks into it, so it has no
//! lock. A variant that has lost its slot is merely checked again.

use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

/// Zero marks a free slot. No key is zero.
static BUCKETS: [[AtomicU64; 8]; 512] = [const { [const { AtomicU64::new(0) }; 8] }; 512];

/// Returns a hash of `parts`. They come from the program's types, so a client cannot choose them.
#[inline]
pub(super) fn key(parts: impl Hash) -> u64 {
    let mut mixer = Mixer(0);
    parts.hash(&mut mixer);
    mixer.finish() | 1
}

#[inline]
fn bucket(key: u64) -> &'static [AtomicU64; 8] {
    &BUCKETS[(key >> 48) as usize % BUCKETS.len()]
}

#[inline]
pub(super) fn contains(key: u64) -> bool {
    bucket(key).iter().any(|slot| slot.load(Ordering::Relaxed) == key)
}

pub(super) fn insert(key: u64) {
    let bucket = bucket(key);
    let free = bucket.iter().find(|slot| [0, key].contains(&slot.load(Ordering::Relaxed)));
    free.unwrap_or(&bucket[0]).store(key, Ordering::Relaxed);
}

/// A multiplicative hash. The standard library's hash would cost more than the rest of a survey.
struct Mixer(u64);

impl Hasher for Mixer {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    #[inline]
    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(29) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}
