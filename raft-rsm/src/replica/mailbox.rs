//! The inputs of all replicas of one worker (`worker.rs`), behind one lock.
//!
//! Invariant: a replica with an input or an [`Alert`] is in the list of ready replicas, and a worker that has
//! found this list empty is woken when the list grows. Suppose that the worker stored its waker only after it
//! had released the lock. An input could arrive in between and wake no task. A sleeping group has no timer,
//! so nothing would find this input later.
//!
//! No code wakes a task or drops an input while it holds the lock. Either action can call a replica's waker.
//! That waker takes the same lock, so the thread would deadlock.

use std::collections::VecDeque;
use std::mem;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use super::intake::{Batch, KEPT_ITEMS, Queued};
use crate::sync::lock;

/// The maximum number of empty batches that a mailbox keeps, to reuse their allocations.
const SPARE_BATCHES_MAX: usize = 1024;

/// The maximum number of spare batches that keep a large capacity. Two are enough for one busy replica. The
/// other spare batches shrink to [`SMALL_BATCH_ITEMS`] items.
const LARGE_BATCHES_MAX: usize = 2;
const SMALL_BATCH_ITEMS: usize = 16;

/// The number of a replica within its worker. The number is reused after the replica's intake has been
/// dropped.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot(pub(super) usize);

/// The reasons for a visit, apart from the inputs in the batch.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Alert {
    /// The waker of the replica was called, so one of its futures may be ready.
    pub(super) is_woken: bool,
    /// The deadline of the replica has passed.
    pub(super) is_due: bool,
}

/// The replica that the worker must visit next.
pub(super) struct Next {
    pub(super) slot: Slot,
    pub(super) alert: Alert,
    /// The number of the other replicas that are ready.
    pub(super) others: usize,
}

#[derive(Default)]
pub(super) struct Mailbox(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// Indexed by [`Slot`].
    compartments: Vec<Compartment>,
    free: Vec<Slot>,
    /// The ready replicas, each listed at most once, in the order in which their first inputs arrived.
    ready: VecDeque<Slot>,
    /// Empty batches for reuse. The most recent one is taken first, because it is still in the processor's
    /// cache.
    #[expect(clippy::vec_box, reason = "a compartment takes a batch without an allocation")]
    spare: Vec<Box<Batch>>,
    worker: Option<Waker>,
}

#[derive(Default)]
struct Compartment {
    batch: Option<Box<Batch>>,
    queued: Queued,
    alert: Alert,
    /// Whether the slot is in [`Inner::ready`].
    is_ready: bool,
    reader: Reader,
}

/// The task that takes the inputs of a replica.
enum Reader {
    /// The task that starts the replica.
    Starter(Option<Waker>),
    Worker,
    /// The replica has stopped.
    Closed,
}

impl Default for Reader {
    fn default() -> Reader {
        Reader::Starter(None)
    }
}

/// One replica's part of the mailbox, while the mailbox is locked.
pub(super) struct LockedSlot<'m> {
    inner: MutexGuard<'m, Inner>,
    slot: Slot,
}

impl Mailbox {
    pub(super) fn add(&self) -> Slot {
        let mut inner = lock(&self.0);
        if let Some(slot) = inner.free.pop() {
            return slot;
        }
        if inner.compartments.is_empty() {
            // A single node has only one replica, so this avoids the spare capacity that `push` would allocate.
            inner.compartments.reserve_exact(1);
        }
        inner.compartments.push(Compartment::default());
        Slot(inner.compartments.len() - 1)
    }

    pub(super) fn remove(&self, slot: Slot) {
        let mut inner = lock(&self.0);
        let compartment = &mut inner.compartments[slot.0];
        let empty = Compartment { is_ready: compartment.is_ready, ..Compartment::default() };
        let removed = mem::replace(compartment, empty);
        inner.free.push(slot);
        drop(inner);
        drop(removed);
    }

    pub(super) fn lock_slot(&self, slot: Slot) -> LockedSlot<'_> {
        LockedSlot { inner: lock(&self.0), slot }
    }

    /// Swaps the inputs of the next ready replica for `batch`, which must be empty.
    pub(super) fn poll_next(&self, cx: &mut Context<'_>, batch: &mut Box<Batch>) -> Poll<Next> {
        let mut inner = lock(&self.0);
        while let Some(slot) = inner.ready.pop_front() {
            let compartment = &mut inner.compartments[slot.0];
            compartment.is_ready = false;
            if matches!(compartment.reader, Reader::Worker) {
                let alert = mem::take(&mut compartment.alert);
                inner.take(slot, batch);
                // The waker is not needed now, because the worker calls this method again before it sleeps.
                inner.worker = None;
                return Poll::Ready(Next { slot, alert, others: inner.ready.len() });
            }
        }
        inner.worker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        Poll::Pending
    }

    /// Marks the replicas whose deadlines have passed as ready. Only the worker calls this, so it wakes no
    /// task.
    pub(super) fn mark_due(&self, slots: impl Iterator<Item = Slot>) {
        let mut inner = lock(&self.0);
        for slot in slots {
            inner.compartments[slot.0].alert.is_due = true;
            inner.make_ready(slot);
        }
    }

    /// Frees the spare capacity that was allocated during a burst of inputs.
    pub(super) fn shrink(&self) {
        let mut inner = lock(&self.0);
        inner.spare = Vec::new();
        inner.ready.shrink_to_fit();
    }

    /// Drops the worker's waker, which would otherwise keep the runtime alive.
    pub(super) fn detach(&self) {
        let _worker = lock(&self.0).worker.take();
    }
}

impl Inner {
    fn make_ready(&mut self, slot: Slot) {
        let compartment = &mut self.compartments[slot.0];
        if !compartment.is_ready {
            compartment.is_ready = true;
            self.ready.push_back(slot);
        }
    }

    fn take(&mut self, slot: Slot, batch: &mut Box<Batch>) {
        let compartment = &mut self.compartments[slot.0];
        if let Some(filled) = compartment.batch.take() {
            let mut emptied = mem::replace(batch, filled);
            let is_large = self.spare.len() < LARGE_BATCHES_MAX;
            emptied.shrink_to(if is_large { KEPT_ITEMS } else { SMALL_BATCH_ITEMS });
            if self.spare.len() < SPARE_BATCHES_MAX {
                self.spare.push(emptied);
            }
        }
        compartment.queued.hand_over(batch);
    }
}

impl LockedSlot<'_> {
    fn compartment(&mut self) -> &mut Compartment {
        &mut self.inner.compartments[self.slot.0]
    }

    pub(super) fn is_closed(&mut self) -> bool {
        matches!(self.compartment().reader, Reader::Closed)
    }

    pub(super) fn queued(&mut self) -> &mut Queued {
        &mut self.compartment().queued
    }

    /// Returns the place for new inputs. [`LockedSlot::notify`] must follow if the caller adds one.
    pub(super) fn batch(&mut self) -> (&mut Batch, &mut Queued) {
        let Inner { compartments, spare, .. } = &mut *self.inner;
        let Compartment { batch, queued, .. } = &mut compartments[self.slot.0];
        (batch.get_or_insert_with(|| spare.pop().unwrap_or_default()), queued)
    }

    /// Wakes the task that takes the inputs. The lock is released first, because that task needs the lock at
    /// once.
    pub(super) fn notify(mut self) {
        let waker = match &mut self.compartment().reader {
            Reader::Starter(starter) => starter.take(),
            Reader::Worker => {
                self.inner.make_ready(self.slot);
                self.inner.worker.take()
            }
            Reader::Closed => None,
        };
        drop(self);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Schedules a visit in which the worker polls the replica's futures.
    pub(super) fn wake(mut self) {
        self.compartment().alert.is_woken = true;
        self.notify();
    }

    /// Makes the worker the reader of this replica's inputs, and schedules a first visit.
    pub(super) fn attach(mut self) {
        let _starter = mem::replace(&mut self.compartment().reader, Reader::Worker);
        self.wake();
    }

    /// Returns `Ready` if an input is queued. Only the task that starts the replica calls this.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let compartment = self.compartment();
        if let Reader::Starter(starter) = &mut compartment.reader {
            *starter = Some(cx.waker().clone());
        }
        match &compartment.batch {
            Some(batch) if !batch.is_empty() => Poll::Ready(()),
            Some(_) | None => Poll::Pending,
        }
    }

    /// Swaps the queued inputs for `batch`, which must be empty.
    pub(super) fn take(&mut self, batch: &mut Box<Batch>) {
        self.inner.take(self.slot, batch);
    }

    /// Refuses all further inputs, and returns those that were left.
    pub(super) fn close(mut self) -> Batch {
        let _starter = mem::replace(&mut self.compartment().reader, Reader::Closed);
        let left = self.compartment().batch.take();
        drop(self);
        *left.unwrap_or_default()
    }
}
