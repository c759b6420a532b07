//! The runtime for a host's replicas.
//!
//! A host has one *lane* for each CPU core. A lane runs one worker, which drives many replicas. The lane also
//! polls the replicas' other tasks, such as startup and snapshot transfers. Each kind of blocking work has
//! its own thread pool, so slow queries and snapshots cannot starve commands, and slow commands cannot starve
//! disk I/O.

mod pool;

use std::future::poll_fn;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, SystemTime};

use futures::channel::mpsc;
use futures::future::{BoxFuture, join};
use futures::{FutureExt, StreamExt};

use self::pool::{Pool, Work};
use super::{GroupId, hash};
use crate::Runtime;
use crate::replica::worker::{Worker, WorkerHandle};
use crate::runtime::Job;

/// The number of lanes in the simulator. It is fixed, because a simulated run must not depend on the
/// machine's number of CPU cores.
const SIMULATED_LANES: usize = 4;

/// A lane yields after it has polled this many tasks, so that the tasks for the connections, the shared log
/// and the beats can run.
const POLLS_MAX: usize = 32;

/// Each pool runs at most this many jobs at the same time.
const RUNNING_MAX: usize = 32;

/// How a host runs its lanes.
#[derive(Copy, Clone)]
pub(super) enum Threads {
    /// The lanes are tasks on the user's runtime, which distributes them over its threads.
    OfRuntime,
    /// The first lane runs on the same thread as the network connections. Every other lane has its own
    /// thread.
    Own,
    /// The lanes are tasks in the simulator, and their number is fixed.
    Simulated,
}

/// All lanes of a host. After this value is dropped, each lane keeps running until all of the lane's replicas
/// and tasks have ended.
pub(super) struct Lanes {
    /// There is always at least one lane.
    lanes: Vec<Lane>,
    /// How many times [`Lanes::next_worker`] has been called.
    assigned: AtomicUsize,
}

struct Lane {
    runtime: Arc<dyn Runtime>,
    worker: WorkerHandle,
}

/// The [`Runtime`] that the replicas get. It runs their tasks within one lane, and their blocking work in the
/// pools.
struct LaneRuntime {
    runtime: Arc<dyn Runtime>,
    /// Sends newly spawned tasks to the lane. The channel can be unbounded because each replica has only a
    /// few tasks.
    tasks: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
    pools: Arc<Pools>,
}

struct Pools {
    commands: Arc<Pool>,
    queries: Arc<Pool>,
    /// Runs work whose duration grows with the size of the state, such as snapshots and backups.
    bulk: Arc<Pool>,
    /// Runs all other blocking work, which is mainly file I/O.
    disk: Arc<Pool>,
}

impl Lanes {
    pub(super) fn start(runtime: &Arc<dyn Runtime>, threads: Threads) -> Lanes {
        let pool = || Pool::new(runtime, RUNNING_MAX);
        let pools =
            Arc::new(Pools { commands: pool(), queries: pool(), bulk: pool(), disk: pool() });
        let as_task = || {
            let (lane, work) = Lane::new(runtime, &pools);
            runtime.spawn("lane", work);
            lane
        };
        let on_thread = || {
            let (lane, work) = Lane::new(runtime, &pools);
            let thread = thread::Builder::new().name("raft-lane".to_owned());
            let started = thread.spawn(|| run_on_thread(work));
            let warn =
                |error: &_| tracing::warn!(%error, "cannot start a thread; using fewer cores");
            started.inspect_err(warn).ok().map(|_| lane)
        };
        let cores = || thread::available_parallelism().map_or(1, NonZero::get);
        let mut lanes = vec![as_task()];
        match threads {
            Threads::OfRuntime => lanes.extend((1..cores()).map(|_| as_task())),
            Threads::Own => lanes.extend((1..cores()).map_while(|_| on_thread())),
            Threads::Simulated => lanes.extend((1..SIMULATED_LANES).map(|_| as_task())),
        }
        Lanes { lanes, assigned: AtomicUsize::new(0) }
    }

    /// Returns the runtime for all of a group's tasks except its driver, which runs on a worker.
    pub(super) fn runtime_of(&self, group: GroupId) -> &Arc<dyn Runtime> {
        let index = hash([group.0]) % self.lanes.len() as u64;
        &self.lanes[usize::try_from(index).unwrap_or_default()].runtime
    }

    pub(super) fn runtimes(&self) -> impl Iterator<Item = &Arc<dyn Runtime>> {
        self.lanes.iter().map(|lane| &lane.runtime)
    }

    /// Returns the worker for a starting replica. Workers are assigned round-robin, so even a few groups use
    /// all CPU cores. A host with only one group uses the first lane, which by default runs on the same
    /// thread as the network connections.
    pub(super) fn next_worker(&self) -> WorkerHandle {
        let assigned = self.assigned.fetch_add(1, Ordering::Relaxed);
        self.lanes[assigned % self.lanes.len()].worker.clone()
    }
}

impl Lane {
    /// Returns the lane, and the future that does its work. The caller must run this future.
    fn new(runtime: &Arc<dyn Runtime>, pools: &Arc<Pools>) -> (Lane, BoxFuture<'static, ()>) {
        let (tasks, queued) = mpsc::unbounded();
        let (worker, handle) = Worker::new(Arc::clone(runtime));
        let own = LaneRuntime { runtime: Arc::clone(runtime), tasks, pools: Arc::clone(pools) };
        let lane = Lane { runtime: Arc::new(own), worker: handle };
        (lane, join(run(queued), worker.run()).map(drop).boxed())
    }
}

/// Runs `work` to completion on the current thread. [`crate::block_on`] cannot be used for this: a state
/// machine may itself call `block_on` within a lane, and nested calls panic.
fn run_on_thread(mut work: BoxFuture<'static, ()>) {
    struct Parked {
        thread: Thread,
        is_woken: AtomicBool,
    }

    impl Wake for Parked {
        fn wake(self: Arc<Self>) {
            if !self.is_woken.swap(true, Ordering::SeqCst) {
                self.thread.unpark();
            }
        }
    }

    let parked = Arc::new(Parked { thread: thread::current(), is_woken: AtomicBool::new(false) });
    let waker = Waker::from(Arc::clone(&parked));
    while work.poll_unpin(&mut Context::from_waker(&waker)).is_pending() {
        while !parked.is_woken.swap(false, Ordering::SeqCst) {
            thread::park();
        }
    }
}

/// Runs the queued tasks concurrently, and yields after [`POLLS_MAX`] polls.
async fn run(queued: mpsc::UnboundedReceiver<BoxFuture<'static, ()>>) {
    let polls = &AtomicUsize::new(0);
    let mut all = queued.for_each_concurrent(None, |mut task| {
        poll_fn(move |cx| {
            let polled = polls.fetch_add(1, Ordering::Relaxed);
            if polled < POLLS_MAX {
                return task.poll_unpin(cx);
            }
            // The lane has reached `POLLS_MAX`. Skip this task for now, and wake it so that it is polled
            // later. This also makes the lane yield: `for_each_concurrent` keeps its tasks in a
            // `FuturesUnordered`, which returns `Pending` as soon as two tasks have woken themselves.
            cx.waker().wake_by_ref();
            Poll::Pending
        })
    });
    poll_fn(|cx| {
        polls.store(0, Ordering::Relaxed);
        all.poll_unpin(cx)
    })
    .await;
}

impl Runtime for LaneRuntime {
    fn spawn(&self, _: &str, task: BoxFuture<'static, ()>) {
        let runtime = Arc::clone(&self.runtime);
        let task = AssertUnwindSafe(task).catch_unwind().map(move |ended| {
            // A panic must not unwind through the lane, because that would end the lane's other tasks. So
            // catch it, and raise it again in a blocking job, where the runtime still sees it.
            if let Err(panic) = ended {
                runtime.spawn_blocking("panic", Box::new(|| resume_unwind(panic)));
            }
        });
        // If the runtime has dropped the lane, the task is dropped too.
        let _ = self.tasks.unbounded_send(task.boxed());
    }

    fn spawn_blocking(&self, name: &str, work: Work) {
        self.pools.disk.run(name, work);
    }

    fn spawn_job(&self, job: Job, work: Work) {
        let pool = match job {
            Job::Apply | Job::BriefApply => &self.pools.commands,
            Job::Query => &self.pools.queries,
            Job::BuildSnapshot
            | Job::HashState
            | Job::OpenSnapshot
            | Job::ReadSnapshot
            | Job::Backup
            | Job::OpenStorage
            | Job::OpenDatabase
            | Job::FreeFile
            | Job::Baseline
            | Job::DropMachine => &self.pools.bulk,
            Job::LoneWrite => &self.pools.disk,
        };
        pool.run(job.name(), work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.runtime.sleep(duration)
    }

    fn now(&self) -> Duration {
        self.runtime.now()
    }

    fn counts_suspension(&self) -> bool {
        self.runtime.counts_suspension()
    }

    fn wall_time(&self) -> SystemTime {
        self.runtime.wall_time()
    }

    fn audits_steps(&self) -> bool {
        self.runtime.audits_steps()
    }

    fn random(&self) -> u64 {
        self.runtime.random()
    }
}

#[test]
fn lane_yields_while_many_tasks_are_ready() {
    let (tasks, queued) = mpsc::unbounded();
    let ran = Arc::new(AtomicUsize::new(0));
    for ran in std::iter::repeat_n(Arc::clone(&ran), 1000) {
        tasks
            .unbounded_send(async move { _ = ran.fetch_add(1, Ordering::Relaxed) }.boxed())
            .unwrap();
    }
    drop(tasks);
    let mut lane = run(queued).boxed();
    assert_eq!(((&mut lane).now_or_never(), ran.load(Ordering::Relaxed)), (None, POLLS_MAX));
    crate::block_on(lane);
    assert_eq!(ran.load(Ordering::Relaxed), 1000);
}

#[test]
fn lane_continues_after_the_panic_of_a_task() {
    let lanes = Lanes::start(&(Arc::new(crate::runtime::ThreadRuntime::new()) as _), Threads::Own);
    let lane = &lanes.lanes[0];
    let (sender, receiver) = futures::channel::oneshot::channel();
    lane.runtime.spawn("", async { panic!("a planned panic") }.boxed());
    lane.runtime.spawn("", async { sender.send(7).unwrap() }.boxed());
    assert_eq!(crate::block_on(receiver), Ok(7));
}

#[test]
fn default_host_has_one_thread_for_each_core() {
    let threads = Arc::new(crate::runtime::ThreadRuntime::new());
    let event_loop = crate::runtime::event_loop::EventLoop::new(threads).unwrap();
    let lanes = Lanes::start(&(Arc::new(event_loop) as _), Threads::Own);
    let thread_of = |runtime: &Arc<dyn Runtime>| {
        let (sender, receiver) = futures::channel::oneshot::channel();
        // Call `block_on` inside the lane, as a state machine with an executor of its own may do.
        let id = || crate::block_on(async { thread::current().id() });
        runtime.spawn("", async move { sender.send(id()).unwrap() }.boxed());
        crate::block_on(receiver).unwrap()
    };
    let used: std::collections::HashSet<_> = lanes.runtimes().map(thread_of).collect();
    assert_eq!(used.len(), thread::available_parallelism().unwrap().get());
}
