//! The checksum of a trial restore, by which a user compares two programs.
//!
//! The two programs may use different releases of this library, so the checksum must never change. It is FNV-1a and
//! not a CRC. Suppose that a machine ends its image with a CRC of its own: the same CRC of the whole image would then
//! be equal for all states.

use std::io::{self, Write};

/// Computes [`crate::storage::TrialReport::checksum`] from the bytes that are written to it.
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
