//! The client's side of a connection: writes requests and reads answers. It records which requests
//! were sent, so that a failed call can report whether its request may take effect.
//!
//! A call may end as [`Outcome::NotSent`] only if its request can never reach the node. Suppose that a call
//! timed out as not sent, and the writer then found the request in the queue and sent it. The client would
//! report that a command has definitely not taken effect, although the cluster applies it. So the writer
//! marks each request as sent before encoding it, and skips the request of a call that has timed out.
//! `Calls::send`, which sets the mark, and `Call::expire`, which handles the timeout, take the same lock.
//!
//! If a caller stops waiting after its request was sent, the writer tells the node so, before it sends any later
//! request. Otherwise dropped queries that wait for the state machine could use up the node's limit for this
//! connection, and the node would read no further requests until those waits had ended. The notice comes too
//! late if a request beyond that limit is already on its way, because the node then reads nothing behind it.

mod waiting;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{self, Poll, Wake, Waker};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;

use self::waiting::Waiting;
use super::batch::WriteBatch;
use super::context::Context;
use super::frame::{DROPPED_TAG, Frame, FrameKind};
use super::queue::BatchQueue;
use super::reader::FrameReader;
use super::writer::{FrameWriter, KeepAlive};
use crate::Runtime;
use crate::codec::refusal::{TOO_LONG, TOO_MANY_CALLS};
use crate::runtime::within;
use crate::sync::lock;
use crate::transport::TcpLimits;

/// The duration of the *alarm*, a timer that all calls on a connection share. A timer for each call would
/// cost a lot of CPU time, and most calls end quickly. So a call starts its own timer only if it is still
/// pending when the alarm goes off, or if its timeout is shorter than this duration.
const ALARM_AFTER: Duration = Duration::from_millis(200);

/// The most request ids in one frame that lists dropped requests.
const DROPPED_IDS_MAX: usize = 1024;

/// The calls on one connection, which may still be connecting.
pub(crate) struct Calls {
    /// Requests that the writer has not taken yet.
    queue: BatchQueue<(u64, Bytes)>,
    table: Arc<Table>,
    /// The timer behind the latest alarm: see [`ALARM_AFTER`]. `table` acts as the timer's waker, so no task
    /// has to poll the timer.
    alarm: Mutex<Option<BoxFuture<'static, ()>>>,
    waiting: Waiting,
    /// Whether [`State::dropped`] has any ids. The writer checks this for each request, without the lock.
    has_dropped: AtomicBool,
    requests_max: usize,
    frame_bytes_max: usize,
}

#[derive(Default)]
struct Table(Mutex<State>);

#[derive(Default)]
struct State {
    entries: BTreeMap<u64, Entry>,
    /// The number of entries without an outcome.
    open: usize,
    /// The ids of the sent requests whose callers have stopped waiting. The writer empties this list before each
    /// request, so the limit on open calls limits the list too.
    dropped: Vec<u64>,
    is_alarm_set: bool,
    last_id: u64,
    /// The number of calls that were answered since the writer last took requests.
    answered: usize,
    /// The number of answers since the connection was opened. When a call times out, this counter shows whether
    /// the node hangs or is still answering other calls.
    answers: u64,
    /// Whether a call began since the last [`Calls::close_if_unused`].
    used: bool,
    closed: bool,
}

#[derive(Default)]
struct Entry {
    /// Whether the writer has taken the request. From then on, the request may take effect.
    sent: bool,
    /// Whether the caller has dropped its future.
    is_abandoned: bool,
    /// Whether an alarm has gone off since the call began.
    is_late: bool,
    /// The outcome, until the caller takes it.
    outcome: Option<Outcome>,
    caller: Option<Waker>,
}

/// A call whose request is queued. If the call is dropped, its request is still sent.
pub(crate) struct Call {
    calls: Arc<Calls>,
    id: u64,
    /// Whether this call must start the shared alarm, because none was running when the call began.
    sets_alarm: bool,
    /// The value of [`State::answers`] when the call began.
    answers_before: u64,
    has_ended: bool,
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
    #[error("{TOO_MANY_CALLS}")]
    Full,
    #[error("{TOO_LONG}: it has {bytes} bytes, and `frame_bytes_max` is {bytes_max}")]
    TooLong { bytes: usize, bytes_max: usize },
}

impl Calls {
    pub(crate) fn new(limits: &TcpLimits) -> Calls {
        Calls {
            queue: BatchQueue::new(
                limits.requests_inflight_max,
                limits.requests_inflight_bytes_max,
            ),
            table: Arc::default(),
            alarm: Mutex::default(),
            waiting: Waiting::default(),
            has_dropped: AtomicBool::new(false),
            requests_max: limits.requests_inflight_max,
            frame_bytes_max: limits.frame_bytes_max,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.table.0)
    }

    /// Sends requests and reads answers until the connection ends.
    pub(crate) async fn serve(self: &Arc<Self>, reader: FrameReader, context: &Context) {
        let _closing = self.close_on_drop();
        let connection = Arc::clone(&reader.connection);
        let calls = Arc::clone(self);
        let closing = self.close_on_drop();
        context.spawn("net-answers", async move {
            calls.close(&calls.read_answers(reader).await);
            drop(closing);
        });
        let mut check_at = context.runtime.now().saturating_add(context.limits.idle_max);
        let mut is_wanted = || {
            let now = context.runtime.now();
            if now < check_at {
                return true;
            }
            check_at = now.saturating_add(context.limits.idle_max);
            !self.close_if_unused()
        };
        let mut writer = FrameWriter::new(connection, &self.queue, KeepAlive::WhenIdle, context);
        while writer.wait().await {
            let taken = writer.encode(|request, batch| self.encode(request, batch));
            // Callers that have just got an answer often send their next request at once. If the writer has
            // taken fewer requests than there were answers, some of these callers have probably not run yet. So
            // the writer yields to them, and adds their requests to this batch.
            let answered = if taken > 0 { std::mem::take(&mut self.state().answered) } else { 0 };
            if answered > taken {
                writer.take_more().await;
                writer.encode(|request, batch| self.encode(request, batch));
            }
            self.report_dropped(writer.batch());
            if !writer.flush(&mut is_wanted).await {
                return;
            }
        }
    }

    fn encode(&self, (id, request): (u64, Bytes), batch: &mut WriteBatch) {
        self.report_dropped(batch);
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

    fn report_dropped(&self, batch: &mut WriteBatch) {
        if !self.has_dropped.load(Ordering::Relaxed) {
            return;
        }
        let mut state = self.state();
        self.has_dropped.store(false, Ordering::Relaxed);
        let dropped = std::mem::take(&mut state.dropped);
        drop(state);
        for ids in dropped.chunks(DROPPED_IDS_MAX) {
            batch.short_frame(FrameKind::KeepAlive, |out| {
                out.put_u8(DROPPED_TAG);
                ids.iter().for_each(|id| out.put_u64_le(*id));
            });
        }
    }

    /// Removes a call whose caller has stopped waiting. The writer is not woken for this: the node learns of it
    /// with the next request, or in place of the next keep-alive frame.
    fn give_up(&self, state: &mut State, id: u64) -> Option<Entry> {
        let entry = state.remove(id)?;
        if entry.sent && entry.outcome.is_none() {
            state.dropped.push(id);
            self.has_dropped.store(true, Ordering::Relaxed);
        }
        Some(entry)
    }

    /// Reads answers until the connection ends. Returns the reason for the end.
    async fn read_answers(&self, mut reader: FrameReader) -> String {
        let mut got_goodbye = false;
        loop {
            let needs_new_connection = got_goodbye || reader.connection.is_outdated();
            if needs_new_connection && self.retire() {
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

    /// Returns a guard that ends all calls when it is dropped. Each of the connection's tasks holds one.
    pub(crate) fn close_on_drop(self: &Arc<Self>) -> impl Send + use<> {
        let calls = Arc::clone(self);
        DropGuard::new((), move |()| calls.close("the connection was closed"))
    }

    /// Queues a request. The caller must poll [`Call::outcome`] at once, because that poll may have to start
    /// the shared alarm.
    pub(crate) fn begin(self: &Arc<Self>, request: Bytes) -> Result<Call, BeginError> {
        let bytes = request.len();
        // The frame also contains the id of the call.
        if bytes > self.frame_bytes_max.saturating_sub(size_of::<u64>()) {
            return Err(BeginError::TooLong { bytes, bytes_max: self.frame_bytes_max });
        }
        let mut state = self.state();
        if state.closed {
            return Err(BeginError::Closed);
        }
        if state.open >= self.requests_max {
            return Err(BeginError::Full);
        }
        state.last_id += 1;
        let id = state.last_id;
        // The lock is held until the call has its entry, so that the writer finds the entry when it
        // takes the request from the queue.
        self.queue.push((id, request), bytes).map_err(|_| BeginError::Full)?;
        state.entries.insert(id, Entry::default());
        state.open += 1;
        state.used = true;
        let sets_alarm = !std::mem::replace(&mut state.is_alarm_set, true);
        let answers_before = state.answers;
        Ok(Call { calls: Arc::clone(self), id, sets_alarm, answers_before, has_ended: false })
    }

    /// Implements [`crate::transport::Connector::await_room`].
    pub(crate) fn await_room(self: Arc<Self>) -> Option<BoxFuture<'static, bool>> {
        let state = self.state();
        if state.closed || state.open < self.requests_max {
            return None;
        }
        let woken = self.waiting.add();
        drop(state);
        // A woken caller may give up without sending a request, and the callers behind it would then go on
        // waiting. So each caller that stops waiting wakes the next one, provided that the connection has
        // room for both callers' requests.
        let wake_next = DropGuard::new((), move |()| self.offer_room(1));
        Some(Box::pin(async move {
            let has_room = woken.await.is_ok();
            drop(wake_next);
            has_room
        }))
    }

    /// Wakes the oldest waiting caller if there is room for its request. `reserved` is the number of slots to
    /// leave free for callers that are already awake.
    fn offer_room(&self, reserved: usize) {
        if self.waiting.may_have_callers() {
            let open = self.state().open;
            if open == 0 || open + reserved < self.requests_max {
                self.waiting.wake_oldest();
            }
        }
    }

    fn set_alarm(&self, runtime: &dyn Runtime) {
        let waker = Waker::from(Arc::clone(&self.table));
        let mut alarm = lock(&self.alarm);
        let sleep = alarm.insert(runtime.sleep(ALARM_AFTER));
        if sleep.poll_unpin(&mut task::Context::from_waker(&waker)).is_ready() {
            drop(alarm);
            waker.wake();
        }
    }

    /// Marks a request as sent. Returns false if the call has ended: the writer must not send the
    /// request.
    fn send(&self, id: u64) -> bool {
        let mut state = self.state();
        let Some(entry) = state.open_entry(id) else { return false };
        entry.sent = true;
        if entry.is_abandoned {
            self.give_up(&mut state, id);
            drop(state);
            self.offer_room(0);
        }
        true
    }

    /// Passes the outcome to the caller. Does nothing if the call has ended.
    fn complete(&self, id: u64, outcome: Outcome) {
        let mut state = self.state();
        state.answered = state.answered.saturating_add(1);
        state.answers += 1;
        let caller = state.end(id, |_| outcome);
        drop(state);
        if let Some(caller) = caller {
            caller.wake();
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state().closed
    }

    /// Ends all calls: as [`Outcome::MaybeSent`] if the request was sent, otherwise as
    /// [`Outcome::NotSent`].
    pub(crate) fn close(&self, reason: &str) {
        let outcome = |sent| match sent {
            true => Outcome::MaybeSent(reason.to_owned()),
            false => Outcome::NotSent(reason.to_owned()),
        };
        let mut state = self.state();
        state.closed = true;
        let ids: Vec<u64> = state.entries.keys().copied().collect();
        let callers: Vec<Waker> = ids.into_iter().filter_map(|id| state.end(id, outcome)).collect();
        drop(state);
        self.queue.close();
        self.waiting.dismiss_all();
        callers.into_iter().for_each(Waker::wake);
    }

    /// Makes later calls use a new connection. Returns whether all calls on this one have ended.
    fn retire(&self) -> bool {
        let mut state = self.state();
        state.closed = true;
        state.open == 0
    }

    /// Marks the connection as closed and returns true if it is unused: no call is open, and none has begun
    /// since this method last ran. The writer then ends the connection.
    fn close_if_unused(&self) -> bool {
        let mut state = self.state();
        let is_unused = !std::mem::take(&mut state.used) && state.open == 0;
        state.closed |= is_unused;
        is_unused
    }
}

impl State {
    fn open_entry(&mut self, id: u64) -> Option<&mut Entry> {
        self.entries.get_mut(&id).filter(|entry| entry.outcome.is_none())
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.open -= usize::from(entry.outcome.is_none());
        Some(entry)
    }

    /// Ends a pending call, and returns its caller's waker. The argument of the closure `outcome` is true if
    /// the request was sent.
    fn end(&mut self, id: u64, outcome: impl FnOnce(bool) -> Outcome) -> Option<Waker> {
        let entry = self.open_entry(id)?;
        entry.outcome = Some(outcome(entry.sent));
        let caller = entry.caller.take();
        if entry.is_abandoned {
            self.entries.remove(&id);
        }
        self.open -= 1;
        caller
    }
}

impl Wake for Table {
    /// Runs when the alarm goes off. A spurious wake-up is harmless: the pending calls merely start their own
    /// timers early.
    fn wake(self: Arc<Self>) {
        let mut state = lock(&self.0);
        state.is_alarm_set = false;
        let mark = |entry: &mut Entry| {
            entry.is_late = true;
            entry.caller.take()
        };
        let callers: Vec<Waker> = state.entries.values_mut().filter_map(mark).collect();
        drop(state);
        callers.into_iter().for_each(Waker::wake);
    }
}

impl Call {
    /// Waits for the outcome, for at most `timeout`.
    pub(crate) async fn outcome(&mut self, runtime: &dyn Runtime, timeout: Duration) -> Outcome {
        let ends_at = runtime.now().saturating_add(timeout);
        if self.sets_alarm {
            self.calls.set_alarm(runtime);
        }
        if timeout >= ALARM_AFTER
            && let Some(outcome) = poll_fn(|cx| self.poll(cx)).await
        {
            return outcome;
        }
        let ended = poll_fn(|cx| task::ready!(self.poll(cx)).map_or(Poll::Pending, Poll::Ready));
        let outcome = within(runtime, ends_at.saturating_sub(runtime.now()), ended).await;
        outcome.unwrap_or_else(|| self.expire())
    }

    /// Takes the outcome, or registers the waker. Returns `Ready(None)` if the call is still pending after an
    /// alarm, and so needs its own timer.
    fn poll(&mut self, cx: &task::Context<'_>) -> Poll<Option<Outcome>> {
        let mut state = self.calls.state();
        if let Some(entry) = state.open_entry(self.id) {
            entry.caller = Some(cx.waker().clone());
            return if entry.is_late { Poll::Ready(None) } else { Poll::Pending };
        }
        self.has_ended = true;
        Poll::Ready(state.remove(self.id).and_then(|entry| entry.outcome))
    }

    /// Ends the call after its deadline. If the request has not been sent by now, it never will be.
    fn expire(&mut self) -> Outcome {
        self.has_ended = true;
        let mut state = self.calls.state();
        let entry = self.calls.give_up(&mut state, self.id);
        let has_got_no_answers = state.answers == self.answers_before;
        drop(state);
        if has_got_no_answers && entry.as_ref().is_some_and(|entry| entry.is_late) {
            // The node has answered no call at all since this one began, so it seems to hang. Dismiss the
            // callers that wait in `await_room`, so that they try other nodes.
            self.calls.waiting.dismiss_all();
        }
        match entry {
            Some(Entry { outcome: Some(outcome), .. }) => outcome,
            Some(Entry { sent: false, .. }) => {
                Outcome::NotSent("the deadline passed before the request was sent".to_owned())
            }
            Some(_) | None => Outcome::MaybeSent("the deadline has passed".to_owned()),
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.has_ended {
            let mut state = self.calls.state();
            match state.open_entry(self.id).filter(|entry| !entry.sent) {
                // The request of a dropped call must still be sent, and the writer skips a request without an
                // entry. So keep the entry, and mark it as abandoned. `Calls::send` removes such an entry
                // when the writer takes the request.
                Some(entry) => {
                    entry.is_abandoned = true;
                    entry.caller = None;
                }
                None => drop(self.calls.give_up(&mut state, self.id)),
            }
        }
        self.calls.offer_room(0);
    }
}

#[cfg(test)]
mod tests;
