//! The client's side of a connection: writes requests and reads answers. It records which requests
//! were sent, so that a failed call can report whether its request may take effect.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::{Buf, BufMut, Bytes};
use futures::channel::oneshot;

use super::batch::WriteBatch;
use super::context::Context;
use super::frame::{Frame, FrameKind};
use super::queue::BatchQueue;
use super::reader::FrameReader;
use super::writer::{FrameWriter, KeepAlive};
use crate::sync::{OnDrop, lock};
use crate::transport::TcpLimits;

/// The id of a call, and the receiver of its outcome.
pub(crate) type Call = (u64, oneshot::Receiver<Outcome>);

/// The calls on one connection. The dial of the connection may still be in progress.
pub(crate) struct Calls {
    /// Requests that the writer has not taken yet.
    queue: BatchQueue<(u64, Bytes)>,
    state: Mutex<State>,
    requests_max: usize,
    frame_bytes_max: usize,
}

#[derive(Default)]
struct State {
    pending: BTreeMap<u64, Pending>,
    last_id: u64,
    /// The number of calls that were answered since the writer last took requests.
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

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Answer(Bytes),
    NotSent(String),
    /// The request was sent, and may take effect, but there is no answer.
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
            frame_bytes_max: limits.frame_bytes_max,
        }
    }

    /// Sends requests and reads answers until the connection ends.
    pub(crate) async fn serve(self: &Arc<Self>, reader: FrameReader, context: &Context) {
        let (_closing, connection) = (self.close_on_drop(), Arc::clone(&reader.connection));
        let (calls, closing) = (Arc::clone(self), self.close_on_drop());
        context.spawn("net-answers", async move {
            calls.close(&calls.read_answers(reader).await);
            drop(closing);
        });
        let mut check_at = context.runtime.now() + context.limits.idle_max;
        let mut is_wanted = || {
            let now = context.runtime.now();
            if now < check_at {
                return true;
            }
            check_at = now + context.limits.idle_max;
            !self.close_if_unused()
        };
        let mut writer = FrameWriter::new(connection, &self.queue, KeepAlive::WhenIdle, context);
        while writer.wait().await {
            let taken = writer.encode(|request, batch| self.encode(request, batch));
            // Callers that have just got an answer often send again at once. So the writer lets
            // them run, and adds their requests to this batch.
            if taken > 0 && std::mem::take(&mut lock(&self.state).answered) > taken {
                writer.take_more().await;
                writer.encode(|request, batch| self.encode(request, batch));
            }
            if !writer.flush(&mut is_wanted).await {
                return;
            }
        }
    }

    fn encode(&self, (id, request): (u64, Bytes), batch: &mut WriteBatch) {
        if !self.send(id) {
            return;
        }
        let encoded = batch.frame(FrameKind::Request, self.frame_bytes_max, |out| {
            out.put_u64_le(id);
            Some(&request)
        });
        if let Err(error) = encoded {
            self.complete(id, Outcome::NotSent(error.to_string()));
        }
    }

    /// Reads answers until the connection ends. Returns the reason for the end.
    async fn read_answers(&self, mut reader: FrameReader) -> String {
        let mut got_goodbye = false;
        loop {
            if (got_goodbye || reader.connection.is_outdated()) && self.retire() {
                return "the connection was replaced".to_owned();
            }
            let mut body = match reader.next().await {
                Ok(Frame { kind: FrameKind::Response, body }) => body,
                Ok(frame @ Frame { kind: FrameKind::KeepAlive, .. }) => {
                    got_goodbye |= frame.is_goodbye();
                    continue;
                }
                Ok(Frame { kind, .. }) => {
                    return format!("the node sent an unexpected frame of kind {kind:?}");
                }
                Err(error) => return error.to_string(),
            };
            match (body.try_get_u64_le(), body.try_get_u8()) {
                (Ok(id), Ok(0)) => {
                    let reason = "the node ended the request without an answer";
                    self.complete(id, Outcome::MaybeSent(reason.to_owned()));
                }
                (Ok(id), Ok(_)) => self.complete(id, Outcome::Answer(body)),
                _ => return "the node sent an invalid answer".to_owned(),
            }
        }
    }

    /// Returns a value that ends all calls when it is dropped. Each task of the connection holds one.
    pub(crate) fn close_on_drop(self: &Arc<Self>) -> impl Send + use<> {
        let calls = Arc::clone(self);
        OnDrop(move || calls.close("the connection was closed"))
    }

    pub(crate) fn begin(&self, request: Bytes) -> Result<Call, BeginError> {
        let bytes = request.len();
        // The frame also contains the id of the call.
        if bytes > self.frame_bytes_max.saturating_sub(size_of::<u64>()) {
            return Err(BeginError::TooLong);
        }
        let (caller, outcome) = oneshot::channel();
        let mut state = lock(&self.state);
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
    fn send(&self, id: u64) -> bool {
        let mut state = lock(&self.state);
        let Some(pending) = state.pending.get_mut(&id) else { return false };
        pending.sent = true;
        // The caller has dropped its future. The request is sent, but its answer is not needed.
        if pending.caller.is_none() {
            state.pending.remove(&id);
        }
        true
    }

    /// Passes the outcome to the caller. Does nothing if the call has ended.
    fn complete(&self, id: u64, outcome: Outcome) {
        let mut state = lock(&self.state);
        state.answered = state.answered.saturating_add(1);
        let pending = state.pending.remove(&id);
        drop(state);
        if let Some(caller) = pending.and_then(|pending| pending.caller) {
            // The send fails if the caller has just dropped its future.
            let _ = caller.send(outcome);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.state).closed
    }

    /// Ends a call after its deadline. Returns false if the request was not sent, and will never be
    /// sent. Returns true if the request was sent, or if the call has just got an outcome.
    pub(crate) fn expire(&self, id: u64) -> bool {
        lock(&self.state).pending.remove(&id).is_none_or(|pending| pending.sent)
    }

    /// Handles a caller that has dropped its future. Its request is still sent.
    pub(crate) fn abandon(&self, id: u64) {
        let mut state = lock(&self.state);
        match state.pending.get_mut(&id) {
            Some(pending) if pending.sent => drop(state.pending.remove(&id)),
            Some(pending) => pending.caller = None,
            None => {}
        }
    }

    /// Ends all calls: as [`Outcome::MaybeSent`] if the request was sent, otherwise as
    /// [`Outcome::NotSent`].
    pub(crate) fn close(&self, reason: &str) {
        let mut state = lock(&self.state);
        state.closed = true;
        let pending = std::mem::take(&mut state.pending);
        drop(state);
        self.queue.close();
        for Pending { caller, sent } in pending.into_values() {
            let outcome = if sent { Outcome::MaybeSent } else { Outcome::NotSent };
            if let Some(caller) = caller {
                let _ = caller.send(outcome(reason.to_owned()));
            }
        }
    }

    /// Makes later calls use a new connection. Returns whether all calls on this one have ended.
    fn retire(&self) -> bool {
        let mut state = lock(&self.state);
        state.closed = true;
        state.pending.is_empty()
    }

    /// Refuses later calls if no call is pending and none began since the last check. Returns whether
    /// it did so. The writer then ends the connection.
    fn close_if_unused(&self) -> bool {
        let mut state = lock(&self.state);
        let is_unused = !std::mem::take(&mut state.used) && state.pending.is_empty();
        state.closed |= is_unused;
        is_unused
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
        calls.complete(begun[1].0, Outcome::Answer(Bytes::new()));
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
