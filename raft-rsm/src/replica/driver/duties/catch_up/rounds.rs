//! Measures a node's lag as a duration. The number of missing entries would say little, because entries
//! differ in size, and a healthy follower under load always lacks some.

use std::time::Duration;

use raft_core::LogIndex;

/// A growing lag is reported only if the catch-up rounds (see `Rounds`) take at least this long.
const LONG_ROUND: Duration = Duration::from_secs(10);

/// Tracks catch-up rounds. In each such round, the node receives the entries that the leader had when the
/// round began (diss. §4.2.1). The rounds become shorter if the node gets entries faster than the leader
/// appends them.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// The last entry of the current round.
    goal: LogIndex,
    began_at: Duration,
    /// The number of entries that the node lacked when the current round began.
    lacked: u64,
    /// The durations of the last two completed rounds, newest first. Rounds up to `kept_up_at` count as zero.
    took: [Duration; 2],
    /// When the node last had all entries, or completed a round within the allowed lag.
    kept_up_at: Duration,
}

impl Rounds {
    /// Records that the node has the entries up to `has`, and the leader those up to `last`. Returns
    /// whether a new round begins.
    pub(super) fn observe(
        &mut self,
        has: LogIndex,
        last: LogIndex,
        now: Duration,
        lag_max: Duration,
    ) -> bool {
        if has < self.goal.min(last) {
            return false;
        }
        let took = now.saturating_sub(self.began_at);
        if has >= last || took < lag_max {
            self.took = Default::default();
            self.kept_up_at = now;
        } else {
            self.took = [took, self.took[0]];
        }
        self.goal = last;
        self.began_at = now;
        self.lacked = last.0.saturating_sub(has.0);
        true
    }

    pub(super) fn behind_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.kept_up_at)
    }

    /// Whether the lag grows: the rounds take at least `LONG_ROUND` and have not become shorter, and the node
    /// lacks no fewer entries than at the start of this round. Either sign alone would cause false warnings.
    /// A burst of commands makes the rounds longer even if the node is catching up. Likewise, the number of
    /// missing entries fails to shrink while the node works through large entries.
    pub(super) fn lag_grows(&self, lacks: u64, now: Duration) -> bool {
        let [later, earlier] = self.took;
        earlier >= LONG_ROUND
            && later >= earlier
            && now.saturating_sub(self.began_at) >= LONG_ROUND
            && lacks >= self.lacked
    }
}
