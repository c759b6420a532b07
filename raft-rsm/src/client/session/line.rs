//! The queue of an ordered session, in which the calls wait for the session's task (`ordered.rs`).
//!
//! A call takes its place at once, so it cannot wait for room. A caller limits its own futures, or waits for room before
//! the call. Only the calls whose futures were dropped have a hard limit.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;

use super::Commands;
use super::ordered::{Progress, Task};
use crate::client::ClientError;
use crate::codec::protocol::SessionCommand;
use crate::error::Cause;
use crate::sync::lock;

/// The most memory for queued calls whose futures were dropped.
const ABANDONED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The queue has no room with this much memory, which is enough for two rounds.
const FULL_BYTES: usize = 2 * 1024 * 1024;
/// The memory of a call, without its command or query.
const CALL_BYTES: usize = 256;

const OVERRUN: &str = "the futures of 64 MiB of queued calls were dropped, so the ordered session has failed; \
                       await some of them, and close the session";

pub(super) enum Work {
    Command(SessionCommand),
    Query(Bytes),
    Close,
    /// Ends when all earlier calls have left the queue.
    Ready,
    /// A call was refused here, so no later one may take effect.
    Fail,
}

impl Work {
    fn memory_bytes(&self) -> usize {
        CALL_BYTES
            + match self {
                Work::Command(command) => command.len_bytes(),
                Work::Query(request) => request.len(),
                Work::Close | Work::Ready | Work::Fail => 0,
            }
    }
}

pub(super) type Caller = oneshot::Sender<Result<Bytes, ClientError>>;

struct Queued {
    work: Work,
    caller: Caller,
    /// The part of [`Line::abandoned_bytes`] for this call.
    abandoned_bytes: usize,
}

#[derive(Default)]
pub(super) struct Line {
    waiting: VecDeque<Queued>,
    /// The number of calls that have left `waiting`.
    taken: u64,
    bytes: usize,
    abandoned_bytes: usize,
    /// Whether the queue takes nothing but a close.
    is_overrun: bool,
    /// Whether no further call can come.
    pub(super) has_no_handle: bool,
    /// `None` while a task runs.
    pub(super) progress: Option<Progress>,
    /// Wakes a task that waits for calls.
    pub(super) waker: Option<Waker>,
}

impl Line {
    pub(super) fn new() -> Line {
        Line { progress: Some(Progress::default()), ..Line::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= FULL_BYTES
    }

    pub(super) fn pop_if(&mut self, wants: impl FnOnce(&Work) -> bool) -> Option<(Work, Caller)> {
        let Queued { work, caller, abandoned_bytes } =
            self.waiting.pop_front_if(|call| wants(&call.work))?;
        self.taken += 1;
        self.bytes -= work.memory_bytes();
        self.abandoned_bytes -= abandoned_bytes;
        Some((work, caller))
    }

    pub(super) fn shrink(&mut self) {
        self.waiting.shrink_to_fit();
    }

    /// Returns the number of the call.
    fn push(&mut self, work: Work, caller: Caller) -> Result<u64, ClientError> {
        let overrun = || Cause::Other.because(OVERRUN).unavailable();
        let number = self.taken + self.waiting.len() as u64;
        if matches!(work, Work::Close) {
            self.is_overrun = false;
        } else if self.is_overrun {
            return Err(overrun());
        } else if self.abandoned_bytes > ABANDONED_BYTES_MAX {
            // The caller probably drops this error too.
            tracing::warn!("{OVERRUN}");
            self.is_overrun = true;
            self.append(Work::Fail, caller);
            return Err(overrun());
        }
        self.append(work, caller);
        Ok(number)
    }

    fn append(&mut self, work: Work, caller: Caller) {
        self.bytes += work.memory_bytes();
        self.waiting.push_back(Queued { work, caller, abandoned_bytes: 0 });
    }

    fn abandon(&mut self, number: u64) {
        let at = number.checked_sub(self.taken).and_then(|at| usize::try_from(at).ok());
        let Some(call) = at.and_then(|at| self.waiting.get_mut(at)) else { return };
        call.abandoned_bytes = call.work.memory_bytes();
        self.abandoned_bytes += call.abandoned_bytes;
    }
}

/// The clones of an ordered session share this value. Its end lets the task end at once.
pub(super) struct Handles(pub(super) Arc<Commands>);

impl Drop for Handles {
    fn drop(&mut self) {
        let mut line = lock(&self.0.line);
        line.has_no_handle = true;
        let waker = line.waker.take();
        drop(line);
        waker.into_iter().for_each(Waker::wake);
    }
}

/// The future of a queued call. The task learns of the call only when a future is polled or dropped, so that calls
/// in a row share a round.
pub(super) struct Call {
    session: Arc<Commands>,
    number: u64,
    result: oneshot::Receiver<Result<Bytes, ClientError>>,
    stage: Stage,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Stage {
    New,
    Polled,
    Done,
}

impl Call {
    pub(super) fn new(session: &Arc<Commands>, work: Work) -> Result<Call, ClientError> {
        let (caller, result) = oneshot::channel();
        let number = lock(&session.line).push(work, caller)?;
        Ok(Call { session: Arc::clone(session), number, result, stage: Stage::New })
    }

    fn wake_task(&self) {
        let mut line = lock(&self.session.line);
        if line.is_empty() {
            return;
        }
        let waker = line.waker.take();
        let progress = line.progress.take();
        drop(line);
        if let Some(waker) = waker {
            waker.wake();
        }
        if let Some(progress) = progress {
            let task = Task::new(Arc::clone(&self.session), progress);
            self.session.router.runtime.spawn("session", Box::pin(task.run()));
        }
    }
}

impl Future for Call {
    type Output = Result<Bytes, ClientError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.stage == Stage::New {
            self.stage = Stage::Polled;
            self.wake_task();
        }
        let result = ready!(self.result.poll_unpin(cx));
        self.stage = Stage::Done;
        let reason = || self.session.router.end_of_runtime.to_owned();
        Poll::Ready(result.unwrap_or_else(|_| Err(ClientError::Maybe { reason: reason() })))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if self.stage != Stage::Done {
            lock(&self.session.line).abandon(self.number);
            self.wake_task();
        }
    }
}
