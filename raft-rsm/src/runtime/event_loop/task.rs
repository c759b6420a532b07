//! One task of an event loop.
//!
//! A task is in the queue of ready tasks at most once, and never while a thread polls it. Otherwise a second
//! thread could take the task from the queue and find no future, and the wake-up would be lost. So a wake-up
//! during a poll only sets a flag, and the polling thread queues the task afterwards.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

use futures::future::BoxFuture;

use super::Shared;
use crate::sync::lock;

/// Set when the task has been woken, and must be polled again.
const WOKEN: u8 = 1;
/// Set while a thread is polling the task, and after the task has ended. A wake-up does not queue such a task.
const TAKEN: u8 = 2;

pub(super) struct Task {
    pub(super) id: u64,
    /// `None` while a thread is polling the future, and after the future has completed.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    flags: AtomicU8,
    is_cancelled: AtomicBool,
    shared: Arc<Shared>,
}

impl Task {
    /// Creates a task, which the caller must add to the queue of ready tasks.
    pub(super) fn new(id: u64, future: BoxFuture<'static, ()>, shared: Arc<Shared>) -> Arc<Task> {
        Arc::new(Task {
            id,
            future: Mutex::new(Some(future)),
            flags: WOKEN.into(),
            is_cancelled: false.into(),
            shared,
        })
    }

    /// Polls the future once. A panic ends only this task, and the panic hook reports it.
    pub(super) fn run(self: &Arc<Self>) {
        self.flags.swap(TAKEN, Ordering::AcqRel);
        let Some(mut future) = lock(&self.future).take() else { return };
        let waker = Waker::from(Arc::clone(self));
        let poll = move || {
            future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending().then_some(future)
        };
        let Ok(Some(future)) = catch_unwind(AssertUnwindSafe(poll)) else {
            return self.shared.remove(self.id);
        };
        *lock(&self.future) = Some(future);
        if self.is_cancelled.load(Ordering::SeqCst) {
            return self.cancel();
        }
        let flags = self.flags.fetch_and(!TAKEN, Ordering::AcqRel);
        let was_woken_meanwhile = flags & WOKEN != 0;
        if was_woken_meanwhile {
            self.shared.schedule(Arc::clone(self));
        }
    }

    /// Drops the future. If another thread is polling it, that thread drops it after the poll.
    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
        self.flags.fetch_or(TAKEN, Ordering::AcqRel);
        let future = lock(&self.future).take();
        drop(future);
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let flags = self.flags.fetch_or(WOKEN, Ordering::AcqRel);
        let was_idle = flags == 0;
        if was_idle {
            self.shared.schedule(Arc::clone(self));
        }
    }
}
