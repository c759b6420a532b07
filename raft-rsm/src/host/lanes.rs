//! The runtime of the replicas on a host.
//!
//! A *lane* is one task of the host's runtime. It runs a worker with the drivers of many replicas, and polls the
//! other tasks of these replicas, such as their starts and their transfers of snapshots. Blocking work runs
//! in a pool for each kind of work. So slow queries and snapshots take no thread from commands, and slow
//! commands take none from the log.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, SystemTime};

use futures::channel::mpsc;
use futures::future::{BoxFuture, join};
use futures::{FutureExt, StreamExt};

use super::pool::{Pool, Work};
use crate::Runtime;
use crate::replica::worker::{Worker, WorkerHandle};

pub(super) const LANES: usize = 4;

/// A lane lets the connections, the log and the beats run after it has polled this many tasks.
const POLLS_MAX: usize = 32;

/// Each pool runs at most this many pieces of work at the same time.
const RUNNING_MAX: usize = 32;

/// A lane ends when its replicas and tasks have ended, and this value is dropped.
pub(super) struct Lane {
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) worker: WorkerHandle,
}

struct LaneRuntime {
    runtime: Arc<dyn Runtime>,
    /// Each replica has only a few tasks, so the number of groups limits this queue.
    tasks: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
    pools: Arc<Pools>,
}

struct Pools {
    commands: Arc<Pool>,
    queries: Arc<Pool>,
    /// For work that takes as long as the state is large.
    bulk: Arc<Pool>,
    disk: Arc<Pool>,
}

impl Lane {
    pub(super) fn start_all(runtime: &Arc<dyn Runtime>) -> [Lane; LANES] {
        let pool = || Pool::new(runtime, RUNNING_MAX);
        let pools =
            Arc::new(Pools { commands: pool(), queries: pool(), bulk: pool(), disk: pool() });
        std::array::from_fn(|_| {
            let (tasks, queued) = mpsc::unbounded();
            let (worker, handle) = Worker::new(Arc::clone(runtime));
            runtime.spawn("lane", join(run(queued), worker.run()).map(drop).boxed());
            let own =
                LaneRuntime { runtime: Arc::clone(runtime), tasks, pools: Arc::clone(&pools) };
            Lane { runtime: Arc::new(own), worker: handle }
        })
    }
}

async fn run(queued: mpsc::UnboundedReceiver<BoxFuture<'static, ()>>) {
    let polls = &AtomicUsize::new(0);
    let mut all = queued.for_each_concurrent(None, |mut task| {
        poll_fn(move |cx| {
            if polls.fetch_add(1, Ordering::Relaxed) < POLLS_MAX {
                return task.poll_unpin(cx);
            }
            // The set of tasks yields when two of them have woken themselves.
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
            // The runtime gets the panic outside of the lane, so the other tasks continue.
            if let Err(panic) = ended {
                runtime.spawn_blocking("panic", Box::new(|| resume_unwind(panic)));
            }
        });
        // If the runtime has dropped the lane, the task is dropped too.
        let _ = self.tasks.unbounded_send(task.boxed());
    }

    fn spawn_blocking(&self, name: &str, work: Work) {
        let pool = match name {
            "apply" => &self.pools.commands,
            "query" => &self.pools.queries,
            "snapshot" | "open snapshot" | "read snapshot" | "backup" | "open storage"
            | "open database" | "drop machine" => &self.pools.bulk,
            _ => &self.pools.disk,
        };
        pool.run(name, work);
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
    let ((tasks, queued), ran) = (mpsc::unbounded(), Arc::new(AtomicUsize::new(0)));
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
    let [lane, ..] = Lane::start_all(&(Arc::new(crate::runtime::ThreadRuntime::new()) as _));
    let (sender, receiver) = futures::channel::oneshot::channel();
    lane.runtime.spawn("", async { panic!("a planned panic") }.boxed());
    lane.runtime.spawn("", async { sender.send(7).unwrap() }.boxed());
    assert_eq!(crate::block_on(receiver), Ok(7));
}
