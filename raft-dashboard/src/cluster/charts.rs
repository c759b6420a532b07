//! Turns the counters of this node into the rates and percentiles of the charts.

use raft_rsm::{Latencies, Metrics, Raft, Status};
use serde_json::{Value, json};
use tokio::time::Instant;

/// The counters of this node at one moment.
pub(super) struct Reading {
    pub(super) at: Instant,
    pub(super) status: Status,
    metrics: Metrics,
}

impl Reading {
    pub(super) fn of(raft: &Raft<()>) -> Reading {
        Reading { at: Instant::now(), status: raft.status(), metrics: raft.metrics() }
    }

    /// Returns rates per second, and latencies in microseconds.
    pub(super) fn values_since(&self, before: &Reading) -> Value {
        let seconds = (self.at - before.at).as_secs_f64();
        let rate = |count: fn(&Reading) -> u64| {
            (count(self).saturating_sub(count(before)) as f64 / seconds).round()
        };
        let micros = |of: fn(&Metrics) -> &Latencies| {
            [0.5, 0.99].map(|share| quantile_micros(of(&before.metrics), of(&self.metrics), share))
        };
        // A node that has just found a leader learns of many old commits at once, which would
        // distort the rate.
        let committed = match before.status.leader {
            Some(_) => rate(|reading| reading.status.commit.0),
            None => 0.0,
        };
        json!({
            "committed": committed,
            "queries": rate(|reading| reading.metrics.queries),
            "refused": rate(|reading| reading.status.refused.requests),
            "proposal": micros(|metrics| &metrics.proposal_latencies),
            "read": micros(|metrics| &metrics.read_latencies),
            "write": micros(|metrics| &metrics.write_latencies),
        })
    }
}

/// Estimates a quantile of the durations that were recorded between `before` and `now`, if there
/// are any. Like Prometheus, it interpolates within a bucket, and never returns more than the upper bound of
/// the highest finite bucket.
fn quantile_micros(before: &Latencies, now: &Latencies, share: f64) -> Option<f64> {
    let count = now.count().checked_sub(before.count()).filter(|count| *count > 0)?;
    let rank = count as f64 * share;
    let mut lower = 0.0;
    let mut below = 0.0;
    for ((bound, now), (_, before)) in now.buckets().zip(before.buckets()) {
        let upper = bound.as_micros() as f64;
        let up_to = now.saturating_sub(before) as f64;
        if up_to >= rank {
            return Some((lower + (upper - lower) * (rank - below) / (up_to - below)).round());
        }
        lower = upper;
        below = up_to;
    }
    Some(lower)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn quantile_covers_only_new_durations() {
        let mut before = Latencies::default();
        (0..100).for_each(|_| before.add(Duration::ZERO));
        let mut now = before.clone();
        assert_eq!(quantile_micros(&before, &now, 0.5), None);
        for millis in [6, 7, 30, 60_000] {
            now.add(Duration::from_millis(millis));
        }
        let quantiles = [0.25, 0.99].map(|share| quantile_micros(&before, &now, share));
        assert_eq!(quantiles, [Some(7_500.0), Some(10_000_000.0)]);
    }
}
