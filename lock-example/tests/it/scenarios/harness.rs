//! The cluster and the clients that all scenarios use. A client can lose answers on demand.

use std::collections::BTreeSet;
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use kv_example::clerk::{Clerk, PutError};
use kv_example::store::{Store, Version};
use lock_example::fenced::{AcquireError, FencedLock, Guard};
use lock_example::versioned::Lock;
use raft_rsm::{Client, ClientOptions, Runtime};
use raft_sim::executor::ProcessId;
use raft_sim::runtime::{Clock, ProcessRuntime};
use raft_sim::{Cluster, NodeSetup, Random, Simulation};
use test_cluster::{Loses, Lossy};

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// The time limit of each wait. It is long enough for ten clients that take turns on an unreliable
/// network. There, each lost answer to a watch costs five seconds.
pub(super) const TIME_LIMIT: Duration = SECOND.saturating_mul(120);

/// The seeds with which each scenario runs.
const SEEDS: Range<u64> = 0..3;

/// How long a client waits before it treats a request or its answer as lost.
const CALL_TIMEOUT: Duration = MS.saturating_mul(200);

/// A simulated cluster of the store. Clones share the same cluster.
#[derive(Clone)]
pub(super) struct Harness {
    pub(super) cluster: Cluster<Store>,
    random: Random,
}

/// Runs a scenario once with each seed.
pub(super) fn play<F: Future<Output = ()> + Send + 'static>(
    servers: usize,
    scenario: impl Fn(Harness) -> F,
) {
    play_with(servers, |_| (), scenario);
}

/// Like [`play`], with changed settings of the nodes.
pub(super) fn play_with<F: Future<Output = ()> + Send + 'static>(
    servers: usize,
    set_up: fn(&mut NodeSetup),
    scenario: impl Fn(Harness) -> F,
) {
    for seed in SEEDS {
        // The output is shown only if the test fails.
        println!("seed {seed}");
        Simulation::new(seed)
            .nodes(servers)
            .machine(Store::default)
            .scenario(set_up, |cluster| {
                scenario(Harness { cluster, random: Random::new(seed).fork("scenario") })
            })
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
}

impl Harness {
    /// Creates a client in its own process. Its requests have no practical time limit.
    pub(super) fn client(&self, number: u64) -> TestClient {
        self.client_within(number, 3600 * SECOND)
    }

    /// Creates a client in its own process. Each of its requests ends after `deadline`.
    pub(super) fn client_within(&self, number: u64, deadline: Duration) -> TestClient {
        let mut options = ClientOptions::default();
        options.deadline = deadline;
        options.call_timeout = CALL_TIMEOUT;
        self.client_with(number, options)
    }

    pub(super) fn client_with(&self, number: u64, options: ClientOptions) -> TestClient {
        let executor = self.cluster.executor().clone();
        let process = executor.process();
        let random = self.random.fork(&format!("client {number}"));
        let clock = Clock { origin: Duration::ZERO, drift_ppm: 0 };
        let work_time = Arc::new(|_: &str| Duration::ZERO);
        let runtime: Arc<dyn Runtime> =
            Arc::new(ProcessRuntime::new(executor, process, clock, random, work_time));
        let connector = self.cluster.network().connector_to(number, &self.cluster.ids());
        let lossy = Lossy::new(connector, Loses::Responses);
        let client = Client::new(Arc::clone(&lossy) as _, Arc::clone(&runtime), options);
        let clerk = Clerk::new(client);
        let harness = self.clone();
        TestClient { number, process, clerk, runtime, lossy, harness }
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.cluster.sleep(duration).await;
    }
}

/// A client in its own process. `lossy` can lose the answers to the client.
pub(super) struct TestClient {
    pub(super) number: u64,
    process: ProcessId,
    pub(super) clerk: Clerk,
    runtime: Arc<dyn Runtime>,
    pub(super) lossy: Arc<Lossy>,
    pub(super) harness: Harness,
}

impl TestClient {
    pub(super) fn versioned(&self) -> Lock {
        Lock::new(self.clerk.clone(), Arc::clone(&self.runtime), "l")
    }

    pub(super) fn fenced(&self) -> FencedLock {
        FencedLock::new(self.clerk.clone(), Arc::clone(&self.runtime))
    }

    /// Runs a task in the client's process.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.harness.cluster.spawn_in(self.process, task)
    }

    /// Acquires a fenced lock in the client's process.
    pub(super) fn spawn_acquire(
        &self,
        lock: &str,
        ttl: Duration,
        timeout: Duration,
    ) -> oneshot::Receiver<Result<Guard, AcquireError>> {
        let locks = self.fenced();
        let lock = lock.to_owned();
        self.spawn(async move { locks.acquire(&lock, ttl, timeout).await })
    }

    /// Waits until `count` clients are in the queue of a fenced lock.
    pub(super) async fn wait_for_queue(&self, lock: &str, count: usize) {
        while self.fenced().queue_len(lock).await.unwrap() < count {
            self.harness.sleep(MS).await;
        }
    }

    /// Ends the client's process, as `kill -9` does.
    pub(super) fn kill(&self) {
        self.harness.cluster.executor().kill(self.process);
    }

    pub(super) fn pause(&self) {
        self.harness.cluster.executor().pause(self.process);
    }

    pub(super) fn resume(&self) {
        self.harness.cluster.executor().resume(self.process);
    }

    /// Checks that this client alone holds the lock. The key "l0" must be empty. The client writes
    /// its number to the key, and empties it again after 10 ms.
    pub(super) async fn use_alone(&self) {
        self.write("l0", "", format!("client {}", self.number)).await;
        self.harness.sleep(10 * MS).await;
        self.write("l0", &format!("client {}", self.number), String::new()).await;
    }

    /// Replaces a value that no other client may change in the meantime.
    async fn write(&self, key: &str, expected: &str, value: String) {
        let found = self.clerk.get(key).await.expect("the client has no time limit");
        let (version, before) = match found {
            Some(found) => (found.version, found.value),
            None => (Version::ABSENT, Bytes::new()),
        };
        assert_eq!(before, expected, "client {} is not alone", self.number);
        match self.clerk.put(key, value.clone().into(), version).await {
            Ok(_) => {}
            Err(PutError::Maybe) => {
                let found = self.clerk.get(key).await.expect("the client has no time limit");
                let found = found.expect("the key exists").value;
                assert_eq!(found, value, "client {} is not alone", self.number);
            }
            Err(error) => panic!("client {} is not alone: {error}", self.number),
        }
    }
}

/// Asserts that each value is greater than the one before.
pub(super) fn assert_growing<T: Ord + Copy>(tokens: &[T]) {
    assert!(tokens.is_sorted(), "the values do not grow");
    assert_eq!(
        tokens.iter().copied().collect::<BTreeSet<_>>().len(),
        tokens.len(),
        "a value is repeated"
    );
}
