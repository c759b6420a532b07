//! The common setup of all scenarios: a coordinator cluster, its workers, and a client that submits
//! jobs.

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mapreduce_example::coordinator::{Clerk, Coordinator, JobState, JobView};
use mapreduce_example::swarm::fake::{Call, CallRecord, Outcome, Store, sequentially};
use mapreduce_example::swarm::judge::{Verdict, judge};
use mapreduce_example::swarm::pool::WorkerPool;
use mapreduce_example::task::{JobId, JobSpec, TaskId, Work};
use raft_rsm::ClientOptions;
use raft_sim::{Cluster, Random, Simulation};

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// The maximum simulated time for which a scenario waits for an event. Normally the event comes
/// much earlier.
pub(super) const TIME_LIMIT: Duration = SECOND.saturating_mul(600);

/// Each scenario runs with each of these seeds.
const SEEDS: Range<u64> = 0..3;

/// A simulated cluster, the output of its workers in `store`, and `clerk`, a client that submits
/// jobs. Clones share the same cluster.
#[derive(Clone)]
pub(super) struct Harness {
    pub(super) cluster: Cluster<Coordinator>,
    pub(super) store: Store,
    pub(super) clerk: Clerk,
    pub(super) random: Random,
    /// The description of each submitted job.
    specs: Arc<Mutex<BTreeMap<JobId, JobSpec>>>,
}

/// Runs the scenario several times, each time with another seed and a new cluster of `coordinators`
/// nodes.
pub(super) fn play<F: Future<Output = ()> + Send + 'static>(
    coordinators: usize,
    scenario: impl Fn(Harness) -> F,
) {
    for seed in SEEDS {
        // The test harness prints this line if the test fails.
        println!("seed {seed}");
        Simulation::new(seed)
            .nodes(coordinators)
            .machine(Coordinator::default)
            .scenario(|_| (), |cluster| scenario(Harness::new(seed, cluster)))
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
}

/// Makes each task succeed after `duration`.
pub(super) fn takes(duration: Duration) -> impl Fn(&Work) -> Call + Send + Sync + 'static {
    move |_| Call { takes: duration, outcome: Outcome::Succeeds }
}

impl Harness {
    fn new(seed: u64, cluster: Cluster<Coordinator>) -> Harness {
        let mut options = ClientOptions::default();
        options.deadline = 3600 * SECOND;
        let clerk = Clerk::new(cluster.client(1, options));
        let random = Random::new(seed).fork("scenario");
        Harness { cluster, store: Store::default(), clerk, random, specs: Arc::default() }
    }

    pub(super) fn pool(
        &self,
        slots: u32,
        plan: impl Fn(&Work) -> Call + Send + Sync + 'static,
    ) -> WorkerPool {
        let cluster = self.cluster.clone();
        let store = self.store.clone();
        WorkerPool::new(cluster, store, Arc::new(plan), self.random.fork("crew"), slots)
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.cluster.sleep(duration).await;
    }

    pub(super) fn now(&self) -> Duration {
        self.cluster.now()
    }

    pub(super) async fn submit(&self, spec: &JobSpec) -> JobId {
        let mut random = self.random.fork(&format!("{spec:?}"));
        let token = u128::from(random.next());
        let job = self.clerk.submit(token, spec.clone()).await.unwrap();
        self.specs.lock().unwrap().insert(job, spec.clone());
        job
    }

    /// Waits for the end of a job. Returns its final state.
    pub(super) async fn end(&self, job: JobId) -> JobState {
        let until = self.now() + TIME_LIMIT;
        while self.now() < until {
            let state = self.clerk.done(job, 5 * SECOND).await.unwrap();
            let state = state.expect("the coordinator knows the job");
            if state != JobState::Unfinished {
                return state;
            }
        }
        panic!("job {job} does not end");
    }

    pub(super) async fn view(&self, job: JobId) -> JobView {
        self.clerk.job(job).await.unwrap().expect("the coordinator knows the job")
    }

    /// Waits until `is_so` returns true for the current state of the job.
    pub(super) async fn until(&self, job: JobId, is_so: impl Fn(&JobView) -> bool) {
        let until = self.now() + TIME_LIMIT;
        while !is_so(&self.view(job).await) {
            assert!(self.now() < until, "timeout while waiting for the state of the job");
            self.sleep(50 * MS).await;
        }
    }

    /// Waits until a worker has started a task of the job. The coordinator assigns the task a
    /// little earlier.
    pub(super) async fn until_begun(&self, job: JobId) {
        let until = self.now() + TIME_LIMIT;
        while self.done(job, |_| true).is_empty() {
            assert!(self.now() < until, "timeout while waiting for the start of the job");
            self.sleep(10 * MS).await;
        }
    }

    /// Waits for the end of the job. Checks that it succeeded with the correct result, and that the
    /// coordinator and the workers followed the rules that `judge` checks.
    pub(super) async fn expect(&self, job: JobId) -> Verdict {
        assert_eq!(self.end(job).await, JobState::Succeeded);
        let expected = sequentially(&self.specs.lock().unwrap()[&job]);
        assert_eq!(self.store.published(job), Some(expected));
        judge(&self.cluster.told(), &self.store).unwrap()
    }

    /// Returns all started attempts at those tasks of the job for which `is_such` returns true.
    pub(super) fn done(&self, job: JobId, is_such: impl Fn(TaskId) -> bool) -> Vec<CallRecord> {
        let mut done = self.store.log();
        done.retain(|done| done.id.job == job && is_such(done.id.task));
        done
    }
}

pub(super) fn is_map(task: TaskId) -> bool {
    matches!(task, TaskId::Map(_))
}

pub(super) fn is_reduce(task: TaskId) -> bool {
    matches!(task, TaskId::Reduce(_))
}

/// Returns whether two different workers ran successful attempts at the same time.
pub(super) fn is_parallel(done: &[CallRecord]) -> bool {
    let meets = |one: &CallRecord, other: &CallRecord| {
        let (Some(one_end), Some(other_end)) = (one.written, other.written) else { return false };
        one.worker != other.worker && one.begun < other_end && other.begun < one_end
    };
    done.iter().any(|one| done.iter().any(|other| meets(one, other)))
}

/// Chooses the duration and the outcome of each attempt with `draw`. All attempts use the same
/// random number generator, in the order in which they start.
pub(super) fn drawing(
    random: Random,
    draw: impl Fn(&mut Random, &Work) -> Call + Send + Sync + 'static,
) -> impl Fn(&Work) -> Call + Send + Sync + 'static {
    let random = Mutex::new(random);
    move |work| draw(&mut random.lock().unwrap(), work)
}
