//! Writes the items of a queue to a connection in batches, and keep-alive frames when they are due.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Buf;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::batch::WriteBatch;
use super::connection::Connection;
use super::context::Context;
use super::queue::BatchQueue;
use crate::runtime::yield_now;
use crate::with_causes;

/// The approximate maximum size of one write, in bytes. A single frame may be longer.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// When a writer sends keep-alive frames.
#[derive(PartialEq)]
pub(crate) enum KeepAlive {
    /// At every interval, even if the connection is busy. On a link to a peer, the peer sends nothing but
    /// replies to keep-alive frames. If this side sent no keep-alive frames, it would receive nothing, and
    /// its read would time out.
    Always,
    /// Only if the writer has sent nothing else for the interval `TcpLimits::keep_alive`.
    WhenIdle,
}

/// The writing half of a connection. Its owner calls `wait`, `encode` and `flush` in a loop.
/// Dropping the writer closes the connection, which also ends the reader.
pub(crate) struct FrameWriter<'a, T> {
    connection: Arc<Connection>,
    queue: &'a BatchQueue<T>,
    context: &'a Context,
    /// The items that have been taken from the queue but not encoded yet, with their sizes.
    taken: VecDeque<(T, usize)>,
    batch: WriteBatch,
    /// The number of items and keep-alive frames that were encoded for `batch`.
    frames: usize,
    keep_alive: KeepAlive,
    keep_alive_at: Duration,
    /// Fires at `keep_alive_at` or earlier. A write postpones `keep_alive_at` but keeps this timer, because a
    /// new timer for each write would be slow.
    timer: Option<BoxFuture<'static, ()>>,
}

impl<'a, T> FrameWriter<'a, T> {
    pub(crate) fn new(
        connection: Arc<Connection>,
        queue: &'a BatchQueue<T>,
        keep_alive: KeepAlive,
        context: &'a Context,
    ) -> FrameWriter<'a, T> {
        FrameWriter {
            connection,
            queue,
            context,
            taken: VecDeque::new(),
            batch: WriteBatch::default(),
            frames: 0,
            keep_alive,
            keep_alive_at: context.runtime.now().saturating_add(context.limits.keep_alive),
            timer: None,
        }
    }

    /// Takes items from the queue. Waits until there are some, or until a keep-alive frame may be
    /// due. Returns false if the queue is closed. This future never blocks its thread.
    pub(crate) async fn wait(&mut self) -> bool {
        let runtime = &self.context.runtime;
        poll_fn(|cx| {
            if let Poll::Ready(took) = self.queue.poll_take(cx, &mut self.taken, BATCH_BYTES_MAX) {
                return Poll::Ready(took.is_ok());
            }
            let sleep = || runtime.sleep(self.keep_alive_at.saturating_sub(runtime.now()));
            ready!(self.timer.get_or_insert_with(sleep).poll_unpin(cx));
            self.timer = None;
            Poll::Ready(true)
        })
        .await
    }

    /// Unless the batch is already full, yields to the other tasks, and then takes any items that they have
    /// queued.
    pub(crate) async fn take_more(&mut self) {
        if self.batch.remaining() < BATCH_BYTES_MAX {
            yield_now().await;
            let take = poll_fn(|cx| self.queue.poll_take(cx, &mut self.taken, BATCH_BYTES_MAX));
            take.now_or_never();
        }
    }

    /// Passes each taken item to `encode`, which adds the item's frame to the batch. Returns the number of
    /// items.
    pub(crate) fn encode(&mut self, mut encode: impl FnMut(T, &mut WriteBatch)) -> usize {
        let count = self.taken.len();
        self.frames += count;
        self.taken.drain(..).for_each(|(item, _)| encode(item, &mut self.batch));
        count
    }

    /// Returns the batch, so that the caller can add a frame that belongs to no item.
    pub(crate) fn batch(&mut self) -> &mut WriteBatch {
        &mut self.batch
    }

    /// Writes the batch, and adds a keep-alive frame if one is due. Before adding that frame, calls
    /// `is_wanted` to check that the connection is still needed. Returns false if the connection is no longer
    /// needed, or if the write fails.
    pub(crate) async fn flush(&mut self, is_wanted: impl FnOnce() -> bool) -> bool {
        let Context { runtime, limits, counters, .. } = self.context;
        let now = runtime.now();
        if self.keep_alive == KeepAlive::WhenIdle && self.batch.has_remaining() {
            self.keep_alive_at = now.saturating_add(limits.keep_alive);
        } else if now >= self.keep_alive_at {
            self.keep_alive_at = now.saturating_add(limits.keep_alive);
            if !is_wanted() {
                return false;
            }
            self.batch.keep_alive(&[]);
            self.frames += 1;
        }
        let frames = std::mem::take(&mut self.frames);
        let bytes = self.batch.remaining();
        if let Err(error) = self.connection.write(&mut self.batch, limits.write_timeout).await {
            tracing::debug!(peer = ?self.connection.peer_address, error = %with_causes(&error), "cannot write");
            self.context.log_stream_error(&error);
            return false;
        }
        counters.frames_out.add_len(frames);
        counters.bytes_out.add_len(bytes);
        self.batch.clear();
        true
    }
}

impl<T> Drop for FrameWriter<'_, T> {
    fn drop(&mut self) {
        self.connection.close();
    }
}
