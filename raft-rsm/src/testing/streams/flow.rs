//! Writes known bytes to one end of a stream, and compares them at the other end.
//!
//! Like the transport, a flow never passes an empty buffer, and offers the same bytes again after `Pending`.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;

use crate::runtime::random::Random;
use crate::transport::net::socket::ByteStream;

pub(super) type Stream = Arc<dyn ByteStream>;

/// The content of all flows repeats these bytes. Their number is a prime, so that a lost or repeated buffer
/// shifts the content. Runs of equal bytes reveal a stream that treats some bytes as padding or as separators.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let random = Random::default();
    let mut bytes = Vec::from_iter((0..100_003).map(|_| random.next().to_le_bytes()[0]));
    for (part, byte) in bytes.as_chunks_mut::<200>().0.iter_mut().zip(b"\0\xff\r\n ".iter().cycle())
    {
        part[190..].fill(*byte);
    }
    bytes
});

/// How a flow calls the stream.
#[derive(Copy, Clone, Debug)]
pub(super) struct Calls {
    /// The sizes of the writes, which are used in turn.
    pub(super) write_bytes: &'static [usize],
    /// The sizes of the buffers for reading, which are used in turn.
    pub(super) read_bytes: &'static [usize],
    /// The number of slices into which a write is split.
    pub(super) slices: usize,
    /// The number of flushes after each write. The last write is always flushed.
    pub(super) flushes: usize,
    /// Whether each poll is preceded by a poll with another waker, as if the stream had changed its task.
    pub(super) changes_wakers: bool,
}

impl Calls {
    pub(super) const PLAIN: Calls = Calls::sized(&[64 << 10], &[64 << 10]);

    pub(super) const fn sized(
        write_bytes: &'static [usize],
        read_bytes: &'static [usize],
    ) -> Calls {
        Calls { write_bytes, read_bytes, slices: 1, flushes: 1, changes_wakers: false }
    }

    fn wait<T>(self, mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> impl Future<Output = T> {
        poll_fn(move |cx| {
            let early = self.changes_wakers.then(|| poll(&mut Context::from_waker(Waker::noop())));
            early.filter(Poll::is_ready).unwrap_or_else(|| poll(cx))
        })
    }
}

/// A number of bytes on their way in one direction.
pub(super) struct Flow {
    calls: Calls,
    /// The position in [`PATTERN`] of the first byte. It distinguishes the content of different flows.
    start: usize,
    len_bytes: AtomicUsize,
    written_bytes: AtomicUsize,
    flushed_bytes: AtomicUsize,
    read_bytes: AtomicUsize,
    ends_early: AtomicBool,
}

impl Flow {
    pub(super) fn new(calls: Calls, start: usize, len_bytes: usize) -> Arc<Flow> {
        Arc::new(Flow {
            calls,
            start,
            len_bytes: len_bytes.into(),
            written_bytes: 0.into(),
            flushed_bytes: 0.into(),
            read_bytes: 0.into(),
            ends_early: false.into(),
        })
    }

    /// Returns the sum of the written and the read bytes.
    pub(super) fn progress(&self) -> usize {
        self.written_bytes.load(SeqCst) + self.read_bytes.load(SeqCst)
    }

    /// Ends the flow one byte after the next bytes that the stream accepts. The reader may already be waiting
    /// for more, and that byte ends its wait.
    pub(super) fn end_after_next_write(&self) {
        self.ends_early.store(true, SeqCst);
    }

    /// Reads the bytes that have been flushed so far. Further bytes may follow them.
    pub(super) async fn read_flushed(self: Arc<Self>, stream: Stream) -> io::Result<()> {
        let flushed = self.flushed_bytes.load(SeqCst);
        while self.read_bytes.load(SeqCst) < flushed {
            self.read_once(&*stream, self.calls.read_bytes[0]).await?;
        }
        Ok(())
    }

    pub(super) async fn read(self: Arc<Self>, stream: Stream) -> io::Result<()> {
        for &size in self.calls.read_bytes.iter().cycle() {
            if self.read_bytes.load(SeqCst) >= self.len_bytes.load(SeqCst) {
                break;
            }
            self.read_once(&*stream, size).await?;
        }
        Ok(())
    }

    async fn read_once(&self, stream: &dyn ByteStream, size: usize) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        let got = self.calls.wait(|cx| stream.poll_read(cx, &mut bytes, size)).await?;
        let position = self.read_bytes.load(SeqCst);
        let problem = if got == 0 {
            "0, which means the end of the stream"
        } else if position + got > self.len_bytes.load(SeqCst) {
            "more bytes than were written"
        } else if bytes != self.content(position, got) {
            "wrong bytes, so some were lost, repeated or changed"
        } else {
            self.read_bytes.fetch_add(got, SeqCst);
            return Ok(());
        };
        Err(io::Error::other(format!("with a buffer of {size} bytes, it returns {problem}")))
    }

    pub(super) async fn write(self: Arc<Self>, stream: Stream) -> io::Result<()> {
        for &size in self.calls.write_bytes.iter().cycle() {
            let position = self.written_bytes.load(SeqCst);
            let size = size.min(self.len_bytes.load(SeqCst) - position);
            self.write_piece(&*stream, &self.content(position, size)).await?;
            let written = self.written_bytes.load(SeqCst);
            let is_last = written == self.len_bytes.load(SeqCst);
            for _ in 0..self.calls.flushes.max(is_last.into()) {
                self.calls.wait(|cx| stream.poll_flush(cx)).await?;
                self.flushed_bytes.store(written, SeqCst);
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    async fn write_piece(&self, stream: &dyn ByteStream, mut rest: &[u8]) -> io::Result<()> {
        let slice_bytes = rest.len().div_ceil(self.calls.slices);
        while !rest.is_empty() {
            let slices = Vec::from_iter(rest.chunks(slice_bytes).map(IoSlice::new));
            let taken = self.calls.wait(|cx| stream.poll_write(cx, &slices)).await?;
            if taken == 0 {
                return Err(io::Error::other(
                    "it returns 0, which means that the stream is closed",
                ));
            }
            rest = &rest[taken..];
            let written = self.written_bytes.fetch_add(taken, SeqCst) + taken;
            if self.ends_early.load(SeqCst) {
                self.len_bytes.fetch_min(written + 1, SeqCst);
                break;
            }
        }
        Ok(())
    }

    fn content(&self, position: usize, len_bytes: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len_bytes);
        while bytes.len() < len_bytes {
            let rest = &PATTERN[(self.start + position + bytes.len()) % PATTERN.len()..];
            bytes.extend_from_slice(&rest[..rest.len().min(len_bytes - bytes.len())]);
        }
        bytes
    }

    pub(super) fn describe(&self) -> String {
        let Flow { calls, written_bytes, flushed_bytes, read_bytes, .. } = self;
        format!(
            "{written_bytes:?} bytes are written, {flushed_bytes:?} flushed and {read_bytes:?} read, with {calls:?}"
        )
    }
}
