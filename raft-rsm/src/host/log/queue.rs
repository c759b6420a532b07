//! The work that waits for the log's task: changes to write, and requests to measure the free disk space.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::channel::oneshot;

use super::record::Sections;
use super::request::{IfFull, Request};
use super::{GroupClaim, SharedLog};
use crate::storage::StorageError;
use crate::sync::lock;

#[derive(Default)]
pub(super) struct Queue {
    /// The changes that wait to be written. The queue needs no limit of its own, because each replica has
    /// only a few changes in progress at a time.
    pub(super) requests: VecDeque<Request>,
    /// Set when the log stops. The queue then accepts no further change.
    pub(super) is_closed: bool,
    /// The callers of [`SharedLog::room_for`] that wait for the next check. The server limits their number.
    pub(super) awaiting_check: Vec<oneshot::Sender<()>>,
    /// Wakes the log's task when a change or a request for a check arrives.
    pub(super) waker: Option<Waker>,
}

impl Queue {
    pub(super) fn has_work(&self) -> bool {
        self.is_closed || !self.requests.is_empty() || self.wants_check()
    }

    pub(super) fn wants_check(&self) -> bool {
        !self.awaiting_check.is_empty()
    }
}

impl SharedLog {
    pub(super) fn submit(
        &self,
        sections: Sections,
        claim: Option<&Arc<GroupClaim>>,
        if_full: IfFull,
    ) -> oneshot::Receiver<Result<(), StorageError>> {
        let (reply, answer) = oneshot::channel();
        let request = Request { sections, claim: claim.cloned(), if_full, reply };
        self.enqueue(|queue| queue.requests.push_back(request));
        answer
    }

    /// Calls `add` unless the log has stopped, and wakes the log's task.
    fn enqueue(&self, add: impl FnOnce(&mut Queue)) {
        let mut queue = lock(&self.queue);
        if !queue.is_closed {
            add(&mut queue);
        }
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns [`super::Usage::room_bytes`], but measures it again if it is less than `wanted_bytes`. An operator who
    /// has just freed space must not be refused because of an older measurement.
    pub(crate) async fn room_for(&self, wanted_bytes: u64) -> u64 {
        if self.usage().room_bytes < wanted_bytes {
            let (caller, checked) = oneshot::channel();
            self.enqueue(|queue| {
                queue.awaiting_check.retain(|caller| !caller.is_canceled());
                queue.awaiting_check.push(caller);
            });
            // If the log has stopped, its last measurement stays.
            let _ = checked.await;
        }
        self.usage().room_bytes
    }

    pub(super) fn poll_queue(
        &self,
        cx: &mut Context<'_>,
        is_ready: fn(&Queue) -> bool,
    ) -> Poll<()> {
        let mut queue = lock(&self.queue);
        if is_ready(&queue) {
            return Poll::Ready(());
        }
        queue.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Sends a disk-full error to each queued change whose `if_full` is [`IfFull::Fail`].
    pub(super) fn fail_requests_that_cannot_wait(&self) {
        let mut queue = lock(&self.queue);
        let all = mem::take(&mut queue.requests).into_iter();
        let (failing, waiting): (VecDeque<_>, VecDeque<_>) =
            all.partition(|request| request.if_full == IfFull::Fail);
        queue.requests = waiting;
        drop(queue);
        for request in failing {
            let full = std::io::ErrorKind::StorageFull.into();
            request.answer(Err(StorageError::io("write", &self.segments.dir)(full)));
        }
    }
}
