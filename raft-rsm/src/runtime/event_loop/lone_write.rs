//! Decides whether the loop's own thread carries out a *lone write*: a short write of a replica that has
//! nothing else to do. That saves two thread switches, which take about as long as the sync of a fast disk.
//!
//! The loop serves no socket during such a write, so it does this only while the disk is fast. If the disk
//! hangs nevertheless, the standby thread takes over, as it does when a task blocks.

use std::time::Duration;

/// The loop writes by itself only while the mean time of a lone write is below this.
const MEAN_MAX: Duration = Duration::from_millis(1);

/// The latest write contributes 1/`MEAN_WRITES` of the mean.
const MEAN_WRITES: u32 = 16;

/// The moving average of the time of a lone write, on whichever thread.
pub(super) struct WriteTime {
    mean: Duration,
}

impl Default for WriteTime {
    /// An unknown disk counts as slow, so that a slow disk never blocks the loop.
    fn default() -> WriteTime {
        WriteTime { mean: 2 * MEAN_MAX }
    }
}

impl WriteTime {
    pub(super) fn add(&mut self, took: Duration) {
        self.mean = self.mean - self.mean / MEAN_WRITES + took / MEAN_WRITES;
    }

    pub(super) fn is_short(&self) -> bool {
        self.mean < MEAN_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_micros(200);

    fn fast_writes_until_short(time: &mut WriteTime) -> usize {
        let mut writes = 0;
        while !time.is_short() {
            time.add(FAST);
            writes += 1;
        }
        writes
    }

    #[test]
    fn disk_must_prove_fast_at_the_start_and_after_a_hang() {
        let mut time = WriteTime::default();
        assert_eq!(fast_writes_until_short(&mut time), 13);
        time.add(Duration::from_secs(2));
        assert_eq!(fast_writes_until_short(&mut time), 79);
    }

    #[test]
    fn slow_disk_never_counts_as_fast() {
        let mut time = WriteTime::default();
        for _ in 0..1000 {
            time.add(MEAN_MAX + FAST);
            assert!(!time.is_short());
        }
    }
}
