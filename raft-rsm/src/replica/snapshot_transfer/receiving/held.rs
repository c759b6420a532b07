//! Chunks that have arrived although an earlier chunk is missing.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{CHUNK_BYTES_MAX, CHUNKS_MAX};

/// The chunks after a missing chunk, by their offsets. If there are too many chunks or bytes, the
/// chunks with the highest offsets are dropped.
#[derive(Debug, Default)]
pub(super) struct Held {
    chunks: BTreeMap<u64, Bytes>,
    bytes: usize,
}

impl Held {
    /// Holds a chunk. If a chunk with this offset is held already, the new one is dropped.
    pub(super) fn insert(&mut self, offset: u64, data: Bytes) {
        if data.len() > CHUNK_BYTES_MAX || self.chunks.contains_key(&offset) {
            return;
        }
        self.bytes += data.len();
        self.chunks.insert(offset, data);
        while self.chunks.len() > CHUNKS_MAX || self.bytes > CHUNK_BYTES_MAX {
            let Some((_, farthest)) = self.chunks.pop_last() else { return };
            self.bytes -= farthest.len();
        }
    }

    /// Removes and returns the chunk at `offset`, and drops the chunks that begin before it.
    pub(super) fn take(&mut self, offset: u64) -> Option<Bytes> {
        while let Some(first) = self.chunks.first_entry()
            && *first.key() <= offset
        {
            let (at, data) = first.remove_entry();
            self.bytes -= data.len();
            if at == offset {
                return Some(data);
            }
        }
        None
    }

    pub(super) fn offsets(&self) -> Vec<u64> {
        self.chunks.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(len: usize) -> Bytes {
        Bytes::from(vec![7; len])
    }

    #[test]
    fn too_many_held_chunks_drop_the_farthest() {
        let mut held = Held::default();
        for offset in (1..=100).rev() {
            held.insert(offset, data(1));
        }
        assert_eq!(held.offsets(), (1..=CHUNKS_MAX as u64).collect::<Vec<_>>());
        held.insert(CHUNKS_MAX as u64 + 10, data(1));
        assert_eq!((held.chunks.len(), held.bytes), (CHUNKS_MAX, CHUNKS_MAX));
    }

    #[test]
    fn too_many_held_bytes_drop_the_farthest() {
        let mut held = Held::default();
        for offset in [30, 10, 20] {
            held.insert(offset, data(CHUNK_BYTES_MAX / 2));
        }
        assert_eq!(held.offsets(), [10, 20]);
        held.insert(5, data(CHUNK_BYTES_MAX + 1));
        held.insert(10, data(1));
        assert_eq!((held.offsets(), held.bytes), (vec![10, 20], CHUNK_BYTES_MAX));
    }

    #[test]
    fn held_chunks_before_the_wanted_one_are_dropped() {
        let mut held = Held::default();
        for offset in [10, 20, 30] {
            held.insert(offset, data(10));
        }
        assert_eq!(held.take(5), None);
        assert_eq!(held.take(20), Some(data(10)));
        assert_eq!((held.offsets(), held.bytes), (vec![30], 10));
        assert_eq!(held.take(35), None);
        assert_eq!((held.offsets(), held.bytes), (vec![], 0));
    }
}
