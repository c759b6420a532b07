//! Waits for a store's future on the calling thread.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Unpark>) {
        self.0.unpark();
    }
}

/// Waits for `future` on this thread. Unlike the `block_on` of most runtimes, this function may be
/// called while the thread already drives another future. This blocks the outer executor, but
/// causes no deadlock, because `future` does not need that executor: local files are read and
/// written on this thread, and the threads of a tokio runtime drive all other stores.
pub(crate) fn wait<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(output) => return output,
            // `park` returns at once if the future was woken since the poll.
            Poll::Pending => thread::park(),
        }
    }
}
