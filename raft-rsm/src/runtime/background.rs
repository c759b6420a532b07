//! Runs small jobs that no caller waits for, such as closing dropped sessions. All jobs of a queue share one task,
//! because a task costs a thread on some runtimes. The task ends with the last job.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use super::Runtime;
use crate::sync::lock;

/// The most jobs that wait. The default session table has as many sessions.
const WAITING_MAX: usize = 100_000;
const RUNNING_MAX: usize = 512;

/// `None` while the queue has no task.
#[derive(Default)]
pub(crate) struct Background(Mutex<Option<Queue>>);

#[derive(Default)]
struct Queue {
    waiting: VecDeque<BoxFuture<'static, ()>>,
    waker: Option<Waker>,
}

impl Background {
    /// Drops `job` if the queue is full, or if the runtime drops the task.
    pub(crate) fn run(self: &Arc<Self>, runtime: &dyn Runtime, job: BoxFuture<'static, ()>) {
        let mut state = lock(&self.0);
        let has_task = state.is_some();
        let queue = state.get_or_insert_default();
        if queue.waiting.len() < WAITING_MAX {
            queue.waiting.push_back(job);
        }
        let waker = queue.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        } else if !has_task {
            let task = Task { of: Some(Arc::clone(self)), running: FuturesUnordered::new() };
            runtime.spawn("background", Box::pin(task));
        }
    }
}

struct Task {
    /// `None` after the end, when another task may own the queue.
    of: Option<Arc<Background>>,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl Future for Task {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Task { of, running } = self.get_mut();
        while let Some(background) = of {
            let mut state = lock(&background.0);
            let queue = state.get_or_insert_default();
            let count = queue.waiting.len().min(RUNNING_MAX - running.len());
            running.extend(queue.waiting.drain(..count));
            queue.waker = Some(cx.waker().clone());
            let is_done = state.take_if(|_| running.is_empty()).is_some();
            drop(state);
            of.take_if(|_| is_done);
            ready!(running.poll_next_unpin(cx));
        }
        Poll::Ready(())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // The jobs are dropped after the lock is released.
        let _queue = self.of.as_ref().map(|background| lock(&background.0).take());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::channel::oneshot;

    use super::*;

    #[derive(Default)]
    struct Tasks(Mutex<Vec<BoxFuture<'static, ()>>>);

    impl Runtime for Tasks {
        fn spawn(&self, _: &str, task: BoxFuture<'static, ()>) {
            lock(&self.0).push(task);
        }
        fn spawn_blocking(&self, _: &str, _: Box<dyn FnOnce() + Send>) {}
        fn sleep(&self, _: std::time::Duration) -> BoxFuture<'static, ()> {
            std::future::pending().boxed()
        }
        fn now(&self) -> std::time::Duration {
            std::time::Duration::ZERO
        }
        fn random(&self) -> u64 {
            0
        }
    }

    #[test]
    fn jobs_share_one_task_and_a_bounded_queue() {
        let runtime = Tasks::default();
        let background = Arc::new(Background::default());
        let done = Arc::new(Mutex::new(0));
        let count = || {
            let done = Arc::clone(&done);
            background.run(&runtime, async move { *lock(&done) += 1 }.boxed());
        };
        let (end, ended) = oneshot::channel::<()>();
        background.run(&runtime, ended.map(drop).boxed());
        let mut task = lock(&runtime.0).pop().unwrap();
        assert_eq!((&mut task).now_or_never(), None);
        (0..=WAITING_MAX).for_each(|_| count());
        drop(end);
        crate::block_on(task);
        assert_eq!((*lock(&done), lock(&runtime.0).len()), (WAITING_MAX, 0));

        for _ in 0..2 {
            count();
            drop(lock(&runtime.0).pop().expect("a new task"));
            assert_eq!(Arc::strong_count(&done), 1, "the job is dropped with its task");
        }
    }
}
