//! Adapts the time limit of a call to a slow cluster: see [`ClientOptions::call_timeout_max`].
//!
//! A limit that is shorter than every answer lets no operation succeed. A limit that is much longer makes the
//! client wait for a node that hangs. So the limit rises at once after a slow answer, and falls gradually. A
//! timeout is weaker evidence, because a slow node and a hanging node look alike until the slow one answers.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_core::NodeId;

use super::ClientOptions;
use crate::sync::lock;

/// After an answer, the limit is at least this multiple of its time. The next request may need several round
/// trips, or wait for the sync of an earlier request.
const ANSWER_FACTOR: u32 = 4;

/// Each faster answer shortens the extension by this part of its length.
const DECAY_PART: u32 = 8;

/// By default, this many timeouts in a row leave the limit unchanged. Two nodes of five may hang, and followers
/// name a hanging leader until they have elected another one.
const TIMEOUTS_IGNORED: u32 = 2;

/// How long the client remembers an answer that took longer than `call_timeout`. Many fast answers may lie
/// between two slow commands, and each slow command also delays the commands behind it.
const PEAK_KEPT_FOR: Duration = Duration::from_secs(30);

/// The time that the client currently adds to [`ClientOptions::call_timeout`].
pub(super) struct Extension {
    call_timeout: Duration,
    max: Duration,
    timeouts_ignored: u32,
    /// Whether `evidence` is empty. Fast calls then take no lock.
    is_idle: AtomicBool,
    evidence: Mutex<Evidence>,
}

#[derive(Default, PartialEq, Eq)]
struct Evidence {
    /// The extension that the latest answers call for.
    recent: Duration,
    /// The extension that rare slow answers call for, and the time of the latest such answer.
    peak: Option<(Duration, Duration)>,
    /// The number of timeouts since the latest answer, and the time of the last one. Concurrent calls count once.
    timeouts: Option<(u32, Duration)>,
    /// The node of the latest counted timeout, and the time at which that call began.
    silent: Option<(NodeId, Duration)>,
}

impl Extension {
    pub(super) fn new(options: &ClientOptions) -> Extension {
        Extension {
            call_timeout: options.call_timeout,
            max: options.longest_call().saturating_sub(options.call_timeout),
            timeouts_ignored: if options.call_timeout_max.is_some() { 0 } else { TIMEOUTS_IGNORED },
            is_idle: AtomicBool::new(true),
            evidence: Mutex::default(),
        }
    }

    pub(super) fn get(&self) -> Duration {
        if self.is_idle.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }
        let Evidence { recent, peak, timeouts, silent: _ } = *lock(&self.evidence);
        let peak = peak.map_or(Duration::ZERO, |(peak, _)| peak);
        recent.max(peak).max(self.after(timeouts.map_or(0, |(count, _)| count)))
    }

    /// Forgets an old slow answer, so that a client which was idle since then leaves a frozen node quickly.
    pub(super) fn expire(&self, now: Duration) {
        if !self.is_idle.load(Ordering::Relaxed) {
            lock(&self.evidence).peak.take_if(|(_, at)| now.saturating_sub(*at) > PEAK_KEPT_FOR);
        }
    }

    /// Returns the extension after this many timeouts in a row.
    pub(super) fn after(&self, timeouts: u32) -> Duration {
        let doublings = timeouts.saturating_sub(self.timeouts_ignored);
        self.needed(self.call_timeout, 2_u32.saturating_pow(doublings))
    }

    /// The same for the timeouts of one query, which any node can answer. If several nodes have not, the query is
    /// probably slow. Each further attempt that ends early would hold up the commands at its node in vain.
    pub(super) fn of_query_after(&self, timeouts: u32) -> Duration {
        let is_slow = self.timeouts_ignored > 0 && timeouts >= self.timeouts_ignored;
        if is_slow { self.max } else { self.after(timeouts) }
    }

    /// Returns whether a call that has failed after `took` counts as a timeout. The connector's clock may run a
    /// little faster than the client's.
    pub(super) fn is_timeout(&self, took: Duration) -> bool {
        took >= self.call_timeout - self.call_timeout / 8
    }

    /// Records a call that has ended at `now`, after `took`.
    pub(super) fn record(
        &self,
        node: Option<NodeId>,
        now: Duration,
        took: Duration,
        is_answered: bool,
    ) {
        let is_fast = took.saturating_mul(ANSWER_FACTOR) <= self.call_timeout;
        if self.max.is_zero() || (is_fast && self.is_idle.load(Ordering::Relaxed)) {
            return;
        }
        let mut evidence = lock(&self.evidence);
        let longest_call = self.call_timeout.saturating_add(self.max);
        evidence.peak.take_if(|(_, at)| now.saturating_sub(*at) > PEAK_KEPT_FOR);
        evidence.silent.take_if(|(_, since)| now.saturating_sub(*since) > longest_call);
        if is_answered {
            self.answered(&mut evidence, node, now, took);
        } else if self.is_timeout(took) {
            let began_at = now.saturating_sub(took);
            let (count, counted_at) = evidence.timeouts.unwrap_or_default();
            if began_at >= counted_at {
                evidence.timeouts = Some((count.saturating_add(1), now));
                evidence.silent = node.map(|node| (node, began_at));
            }
            if self.timeouts_ignored == 0 {
                evidence.recent = evidence.recent.max(self.needed(took, 2));
            }
        }
        self.is_idle.store(*evidence == Evidence::default(), Ordering::Relaxed);
    }

    fn answered(
        &self,
        evidence: &mut Evidence,
        node: Option<NodeId>,
        now: Duration,
        took: Duration,
    ) {
        evidence.timeouts = None;
        evidence.recent = decayed(evidence.recent).max(self.needed(took, ANSWER_FACTOR));
        // A node that answers soon after a timeout was only slow, so a longer limit would have saved that call.
        let silent = evidence.silent.take_if(|(silent, _)| Some(*silent) == node);
        let delay = silent.map_or(took, |(_, since)| now.saturating_sub(since).max(took));
        if delay > self.call_timeout {
            let earlier = evidence.peak.map_or(Duration::ZERO, |(peak, _)| peak);
            evidence.peak = Some((earlier.max(self.needed(delay, 2)), now));
        }
    }

    /// Returns the extension that makes the limit `factor` times as long as `time`.
    fn needed(&self, time: Duration, factor: u32) -> Duration {
        time.saturating_mul(factor).saturating_sub(self.call_timeout).min(self.max)
    }
}

fn decayed(extension: Duration) -> Duration {
    extension.saturating_sub((extension / DECAY_PART).max(Duration::from_micros(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn extension(call_timeout_max: Option<Duration>) -> Extension {
        Extension::new(&ClientOptions { call_timeout_max, ..ClientOptions::default() })
    }

    #[test]
    fn limit_doubles_after_each_timeout_up_to_its_maximum() {
        let limits = |extension: Extension| {
            [1, 2, 3, 4, 5].map(|call: u32| {
                let limit = || extension.call_timeout + extension.get();
                extension.record(None, call * 20 * SECOND, limit(), false);
                limit().as_secs()
            })
        };
        assert_eq!(limits(extension(Some(10 * SECOND))), [2, 4, 8, 10, 10]);
        assert_eq!(limits(extension(Some(SECOND / 2))), [1; 5]);
        assert_eq!(limits(extension(None)), [1, 1, 2, 4, 5]);
        let fixed = ClientOptions { call_timeout: 2 * SECOND, ..ClientOptions::default() };
        assert_eq!(limits(Extension::new(&fixed)), [2; 5]);
    }

    #[test]
    fn concurrent_timeouts_count_once() {
        let extension = extension(None);
        (0..100).for_each(|_| extension.record(Some(NodeId(1)), SECOND, SECOND, false));
        assert_eq!(extension.get(), Duration::ZERO);
    }

    #[test]
    fn limit_follows_answers_but_not_quick_failures() {
        let extension = extension(Some(10 * SECOND));
        extension.record(None, 2 * SECOND, 2 * SECOND, true);
        extension.record(None, 2 * SECOND, Duration::ZERO, false);
        assert_eq!(extension.get(), 7 * SECOND);
        (0..40).for_each(|_| extension.record(None, 3 * SECOND, SECOND / 100, true));
        assert_eq!(extension.get(), 3 * SECOND);
        extension.record(None, 3 * SECOND + PEAK_KEPT_FOR, SECOND / 100, true);
        assert!(extension.get() < SECOND / 10, "{:?}", extension.get());
    }
}
