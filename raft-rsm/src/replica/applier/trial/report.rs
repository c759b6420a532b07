//! The result of a trial restore, by which a user compares two programs.
//!
//! The two programs may use different releases of this library, so the checksum must never change. It is FNV-1a and
//! not a CRC. Suppose that a machine ends its image with a CRC of its own: the same CRC of the whole image would then
//! be equal for all states.

use std::io::{self, Write};

use raft_core::LogIndex;

/// The state that a [trial restore](crate::storage::Inspection::trial) has reached.
///
/// Run the old and the new program on one backup. If `index` is equal and `checksum` differs, the programs have built
/// different states, or have written one state differently.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrialReport {
    /// The last log entry that the state contains.
    pub index: LogIndex,
    /// The 64-bit FNV-1a hash of the bytes that [`StateMachine::snapshot`](crate::StateMachine::snapshot) writes for
    /// this state, in the form of the version in force. It covers neither the sessions nor the responses.
    pub checksum: u64,
    /// The number of entries that the trial has applied after the stored snapshot, including the library's own.
    pub entries: u64,
    /// The number of calls of [`StateMachine::apply`](crate::StateMachine::apply). If it is 0, equal checksums say
    /// nothing about that method.
    pub commands: u64,
    /// Whether the machine has written the same bytes again after it has restored them. If not, even two runs of one
    /// program may have different checksums. The usual cause is a `HashMap` or a `HashSet` in the state. A small one
    /// can keep its order by chance.
    pub is_repeatable: bool,
}

/// Computes [`TrialReport::checksum`] from the bytes that are written to it.
pub(super) struct ImageChecksum(pub(super) u64);

impl ImageChecksum {
    pub(super) fn new() -> ImageChecksum {
        ImageChecksum(0xcbf2_9ce4_8422_2325)
    }

    pub(super) fn add(&mut self, bytes: &[u8]) {
        const PRIME: u64 = 0x0000_0100_0000_01b3;
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(PRIME);
        }
    }
}

impl Write for ImageChecksum {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.add(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn checksum_is_fnv_1a_however_the_image_is_split() {
    let mut checksum = ImageChecksum::new();
    checksum.add(b"foo");
    checksum.write_all(b"bar").unwrap();
    assert_eq!(checksum.0, 0x8594_4171_f739_67e8);
}
