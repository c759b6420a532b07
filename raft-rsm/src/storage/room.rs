//! Tracks how much space is free for new commands on a disk that several replicas share.
//!
//! The replicas must track the free space together. Suppose that 1 MB is free, and each replica measured the
//! space on its own. A hundred leaders could then accept 100 KB of commands each, before any of them has
//! written a byte. Also, a replica that wakes from sleep would rely on an outdated measurement.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
pub(crate) struct SharedRoom {
    /// How many bytes of commands fit on the disk, as of the latest write or measurement.
    measured_bytes: AtomicU64,
    /// The total size of the commands that leaders have accepted but not yet written, in bytes.
    claimed_bytes: AtomicU64,
}

#[cfg(feature = "hosts")]
impl SharedRoom {
    pub(crate) fn set(&self, bytes: u64) {
        self.measured_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn claim(self: &Arc<Self>) -> Claim {
        Claim { room: Arc::clone(self), bytes: 0 }
    }
}

/// The part of the free space that one replica needs for commands that it has accepted, but not yet
/// written. Dropping the value returns this part to the other replicas.
pub(crate) struct Claim {
    room: Arc<SharedRoom>,
    bytes: u64,
}

impl Claim {
    pub(crate) fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            // If the claim shrinks, `wrapping_sub` yields a negative difference in two's complement.
            // `fetch_add` wraps too, so it then lowers the total.
            self.room.claimed_bytes.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
            self.bytes = bytes;
        }
    }

    /// Returns the room that the other replicas have not claimed.
    pub(crate) fn room_bytes(&self) -> u64 {
        let of_others = self.room.claimed_bytes.load(Ordering::Relaxed).saturating_sub(self.bytes);
        self.room.measured_bytes.load(Ordering::Relaxed).saturating_sub(of_others)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[test]
fn claim_reduces_the_room_of_others_until_it_ends() {
    let room = Arc::new(SharedRoom::default());
    room.set(100);
    let [mut first, second] = [room.claim(), room.claim()];
    first.set(70);
    assert_eq!([first.room_bytes(), second.room_bytes()], [100, 30]);
    first.set(20);
    assert_eq!(second.room_bytes(), 80);
    drop(first);
    assert_eq!(second.room_bytes(), 100);
}
