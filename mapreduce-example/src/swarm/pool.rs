//! Simulated workers. Each is a process that can die and is then restarted.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, select};
use raft_rsm::{Client, ClientOptions, Runtime};
use raft_sim::executor::{ProcessId, WORLD};
use raft_sim::runtime::{Clock, ProcessRuntime};
use raft_sim::{Cluster, Random};

use super::fake::{Call, FakeExecutor, FaultPlan, Outcome, Store};
use crate::coordinator::{Coordinator, WorkerId};
use crate::worker::{Ended, ExecutionMode, HANG_MAX, Worker, WorkerHandle, WorkerOptions};

/// The simulated network address of worker 0. Worker `n` has the address `FIRST_SITE + n`.
const FIRST_SITE: u64 = 1_000_000;

/// The pause before the restart of a worker that died or had a hung attempt.
const STARTED_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// The pause before the restart of a worker that ended without an error.
const LOOKS_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// If a worker is told to stop, this happens at a random time in this range after its start.
const STOPPED_WITHIN: std::ops::Range<Duration> = Duration::ZERO..Duration::from_secs(20);

/// A pool that starts and restarts simulated workers. All clones share the same cluster and store.
#[derive(Clone)]
pub struct WorkerPool {
    cluster: Cluster<Coordinator>,
    store: Store,
    plan: FaultPlan,
    random: Random,
    slots: u32,
    hang_max: Duration,
    /// The number of the worker that fails all of its tasks, if there is one.
    broken: Option<u64>,
    /// The probability that a worker is told to stop.
    stopped: f64,
    /// Whether a worker is restarted even if it has ended without an error.
    is_for_ever: bool,
}

/// A running simulated worker. A restart creates a new `SimulatedWorker`.
#[derive(Clone)]
pub struct SimulatedWorker {
    /// The id by which the coordinator knows the worker.
    pub id: WorkerId,
    /// The simulated process of the worker.
    pub process: ProcessId,
    /// Asks the worker to stop.
    pub handle: WorkerHandle,
}

impl WorkerPool {
    /// Creates a pool of workers for `cluster`. The workers write to `store`. `plan` chooses the
    /// duration and the outcome of each call of their executors.
    #[must_use]
    pub fn new(
        cluster: Cluster<Coordinator>,
        store: Store,
        plan: FaultPlan,
        random: Random,
        slots: u32,
    ) -> WorkerPool {
        let hang_max = HANG_MAX;
        let broken = None;
        let stopped = 0.0;
        let is_for_ever = false;
        WorkerPool { cluster, store, plan, random, slots, hang_max, broken, stopped, is_for_ever }
    }

    /// Sets the time without progress after which a worker reports an attempt as hung.
    #[must_use]
    pub fn with_hang_max(mut self, hang_max: Duration) -> WorkerPool {
        self.hang_max = hang_max;
        self
    }

    /// Makes the worker with this number fail all of its tasks, also after a restart.
    #[must_use]
    pub fn with_broken(mut self, number: u64) -> WorkerPool {
        self.broken = Some(number);
        self
    }

    /// Sets the probability that a worker is told to stop some time after its start.
    #[must_use]
    pub(crate) fn with_stopped(mut self, chance: f64) -> WorkerPool {
        self.stopped = chance;
        self
    }

    /// Makes the pool restart a worker even after the coordinator has told it that all jobs are
    /// done, because new jobs may arrive.
    #[must_use]
    pub(crate) fn for_ever(mut self) -> WorkerPool {
        self.is_for_ever = true;
        self
    }

    /// Starts the worker with this `number`. `life` is the number of its earlier starts. The returned
    /// receiver gets the reason why the worker ended. The receiver is cancelled if the worker's process dies.
    pub fn start(&self, number: u64, life: u64) -> (SimulatedWorker, oneshot::Receiver<Ended>) {
        let executor = self.cluster.executor().clone();
        let process = executor.process();
        let mut random = self.random.fork(&format!("worker {number} life {life}"));
        let drift_ppm = i32::try_from(random.within(0..2_000)).unwrap_or(0) - 1_000;
        let clock = Clock { origin: Duration::ZERO, drift_ppm };
        let work_time = Arc::new(|_: &str| Duration::ZERO);
        let runtime: Arc<dyn Runtime> =
            Arc::new(ProcessRuntime::new(executor.clone(), process, clock, random, work_time));
        let connector =
            self.cluster.network().connector_to(FIRST_SITE + number, &self.cluster.ids());
        let client = Client::new(connector, Arc::clone(&runtime), ClientOptions::default());
        let plan = if self.broken == Some(number) { fails(&self.plan) } else { self.plan.clone() };
        let fake = FakeExecutor::new(executor.clone(), process, number, self.store.clone(), plan);
        let options = WorkerOptions {
            slots: self.slots,
            mode: ExecutionMode::Tasks,
            hang_max: self.hang_max,
        };
        let (worker, handle) = Worker::new(runtime, client, Arc::new(fake), options);
        let id = worker.id();
        let (sender, ended) = oneshot::channel();
        let task = async move {
            // The receiver may have been dropped.
            let _ = sender.send(worker.run().await);
        };
        executor.spawn(process, "worker", task.boxed());
        (SimulatedWorker { id, process, handle }, ended)
    }

    /// Starts the given number of workers, and restarts each one until it ends without an error. If
    /// `for_ever` was called, a worker restarts even then. Returns a receiver for each worker. The
    /// receiver gets the reason for the worker's final end.
    pub fn keep(&self, workers: u64) -> Vec<oneshot::Receiver<Ended>> {
        (0..workers).map(|number| self.keep_one(number)).collect()
    }

    fn keep_one(&self, number: u64) -> oneshot::Receiver<Ended> {
        let pool = self.clone();
        let (sender, ended) = oneshot::channel();
        let task = async move {
            for life in 0.. {
                let (worker, ended) = pool.start(number, life);
                let mut random = pool.random.fork(&format!("stop of {number} life {life}"));
                let ended = if random.chance(pool.stopped) {
                    let stop = pool.cluster.sleep(random.duration(&STOPPED_WITHIN));
                    match select(ended, pin!(stop)).await {
                        Either::Left((ended, _)) => ended,
                        Either::Right(((), ended)) => {
                            worker.handle.stop();
                            ended.await
                        }
                    }
                } else {
                    ended.await
                };
                let pause = match ended {
                    // After a hang, the process of the worker exits. This is treated like a crash.
                    Ok(Ended::Hung(_)) | Err(_) => STARTED_AGAIN_AFTER,
                    Ok(Ended::AllDone | Ended::Stopped) if pool.is_for_ever => LOOKS_AGAIN_AFTER,
                    Ok(ended @ (Ended::AllDone | Ended::Stopped)) => {
                        // The receiver may have been dropped.
                        let _ = sender.send(ended);
                        return;
                    }
                };
                pool.cluster.sleep(pause).await;
            }
        };
        self.cluster.executor().spawn(WORLD, "keeper of a worker", task.boxed());
        ended
    }
}

/// Makes all calls fail, but keeps their durations.
fn fails(plan: &FaultPlan) -> FaultPlan {
    let plan = Arc::clone(plan);
    Arc::new(move |work| Call { outcome: Outcome::Fails, ..plan(work) })
}
