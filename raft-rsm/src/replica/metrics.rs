//! The counters and latency histograms of a node's work.

use std::time::Duration;

use crate::transport::TransportCounters;

/// The work of a node since its start, for local callers and remote clients together: see
/// [`crate::Raft::metrics`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metrics {
    /// The number of proposals that have reached the event loop, whatever their outcome.
    pub proposals: u64,
    /// The number of queries that have reached the event loop, whatever their outcome.
    pub queries: u64,
    /// The number of requests for which your code has panicked, or whose result cannot be serialized.
    pub failed_requests: u64,
    /// The time from the arrival of a proposal until its entry is applied. A proposal counts only if
    /// this node leads for all of this time.
    pub proposal_latencies: Latencies,
    /// The time from the arrival of a linearizable or lease query until it is queued for the state
    /// machine. During this time, the node confirms that its state is current.
    pub read_latencies: Latencies,
    /// The time that [`crate::Storage::write`] takes, with its sync.
    pub write_latencies: Latencies,
    /// The counters of the connections, if the transport reports them.
    pub transport: Option<TransportCounters>,
}

/// The part of the [`Metrics`] that the driver records. Many replicas of a host never get a request, so the
/// histograms of requests are allocated at their first use.
#[derive(Default)]
pub(crate) struct Recorded {
    pub(crate) proposals: u64,
    pub(crate) queries: u64,
    pub(crate) failed_requests: u64,
    pub(crate) proposal_latencies: Option<Box<Latencies>>,
    pub(crate) read_latencies: Option<Box<Latencies>>,
    pub(crate) write_latencies: Latencies,
}

impl Recorded {
    pub(crate) fn with(&self, transport: Option<TransportCounters>) -> Metrics {
        Metrics {
            proposals: self.proposals,
            queries: self.queries,
            failed_requests: self.failed_requests,
            proposal_latencies: self.proposal_latencies.as_deref().cloned().unwrap_or_default(),
            read_latencies: self.read_latencies.as_deref().cloned().unwrap_or_default(),
            write_latencies: self.write_latencies.clone(),
            transport,
        }
    }
}

/// The upper bounds of the buckets.
const BOUNDS_MICROS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

/// A histogram of durations, with buckets from 0.1 ms to 10 s.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Latencies {
    /// The number of durations in each bucket. The counts are not cumulative.
    counts: [u64; BOUNDS_MICROS.len()],
    count: u64,
    sum: Duration,
}

impl Latencies {
    /// Counts one duration.
    pub fn add(&mut self, took: Duration) {
        self.add_times(took, 1);
    }

    pub(crate) fn add_times(&mut self, took: Duration, times: u32) {
        let bucket = BOUNDS_MICROS.iter().position(|bound| took <= Duration::from_micros(*bound));
        if let Some(bucket) = bucket {
            self.counts[bucket] += u64::from(times);
        }
        self.count += u64::from(times);
        self.sum = self.sum.saturating_add(took.saturating_mul(times));
    }

    /// Returns a pair for each bucket, in ascending order: the bucket's upper bound, and the number of all
    /// durations that are at most this bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        BOUNDS_MICROS.into_iter().zip(self.counts).scan(0, |total, (bound, count)| {
            *total += count;
            Some((Duration::from_micros(bound), *total))
        })
    }

    /// Returns the number of all durations, including those above the last bound.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the sum of all durations.
    #[must_use]
    pub fn sum(&self) -> Duration {
        self.sum
    }
}
