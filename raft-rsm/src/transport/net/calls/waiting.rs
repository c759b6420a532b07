//! The callers that wait until a connection has fewer requests in flight.
//!
//! The connection wakes these callers one at a time, so that they do not have to poll. Suppose that operations
//! start faster than the cluster answers, so that 100,000 of them are waiting. If each one retried ten times a
//! second, the client would have no CPU time left to process answers.

use std::collections::VecDeque;
use std::mem;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::channel::oneshot;

use crate::sync::lock;

#[derive(Default)]
pub(super) struct Waiting {
    /// One entry for each waiting caller, the oldest first. The entry of a caller that has given up stays
    /// until it reaches the front.
    callers: Mutex<VecDeque<oneshot::Sender<()>>>,
    /// False only if `callers` is empty. Whenever a call on the connection ends, it checks for waiting
    /// callers, and reading this flag is cheaper than locking `callers`.
    may_have_callers: AtomicBool,
}

impl Waiting {
    /// Adds a caller. The receiver completes when the caller is woken, and fails after
    /// [`Waiting::dismiss_all`].
    pub(super) fn add(&self) -> oneshot::Receiver<()> {
        let (sender, woken) = oneshot::channel();
        let mut callers = lock(&self.callers);
        while callers.front().is_some_and(oneshot::Sender::is_canceled) {
            callers.pop_front();
        }
        callers.push_back(sender);
        self.may_have_callers.store(true, Ordering::SeqCst);
        woken
    }

    pub(super) fn may_have_callers(&self) -> bool {
        self.may_have_callers.load(Ordering::SeqCst)
    }

    pub(super) fn wake_oldest(&self) {
        while let Some(caller) = self.take_oldest() {
            if caller.send(()).is_ok() {
                return;
            }
        }
    }

    pub(super) fn dismiss_all(&self) {
        let dismissed = mem::take(&mut *lock(&self.callers));
        drop(dismissed);
    }

    fn take_oldest(&self) -> Option<oneshot::Sender<()>> {
        let mut callers = lock(&self.callers);
        let oldest = callers.pop_front();
        if callers.is_empty() {
            *callers = VecDeque::new();
            self.may_have_callers.store(false, Ordering::SeqCst);
        }
        oldest
    }
}
