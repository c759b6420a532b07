//! A worker is one task that owns the drivers of many replicas. A single node is a worker with one replica.
//!
//! The replicas of a worker share its mailbox, its timer, and the buffers that a driver pass needs
//! (`Lists`). So an idle replica costs no task and no timer, and a busy replica finds these buffers in the
//! processor's cache.
//!
//! A replica is *ready* if it has inputs, was woken, or has reached its deadline. The worker visits the
//! replicas in the order in which they became ready. A *visit* runs at most one pass of the driver, so a
//! busy replica cannot keep the others waiting.

mod deadlines;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{iter, mem};

use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::stream::{FusedStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use tracing::Span;

use self::deadlines::Deadlines;
use super::driver::{Driver, Lists, Visited};
use super::intake::Intake;
use super::mailbox::{Mailbox, Next, Slot};
use crate::panics::{log, logged};
use crate::{Options, Runtime};

/// After this many visits, a worker yields, so that the other tasks of its thread can run, such as the
/// connections and the log.
const VISITS_MAX: usize = 32;

/// The least time between two calls of [`Worker::shrink`].
const SHRINK_EACH: Duration = Duration::from_secs(1);

const STOP: &str = "the stop of the node";

/// A handle through which replicas are added to a worker. The worker ends when all handles are dropped, and all
/// its replicas have stopped.
#[derive(Clone)]
pub(crate) struct WorkerHandle {
    mailbox: Arc<Mailbox>,
    /// This queue needs no limit: each replica sends only one driver, so the number of groups bounds its
    /// length.
    drivers: mpsc::UnboundedSender<Box<Driver>>,
}

pub(crate) struct Worker {
    runtime: Arc<dyn Runtime>,
    mailbox: Arc<Mailbox>,
    arriving: mpsc::UnboundedReceiver<Box<Driver>>,
    /// Indexed by the slots of the mailbox.
    replicas: Vec<Option<Replica>>,
    /// The number of drivers in `replicas`.
    running: usize,
    /// The replicas that have stopped, and wait for their storage, transport and tasks.
    stopping: Option<FuturesUnordered<BoxFuture<'static, std::thread::Result<()>>>>,
    deadlines: Deadlines,
    /// The timer, with the time at which it fires.
    timer: Option<(Duration, BoxFuture<'static, ()>)>,
    lists: Lists,
    shrink_at: Duration,
}

struct Replica {
    driver: Box<Driver>,
    waker: Waker,
    span: Span,
}

/// The result of a visit.
enum Outcome {
    Runs,
    /// The replica runs, and has answered more than one caller.
    AnsweredSeveral,
    Stopped,
}

impl WorkerHandle {
    pub(super) fn new_intake(&self, options: &Options) -> Intake {
        Intake::of(Arc::clone(&self.mailbox), options)
    }

    /// Runs a driver whose intake is from [`WorkerHandle::new_intake`].
    pub(super) fn add(&self, driver: Box<Driver>) {
        // If the runtime has dropped the worker, the driver is dropped too.
        let _ = self.drivers.unbounded_send(driver);
    }
}

impl Worker {
    pub(crate) fn new(runtime: Arc<dyn Runtime>) -> (Worker, WorkerHandle) {
        let mailbox = Arc::<Mailbox>::default();
        let (drivers, arriving) = mpsc::unbounded();
        let worker = Worker {
            runtime,
            mailbox: Arc::clone(&mailbox),
            arriving,
            replicas: Vec::new(),
            running: 0,
            stopping: None,
            deadlines: Deadlines::default(),
            timer: None,
            lists: Lists::default(),
            shrink_at: Duration::ZERO,
        };
        (worker, WorkerHandle { mailbox, drivers })
    }

    /// Returns the future that runs the worker. The future blocks its thread only while a state machine runs
    /// directly in the worker's task (see `StateMachine::never_blocks`).
    pub(crate) fn run(mut self) -> impl Future<Output = ()> {
        poll_fn(move |cx| self.poll(cx))
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.arriving.is_terminated()
            && let Poll::Ready(Some(driver)) = self.arriving.poll_next_unpin(cx)
        {
            self.admit(driver);
        }
        self.poll_timer(cx);
        let has_more = self.visit_ready(cx).is_ready();
        let has_passed = self.set_timer(cx).is_ready();
        if has_more || has_passed {
            cx.waker().wake_by_ref();
        }
        self.poll_stopping(cx);
        let has_ended =
            self.arriving.is_terminated() && self.running == 0 && self.stopping.is_none();
        if has_ended { Poll::Ready(()) } else { Poll::Pending }
    }

    fn admit(&mut self, driver: Box<Driver>) {
        let intake = Arc::clone(driver.intake());
        let slot = intake.slot();
        if self.replicas.is_empty() {
            // A single node has only one replica, so this avoids allocating spare capacity.
            self.replicas.reserve_exact(1);
        }
        if self.replicas.len() <= slot.0 {
            self.replicas.resize_with(slot.0 + 1, || None);
        }
        intake.lock().attach();
        let span = driver.span();
        self.replicas[slot.0] = Some(Replica { driver, waker: intake.into(), span });
        self.running += 1;
    }

    /// Returns `Ready` if more replicas may be waiting for a visit.
    fn visit_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut visits_left = VISITS_MAX;
        while visits_left > 0 {
            let next = std::task::ready!(self.mailbox.poll_next(cx, &mut self.lists.batch));
            visits_left -= 1;
            let Some(replica) = self.replicas[next.slot.0].take() else {
                self.refuse_inputs();
                continue;
            };
            match catch_unwind(AssertUnwindSafe(|| self.visit(replica, &next))) {
                // The callers that have just got their answers should send their next commands before this
                // replica's next visit, so that these commands form one batch. To give the callers time, the
                // worker visits only the other ready replicas, and then yields.
                Ok(Outcome::AnsweredSeveral) => visits_left = visits_left.min(next.others),
                Ok(Outcome::Runs) => {}
                Ok(Outcome::Stopped) => self.forget(next.slot),
                Err(panic) => {
                    self.forget(next.slot);
                    self.raise(panic);
                }
            }
        }
        Poll::Ready(())
    }

    /// If the visit panics, the driver is dropped.
    fn visit(&mut self, mut replica: Replica, next: &Next) -> Outcome {
        let Replica { driver, waker, span } = &mut replica;
        let cx = &mut Context::from_waker(waker);
        match span.in_scope(|| logged("the node", || driver.visit(cx, next.alert, &mut self.lists)))
        {
            Ok(Visited { answered, deadline }) => {
                self.deadlines.set(next.slot, deadline);
                self.replicas[next.slot.0] = Some(replica);
                if answered > 1 { Outcome::AnsweredSeveral } else { Outcome::Runs }
            }
            Err(reason) => {
                let Replica { driver, span, .. } = replica;
                let stopping = span.in_scope(|| logged(STOP, || driver.stop(reason)));
                let stopping = AssertUnwindSafe(stopping).catch_unwind().boxed();
                self.stopping.get_or_insert_default().push(stopping);
                Outcome::Stopped
            }
        }
    }

    /// Cleans up after a driver has ended. The driver may have left inputs in the lists.
    fn forget(&mut self, slot: Slot) {
        self.running -= 1;
        self.deadlines.set(slot, Duration::MAX);
        self.refuse_inputs();
    }

    /// Discards the inputs that are left in `lists`, so that no other replica gets them. The callers of
    /// discarded requests are told that the replica has stopped.
    fn refuse_inputs(&mut self) {
        mem::take(&mut self.lists).batch.refuse();
    }

    fn poll_stopping(&mut self, cx: &mut Context<'_>) {
        while let Some(stopping) = &mut self.stopping {
            match stopping.poll_next_unpin(cx) {
                Poll::Pending => return,
                Poll::Ready(None) => self.stopping = None,
                Poll::Ready(Some(Ok(()))) => {}
                Poll::Ready(Some(Err(panic))) => {
                    log(STOP, &panic);
                    self.raise(panic);
                }
            }
        }
    }

    /// Rethrows a caught panic through `spawn_blocking`. The runtime thus sees the panic, while this task and
    /// its other replicas continue.
    fn raise(&self, panic: Box<dyn Any + Send>) {
        self.runtime.spawn_blocking("panic", Box::new(|| resume_unwind(panic)));
    }

    /// Marks the replicas whose deadlines have passed as ready.
    fn poll_timer(&mut self, cx: &mut Context<'_>) {
        let now = self.runtime.now();
        // The deadline is also compared with the clock, because a timer can fire late after the computer was
        // suspended.
        self.timer.take_if(|(at, timer)| *at <= now || timer.poll_unpin(cx).is_ready());
        if self.deadlines.earliest() <= now {
            self.mailbox.mark_due(iter::from_fn(|| self.deadlines.pop_due(now)));
        }
        if self.shrink_at <= now {
            self.shrink(now);
        }
    }

    /// Starts a timer for the earliest deadline, unless an earlier timer is already set. Returns `Ready` if
    /// that deadline has passed.
    fn set_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let at = self.deadlines.earliest();
        if at >= self.timer.as_ref().map_or(Duration::MAX, |(fires_at, _)| *fires_at) {
            return Poll::Pending;
        }
        let mut timer = self.runtime.sleep(at.saturating_sub(self.runtime.now()));
        let polled = timer.poll_unpin(cx);
        self.timer = polled.is_pending().then_some((at, timer));
        polled
    }

    /// Frees the unused memory of the lists, so an idle worker stays small after a burst. No timer is set for
    /// this, because the worker is polled regularly anyway: a single node always has a deadline, and a host
    /// wakes its lanes to check that they are not stuck.
    fn shrink(&mut self, now: Duration) {
        self.shrink_at = now.saturating_add(SHRINK_EACH);
        self.lists = Lists::default();
        self.mailbox.shrink();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.mailbox.detach();
    }
}

#[cfg(test)]
impl Worker {
    pub(super) fn sole_driver(&mut self) -> &mut Driver {
        &mut self.replicas[0].as_mut().unwrap().driver
    }
}
