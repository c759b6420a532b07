//! Limits how many replicas of a host do one kind of work at the same time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use futures::channel::oneshot;

use super::lock;

/// A semaphore that serves its callers in order.
pub(crate) struct Permits(Mutex<State>);

struct State {
    free: usize,
    /// The callers that wait for a permit, the oldest first. The queue needs no limit of its own, because
    /// each replica waits for only a few permits at a time.
    waiting: VecDeque<oneshot::Sender<Permit>>,
}

/// The right to do the work. Dropping the permit passes it to the next caller that waits.
pub(crate) struct Permit(Option<Arc<Permits>>);

impl Permits {
    #[cfg(feature = "hosts")]
    pub(crate) fn new(count: usize) -> Arc<Permits> {
        Arc::new(Permits(Mutex::new(State { free: count, waiting: VecDeque::new() })))
    }

    pub(crate) fn acquire(self: &Arc<Self>) -> oneshot::Receiver<Permit> {
        let (sender, permit) = oneshot::channel();
        let mut state = lock(&self.0);
        if state.free == 0 {
            state.waiting.push_back(sender);
        } else {
            state.free -= 1;
            drop(state);
            drop(sender.send(Permit(Some(Arc::clone(self)))));
        }
        permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(permits) = self.0.take() else { return };
        loop {
            let mut state = lock(&permits.0);
            let Some(next) = state.waiting.pop_front() else {
                state.free += 1;
                return;
            };
            drop(state);
            match next.send(Permit(Some(Arc::clone(&permits)))) {
                Ok(()) => return,
                // This caller has stopped waiting. Empty the returned permit before it is dropped. Otherwise
                // this function would recurse once for each such caller, and could overflow the stack.
                Err(mut unwanted) => unwanted.0 = None,
            }
        }
    }
}

#[test]
fn permit_passes_to_the_next_caller_that_still_waits() {
    let permits = Permits::new(1);
    let first = permits.acquire().try_recv().unwrap().unwrap();
    (0..100_000).for_each(|_| drop(permits.acquire()));
    let [mut second, mut third] = [permits.acquire(), permits.acquire()];
    assert!(second.try_recv().unwrap().is_none());
    drop(first);
    let second = second.try_recv().unwrap().unwrap();
    assert!(third.try_recv().unwrap().is_none());
    drop(second);
    assert!(third.try_recv().unwrap().is_some());
    assert_eq!(lock(&permits.0).free, 1);
}
