//! Limits the combined rate of all snapshot transfers that a single node or a host sends.

use std::sync::Mutex;
use std::time::Duration;

use crate::sync::lock;

/// Assigns the times at which chunks may be sent, in the order in which senders ask. The transfers
/// therefore alternate, and none of them starves.
#[derive(Debug)]
pub(crate) struct Pace {
    bytes_per_second_max: Option<u64>,
    /// When the next chunk may be sent, on the runtime's clock.
    free_at: Mutex<Duration>,
}

impl Pace {
    pub(crate) fn new(bytes_per_second_max: Option<u64>) -> Pace {
        Pace { bytes_per_second_max, free_at: Mutex::new(Duration::ZERO) }
    }

    /// Returns the time at which a chunk of `bytes` bytes may be sent. Idle time earns no credit, so there is
    /// no burst after a pause.
    pub(crate) fn turn(&self, bytes: usize, now: Duration) -> Duration {
        let Some(bytes_per_second) = self.bytes_per_second_max else { return now };
        let mut free_at = lock(&self.free_at);
        let turn = now.max(*free_at);
        let nanos = (bytes as u128 * 1_000_000_000).div_ceil(u128::from(bytes_per_second.max(1)));
        let takes = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        *free_at = turn.saturating_add(takes);
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn pace_spaces_chunks_and_ignores_idle_time() {
        let pace = Pace::new(Some(1000));
        assert_eq!(pace.turn(100, 5 * MS), 5 * MS);
        assert_eq!(pace.turn(200, 5 * MS), 105 * MS);
        assert_eq!(pace.turn(100, 5 * MS), 305 * MS);
        assert_eq!(pace.turn(100, 900 * MS), 900 * MS);
        assert_eq!(pace.turn(100, 900 * MS), 1000 * MS);
    }

    #[test]
    fn pace_without_a_limit_delays_no_chunk() {
        let pace = Pace::new(None);
        assert_eq!(pace.turn(usize::MAX, MS), MS);
        assert_eq!(pace.turn(usize::MAX, MS), MS);
    }

    #[test]
    fn pace_does_not_overflow() {
        let pace = Pace::new(Some(0));
        assert_eq!(pace.turn(usize::MAX, MS), MS);
        assert!(pace.turn(usize::MAX, MS) > Duration::from_secs(1 << 32));
        assert!(pace.turn(usize::MAX, MS) > Duration::from_secs(1 << 32));
    }
}
