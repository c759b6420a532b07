//! Tracks the tasks of a node. A node that stops can wait until all of them have ended, and a
//! running node learns of a task that was lost.

use std::fmt;
use std::future::{Future, poll_fn};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use crate::Runtime;
use crate::sync::lock;

/// The tasks of one node.
#[derive(Clone)]
pub(crate) struct Tasks {
    running: Arc<Mutex<Running>>,
    /// Called when the runtime drops a task that has not ended: the runtime could not start the
    /// task, or the task panicked. Without this call, other parts of the node would wait for the
    /// task for ever.
    lost: Arc<dyn Fn() + Send + Sync>,
}

#[derive(Debug, Default)]
struct Running {
    count: usize,
    waker: Option<Waker>,
}

/// Counts a task as running until the runtime drops it.
struct Guard {
    tasks: Tasks,
    ended: bool,
}

impl Tasks {
    pub(crate) fn new(lost: impl Fn() + Send + Sync + 'static) -> Tasks {
        Tasks { running: Arc::default(), lost: Arc::new(lost) }
    }

    pub(crate) fn spawn(
        &self,
        runtime: &dyn Runtime,
        name: &str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let guard = self.begin();
        runtime.spawn(
            name,
            Box::pin(async move {
                task.await;
                guard.end();
            }),
        );
    }

    pub(crate) fn spawn_blocking(
        &self,
        runtime: &dyn Runtime,
        name: &str,
        work: impl FnOnce() + Send + 'static,
    ) {
        let guard = self.begin();
        runtime.spawn_blocking(
            name,
            Box::new(move || {
                work();
                guard.end();
            }),
        );
    }

    fn begin(&self) -> Guard {
        lock(&self.running).count += 1;
        Guard { tasks: self.clone(), ended: false }
    }

    /// Completes when no task is running.
    pub(crate) async fn ended(&self) {
        poll_fn(|cx| {
            let mut running = lock(&self.running);
            if running.count == 0 {
                return Poll::Ready(());
            }
            running.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks").field("running", &self.running).finish_non_exhaustive()
    }
}

impl Guard {
    fn end(mut self) {
        self.ended = true;
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if !self.ended {
            (self.tasks.lost)();
        }
        let mut running = lock(&self.tasks.running);
        running.count = running.count.saturating_sub(1);
        if running.count == 0
            && let Some(waker) = running.waker.take()
        {
            drop(running);
            waker.wake();
        }
    }
}
