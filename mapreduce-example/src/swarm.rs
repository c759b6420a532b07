//! Simulated clients that submit jobs to a coordinator, and simulated workers that run them.
//!
//! | file | contents |
//! |---|---|
//! | `swarm.rs` | clients that submit, await and cancel jobs |
//! | `swarm/model.rs` | the answers that clients may receive |
//! | [`pool`] | workers that die, restart, or fail all of their tasks |
//! | [`fake`] | an executor on data in memory, with injected faults |
//! | [`judge`] | checks the actions of workers against the replicated log |
//! | `swarm/oracle.rs` | a second implementation of the coordinator's rules, which [`judge`] uses |

pub mod fake;
pub mod judge;
mod model;
pub(crate) mod oracle;
pub mod pool;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{Either, select};
use raft_rsm::{ClientOptions, StateMachine};
use raft_sim::event::Digest;
use raft_sim::history::Ended;
use raft_sim::workload::{Factory, Session, ToldTo, Workload, command_failed};
use raft_sim::{Cluster, Random};

use self::fake::{Call, FaultPlan, Outcome, Store};
use self::model::{Jobs as Model, Reply, Request};
use self::pool::WorkerPool;
use crate::coordinator::{Clerk, ClerkError, Coordinator, JobState};
use crate::task::{JobId, JobSpec, TaskId};

const MS: Duration = Duration::from_millis(1);

/// The time limit for one operation of a client.
const ANSWERED_WITHIN: Duration = MS.saturating_mul(5_000);
/// The maximum time that one request waits for the end of a job. It is less than [`ANSWERED_WITHIN`], so that
/// the answer arrives before the client's operation times out.
const WAIT: Duration = MS.saturating_mul(4_000);

/// The time limit for a job after all faults have ended. It is long for three reasons. Task leases must
/// expire first. Paused workers must resume. And some simulated clusters end client sessions after a fraction
/// of a second, so that a worker's commands fail until it sends them without a session.
const ENDS_WITHIN: Duration = MS.saturating_mul(90_000);

const WORKERS: u64 = 3;

/// The probability that a client closes the coordinator when it starts an operation. A closed
/// coordinator accepts no jobs.
const CLOSES: f64 = 0.03;

/// The probability that a run has a broken worker, which fails all of its tasks. All jobs must
/// succeed even then.
const BROKEN: f64 = 0.25;

/// The probability that a worker is told to stop some time after its start. This is decided anew at
/// each start of the worker.
const STOPPED: f64 = 0.2;

/// How long the executor takes for one attempt.
const TAKES: std::ops::Range<Duration> = MS.saturating_mul(10)..MS.saturating_mul(1_200);

/// How long the process of a worker is paused ([`Outcome::Hangs`]). Some pauses are shorter than a task lease,
/// and some are longer.
const HANGS: std::ops::Range<Duration> = MS.saturating_mul(500)..MS.saturating_mul(10_000);

/// A worker reports an attempt as hung after this time without progress.
const HANG_MAX: Duration = MS.saturating_mul(8_000);

/// How many times a task may fail before its job fails. High enough that random faults alone cannot fail a
/// job.
const FAILURES_MAX: u32 = 1_000;

/// A simulation workload: clients that submit jobs, and workers that run them.
#[derive(Default)]
pub struct Jobs {
    store: Store,
    /// The jobs that clients wait for, by the number of the client.
    waiting: Mutex<BTreeMap<u64, Waiting>>,
    kept: Mutex<Kept>,
    /// Whether the injection of faults into workers has ended.
    is_calm: Arc<AtomicBool>,
}

#[derive(Clone)]
struct Waiting {
    token: u64,
    spec: JobSpec,
    id: Option<JobId>,
}

/// Results that `judge` and `counts` report at the end of the simulation.
#[derive(Default)]
struct Kept {
    has_workers: bool,
    problem: Option<String>,
    counts: BTreeMap<&'static str, u64>,
}

#[async_trait]
impl Workload for Jobs {
    type Machine = Coordinator;
    type Model = Model;

    fn model(&self, _: &Factory<Coordinator>) -> Model {
        Model
    }

    async fn operation(&self, session: &mut Session<Jobs>) {
        self.start(session);
        let found = self.waiting().remove(&session.number());
        let mut waiting = found.unwrap_or_else(|| draw_job(session));
        let is_last = session.must_be_answered();
        if is_last {
            self.is_calm.store(true, Ordering::Relaxed);
        } else if session.random().chance(CLOSES) {
            self.close(session).await;
        }
        let id = match waiting.id {
            Some(id) => Some(id),
            None => self.submit(session, &waiting).await,
        };
        waiting.id = id;
        let Some(id) = id else {
            self.waiting().insert(session.number(), waiting);
            return;
        };
        let mut end = None;
        if !is_last && session.random().chance(0.03) {
            end = self.cancel(session, &waiting, id).await;
        }
        let begun = session.cluster().now();
        while end.is_none() {
            end = self.wait(session, &waiting, id).await;
            if !is_last || session.cluster().now() >= begun + ENDS_WITHIN {
                break;
            }
        }
        match end {
            Some(state) => self.ended(&waiting, id, &state),
            None if is_last => self.problem(format!("job {id} does not end")),
            None => {
                self.waiting().insert(session.number(), waiting);
            }
        }
    }

    fn judge(&self, told: &[ToldTo<Coordinator>]) -> Result<(), String> {
        if let Some(problem) = &self.kept().problem {
            return Err(problem.clone());
        }
        let verdict = judge::judge(told, &self.store)?;
        let counts = &mut self.kept().counts;
        counts.insert("attempts handed out", verdict.handed_out.len() as u64);
        counts.insert("tasks finished", verdict.finished.values().sum());
        counts.insert("maps lost", verdict.losses);
        counts.insert("attempts failed", verdict.failures);
        Ok(())
    }

    fn counts(&self) -> BTreeMap<String, u64> {
        let kept = self.kept();
        kept.counts.iter().map(|(what, count)| ((*what).to_owned(), *count)).collect()
    }

    /// The digest of the whole state, as a snapshot contains it.
    fn state(&self, machine: &Coordinator) -> Option<Digest> {
        let mut image = Vec::new();
        machine.snapshot().write_to(&mut image).ok()?;
        Some(Digest::of(&image))
    }
}

impl Jobs {
    /// Starts the workers at the first call.
    fn start(&self, session: &mut Session<Jobs>) {
        if std::mem::replace(&mut self.kept().has_workers, true) {
            return;
        }
        let random = session.random().fork("workers");
        let plan = plan(random.fork("luck"), Arc::clone(&self.is_calm));
        let slots = 1 + u32::try_from(session.random().within(0..2)).unwrap_or(0);
        let cluster = session.cluster().clone();
        let is_one_broken = random.fork("broken").chance(BROKEN);
        let pool = WorkerPool::new(cluster, self.store.clone(), plan, random, slots);
        let mut pool = pool.for_ever().with_hang_max(HANG_MAX).with_stopped(STOPPED);
        if is_one_broken {
            self.count("broken workers");
            pool = pool.with_broken(0);
        }
        // Do not wait for the workers, because they run until the end of the simulation.
        drop(pool.keep(WORKERS));
    }

    /// Closes the coordinator. The next client that submits a job must open it again.
    async fn close(&self, session: &Session<Jobs>) {
        if clerk(session.cluster(), session.number()).close().await.is_ok() {
            self.count("coordinators closed");
        }
    }

    async fn submit(&self, session: &mut Session<Jobs>, waiting: &Waiting) -> Option<JobId> {
        let clerk = clerk(session.cluster(), session.number());
        let token = waiting.token;
        let spec = waiting.spec.clone();
        let submitting = async {
            let mut submitted = clerk.submit(token.into(), spec.clone()).await;
            while let Err(ClerkError::Refused(_)) = submitted {
                submitted = match clerk.open().await {
                    Ok(()) => clerk.submit(token.into(), spec.clone()).await,
                    Err(error) => Err(error),
                };
            }
            match submitted {
                Ok(id) => Ended::Answered(Reply::Submitted(id)),
                Err(error) => failed(&error),
            }
        };
        // Limit the total time of the requests, since each request alone may take
        // [`ANSWERED_WITHIN`].
        let late = session.cluster().sleep(ANSWERED_WITHIN);
        let call = async {
            match select(pin!(submitting), pin!(late)).await {
                Either::Left((ended, _)) => ended,
                Either::Right(_) => Ended::Maybe,
            }
        };
        match session.record(Request::Submit(token), call).await {
            Ended::Answered(Reply::Submitted(id)) => Some(id),
            Ended::Answered(Reply::State(_) | Reply::HasEnded) | Ended::Maybe | Ended::Failed => {
                None
            }
        }
    }

    /// Waits for the end of the job. Returns the final state, or `None` if the job has not ended.
    async fn wait(
        &self,
        session: &mut Session<Jobs>,
        waiting: &Waiting,
        id: JobId,
    ) -> Option<JobState> {
        let clerk = clerk(session.cluster(), session.number());
        let call = async {
            match clerk.done(id, WAIT).await {
                Ok(Some(state)) => Ended::Answered(Reply::State(state)),
                Ok(None) => Ended::Answered(Reply::HasEnded),
                Err(_) => Ended::Failed,
            }
        };
        match session.record(Request::Ask(waiting.token), call).await {
            Ended::Answered(Reply::State(state)) if state != JobState::Unfinished => Some(state),
            Ended::Answered(_) | Ended::Maybe | Ended::Failed => None,
        }
    }

    async fn cancel(
        &self,
        session: &mut Session<Jobs>,
        waiting: &Waiting,
        id: JobId,
    ) -> Option<JobState> {
        let clerk = clerk(session.cluster(), session.number());
        let call = async {
            match clerk.cancel(id).await {
                Ok(()) => Ended::Answered(Reply::State(JobState::Cancelled)),
                Err(ClerkError::HasEnded) => Ended::Answered(Reply::HasEnded),
                Err(error) => failed(&error),
            }
        };
        match session.record(Request::Cancel(waiting.token), call).await {
            Ended::Answered(Reply::State(state)) => Some(state),
            Ended::Answered(_) | Ended::Maybe | Ended::Failed => None,
        }
    }

    /// Checks the end of a job. A successful job must have the same result as a sequential run.
    fn ended(&self, waiting: &Waiting, id: JobId, state: &JobState) {
        match state {
            JobState::Succeeded => {
                self.count("jobs succeeded");
                let found = self.store.published(id);
                let right = fake::sequentially(&waiting.spec);
                if found.as_ref() != Some(&right) {
                    self.problem(format!("the result of job {id} is {found:?}, not {right:?}"));
                }
            }
            JobState::Cancelled => self.count("jobs cancelled"),
            JobState::Failed(why) => self.problem(format!("job {id} failed: {why}")),
            JobState::Unfinished => {}
        }
    }

    fn count(&self, what: &'static str) {
        *self.kept().counts.entry(what).or_default() += 1;
    }

    fn problem(&self, problem: String) {
        self.kept().problem.get_or_insert(problem);
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<u64, Waiting>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn draw_job(session: &mut Session<Jobs>) -> Waiting {
    let token = session.number() * 1_000_000 + session.begun();
    let maps = session.random().within(0..7);
    let reducers = 1 + u32::try_from(session.random().within(0..3)).unwrap_or(0);
    Waiting { token, spec: fake::job(token, maps, reducers, FAILURES_MAX), id: None }
}

fn clerk(cluster: &Cluster<Coordinator>, number: u64) -> Clerk {
    let mut options = ClientOptions::default();
    options.deadline = ANSWERED_WITHIN;
    Clerk::new(cluster.client(number, options))
}

fn failed(error: &ClerkError) -> Ended<Reply> {
    match error {
        ClerkError::Client(error) => command_failed(error),
        ClerkError::Refused(_)
        | ClerkError::NoJob
        | ClerkError::HasEnded
        | ClerkError::UnexpectedResponse => Ended::Maybe,
    }
}

/// Returns a function that draws the duration and the outcome of each call of the executor. Until
/// `is_calm` is set, calls may crash, hang, fail or lose their input. Afterwards all succeed.
fn plan(random: Random, is_calm: Arc<AtomicBool>) -> FaultPlan {
    let random = Mutex::new(random);
    Arc::new(move |work| {
        let mut random = random.lock().unwrap_or_else(PoisonError::into_inner);
        let takes = random.duration(&TAKES);
        let hangs = random.duration(&HANGS);
        let drawn = *random.choose(&[
            Outcome::Succeeds,
            Outcome::Succeeds,
            Outcome::Succeeds,
            Outcome::Succeeds,
            Outcome::Crashes,
            Outcome::Hangs(hangs),
            Outcome::Fails,
            Outcome::Loses,
            Outcome::Sticks,
        ]);
        let outcome = match (is_calm.load(Ordering::Relaxed), work.id.task) {
            (true, _) => Outcome::Succeeds,
            (false, TaskId::Map(_) | TaskId::Reduce(_) | TaskId::Publish) => drawn,
        };
        Call { takes, outcome }
    })
}

#[cfg(test)]
mod tests {
    use raft_sim::Simulation;

    use super::*;

    #[test]
    fn simulated_jobs_end_with_correct_results() {
        let mut succeeded = 0;
        let mut lost = 0;
        for seed in test_support::seeds(0..20) {
            let run = Simulation::new(seed).machine(Coordinator::default).workload(Jobs::default());
            let report = run.run().unwrap_or_else(|failure| panic!("{failure}"));
            let count = |what| report.counts.workload.get(what).copied().unwrap_or(0);
            succeeded += count("jobs succeeded");
            lost += count("maps lost");
        }
        let jobs_min = test_support::short_or_long(test_support::quick_or_full(2, 5), 100);
        assert!(succeeded > jobs_min, "{succeeded} jobs");
        assert!(lost > 10 || !test_support::is_long(), "{lost} losses");
    }
}
