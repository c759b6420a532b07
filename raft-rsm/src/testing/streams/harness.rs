//! Connects streams, and runs their reads and writes as tasks of the runtime under test.
//!
//! The tasks have no timers. Only the stream wakes them, so a lost wake-up shows as a task without progress.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, TryRecvError};
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;
use futures::FutureExt;
use futures::future::{AbortHandle, abortable};

use super::StreamsUnderTest;
use super::flow::{Calls, Flow, Stream};
use crate::testing::channel::{Receiver, channel};
use crate::testing::rules::holds_within;
use crate::transport::Streams;
use crate::transport::net::socket::Listener;
use crate::{Runtime, with_causes};

/// If a stream accepts this many bytes while nothing is read, its buffers count as unlimited.
pub(super) const BUFFERS_BYTES_MAX: usize = 128 << 20;

/// A write counts as waiting once it has made no progress for this time.
pub(super) const STALL: Duration = Duration::from_millis(100);

/// A listening server, and the `Streams` through which the checks dial it.
pub(super) struct Harness {
    runtime: Arc<dyn Runtime>,
    patience: Duration,
    pub(super) dialler: Streams,
    listener: Arc<dyn Listener>,
    address: String,
    /// The number of flows so far.
    flows: Cell<usize>,
}

/// Work on the runtime under test. Dropping this value ends the work.
pub(super) struct Task<T = ()> {
    what: &'static str,
    result: Receiver<io::Result<T>>,
    /// Closes when the first poll has returned.
    first_poll: Receiver<()>,
    /// Whether the task has yet to start, or is in the middle of a poll.
    is_running: Arc<AtomicBool>,
    abort: AbortHandle,
    patience: Duration,
}

impl<T> Task<T> {
    pub(super) fn value(self) -> T {
        let what = self.what;
        let result = self.result.recv_timeout(self.patience);
        let result =
            result.unwrap_or_else(|_| panic!("{what} does not end within {:?}", self.patience));
        result.unwrap_or_else(|error| panic!("{what} fails: {}", with_causes(&error)))
    }

    /// Returns after the first poll. From then on, the task depends on the stream to wake it.
    pub(super) fn started(self) -> Task<T> {
        let blocks = self.first_poll.recv_timeout(self.patience) == Err(RecvTimeoutError::Timeout);
        assert!(!blocks, "{} blocks its thread, instead of returning `Pending`", self.what);
        self
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

/// A flow, and those of its tasks that have not ended.
pub(super) struct Transfer<'h> {
    harness: &'h Harness,
    pub(super) flow: Arc<Flow>,
    tasks: Vec<Task>,
}

impl Transfer<'_> {
    pub(super) fn write(mut self, stream: &Stream) -> Self {
        let work = Arc::clone(&self.flow).write(Arc::clone(stream));
        self.tasks.push(self.harness.spawn("a write or a flush", work));
        self
    }

    pub(super) fn read(mut self, stream: &Stream) -> Self {
        let work = Arc::clone(&self.flow).read(Arc::clone(stream));
        let task = self.harness.spawn("a read", work);
        // A reader that comes first must already be waiting when the writer begins.
        let is_first = self.tasks.is_empty() && self.flow.progress() == 0;
        self.tasks.push(if is_first { task.started() } else { task });
        self
    }

    /// Ends the writer, and reads what it has flushed.
    pub(super) fn read_flushed(mut self, stream: &Stream) -> Self {
        self.tasks.clear();
        let work = Arc::clone(&self.flow).read_flushed(Arc::clone(stream));
        self.tasks.push(self.harness.spawn("a read", work));
        self
    }

    /// Returns once the writer has ended, or waits for a reader.
    pub(super) fn stalled(mut self) -> Self {
        // On a busy machine, a running task can stall merely because its thread is not scheduled.
        self.wait_until(|tasks| tasks.iter().all(|it| !it.is_running.load(Ordering::Relaxed)));
        self
    }

    pub(super) fn finish(mut self) {
        self.wait_until(|_| false);
    }

    /// Expects that the waiting writer of `stream` fails or continues, unless the stream still takes no bytes.
    pub(super) fn expect_wake_up(self, stream: &Stream) {
        let has_ended = |task: &Task| !matches!(task.result.try_recv(), Err(TryRecvError::Empty));
        let before = self.flow.progress();
        let is_woken = || self.flow.progress() != before || self.tasks.iter().all(has_ended);
        if !holds_within(self.harness.patience, is_woken) {
            let stream = Arc::clone(stream);
            let poll = poll_fn(move |cx| {
                let is_ready = stream.poll_write(cx, &[io::IoSlice::new(&[0])]).is_ready()
                    && stream.poll_flush(cx).is_ready();
                Poll::Ready(Ok(is_ready))
            });
            let can_continue = self.harness.spawn("a write", poll).value();
            assert!(
                !can_continue,
                "a waiting write is not woken when the other side drops the stream"
            );
        }
    }

    /// Waits until all tasks have ended, or until they make no progress and `may_stall` accepts this.
    fn wait_until(&mut self, may_stall: impl Fn(&[Task]) -> bool) {
        let Transfer { flow, tasks, harness: Harness { patience, .. } } = self;
        let mut waited = Duration::ZERO;
        loop {
            let before = flow.progress();
            tasks.retain(|task| match task.result.recv_timeout(STALL) {
                Ok(Ok(())) => false,
                Ok(Err(error)) => {
                    panic!("{} fails: {}; {}", task.what, with_causes(&error), flow.describe())
                }
                Err(RecvTimeoutError::Timeout) => true,
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("the task of {} was dropped", task.what)
                }
            });
            if tasks.is_empty() {
                return;
            }
            if flow.progress() != before {
                waited = Duration::ZERO;
            } else if may_stall(tasks) {
                return;
            } else {
                waited += tasks.iter().map(|_| STALL).sum::<Duration>();
            }
            assert!(
                waited <= *patience,
                "no progress for {patience:?}, so the stream loses bytes, holds them back, blocks its thread, or \
                 does not wake a task; {}",
                flow.describe()
            );
        }
    }
}

impl Harness {
    pub(super) fn new(under_test: &dyn StreamsUnderTest) -> Harness {
        let dialler = under_test.serve().0;
        Harness { dialler, ..Harness::dialling_itself(under_test) }
    }

    pub(super) fn dialling_itself(under_test: &dyn StreamsUnderTest) -> Harness {
        let (dialler, address) = under_test.serve();
        let listener = dialler.listen().expect("each server needs its own `Streams`").into();
        let runtime = under_test.runtime();
        Harness {
            runtime,
            patience: under_test.patience(),
            dialler,
            listener,
            address,
            flows: Cell::new(0),
        }
    }

    fn spawn<T: Send + 'static>(
        &self,
        what: &'static str,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> Task<T> {
        let (sender, result) = channel();
        let (unpolled, first_poll) = channel();
        let mut unpolled = Some(unpolled);
        let (mut work, abort) = abortable(work.map(move |done| sender.send(done)).boxed());
        let is_running = Arc::new(AtomicBool::new(true));
        let flag = Arc::clone(&is_running);
        let watched = poll_fn(move |cx| {
            flag.store(true, Ordering::Relaxed);
            let polled = work.poll_unpin(cx);
            flag.store(false, Ordering::Relaxed);
            drop(unpolled.take());
            polled.map(drop)
        });
        self.runtime.spawn("check", watched.boxed());
        Task { what, result, first_poll, is_running, abort, patience: self.patience }
    }

    /// Returns the dialled and the accepted end of a new stream.
    pub(super) fn connect(&self) -> [Stream; 2] {
        let dialled = self.spawn("the dial", self.dial()).value();
        let greeting = self.transfer(Calls::PLAIN, 5).write(&dialled);
        let accepted = self.next_accepted();
        greeting.read(&accepted).finish();
        [dialled, accepted]
    }

    fn dial(&self) -> impl Future<Output = io::Result<Stream>> + use<> {
        let dialler = self.dialler.clone();
        let address = self.address.clone();
        async move { dialler.dial(&address).await.map(Stream::from) }
    }

    fn next_accepted(&self) -> Stream {
        let listener = Arc::clone(&self.listener);
        self.spawn("the wait for `accept`", poll_fn(move |cx| listener.poll_accept(cx)))
            .value()
            .into()
    }

    /// Dials `count` streams at once, and returns the two ends of each.
    pub(super) fn connect_many(&self, count: u8) -> Vec<[Stream; 2]> {
        // The streams may be accepted in any order, so each begins with its number.
        let greet = |number| {
            let dial = self.dial();
            self.spawn("the dial or the first write", async move {
                let stream = dial.await?;
                poll_fn(|cx| stream.poll_write(cx, &[io::IoSlice::new(&[number])])).await?;
                poll_fn(|cx| stream.poll_flush(cx)).await.map(|()| stream)
            })
        };
        let mut dials = Vec::from_iter((0..count).map(greet).map(Some));
        let pair = |_| {
            let accepted = self.next_accepted();
            let number = self.read_byte(&accepted).value().expect("a new stream ends or fails");
            let dial = dials.get_mut(usize::from(number)).and_then(Option::take);
            [dial.expect("a new stream begins with a wrong byte").value(), accepted]
        };
        (0..count).map(pair).collect()
    }

    /// The task's value is `None` at the end of the stream, and after an error.
    pub(super) fn read_byte(&self, stream: &Stream) -> Task<Option<u8>> {
        let stream = Arc::clone(stream);
        self.spawn("the read at the other side", async move {
            let mut bytes = BytesMut::new();
            let _ = poll_fn(|cx| stream.poll_read(cx, &mut bytes, 1)).await;
            Ok(bytes.first().copied())
        })
    }

    /// Reads and discards bytes, up to the end of the stream or an error.
    pub(super) fn drain(&self, stream: Stream) -> Task {
        self.spawn("the read at the other side", async move {
            let mut total = 0;
            while let Ok(got @ 1..) =
                poll_fn(|cx| stream.poll_read(cx, &mut BytesMut::new(), 64 << 10)).await
            {
                total += got;
                if total > BUFFERS_BYTES_MAX {
                    return Err(io::Error::other("it returns more bytes than were written"));
                }
            }
            Ok(())
        })
    }

    /// Returns a transfer that has neither a writer nor a reader yet.
    pub(super) fn transfer(&self, calls: Calls, len_bytes: usize) -> Transfer<'_> {
        let number = self.flows.replace(self.flows.get() + 1);
        Transfer {
            harness: self,
            flow: Flow::new(calls, number * 1009, len_bytes),
            tasks: Vec::new(),
        }
    }

    /// Sends `len_bytes` to a waiting reader, first in one direction, and then in the other.
    pub(super) fn exchange(&self, ends: &[Stream; 2], calls: Calls, len_bytes: usize) {
        for (from, to) in directions(ends) {
            self.transfer(calls, len_bytes).read(to).write(from).finish();
        }
    }

    /// Starts to send `len_bytes` in both directions at once.
    pub(super) fn both_ways(
        &self,
        ends: &[Stream; 2],
        calls: Calls,
        len_bytes: usize,
    ) -> [Transfer<'_>; 2] {
        directions(ends).map(|(from, to)| self.transfer(calls, len_bytes).write(from).read(to))
    }

    /// Writes to `stream` until a write has to wait for the reader, or [`BUFFERS_BYTES_MAX`] bytes are written.
    pub(super) fn fill(&self, stream: &Stream, calls: Calls) -> Transfer<'_> {
        self.transfer(calls, BUFFERS_BYTES_MAX).write(stream).stalled()
    }
}

/// Returns the writing end and the reading end for each direction.
pub(super) fn directions([dialled, accepted]: &[Stream; 2]) -> [(&Stream, &Stream); 2] {
    [(dialled, accepted), (accepted, dialled)]
}
