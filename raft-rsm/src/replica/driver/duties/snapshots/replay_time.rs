//! Decides when to take a snapshot, so that the replay after a restart stays short.
//!
//! Invariant: the entries that the log had at the node's start do not count. Suppose that an operator starts a
//! program with a wrong `apply`. If its replay caused a snapshot, the previous program could no longer rebuild the
//! right state.
//!
//! Once a snapshot has held up commands, the applier reports no more work (`applier/stopwatch.rs`), so no further
//! snapshot becomes due here.

use std::time::Duration;

use raft_core::LogIndex;

use crate::options::Options;

/// A snapshot is due once the machine has worked this long since the last one.
const REPLAY_MAX_MICROS: u32 = 10_000_000;

/// The pause after a snapshot is this many times as long as the snapshot, which so takes a tenth of the time.
const PAUSE_FACTOR: u32 = 9;

pub(super) struct ReplayTime {
    /// The work on the entries up to this index does not count.
    counts_after: LogIndex,
    busy_micros: u32,
    /// The end of the pause after the last snapshot, in whole seconds on the runtime's clock.
    paused_until_second: u32,
}

impl ReplayTime {
    /// Returns whether the rule applies. A user who raises a threshold asks for fewer snapshots, and accepts longer
    /// restarts. A user who only lowers thresholds asks for shorter restarts.
    pub(super) fn applies(options: &Options) -> bool {
        let default = Options::new(options.core.id);
        options.snapshot_log_bytes <= default.snapshot_log_bytes
            && options.snapshot_log_ratio <= default.snapshot_log_ratio
    }

    /// `last` is the last entry of the log at the start.
    pub(super) fn new(last: LogIndex) -> ReplayTime {
        ReplayTime { counts_after: last, busy_micros: 0, paused_until_second: 0 }
    }

    /// Records work on the entries that follow `previous`. Returns whether it counts.
    pub(super) fn add(&mut self, previous: LogIndex, micros: u32) -> bool {
        let counts = previous >= self.counts_after;
        if counts {
            self.busy_micros = self.busy_micros.saturating_add(micros);
        }
        counts
    }

    /// Records that a snapshot will contain the entries up to `last`.
    pub(super) fn covered(&mut self, last: LogIndex) {
        self.counts_after = self.counts_after.max(last);
        self.busy_micros = 0;
    }

    /// Records that a snapshot was written or restored in the time `took`.
    pub(super) fn pause(&mut self, took: Duration, now: Duration) {
        let until = now.saturating_add(took.saturating_mul(PAUSE_FACTOR));
        self.paused_until_second = u32::try_from(until.as_secs()).unwrap_or(u32::MAX);
    }

    /// Returns when a snapshot is due, or `None` while a replay would be short.
    pub(super) fn due_at(&self) -> Option<Duration> {
        let is_long = self.busy_micros >= REPLAY_MAX_MICROS;
        is_long.then(|| Duration::from_secs(self.paused_until_second.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::SECOND;

    #[test]
    fn only_work_after_the_start_and_the_snapshot_counts() {
        let mut time = ReplayTime::new(LogIndex(5));
        time.add(LogIndex(4), u32::MAX);
        time.add(LogIndex(5), REPLAY_MAX_MICROS - 1);
        assert_eq!(time.due_at(), None);
        time.add(LogIndex(6), 1);
        assert_eq!(time.due_at(), Some(Duration::ZERO));
        time.covered(LogIndex(9));
        time.add(LogIndex(8), u32::MAX);
        assert_eq!(time.due_at(), None);
    }

    #[test]
    fn slow_snapshots_take_a_tenth_of_the_time() {
        let mut time = ReplayTime::new(LogIndex::ZERO);
        time.pause(7 * SECOND, 107 * SECOND);
        time.add(LogIndex::ZERO, u32::MAX);
        assert_eq!(time.due_at(), Some(170 * SECOND));
    }
}
