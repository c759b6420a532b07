//! The simulator's workload for the locks. [`model`] specifies which answers the clients may get.
//!
//! A client that takes the [fenced] lock runs as its own process, with a clock that drifts. The process may
//! die while it holds the lock, or be paused until its lease has expired and then resume. The client can
//! also be evicted from the queue by another client (`swarm/eviction.rs`). While a client holds the lock,
//! it writes to a resource behind a [`Fence`]. The workload never kills a client of the
//! [versioned](crate::versioned) lock, because that lock would then stay held forever. But the network can
//! still lose such a client's requests and answers.

mod eviction;
pub mod model;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use kv_example::clerk::Clerk;
use kv_example::store::Store;
use raft_rsm::{Client, ClientOptions, Runtime};
use raft_sim::executor::{Executor, ProcessId};
use raft_sim::history::Ended;
use raft_sim::runtime::{Clock, ProcessRuntime};
use raft_sim::workload::{Factory, Session, ToldTo, Workload};

use self::eviction::Evictions;
use self::model::{Answer, Locks as Model, Request};
use crate::fence::Fence;
use crate::fenced::{self, FencedLock, Guard};
use crate::versioned::{AcquireError, Lock};

const MS: Duration = Duration::from_millis(1);

/// How long a client waits for a lock. This is less than the simulator's limit for an operation.
const TIME_LIMIT: Duration = MS.saturating_mul(9_000);

/// How many clients share a lock. The number is small enough that all of them can get the lock within
/// [`TIME_LIMIT`], even if answers are late.
const SHARERS: u64 = 4;

/// Holders die or pause only before this simulated time. Later in the run, each client has to get the lock
/// within its time limit, and a dead or paused holder could make the client miss that limit.
const HOLDER_FAULTS_UNTIL: Duration = MS.saturating_mul(40_000);

/// The range of lease times. On the slow simulated network, some answers take as long as a whole
/// lease, but most are faster.
const TTLS: std::ops::Range<Duration> = MS.saturating_mul(1_000)..MS.saturating_mul(1_500);

/// The range of times for which a holder is paused. Some pauses are shorter than a lease, and some are
/// longer.
const PAUSES: std::ops::Range<Duration> = MS.saturating_mul(500)..MS.saturating_mul(4_000);

/// The range of times for which a client holds a lock.
const HOLDS: std::ops::Range<Duration> = Duration::ZERO..MS.saturating_mul(100);

/// The largest drift of a client's clock, in parts per million.
const CLOCK_DRIFT_PPM: u64 = 1000;

/// The time limit of one request for the versioned lock. It is so short that several requests fit into the
/// time limit of an operation.
const REQUEST_WITHIN: Duration = MS.saturating_mul(2_500);

/// The workload: clients that take both kinds of locks.
#[derive(Default)]
pub struct Locks {
    /// Each resource's fence, keyed by the name of the lock that protects the resource.
    fences: Mutex<BTreeMap<String, Fence>>,
    /// The clients that have tried to acquire the versioned lock, by their numbers.
    versioned: Mutex<BTreeMap<u64, Versioned>>,
    evictions: Evictions,
}

/// A client of the versioned lock.
struct Versioned {
    lock: Lock,
    /// Identifies the client's last attempt to acquire the lock. The value is the number of
    /// operations that the client had begun before this attempt.
    acquisition: u64,
    /// Whether the client's last release was answered.
    is_released: bool,
}

/// How a holder behaves after it got the lock.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Fate {
    Releases,
    /// The holder is paused before it writes.
    Sleeps,
    /// The holder dies after it has written.
    Dies,
    /// After the holder has written, another client evicts either the holder or a waiting client from the
    /// queue.
    Evicted,
}

const FATES: [Fate; 8] = [
    Fate::Releases,
    Fate::Releases,
    Fate::Releases,
    Fate::Sleeps,
    Fate::Sleeps,
    Fate::Dies,
    Fate::Evicted,
    Fate::Evicted,
];

#[async_trait]
impl Workload for Locks {
    type Machine = Store;
    type Model = Model;

    fn model(&self, _: &Factory<Store>) -> Model {
        Model
    }

    async fn operation(&self, session: &mut Session<Locks>) {
        // If a client's release was not answered, sometimes let the client acquire the lock again instead
        // of repeating the release.
        if self.has_failed_to_release(session.number()) && session.random().chance(0.4) {
            return self.take_versioned(session).await;
        }
        // This client might still hold the versioned lock, which would keep other clients waiting. So
        // release that lock first.
        if !self.release_versioned(session).await {
            return;
        }
        match session.random().chance(0.4) {
            true => self.take_versioned(session).await,
            false => self.take_fenced(session).await,
        }
    }

    fn judge(&self, _: &[ToldTo<Store>]) -> Result<(), String> {
        self.evictions.judge()
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        self.evictions.counts()
    }
}

impl Locks {
    async fn take_fenced(&self, session: &mut Session<Locks>) {
        let name = format!("fenced {}", session.number() / SHARERS);
        let drawn = *session.random().choose(&FATES);
        let fate = match session.cluster().now() < HOLDER_FAULTS_UNTIL {
            true => drawn,
            false => Fate::Releases,
        };
        let ttl = session.random().duration(&TTLS);
        let hold = session.random().duration(&HOLDS);
        let pause = session.random().duration(&PAUSES);
        let waits = session.random().chance(0.7);
        let process = Process::start(session);

        let request = Request::Acquire { lock: name.clone(), holder: None };
        let acquiring = process.acquire(&name, ttl, waits);
        let mut guard = None;
        let taken = &mut guard;
        let call = async move {
            match acquiring.await {
                Some(Ok(Some(guard))) => {
                    let token = taken.insert(guard).token();
                    Ended::Answered(Answer::Granted(Some(token.0.0)))
                }
                Some(Ok(None)) => Ended::Answered(Answer::NotNow),
                Some(Err(_)) | None => Ended::Failed,
            }
        };
        session.record(request, call).await;
        if let Some(guard) = guard {
            let guard = Arc::new(guard);
            self.write(session, &process, &guard, hold, (fate == Fate::Sleeps).then_some(pause))
                .await;
            if fate == Fate::Evicted {
                self.evictions.evict(session, &guard, ttl).await;
            }
            match fate {
                Fate::Releases | Fate::Sleeps | Fate::Evicted => {
                    let releasing = async move { guard.release().await.is_ok() };
                    process.run(releasing).await;
                }
                Fate::Dies => {}
            }
        }
        process.kill();
    }

    /// Writes to the resource, whether or not the lock is still held. A real holder cannot check
    /// its lease at the very moment at which its write arrives.
    async fn write(
        &self,
        session: &mut Session<Locks>,
        process: &Process,
        guard: &Arc<Guard>,
        hold: Duration,
        pause: Option<Duration>,
    ) {
        let token = guard.token();
        let lock = guard.name().to_owned();
        let request = Request::Write { lock: lock.clone(), token: token.0.0 };
        let waited = process.sleep(hold);
        let guard = Arc::clone(guard);
        let cluster = session.cluster().clone();
        let waited = process.run(waited);
        let process = process.clone();
        let call = async move {
            if let Some(pause) = pause {
                process.executor.pause(process.id);
                cluster.sleep(pause).await;
                process.executor.resume(process.id);
            }
            waited.await;
            // There is no await between this check and the write, so no simulated time passes between them.
            // `held` is therefore still right at the time of the write.
            //
            // A client that may have been evicted does not count as a holder. It may need a whole lease
            // time to notice the eviction, while another client already holds the lock.
            let held = guard.is_held() && !self.evictions.has_aimed_at(guard.lease());
            let accepted = self.fences().entry(lock).or_default().admit(token).is_ok();
            Ended::Answered(Answer::Written { accepted, held })
        };
        session.record(request, call).await;
    }

    async fn take_versioned(&self, session: &mut Session<Locks>) {
        let number = session.number();
        let holder = (number, session.begun());
        let mut lock = match self.versioned().remove(&number) {
            Some(Versioned { lock, .. }) => lock,
            None => versioned_lock(session),
        };
        let request = Request::Acquire { lock: versioned_name(number), holder: Some(holder) };
        let call = async {
            match lock.acquire(TIME_LIMIT).await {
                Ok(()) => Ended::Answered(Answer::Granted(None)),
                Err(AcquireError::Taken | AcquireError::NoAnswer | AcquireError::Client(_)) => {
                    Ended::Failed
                }
                Err(AcquireError::Maybe) => Ended::Maybe,
            }
        };
        session.record(request, call).await;
        let acquired = Versioned { lock, acquisition: holder.1, is_released: false };
        self.versioned().insert(number, acquired);
        let hold = session.random().duration(&HOLDS);
        session.cluster().sleep(hold).await;
        self.release_versioned(session).await;
        // Some clients repeat their release, to test that this does not free a lock that another
        // client holds.
        if session.random().chance(0.2) {
            self.release_versioned(session).await;
        }
    }

    /// Releases the versioned lock, if this client has ever tried to acquire it. Returns false if
    /// the release was not answered.
    async fn release_versioned(&self, session: &mut Session<Locks>) -> bool {
        let number = session.number();
        let Some(held) = self.versioned().remove(&number) else { return true };
        let Versioned { mut lock, acquisition, .. } = held;
        let may_hold = lock.is_held() || lock.is_unsettled();
        let holder = (number, acquisition);
        let released = async {
            match lock.release().await {
                Ok(()) => Ended::Answered(Answer::Released),
                Err(_) => Ended::Maybe,
            }
        };
        let is_released = match may_hold {
            true => {
                let request = Request::Release { lock: versioned_name(number), holder };
                matches!(session.record(request, released).await, Ended::Answered(_))
            }
            false => matches!(released.await, Ended::Answered(_)),
        };
        self.versioned().insert(number, Versioned { lock, acquisition, is_released });
        is_released
    }

    /// Returns whether the client's last release was not answered. This uses the recorded answer,
    /// not the state of the lock under test.
    fn has_failed_to_release(&self, number: u64) -> bool {
        self.versioned().get(&number).is_some_and(|versioned| !versioned.is_released)
    }

    fn fences(&self) -> MutexGuard<'_, BTreeMap<String, Fence>> {
        self.fences.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn versioned(&self) -> MutexGuard<'_, BTreeMap<u64, Versioned>> {
        self.versioned.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn versioned_name(client: u64) -> String {
    format!("versioned {}", client / SHARERS)
}

fn versioned_lock(session: &Session<Locks>) -> Lock {
    let mut options = ClientOptions::default();
    options.deadline = REQUEST_WITHIN;
    options.call_timeout_max = Some(REQUEST_WITHIN);
    let cluster = session.cluster();
    let number = session.number();
    let clerk = Clerk::new(cluster.client(number, options));
    Lock::new(clerk, cluster.world_runtime(number), &versioned_name(number))
}

/// The simulated process of a client.
#[derive(Clone)]
struct Process {
    executor: Executor,
    id: ProcessId,
    runtime: Arc<ProcessRuntime>,
    locks: FencedLock,
}

impl Process {
    fn start(session: &mut Session<Locks>) -> Process {
        let number = session.number();
        let begun = session.begun();
        let drawn = session.random().within(0..CLOCK_DRIFT_PPM * 2 + 1);
        let drift_ppm =
            i32::try_from(drawn).unwrap_or(0) - i32::try_from(CLOCK_DRIFT_PPM).unwrap_or(0);
        let clock = Clock { origin: Duration::ZERO, drift_ppm };
        let random = session.random().fork(&format!("process {begun}"));
        let executor = session.cluster().executor().clone();
        let id = executor.process();
        let work_time = Arc::new(|_: &str| Duration::ZERO);
        let runtime = Arc::new(ProcessRuntime::new(executor.clone(), id, clock, random, work_time));
        let connector = session.cluster().network().connector(number);
        let client = Client::new(connector, Arc::clone(&runtime) as _, ClientOptions::default());
        let locks = FencedLock::new(Clerk::new(client), Arc::clone(&runtime) as _);
        Process { executor, id, runtime, locks }
    }

    /// Waits for the lock if `waits` is set, else only tries to take it. Returns `None` if the
    /// process dies.
    fn acquire(
        &self,
        name: &str,
        ttl: Duration,
        waits: bool,
    ) -> BoxFuture<'static, Option<Result<Option<Guard>, fenced::AcquireError>>> {
        let locks = self.locks.clone();
        let name = name.to_owned();
        self.run(async move {
            match waits {
                true => locks.acquire(&name, ttl, TIME_LIMIT).await.map(Some),
                false => locks.try_acquire(&name, ttl, TIME_LIMIT).await,
            }
        })
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + use<> {
        self.runtime.sleep(duration)
    }

    /// Runs `task` in this process, and returns its result, or `None` if the process dies first.
    fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, Option<T>> {
        let (sender, receiver) = oneshot::channel();
        let task = async move {
            // The receiver may be gone, so an error is ignored.
            let _ = sender.send(task.await);
        };
        self.executor.spawn(self.id, "holder", task.boxed());
        receiver.map(Result::ok).boxed()
    }

    fn kill(&self) {
        self.executor.kill(self.id);
    }
}

#[cfg(test)]
mod tests {
    use raft_sim::Simulation;

    use super::*;

    // The seeds are split between two tests, so that they can run on two cores.
    #[test]
    fn locks_pass_simulation_seeds_0_to_9() {
        pass_simulation(0..10);
    }

    #[test]
    fn locks_pass_simulation_seeds_10_to_19() {
        pass_simulation(10..20);
    }

    fn pass_simulation(seeds: std::ops::Range<u64>) {
        for seed in test_support::seeds(seeds) {
            let run = Simulation::new(seed).machine(Store::default).workload(Locks::default());
            let report = run.run().unwrap_or_else(|failure| panic!("{failure}"));
            assert!(report.counts.calls_answered > 0);
        }
    }
}
