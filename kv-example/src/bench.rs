//! A load generator that measures throughput, latencies and errors of a cluster. Each client has
//! its own connections, and sends its next request as soon as the previous one has ended.
//! [`history`] can record every call and answer for an external checker.

pub mod history;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use hdrhistogram::Histogram;
use raft_rsm::Cluster;
use raft_service::Failure;

use self::history::{Call, History, Outcome, WriteFailed};
use crate::clerk::{Clerk, DeleteError, PutError};
use crate::connect::{connect, with_deadline};
use crate::store::Version;

/// The settings of a load run.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// The members of the cluster and their addresses.
    pub(crate) cluster: Cluster,
    /// The number of clients. Each client has one request in flight.
    pub(crate) clients: u32,
    /// The length of each value in bytes. A value starts with a name that is unique in this run. If
    /// the name does not fit into this length, the value is just the name.
    pub(crate) value_bytes: usize,
    /// The share of requests that are reads, in percent.
    pub(crate) reads_percent: u8,
    /// The number of keys that the clients read and write.
    pub(crate) keys: u32,
    /// How long the clients start new requests. The run then waits for the requests in flight.
    pub(crate) duration: Duration,
    /// The time limit of one request, including all retries.
    pub(crate) deadline: Duration,
    /// Whether each client writes in a session. The nodes then recognize a resent write. A write's outcome is
    /// therefore unknown only if the deadline passes or the session expires.
    pub(crate) sessions: bool,
    /// Whether all clients share one connection to each node.
    pub(crate) shared: bool,
    /// Whether all clients share one ordered session and its connections.
    pub(crate) ordered: bool,
    /// Whether the keys stay in the store after the run.
    pub(crate) keep: bool,
    /// The seed of all random choices. It is part of the key names, so runs with different seeds
    /// use different keys.
    pub(crate) seed: u64,
}

/// The results of a load run.
#[derive(Debug)]
pub(crate) struct Report {
    /// The duration of the run.
    pub(crate) elapsed: Duration,
    /// The latencies of successful reads.
    pub(crate) reads: Latencies,
    /// The latencies of successful writes.
    pub(crate) writes: Latencies,
    /// The number of failed requests for each [`Outcome::kind`].
    pub(crate) errors: BTreeMap<&'static str, u64>,
    /// The message of one of the errors, as an example.
    pub(crate) example: Option<String>,
    /// The prefix of all keys of this run.
    pub(crate) prefix: String,
}

/// A histogram of request latencies.
#[derive(Debug)]
pub(crate) struct Latencies(Histogram<u64>);

/// The longest latency that can be recorded. No request takes longer, because the command line accepts no
/// longer deadline.
const LATENCY_MAX: Duration = Duration::from_hours(24);

/// The time limit for closing a session. A session that is not closed expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of concurrent deletions.
const DELETIONS: usize = 64;

impl Latencies {
    fn new() -> Latencies {
        // Two significant digits: the recorded values are accurate to 1 %.
        Latencies(Histogram::new(2).unwrap_or_else(|_| unreachable!("two digits are allowed")))
    }

    fn record(&mut self, took: Duration) {
        // The histogram grows as needed, so recording cannot fail.
        let _ = self.0.record(micros(took.min(LATENCY_MAX)));
    }

    /// Returns the number of recorded requests.
    #[must_use]
    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the latency that `percent` of the requests did not exceed, accurate to 1 %. Returns
    /// zero if there are no requests.
    #[must_use]
    pub(crate) fn percentile(&self, percent: f64) -> Duration {
        Duration::from_micros(self.0.value_at_percentile(percent))
    }
}

/// Runs the load on the cluster, and records each call and answer in `history`. Calls `progress`
/// after each request.
///
/// # Errors
/// Returns an error if the history cannot be written. The clients then finish their requests in
/// flight and start no others.
pub(crate) async fn run(
    options: &Options,
    history: Option<History>,
    progress: &(dyn Fn() + Sync),
) -> Result<Report, Failure> {
    let prefix = format!("bench/{:016x}/", options.seed);
    let versions = (0..options.keys).map(|_| AtomicU64::new(0)).collect();
    let begin = Instant::now();
    let shared = Shared {
        options,
        prefix: &prefix,
        versions,
        history,
        begin,
        ended: AtomicBool::new(false),
        progress,
    };
    let new_client = || connect(&options.cluster, with_deadline(options.deadline));
    let shared_client = options.shared.then(new_client).transpose()?;
    let client = || shared_client.clone().map_or_else(new_client, Ok);
    let ordered = options.ordered.then(client).transpose()?.map(Clerk::in_ordered_session);
    let clients = (0..options.clients)
        .map(|number| {
            let clerk = match &ordered {
                Some(clerk) => clerk.clone(),
                None if options.sessions => Clerk::in_session(client()?),
                None => Clerk::new(client()?),
            };
            Ok(OneClient::new(number, clerk, &shared).run())
        })
        .collect::<Result<Vec<_>, Failure>>()?;
    let all = join_all(clients).await;
    let mut report = Report::new(&prefix);
    for of_one in all {
        report.add(of_one);
    }
    if let Some(history) = &shared.history {
        history.finish()?;
    }
    if !options.keep {
        delete_all(options, &prefix).await?;
    }
    Ok(report)
}

async fn delete_all(options: &Options, prefix: &str) -> Result<(), Failure> {
    let clerk = Clerk::new(connect(&options.cluster, with_deadline(options.deadline))?);
    let keys: Vec<String> = (0..options.keys).map(|key| format!("{prefix}{key}")).collect();
    for keys in keys.chunks(DELETIONS) {
        // Ignore failed deletions: some keys were never written, and a leftover key is no reason to fail the
        // run. But stop if a whole chunk fails with client errors, as when the cluster is down.
        let results = join_all(keys.iter().map(|key| clerk.delete(key, None))).await;
        if results.iter().all(|result| matches!(result, Err(DeleteError::Client(_)))) {
            break;
        }
    }
    Ok(())
}

/// The data that all clients of a run share.
struct Shared<'r> {
    options: &'r Options,
    prefix: &'r str,
    /// For each key, the highest version that any client has seen. Each write is conditional on the key
    /// having this version, so most writes succeed.
    versions: Vec<AtomicU64>,
    history: Option<History>,
    begin: Instant,
    /// Whether writing the history has failed. The clients then start no new requests.
    ended: AtomicBool,
    progress: &'r (dyn Fn() + Sync),
}

struct OneClient<'r> {
    number: u32,
    clerk: Clerk,
    shared: &'r Shared<'r>,
    random: fastrand::Rng,
    report: Report,
}

impl<'r> OneClient<'r> {
    fn new(number: u32, clerk: Clerk, shared: &'r Shared<'r>) -> OneClient<'r> {
        let random = fastrand::Rng::with_seed(shared.options.seed ^ (u64::from(number) << 32));
        let report = Report::new(shared.prefix);
        OneClient { number, clerk, shared, random, report }
    }

    async fn run(mut self) -> Report {
        let Options { duration, keys, reads_percent, .. } = *self.shared.options;
        for operation in 0.. {
            if self.shared.begin.elapsed() >= duration || self.shared.ended.load(Ordering::Relaxed)
            {
                break;
            }
            let key = self.random.u32(..keys);
            let reads = self.random.u8(..100) < reads_percent;
            let name = (self.number, operation);
            let begun = Instant::now();
            let outcome = match reads {
                true => self.read(name, key).await,
                false => self.write(name, key).await,
            };
            let took = begun.elapsed();
            match (&outcome, reads) {
                (Outcome::Ok { .. }, true) => self.report.reads.record(took),
                (Outcome::Ok { .. }, false) => self.report.writes.record(took),
                (Outcome::Conflict { .. } | Outcome::No { .. } | Outcome::Maybe { .. }, _) => {
                    self.report.error(&outcome);
                }
            }
            (self.shared.progress)();
        }
        self.report.elapsed = self.shared.begin.elapsed();
        // A session that is not closed in time expires by itself.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.clerk.close()).await;
        self.report
    }

    async fn read(&self, name: (u32, u64), key: u32) -> Outcome {
        let key_name = format!("{}{key}", self.shared.prefix);
        self.note_call(name, &Call::Get { key: &key_name });
        let outcome = match self.clerk.get(&key_name).await {
            Ok(found) => Outcome::Ok {
                version: found.as_ref().map_or(0, |found| found.version.0),
                value: found.map(|found| history::name_of(&found.value)),
            },
            Err(error) => Outcome::No { reason: error.to_string() },
        };
        self.note_answer(name, key, &outcome);
        outcome
    }

    async fn write(&self, name: (u32, u64), key: u32) -> Outcome {
        let key_name = format!("{}{key}", self.shared.prefix);
        let version = self.shared.versions[key as usize].load(Ordering::Relaxed);
        let value = history::value(name, self.shared.options.value_bytes);
        let value_name = history::name_of(&value);
        self.note_call(name, &Call::Put { key: &key_name, version, value: &value_name });
        let outcome = match self.clerk.put(&key_name, Bytes::from(value), Version(version)).await {
            Ok(version) => Outcome::Ok { version: version.0, value: None },
            Err(PutError::VersionMismatch { current }) => Outcome::Conflict { version: current.0 },
            Err(PutError::NoKey) => Outcome::Conflict { version: 0 },
            Err(error @ PutError::Maybe) => Outcome::Maybe { reason: error.to_string() },
            Err(PutError::Client(error)) if error.may_take_effect() => {
                Outcome::Maybe { reason: error.to_string() }
            }
            Err(PutError::Client(error)) => Outcome::No { reason: error.to_string() },
        };
        self.note_answer(name, key, &outcome);
        outcome
    }

    fn note_call(&self, name: (u32, u64), call: &Call<'_>) {
        self.note(|history| history.call(name, call));
    }

    fn note_answer(&self, name: (u32, u64), key: u32, outcome: &Outcome) {
        let known = match outcome {
            Outcome::Ok { version, .. } | Outcome::Conflict { version } => *version,
            // These outcomes contain no version. If the write took effect, the next write of the
            // key fails with a conflict, and that conflict reports the current version.
            Outcome::Maybe { .. } | Outcome::No { .. } => 0,
        };
        self.shared.versions[key as usize].fetch_max(known, Ordering::Relaxed);
        self.note(|history| history.answer(name, outcome));
    }

    /// Writes to the history, if there is one. After an error the clients start no new requests,
    /// and [`History::finish`] returns the error.
    fn note(&self, write: impl FnOnce(&History) -> Result<(), WriteFailed>) {
        if let Some(history) = &self.shared.history
            && write(history).is_err()
        {
            self.shared.ended.store(true, Ordering::Relaxed);
        }
    }
}

impl Report {
    fn new(prefix: &str) -> Report {
        Report {
            elapsed: Duration::ZERO,
            reads: Latencies::new(),
            writes: Latencies::new(),
            errors: BTreeMap::new(),
            example: None,
            prefix: prefix.to_owned(),
        }
    }

    fn error(&mut self, outcome: &Outcome) {
        *self.errors.entry(outcome.kind()).or_default() += 1;
        if let Outcome::Maybe { reason } | Outcome::No { reason } = outcome {
            self.example = Some(reason.clone());
        }
    }

    fn add(&mut self, of_one: Report) {
        self.elapsed = self.elapsed.max(of_one.elapsed);
        // Both histograms have the same bounds, so adding cannot fail.
        let _ = self.reads.0.add(of_one.reads.0);
        let _ = self.writes.0.add(of_one.writes.0);
        for (kind, count) in of_one.errors {
            *self.errors.entry(kind).or_default() += count;
        }
        self.example = of_one.example.or(self.example.take());
    }

    /// Returns the number of successful requests.
    #[must_use]
    pub(crate) fn operations(&self) -> u64 {
        self.reads.count() + self.writes.count()
    }

    /// Converts a number of requests of this run to requests per second.
    #[must_use]
    pub(crate) fn per_second(&self, count: u64) -> f64 {
        let micros = micros(self.elapsed).max(1);
        count as f64 * 1e6 / micros as f64
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_merges_results_of_all_clients() {
        let mut all = Report { elapsed: Duration::from_secs(2), ..Report::new("") };
        for milliseconds in [1, 2, 3, 100] {
            let mut one = Report::new("");
            one.reads.record(Duration::from_millis(milliseconds));
            one.error(&Outcome::Conflict { version: 1 });
            all.add(one);
        }
        assert_eq!((all.operations(), all.errors["conflict"]), (4, 4));
        assert!((all.per_second(4) - 2.0).abs() < 1e-9);
        let median = all.reads.percentile(50.0);
        let most = all.reads.percentile(100.0);
        assert!(
            median.abs_diff(Duration::from_millis(2)) < Duration::from_micros(30),
            "{median:?}"
        );
        assert!(most.abs_diff(Duration::from_millis(100)) < Duration::from_millis(1), "{most:?}");
    }
}
