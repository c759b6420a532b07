//! Loads the memory of the next replica into the processor's cache, while the worker visits the current one.
//!
//! The replicas of a large host do not fit into the cache. Without prefetching, each visit would wait for one
//! cache line after the other.

use std::ops::Range;
use std::ptr;

const LINE_BYTES: usize = 64;

/// Selects the second level of the cache, so that the current replica stays in the first.
const SECOND_LEVEL: i32 = 1;

/// The allocations that most visits of a replica read: see `Driver::list_regions`.
pub(crate) type Regions = Vec<Region>;

/// A range of addresses. It is only a hint, and is never read, so it does no harm if its value has moved.
#[derive(Copy, Clone, Default)]
pub(crate) struct Region {
    start: usize,
    bytes: usize,
}

impl From<Range<usize>> for Region {
    fn from(addresses: Range<usize>) -> Region {
        Region { start: addresses.start, bytes: addresses.len() }
    }
}

impl Region {
    pub(crate) fn of<T: ?Sized>(value: &T) -> Region {
        Region { start: ptr::from_ref(value).addr(), bytes: size_of_val(value) }
    }

    pub(crate) fn is_empty(self) -> bool {
        self.bytes == 0
    }

    #[inline]
    pub(crate) fn prefetch(self) {
        let first = self.start - self.start % LINE_BYTES;
        for line in (first..self.start + self.bytes).step_by(LINE_BYTES) {
            branches::prefetch_read_data::<u8, SECOND_LEVEL>(ptr::without_provenance(line));
        }
    }
}
