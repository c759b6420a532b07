//! The calls of a client on one connection. They record which requests were sent, so that a failed
//! call can report whether its request may take effect.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::channel::oneshot;

use super::queue::BatchQueue;
use super::session::REQUEST_HEADER_BYTES;
use crate::transport::TcpLimits;

/// The calls on one connection. The dial of the connection may still be in progress.
pub(crate) struct Calls {
    /// Requests that the writer has not taken yet.
    pub(crate) queue: BatchQueue<(u64, Bytes)>,
    state: Mutex<State>,
    requests_max: usize,
    request_bytes_max: usize,
}

#[derive(Default)]
struct State {
    pending: BTreeMap<u64, Pending>,
    last_id: u64,
    /// The number of calls that were answered since the last [`Calls::take_answered`].
    answered: usize,
    /// Whether a call began since the last [`Calls::close_if_unused`].
    used: bool,
    closed: bool,
}

struct Pending {
    /// Passes the outcome to the caller. `None` if the caller has dropped its future.
    caller: Option<oneshot::Sender<Outcome>>,
    /// Whether the writer has taken the request. From then on, the request may take effect.
    sent: bool,
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Answer(Bytes),
    /// The node received the request and ended it without an answer.
    NoAnswer,
    /// The request was not sent.
    NotSent(String),
    /// The request was sent, and the connection ended before an answer.
    MaybeSent(String),
}

/// Why a call cannot begin. The request was not sent.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BeginError {
    #[error("the connection is closed")]
    Closed,
    #[error("too many requests are in flight")]
    Full,
    #[error("the request is too long")]
    TooLong,
}

impl Calls {
    pub(crate) fn new(limits: &TcpLimits) -> Calls {
        Calls {
            queue: BatchQueue::new(
                limits.requests_inflight_max,
                limits.requests_inflight_bytes_max,
            ),
            state: Mutex::default(),
            requests_max: limits.requests_inflight_max,
            request_bytes_max: limits.frame_bytes_max.saturating_sub(REQUEST_HEADER_BYTES),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No callback runs under this lock, so the state is consistent even if a thread has
        // panicked.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a request. Returns the id of the call and the receiver of its outcome.
    pub(crate) fn begin(
        &self,
        request: Bytes,
    ) -> Result<(u64, oneshot::Receiver<Outcome>), BeginError> {
        let bytes = request.len();
        if bytes > self.request_bytes_max {
            return Err(BeginError::TooLong);
        }
        let (caller, outcome) = oneshot::channel();
        let mut state = self.lock();
        if state.closed {
            return Err(BeginError::Closed);
        }
        if state.pending.len() >= self.requests_max {
            return Err(BeginError::Full);
        }
        state.last_id += 1;
        let id = state.last_id;
        // The lock is held until the call is in `pending`, so that the writer finds it there when
        // it takes the request from the queue.
        self.queue.push((id, request), bytes).map_err(|_| BeginError::Full)?;
        state.pending.insert(id, Pending { caller: Some(caller), sent: false });
        state.used = true;
        Ok((id, outcome))
    }

    /// Marks a request as sent. Returns false if the call has expired: the writer must not send the
    /// request.
    pub(crate) fn send(&self, id: u64) -> bool {
        let mut state = self.lock();
        let Some(pending) = state.pending.get_mut(&id) else { return false };
        pending.sent = true;
        // The caller has dropped its future. The request is sent, but its answer is not needed.
        if pending.caller.is_none() {
            state.pending.remove(&id);
        }
        true
    }

    /// Passes the outcome to the caller. Does nothing if the call has ended.
    pub(crate) fn complete(&self, id: u64, outcome: Outcome) {
        let mut state = self.lock();
        state.answered = state.answered.saturating_add(1);
        let pending = state.pending.remove(&id);
        drop(state);
        if let Some(caller) = pending.and_then(|pending| pending.caller) {
            // The send fails if the caller has just dropped its future.
            let _ = caller.send(outcome);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lock().closed
    }

    pub(crate) fn take_answered(&self) -> usize {
        std::mem::take(&mut self.lock().answered)
    }

    /// Ends a call after its deadline. Returns false if the request was not sent, and will never be
    /// sent. Returns true if the request was sent, or if the call has just got an outcome.
    pub(crate) fn expire(&self, id: u64) -> bool {
        let pending = self.lock().pending.remove(&id);
        // A call that is missing here has just got its outcome, which says whether the request was
        // sent.
        pending.is_none_or(|pending| pending.sent)
    }

    /// Handles a caller that has dropped its future. Its request is still sent.
    pub(crate) fn abandon(&self, id: u64) {
        let mut state = self.lock();
        match state.pending.get_mut(&id) {
            Some(pending) if pending.sent => drop(state.pending.remove(&id)),
            Some(pending) => pending.caller = None,
            None => {}
        }
    }

    /// Ends all calls: as [`Outcome::MaybeSent`] if the request was sent, otherwise as
    /// [`Outcome::NotSent`].
    pub(crate) fn close(&self, reason: &str) {
        let mut state = self.lock();
        state.closed = true;
        let pending = std::mem::take(&mut state.pending);
        drop(state);
        self.queue.close();
        for Pending { caller, sent } in pending.into_values() {
            let outcome = match sent {
                true => Outcome::MaybeSent(reason.to_owned()),
                false => Outcome::NotSent(reason.to_owned()),
            };
            if let Some(caller) = caller {
                let _ = caller.send(outcome);
            }
        }
    }

    /// Makes later calls use a new connection. Returns whether all calls on this one have ended.
    pub(crate) fn retire(&self) -> bool {
        let mut state = self.lock();
        state.closed = true;
        state.pending.is_empty()
    }

    /// Closes the connection if no call is pending and none began since the last check. Returns
    /// whether it was closed.
    pub(crate) fn close_if_unused(&self) -> bool {
        let mut state = self.lock();
        if state.used || !state.pending.is_empty() {
            state.used = false;
            return false;
        }
        state.closed = true;
        drop(state);
        self.queue.close();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls() -> Calls {
        Calls::new(&TcpLimits { requests_inflight_max: 3, ..TcpLimits::default() })
    }

    fn outcome(mut receiver: oneshot::Receiver<Outcome>) -> Outcome {
        receiver.try_recv().unwrap().expect("the call has ended")
    }

    #[test]
    fn close_distinguishes_sent_and_unsent_calls() {
        let calls = calls();
        let (left, left_outcome) = calls.begin(Bytes::new()).unwrap();
        let (_, stayed_outcome) = calls.begin(Bytes::new()).unwrap();
        assert!(calls.send(left));
        calls.close("gone");
        assert_eq!(outcome(left_outcome), Outcome::MaybeSent("gone".to_owned()));
        assert_eq!(outcome(stayed_outcome), Outcome::NotSent("gone".to_owned()));
        assert_eq!(calls.begin(Bytes::new()).unwrap_err(), BeginError::Closed);
    }

    #[test]
    fn expired_request_is_not_sent() {
        let calls = calls();
        let (id, _outcome) = calls.begin(Bytes::new()).unwrap();
        assert!(!calls.expire(id));
        assert!(!calls.send(id));
        let (id, _outcome) = calls.begin(Bytes::new()).unwrap();
        assert!(calls.send(id));
        assert!(calls.expire(id));
    }

    #[test]
    fn abandoned_request_is_still_sent() {
        let calls = calls();
        let (id, _outcome) = calls.begin(Bytes::new()).unwrap();
        calls.abandon(id);
        assert!(calls.send(id));
        assert!(!calls.send(id), "the request is sent only once");
        calls.close_if_unused();
        assert!(calls.close_if_unused(), "no call is pending");
    }

    #[test]
    fn calls_beyond_inflight_limit_are_refused() {
        let calls = calls();
        let begun: Vec<_> = (0..3).map(|_| calls.begin(Bytes::new()).unwrap()).collect();
        assert_eq!(calls.begin(Bytes::new()).unwrap_err(), BeginError::Full);
        for (id, _) in &begun {
            calls.send(*id);
        }
        calls.complete(begun[1].0, Outcome::NoAnswer);
        let mut out = Default::default();
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(calls.queue.poll_take(&mut context, &mut out, usize::MAX).is_ready());
        assert!(calls.begin(Bytes::new()).is_ok());
    }

    #[test]
    fn too_long_request_is_refused() {
        let limits = TcpLimits { frame_bytes_max: 100, ..TcpLimits::default() };
        let calls = Calls::new(&limits);
        assert!(calls.begin(Bytes::from(vec![0; 92])).is_ok());
        assert_eq!(calls.begin(Bytes::from(vec![0; 93])).unwrap_err(), BeginError::TooLong);
    }
}
