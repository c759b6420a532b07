//! A channel of the standard library that carries its values in boxes.
//!
//! The compiler generates much code for each type that such a channel carries, and every program builds the
//! conformance suites. With boxes, all types share one copy of that code.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::time::Duration;

/// The longest pause of a wait. A stall of the process takes at most this time from the wait's limit.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(20);

type Boxed = Box<dyn Any + Send>;

pub(super) struct Sender<T>(mpsc::Sender<Boxed>, PhantomData<fn(T)>);

pub(super) struct Receiver<T>(mpsc::Receiver<Boxed>, fn(Boxed) -> T);

#[expect(clippy::expect_used, reason = "a sender takes only this type")]
pub(super) fn channel<T: 'static>() -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::channel();
    let unbox = |boxed: Boxed| *boxed.downcast().expect("both ends have the same type");
    (Sender(sender, PhantomData), Receiver(receiver, unbox))
}

impl<T: Send + 'static> Sender<T> {
    /// Drops the value if the check no longer waits for it.
    pub(super) fn send(&self, value: T) {
        let _ = self.0.send(Box::new(value));
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Sender<T> {
        Sender(self.0.clone(), PhantomData)
    }
}

impl<T> Receiver<T> {
    /// Waits in short steps, so that the time in which the process stands still does not count.
    pub(super) fn recv_timeout(&self, mut left: Duration) -> Result<T, RecvTimeoutError> {
        loop {
            match self.0.recv_timeout(left.min(PAUSE_MAX)) {
                Err(RecvTimeoutError::Timeout) if left > PAUSE_MAX => left -= PAUSE_MAX,
                result => return result.map(self.1),
            }
        }
    }

    pub(super) fn try_recv(&self) -> Result<T, TryRecvError> {
        self.0.try_recv().map(self.1)
    }
}
