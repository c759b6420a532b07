//! The cluster and the clients that all scenarios use, and the history of the clients.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::Future;
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use kv_example::clerk::{Clerk, DeleteError, PutError};
use kv_example::store::{Store, Version, Versioned};
use kv_example::swarm::{Model, Outcome, read, written};
use raft_rsm::raft_core::NodeId;
use raft_rsm::{Client, ClientOptions};
use raft_sim::checkers::linearizability::check;
use raft_sim::event::{Digest, Site};
use raft_sim::history::{History, OperationId};
use raft_sim::model::register::{Reply, Request};
use raft_sim::{Cluster, NodeSetup, Random, Report, Simulation};

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// The maximum time until a new leader is elected after the old one has failed.
pub(super) const ELECTION_TIMEOUT: Duration = SECOND;

/// In scenarios with snapshots, a snapshot is taken after this many bytes of log.
pub(super) const THRESHOLD: u64 = 1000;

/// The maximum size of a node's log in scenarios with snapshots.
pub(super) const LOG_BYTES_MAX: u64 = 8 * THRESHOLD;

/// The time between two checks of the sizes of the logs.
const LOOK_EACH: Duration = MS;

/// The seeds with which each scenario runs, unless it names others.
const SEEDS: Range<u64> = 0..3;

/// How long a client waits before it treats a request or its answer as lost. A put takes less than
/// this if there are no faults.
const CALL_TIMEOUT: Duration = MS.saturating_mul(200);

type Seen = History<Request<String, Digest>, Reply<Digest>>;

/// A cluster, and the history of its clients. Clones share both.
#[derive(Clone)]
pub(super) struct Harness {
    pub(super) cluster: Cluster<Store>,
    /// The random numbers of the scenario.
    pub(super) random: Random,
    seen: Arc<Mutex<Seen>>,
}

/// Runs a scenario once with each seed. Returns a report for each run, so that the test can check
/// what happened.
pub(super) fn play<F: Future<Output = ()> + Send + 'static>(
    servers: usize,
    threshold: Option<u64>,
    scenario: impl Fn(Harness) -> F,
) -> Vec<Report> {
    play_seeds(SEEDS, servers, threshold, scenario)
}

pub(super) fn play_seeds<F: Future<Output = ()> + Send + 'static>(
    seeds: Range<u64>,
    servers: usize,
    threshold: Option<u64>,
    scenario: impl Fn(Harness) -> F,
) -> Vec<Report> {
    test_support::seeds(seeds)
        .map(|seed| play_seed(seed, servers, |setup| compact(setup, threshold), &scenario))
        .collect()
}

pub(super) fn play_seed<F: Future<Output = ()> + Send + 'static>(
    seed: u64,
    servers: usize,
    set_up: impl Fn(&mut NodeSetup),
    scenario: impl FnOnce(Harness) -> F,
) -> Report {
    // The output is shown only if the test fails.
    println!("seed {seed}");
    let seen = Arc::new(Mutex::new(History::new()));
    let harness = Arc::clone(&seen);
    let report = Simulation::new(seed)
        .nodes(servers)
        .machine(Store::default)
        .scenario(set_up, |cluster| {
            scenario(Harness { cluster, random: Random::new(seed).fork("scenario"), seen: harness })
        })
        .unwrap_or_else(|failure| panic!("{failure}"));
    let verdict = {
        let seen = seen.lock().unwrap();
        check(&model_of(&seen), &seen)
    };
    assert!(verdict.is_linearizable(), "{verdict}");
    report
}

/// Returns a model in which a new key begins just above the last version of a deleted key, or else at 1.
fn model_of(seen: &Seen) -> Model {
    let answered = || seen.operations().iter().filter_map(|it| Some((&it.input, it.answer()?.1)));
    let mut floors = BTreeSet::new();
    for (_, reply) in answered() {
        if let Reply::Deleted { version } = reply {
            floors.insert(*version);
        }
    }
    let mut model = Model::new();
    for answer in answered() {
        if let (Request::Put { key, value, version: 0 }, Reply::Written { version }) = answer
            && floors.contains(&(version - 1))
        {
            model.expect(key, 0, *value, *version);
        }
    }
    model
}

/// Sets the nodes to take a snapshot each time the log has grown by `threshold` bytes.
pub(super) fn compact(setup: &mut NodeSetup, threshold: Option<u64>) {
    if let Some(threshold) = threshold {
        setup.options.snapshot_log_bytes = threshold;
        setup.options.snapshot_log_ratio = 1;
        // A node keeps some trailing entries that its snapshot already covers. They count towards
        // the size of the log, so they need a limit too.
        setup.options.core.limits.kept_bytes_max = usize::try_from(threshold).unwrap();
    }
}

impl Harness {
    /// Creates a client that knows all nodes. Its requests have no practical time limit.
    pub(super) fn client(&self, number: u64) -> TestClient {
        self.client_with(number, Clerk::new)
    }

    /// Like `client`, in its own session.
    pub(super) fn client_in_session(&self, number: u64) -> TestClient {
        self.client_with(number, Clerk::in_session)
    }

    fn client_with(&self, number: u64, clerk: fn(Client<Store>) -> Clerk) -> TestClient {
        let mut options = ClientOptions::default();
        options.deadline = 3600 * SECOND;
        options.call_timeout = CALL_TIMEOUT;
        let clerk = clerk(self.cluster.client(number, options));
        TestClient { number, clerk, harness: self.clone() }
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.cluster.sleep(duration).await;
    }

    /// Separates the nodes in `left` from the other nodes. Clients can still reach all nodes.
    pub(super) fn split(&self, left: &[NodeId]) {
        let (left, right): (Vec<NodeId>, Vec<NodeId>) =
            self.cluster.ids().into_iter().partition(|id| left.contains(id));
        self.cluster.network().heal();
        self.cluster.network().separate(&sites(&left), &sites(&right));
    }

    /// Panics if the log of a running node exceeds [`LOG_BYTES_MAX`].
    pub(super) async fn watch_logs(&self) -> Infallible {
        loop {
            for id in self.cluster.running() {
                let bytes = self.cluster.status(id).map_or(0, |status| status.log_bytes);
                assert!(bytes <= LOG_BYTES_MAX, "the log of node {id} has {bytes} bytes");
            }
            self.sleep(LOOK_EACH).await;
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap()
    }
}

pub(super) fn sites(nodes: &[NodeId]) -> Vec<Site> {
    nodes.iter().copied().map(Site::Node).collect()
}

/// Runs `work` and `meanwhile` concurrently until `work` ends. `meanwhile` never ends.
pub(super) async fn during<T>(
    meanwhile: impl Future<Output = Infallible>,
    work: impl Future<Output = T>,
) -> T {
    match select(pin!(work), pin!(meanwhile)).await {
        Either::Left((done, _)) => done,
        Either::Right((never, _)) => match never {},
    }
}

/// A clerk that records its requests and their answers in the history.
pub(super) struct TestClient {
    number: u64,
    clerk: Clerk,
    pub(super) harness: Harness,
}

/// The outcome of a put.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Put {
    Done(Version),
    Maybe,
    /// The key has this version, which is not the expected one.
    Version(Version),
    NoKey,
}

impl TestClient {
    /// Returns the value of a key, with its version.
    pub(super) async fn get(&self, key: &str) -> Option<Versioned> {
        let id = self.begin(Request::Get { key: key.to_owned() });
        let found = self.clerk.get(key).await.expect("the client has no time limit");
        self.end(id, read(Ok(found.clone())));
        found
    }

    pub(super) async fn put(&self, key: &str, value: impl Into<Bytes>, version: Version) -> Put {
        let value = value.into();
        let Version(number) = version;
        let digest = Digest::of(&value);
        let id = self.begin(Request::Put { key: key.to_owned(), value: digest, version: number });
        let put = self.clerk.put(key, value, version).await;
        let (came_of_it, outcome) = match put {
            Ok(version) => (Put::Done(version), written(Ok(version))),
            Err(PutError::Client(error)) => panic!("client {} gives up: {error}", self.number),
            Err(error) => (Put::of(&error), written(Err(error))),
        };
        self.end(id, outcome);
        came_of_it
    }

    /// Deletes a key if it has this version. Returns whether it was deleted. The client must use a
    /// session, because the outcome could otherwise be unknown.
    pub(super) async fn delete(&self, key: &str, version: Version) -> bool {
        let Version(number) = version;
        let id = self.begin(Request::Delete { key: key.to_owned(), version: Some(number) });
        let (is_done, reply) = match self.clerk.delete(key, Some(version)).await {
            Ok(Version(version)) => (true, Reply::Deleted { version }),
            Err(DeleteError::VersionMismatch { current: Version(current) }) => {
                (false, Reply::VersionMismatch { current })
            }
            Err(DeleteError::NoKey) => (false, Reply::NoKey),
            Err(other @ (DeleteError::Maybe | DeleteError::Client(_) | _)) => {
                panic!("client {} does not know the outcome: {other}", self.number)
            }
        };
        self.end(id, Outcome::Answered(reply));
        is_done
    }

    /// Puts a value on the condition that the key has the version `believed`, and then reads the
    /// key. If the condition did not hold, tries again with the version that was read. Returns the
    /// last version that was read, and whether the put is known to have succeeded. `false` means
    /// that its outcome is unknown.
    pub(super) async fn put_until_written(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        believed: Version,
    ) -> (Version, bool) {
        let value = value.into();
        let mut version = believed;
        loop {
            let put = self.put(key, value.clone(), version).await;
            let found = self.get(key).await;
            let now = found.as_ref().map_or(Version::ABSENT, |versioned| versioned.version);
            match put {
                Put::Done(_) => return (now, true),
                Put::Maybe => return (now, false),
                Put::Version(_) | Put::NoKey => version = now,
            }
        }
    }

    /// Repeats a put until the value is known to have been written. The first attempt expects that
    /// the key has the version `believed`.
    pub(super) async fn put_at_least_once(&self, key: &str, value: &str, believed: Version) {
        let mut version = believed;
        loop {
            if let Put::Done(_) = self.put(key, value.to_owned(), version).await {
                return;
            }
            let found = self.get(key).await;
            if found.as_ref().is_some_and(|found| found.value == value.as_bytes()) {
                return;
            }
            version = found.map_or(Version::ABSENT, |found| found.version);
        }
    }

    /// Asserts that a key has this value, and returns its version.
    pub(super) async fn expect(&self, key: &str, value: &str) -> Version {
        let Versioned { version, value: found, .. } =
            self.get(key).await.unwrap_or_else(|| panic!("there is no key {key}"));
        assert_eq!(found, value.as_bytes(), "the value of {key}");
        version
    }

    fn begin(&self, request: Request<String, Digest>) -> OperationId {
        self.harness.seen().begin(self.number, request, self.harness.cluster.now())
    }

    fn end(&self, id: OperationId, outcome: Outcome) {
        self.harness.seen().end(id, outcome, self.harness.cluster.now());
    }
}

impl Put {
    fn of(error: &PutError) -> Put {
        match error {
            PutError::VersionMismatch { current } => Put::Version(*current),
            PutError::NoKey => Put::NoKey,
            PutError::Maybe => Put::Maybe,
            other @ (PutError::Client(_) | _) => panic!("{other}"),
        }
    }
}
