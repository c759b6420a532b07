//! A fake executor for the simulator. Its jobs add up numbers, and keep all data in memory. The executor can
//! crash, pause, hang, fail and lose data on demand.
//!
//! A split stands for several pairs of a key and a value. The result of a job is the sum of the
//! values for each key. Each attempt at a task writes its own entries to a [`Store`], which
//! survives the workers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::pending;
use raft_sim::Random;
use raft_sim::executor::{Executor as World, ProcessId};

use crate::task::{
    Attempt, AttemptId, Counts, Executor, JobId, JobSpec, Split, Stop, TaskError, TaskId, Work,
};

/// The interval at which an attempt checks whether it must stop.
const LOOKS_EACH: Duration = Duration::from_millis(20);

/// The number of pairs in a split.
const PAIRS: u64 = 6;

/// The number of distinct keys.
const KEYS: u64 = 10;

/// The sum of the values for each key.
pub type Sums = BTreeMap<u64, u64>;

/// Creates a job with `maps` splits, whose numbers are drawn from `seed`.
#[must_use]
pub fn job(seed: u64, maps: u64, reducers: u32, failures_max: u32) -> JobSpec {
    let split = |offset| Split { input: "memory:///numbers".to_owned(), offset, len: 1 };
    JobSpec {
        job: "sums".to_owned(),
        arguments: [("seed".to_owned(), seed.to_string())].into(),
        inputs: (0..maps).map(split).collect(),
        output: "memory:///sums".to_owned(),
        reducers,
        failures_max,
        token: 1,
    }
}

/// Computes the result of a job without any workers.
#[must_use]
pub fn sequentially(spec: &JobSpec) -> Sums {
    sum(spec.inputs.iter().flat_map(|split| pairs(spec, split)))
}

fn pairs(spec: &JobSpec, split: &Split) -> Vec<(u64, u64)> {
    let seed = spec.arguments.get("seed").map_or("", String::as_str);
    let mut random = Random::new(split.offset).fork(seed);
    (0..PAIRS).map(|_| (random.within(0..KEYS), random.within(0..1_000))).collect()
}

fn sum(pairs: impl IntoIterator<Item = (u64, u64)>) -> Sums {
    let mut sums = Sums::new();
    for (key, value) in pairs {
        *sums.entry(key).or_default() += value;
    }
    sums
}

/// The duration and the outcome of a call of the executor.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Call {
    /// The duration of the call.
    pub takes: Duration,
    /// The outcome of the call.
    pub outcome: Outcome,
}

/// The outcome of a call.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// The call succeeds.
    #[default]
    Succeeds,
    /// The call fails.
    Fails,
    /// The worker's process dies.
    Crashes,
    /// The worker's process is paused for this time, and then continues.
    Hangs(Duration),
    /// If the call runs a reduce task, one of the map outputs that it reads is deleted, and the
    /// call reports this loss. A call for any other task succeeds.
    Loses,
    /// The call never returns, but the worker continues.
    Sticks,
}

/// A fault plan: the function that chooses the duration and the outcome of each call.
pub type FaultPlan = Arc<dyn Fn(&Work) -> Call + Send + Sync>;

/// The record of one call of an executor.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct CallRecord {
    /// The attempt.
    pub id: AttemptId,
    /// The number of the worker. It stays the same when the worker restarts.
    pub worker: u64,
    /// The start of the call, in simulation time.
    pub begun: Duration,
    /// The time at which the call finished writing its output, or `None` if it has not done so.
    pub written: Option<Duration>,
}

/// The output of all attempts, and a log of all calls. Clones share the same data.
#[derive(Clone, Debug, Default)]
pub struct Store {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Debug, Default)]
struct Shared {
    mapped: BTreeMap<(JobId, u32, Attempt), Vec<(u64, u64)>>,
    reduced: BTreeMap<(JobId, u32, Attempt), Sums>,
    published: BTreeMap<JobId, Sums>,
    lost: u64,
    log: Vec<CallRecord>,
}

impl Store {
    /// Returns the result of a job if it is published.
    #[must_use]
    pub fn published(&self, job: JobId) -> Option<Sums> {
        self.lock().published.get(&job).cloned()
    }

    /// Returns all calls of executors, in the order of their starts.
    #[must_use]
    pub fn log(&self) -> Vec<CallRecord> {
        self.lock().log.clone()
    }

    /// Returns how often the output of a map task was lost.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.lock().lost
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shared {
    /// Performs the work of an attempt without delay.
    fn carry_out(&mut self, work: &Work) -> Result<Counts, TaskError> {
        let Work { id: AttemptId { job, task, attempt }, spec, inputs } = work;
        let job = *job;
        let attempt = *attempt;
        let inputs = (0..).zip(inputs.iter().copied());
        match *task {
            TaskId::Map(map) => {
                let split = usize::try_from(map).ok().and_then(|map| spec.inputs.get(map));
                let split = split.ok_or_else(|| TaskError::Failed("no such split".to_owned()))?;
                self.mapped.insert((job, map, attempt), pairs(spec, split));
            }
            TaskId::Reduce(partition) => {
                let mut all = Vec::new();
                for (map, attempt) in inputs {
                    let mapped = self.mapped.get(&(job, map, attempt));
                    all.extend(mapped.ok_or(TaskError::LostMap(map))?);
                }
                all.retain(|(key, _)| key % u64::from(spec.reducers) == u64::from(partition));
                self.reduced.insert((job, partition, attempt), sum(all));
            }
            TaskId::Publish => {
                let mut all = Sums::new();
                for (partition, attempt) in inputs {
                    let reduced = self.reduced.get(&(job, partition, attempt));
                    let missing = || TaskError::Failed(format!("{partition} is not reduced"));
                    all.extend(reduced.ok_or_else(missing)?);
                }
                self.published.insert(job, all);
                // Delete the intermediate data, as the real program does when it publishes results.
                // A reduce attempt that still runs then reports its input as lost.
                self.mapped.retain(|(of, ..), _| *of != job);
            }
        }
        Ok(Counts { bytes_in: 1, bytes_out: 1, records: PAIRS })
    }

    fn lose(&mut self, work: &Work, random: u64) {
        let TaskId::Reduce(_) = work.id.task else { return };
        let Some(inputs) = std::num::NonZeroU64::new(work.inputs.len() as u64) else { return };
        let map = u32::try_from(random % inputs).unwrap_or(0);
        let attempt = usize::try_from(map).ok().and_then(|map| work.inputs.get(map));
        let Some(attempt) = attempt else { return };
        self.lost += u64::from(self.mapped.remove(&(work.id.job, map, *attempt)).is_some());
    }
}

/// The fake executor of one worker. It can kill and pause the process of this worker.
pub(crate) struct FakeExecutor {
    world: World,
    process: ProcessId,
    worker: u64,
    store: Store,
    plan: FaultPlan,
}

impl FakeExecutor {
    pub(super) fn new(
        world: World,
        process: ProcessId,
        worker: u64,
        store: Store,
        plan: FaultPlan,
    ) -> FakeExecutor {
        FakeExecutor { world, process, worker, store, plan }
    }

    async fn suffer(&self, work: &Work, outcome: Outcome) -> Result<(), TaskError> {
        let world = self.world.clone();
        let process = self.process;
        match outcome {
            Outcome::Succeeds => {}
            Outcome::Fails => return Err(TaskError::Failed(format!("{} is unlucky", work.id))),
            Outcome::Crashes => {
                self.world.call_at(self.world.now(), move || world.kill(process));
                pending::<()>().await;
            }
            Outcome::Hangs(pause) => {
                self.world.pause(process);
                let resume = move || {
                    world.resume(process);
                };
                self.world.call_at(self.world.now() + pause, resume);
            }
            Outcome::Sticks => pending::<()>().await,
            Outcome::Loses => {
                let random = u64::from(work.id.attempt.0) * 7 + work.id.job.0;
                self.store.lock().lose(work, random);
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Executor for FakeExecutor {
    async fn execute(&self, work: Work, stop: Arc<dyn Stop>) -> Result<Counts, TaskError> {
        let id = work.id;
        let worker = self.worker;
        let Call { takes, outcome } = (self.plan)(&work);
        let entry = {
            let log = &mut self.store.lock().log;
            log.push(CallRecord { id, worker, begun: self.world.now(), written: None });
            log.len() - 1
        };
        let half = self.world.now() + takes / 2;
        let end = self.world.now() + takes;
        let mut suffers = Some(outcome);
        while self.world.now() < end || suffers.is_some() {
            if stop.is_stopped() {
                return Err(TaskError::Stopped);
            }
            if self.world.now() >= half
                && let Some(outcome) = suffers.take()
            {
                self.suffer(&work, outcome).await?;
            }
            let left = end.saturating_sub(self.world.now());
            self.world.sleep(left.min(LOOKS_EACH)).boxed().await;
        }
        let mut store = self.store.lock();
        let counts = store.carry_out(&work)?;
        store.log[entry].written = Some(self.world.now());
        Ok(counts)
    }
}
