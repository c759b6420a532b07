//! The counters and latency histograms of a node's work.

use std::num::NonZeroU64;
use std::time::Duration;

use crate::deduplication::nanos;
use crate::options::Options;
use crate::replica::driver::Capacity;
use crate::storage::reserve::known_room;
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
    /// The number of proposals and queries that had no result within [`crate::Options::request_timeout`].
    /// [`crate::Refused::requests`] counts those that the node has refused.
    pub timed_out_requests: u64,
    /// The time of [`crate::StateMachine::apply`], with the decoding of the command and the encoding of the response.
    /// While the calls take only microseconds, the node times up to eight together, and counts their mean.
    pub apply_latencies: Latencies,
    /// The same for the queries, except for those that may wait for a change.
    pub query_latencies: Latencies,
    /// The time from the arrival of a proposal until its entry is applied. A proposal counts only if
    /// this node leads for all of this time.
    pub proposal_latencies: Latencies,
    /// The time from the arrival of a linearizable or lease query until it is queued for the state
    /// machine. During this time, the node confirms that its state is current.
    pub read_latencies: Latencies,
    /// The time that [`crate::Storage::write`] takes, with its sync.
    pub write_latencies: Latencies,
    /// The latest result of [`crate::Storage::room_bytes`]. `None` on a host, and if the storage cannot tell.
    pub room_bytes: Option<u64>,
    /// The counters of the connections, if the transport reports them.
    pub transport: Option<TransportCounters>,
}

/// The least time between two warnings about slow calls of one kind.
const WARN_EACH: Duration = Duration::from_secs(10);

/// A kind of call of the state machine.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Call {
    #[default]
    Apply,
    Query,
}

impl Call {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Call::Apply => "apply",
            Call::Query => "query",
        }
    }
}

/// The applier's measurements of one kind of call.
#[derive(Default)]
pub(crate) struct Timed {
    pub(crate) latencies: Latencies,
    pub(crate) capacity: Capacity,
    warn_at_nanos: u64,
}

/// The part of the [`Metrics`] that the replica records. Many replicas of a host never get a request, so the
/// histograms of requests are allocated at their first use.
#[derive(Default)]
pub(crate) struct Recorded {
    pub(crate) proposals: u64,
    pub(crate) queries: u64,
    pub(crate) failed_requests: u64,
    pub(crate) timed_out_requests: u64,
    /// By [`Call`].
    timed: [Option<Box<Timed>>; 2],
    /// A call that takes longer gets a warning.
    call_nanos_max: Option<NonZeroU64>,
    pub(crate) proposal_latencies: Option<Box<Latencies>>,
    pub(crate) read_latencies: Option<Box<Latencies>>,
    pub(crate) write_latencies: Latencies,
    /// `u64::MAX` while it is unknown.
    pub(crate) room_bytes: u64,
}

impl Recorded {
    pub(crate) fn new(options: &Options) -> Recorded {
        let call_nanos_max = NonZeroU64::new(nanos(options.core.election_timeout));
        Recorded { call_nanos_max, room_bytes: u64::MAX, ..Recorded::default() }
    }

    pub(crate) fn timed(&mut self, call: Call) -> &mut Timed {
        self.timed[call as usize].get_or_insert_default()
    }

    pub(crate) fn capacity(&self, call: Call) -> Capacity {
        self.timed[call as usize].as_ref().map_or_default(|it| it.capacity)
    }

    /// Returns whether a call that has ended at the time `now` gets a warning.
    pub(crate) fn take_warning(&mut self, call: Call, took: Duration, now: Duration) -> bool {
        let warns = self.call_nanos_max.is_some_and(|max| nanos(took) > max.get())
            && self.timed(call).warn_at_nanos <= nanos(now);
        if warns {
            self.timed(call).warn_at_nanos = nanos(now.saturating_add(WARN_EACH));
        }
        warns
    }

    fn latencies(&self, call: Call) -> Latencies {
        self.timed[call as usize].as_ref().map_or_default(|it| it.latencies.clone())
    }

    pub(crate) fn with(&self, transport: Option<TransportCounters>) -> Metrics {
        Metrics {
            proposals: self.proposals,
            queries: self.queries,
            failed_requests: self.failed_requests,
            timed_out_requests: self.timed_out_requests,
            apply_latencies: self.latencies(Call::Apply),
            query_latencies: self.latencies(Call::Query),
            proposal_latencies: self.proposal_latencies.as_deref().cloned().unwrap_or_default(),
            read_latencies: self.read_latencies.as_deref().cloned().unwrap_or_default(),
            write_latencies: self.write_latencies.clone(),
            room_bytes: known_room(self.room_bytes),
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
    /// The number of durations in each bucket. The counts are not cumulative, and a further bucket holds the
    /// durations above the last bound. The list ends at the highest bucket in use, so that a replica stays small.
    counts: Box<[u64]>,
    sum: Duration,
}

impl Latencies {
    /// Counts one duration.
    pub fn add(&mut self, took: Duration) {
        self.add_times(took, 1);
    }

    pub(crate) fn add_times(&mut self, took: Duration, times: u32) {
        let bucket = BOUNDS_MICROS.iter().position(|bound| took <= Duration::from_micros(*bound));
        let bucket = bucket.unwrap_or(BOUNDS_MICROS.len());
        if bucket >= self.counts.len() {
            self.counts = self.all_counts().take(bucket + 1).collect();
        }
        self.counts[bucket] += u64::from(times);
        self.sum = self.sum.saturating_add(took.saturating_mul(times));
    }

    fn all_counts(&self) -> impl Iterator<Item = u64> {
        self.counts.iter().copied().chain(std::iter::repeat(0))
    }

    /// Returns a pair for each bucket, in ascending order: the bucket's upper bound, and the number of all
    /// durations that are at most this bound.
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        BOUNDS_MICROS.into_iter().zip(self.all_counts()).scan(0, |total, (bound, count)| {
            *total += count;
            Some((Duration::from_micros(bound), *total))
        })
    }

    /// Returns the number of all durations, including those above the last bound.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns the sum of all durations.
    #[must_use]
    pub fn sum(&self) -> Duration {
        self.sum
    }
}
