//! The messages in transit, and the task that delivers them.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker, ready};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;

use crate::Runtime;
use crate::sync::lock;

/// Delivers one message when called.
type Message = Box<dyn FnOnce() + Send>;

/// The messages in transit, ordered by the time of their arrival.
pub(super) struct Transit {
    state: Mutex<State>,
    messages_max: usize,
}

#[derive(Default)]
struct State {
    /// Keyed by arrival time and a sequence number, which keeps messages with equal times in order.
    messages: BTreeMap<(Duration, u64), Message>,
    last_sequence: u64,
    waker: Option<Waker>,
    closed: bool,
}

impl Transit {
    pub(super) fn new(messages_max: usize) -> Transit {
        Transit { state: Mutex::default(), messages_max }
    }

    /// Schedules `message` to arrive at `at`. Returns false if the message is lost, because too many
    /// are in transit.
    pub(super) fn add(&self, at: Duration, message: Message) -> bool {
        let mut state = lock(&self.state);
        if state.closed || state.messages.len() >= self.messages_max {
            return false;
        }
        state.last_sequence += 1;
        let key = (at, state.last_sequence);
        state.messages.insert(key, message);
        let is_first = state.messages.first_key_value().is_some_and(|(first, _)| *first == key);
        let waker = if is_first { state.waker.take() } else { None };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }

    /// Drops all messages in transit and ends the delivery task.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        let messages = std::mem::take(&mut state.messages);
        let waker = state.waker.take();
        drop(state);
        drop(messages);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Delivers each message when it is due, until [`Transit::close`].
    pub(super) async fn run(self: Arc<Self>, runtime: Arc<dyn Runtime>) {
        let mut due = Vec::new();
        // The timer for the next arrival, with the time at which it fires.
        let mut timer: Option<(Duration, BoxFuture<'static, ()>)> = None;
        poll_fn(|context| {
            loop {
                let mut state = lock(&self.state);
                let now = runtime.now();
                if state.closed {
                    return Poll::Ready(());
                }
                while let Some(first) = state.messages.first_entry().filter(|it| it.key().0 <= now)
                {
                    due.push(first.remove());
                }
                if !due.is_empty() {
                    drop(state);
                    due.drain(..).for_each(|deliver| deliver());
                    continue;
                }
                state.waker = Some(context.waker().clone());
                let Some(&(at, _)) = state.messages.keys().next() else { return Poll::Pending };
                drop(state);
                timer.take_if(|(until, _)| *until != at);
                let (_, sleep) = timer.get_or_insert_with(|| (at, runtime.sleep(at - now)));
                ready!(sleep.poll_unpin(context));
                timer = None;
            }
        })
        .await;
    }
}
