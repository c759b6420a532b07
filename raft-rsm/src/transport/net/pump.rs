//! The two loops of every connection: [`FrameReader`] reads frames, and [`write_frames`] writes
//! them.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Buf;
use futures::FutureExt;
use futures::channel::oneshot;

use super::batch::WriteBatch;
use super::channel::Channel;
use super::counters::Counters;
use super::frame::{Frame, FrameDecoder, FrameError, FrameKind, GOODBYE};
use super::queue::BatchQueue;
use super::resolver::Resolver;
use super::runs::RunId;
use super::security::{Denial, MaybeTls};
use super::socket::Socket;
use crate::Runtime;
use crate::runtime::yield_now;
use crate::transport::TcpLimits;

/// The approximate maximum size of one write, in bytes. A single frame may be longer.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The parts that all connections of a transport share.
pub(crate) struct Setup {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) limits: TcpLimits,
    pub(crate) counters: Counters,
    pub(crate) resolver: Resolver,
    pub(crate) tls: MaybeTls,
    pub(crate) run: RunId,
}

impl Setup {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, limits: TcpLimits, tls: MaybeTls) -> Arc<Setup> {
        let (counters, resolver) = (Counters::default(), Resolver::new());
        let run = RunId(runtime.random());
        Arc::new(Setup { runtime, limits, counters, resolver, tls, run })
    }
}

/// Why no more frames can be read from a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{0}")]
    Io(io::Error),
    #[error(transparent)]
    Denied(Denial),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> ReadError {
        let kind = error.kind();
        if kind == io::ErrorKind::UnexpectedEof {
            return ReadError::Io(io::Error::new(kind, "the other side closed the connection"));
        }
        if is_timeout(&error) {
            let reason = "the other side has sent nothing for too long";
            return ReadError::Io(io::Error::new(io::ErrorKind::TimedOut, reason));
        }
        error.downcast().map_or_else(ReadError::Io, ReadError::Denied)
    }
}

/// Returns whether a read or write timed out. Sockets of the standard library report a timeout as
/// either of two kinds of error, depending on the operating system.
fn is_timeout(error: &io::Error) -> bool {
    [io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut].contains(&error.kind())
}

/// Reads the frames of one connection.
pub(crate) struct FrameReader<S> {
    socket: Channel<S>,
    decoder: FrameDecoder,
    setup: Arc<Setup>,
}

impl<S: Socket> FrameReader<S> {
    pub(crate) fn new(
        socket: Channel<S>,
        body_bytes_max: usize,
        setup: Arc<Setup>,
    ) -> FrameReader<S> {
        FrameReader { socket, decoder: FrameDecoder::new(body_bytes_max), setup }
    }

    pub(crate) fn channel(&self) -> &Channel<S> {
        &self.socket
    }

    pub(crate) fn set_body_bytes_max(&mut self, body_bytes_max: usize) {
        self.decoder.set_body_bytes_max(body_bytes_max);
    }

    /// Returns the next frame. Fails if no data arrives for `timeout`.
    pub(crate) async fn next(&mut self, timeout: Duration) -> Result<Frame, ReadError> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(frame);
            }
            self.read(timeout).await?;
        }
    }

    /// Returns the next frame. Fails if the frame is not complete within `timeout`.
    pub(crate) async fn next_within(&mut self, timeout: Duration) -> Result<Frame, ReadError> {
        let deadline = self.setup.runtime.now() + timeout;
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(frame);
            }
            let left = deadline.saturating_sub(self.setup.runtime.now());
            if left.is_zero() {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
            self.read(left).await?;
        }
    }

    fn buffered(&mut self) -> Result<Option<Frame>, ReadError> {
        let frame = self.decoder.next_frame()?;
        self.setup.counters.frames_in.add(u64::from(frame.is_some()));
        Ok(frame)
    }

    async fn read(&mut self, timeout: Duration) -> Result<(), ReadError> {
        let got = self.socket.read(&mut self.decoder, timeout).await?;
        self.setup.counters.bytes_in.add_len(got);
        Ok(())
    }
}

/// Encodes the outgoing items of a connection.
pub(crate) trait Outgoing: Send {
    type Item: Send;

    /// Adds the item to the batch as a frame, or skips the item.
    fn encode(&mut self, item: Self::Item, batch: &mut WriteBatch);

    /// Whether the other side sends keep-alive frames only as answers to those of this side. A busy
    /// connection then needs them too.
    const IS_ECHOED: bool = false;

    /// Returns whether other tasks are probably about to queue more items than the `taken` ones.
    fn expects_more(&mut self, _taken: usize) -> bool {
        false
    }

    /// Called when all encoded frames are written.
    fn written(&mut self) {}

    /// Returns whether the connection is still needed. Called before each keep-alive frame.
    fn is_wanted(&mut self) -> bool {
        true
    }
}

enum Wake {
    Items,
    KeepAlive,
    Closed,
}

/// Writes the items of the queue in batches, and keep-alive frames when they are due. Ends when
/// the queue is closed, the reader has ended, a write fails, or the connection is not needed. It
/// then closes the socket.
pub(crate) async fn write_frames<S: Socket, O: Outgoing>(
    socket: S,
    queue: &BatchQueue<O::Item>,
    mut outgoing: O,
    mut reader_ended: oneshot::Receiver<()>,
    setup: &Setup,
) {
    let socket = CloseOnDrop(socket);
    let limits = &setup.limits;
    let mut batch = WriteBatch::default();
    let mut taken = VecDeque::new();
    let mut keep_alive = setup.runtime.sleep(limits.keep_alive);
    let mut keep_alive_at = setup.runtime.now() + limits.keep_alive;
    loop {
        let wake = poll_fn(|context| {
            if reader_ended.poll_unpin(context).is_ready() {
                return Poll::Ready(Wake::Closed);
            }
            match queue.poll_take(context, &mut taken, BATCH_BYTES_MAX) {
                Poll::Ready(Ok(())) => return Poll::Ready(Wake::Items),
                Poll::Ready(Err(_)) => return Poll::Ready(Wake::Closed),
                Poll::Pending => {}
            }
            keep_alive.poll_unpin(context).map(|()| Wake::KeepAlive)
        })
        .await;
        let mut frames = taken.len();
        match wake {
            Wake::Items => {
                taken.drain(..).for_each(|(item, _)| outgoing.encode(item, &mut batch));
                if outgoing.expects_more(frames) && batch.remaining() < BATCH_BYTES_MAX {
                    yield_now().await;
                    let _ =
                        poll_fn(|cx| Poll::Ready(queue.poll_take(cx, &mut taken, BATCH_BYTES_MAX)))
                            .await;
                    frames += taken.len();
                    taken.drain(..).for_each(|(item, _)| outgoing.encode(item, &mut batch));
                }
            }
            Wake::KeepAlive => {}
            Wake::Closed => return,
        }
        let now = setup.runtime.now();
        if !O::IS_ECHOED && batch.has_remaining() {
            keep_alive_at = now + limits.keep_alive;
        } else if now >= keep_alive_at {
            keep_alive_at = now + limits.keep_alive;
            if !outgoing.is_wanted() {
                return;
            }
            add_keep_alive(&mut batch);
            frames += 1;
        }
        if let Wake::KeepAlive = wake {
            keep_alive = setup.runtime.sleep(keep_alive_at - now);
        }
        let bytes = batch.remaining();
        if let Err(error) = socket.0.write(&mut batch, limits.write_timeout).await {
            tracing::debug!(peer = ?socket.0.peer_address(), %error, "cannot write");
            return;
        }
        setup.counters.frames_out.add_len(frames);
        setup.counters.bytes_out.add_len(bytes);
        batch.clear();
        outgoing.written();
    }
}

/// Adds a keep-alive frame.
pub(crate) fn add_keep_alive(batch: &mut WriteBatch) {
    // An empty body is never too long.
    let _ = batch.frame(FrameKind::KeepAlive, 0, |_| None);
}

/// Adds a keep-alive frame that asks the dialling side to move to a new connection.
pub(crate) fn add_goodbye(batch: &mut WriteBatch) {
    let _ = batch.frame(FrameKind::KeepAlive, GOODBYE.len(), |out| {
        out.extend_from_slice(GOODBYE);
        None
    });
}

/// Closes a socket when this value is dropped.
pub(crate) struct CloseOnDrop<S: Socket>(pub(crate) S);

impl<S: Socket> Drop for CloseOnDrop<S> {
    fn drop(&mut self) {
        self.0.close();
    }
}
