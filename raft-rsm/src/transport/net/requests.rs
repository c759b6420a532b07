//! The node's side of a connection from a client: reads requests and writes answers.
//!
//! The body of a request frame is the id of the request (8 bytes) and the request. The body of a
//! response frame is that id, a flag that says whether there is an answer (1 byte), and the answer.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};

use super::batch::{TooLong, WriteBatch};
use super::connection::Connection;
use super::context::Context;
use super::endpoint::Delivery;
use super::frame::{DROPPED_TAG, Frame, FrameKind, GOODBYE};
#[cfg(feature = "hosts")]
use super::groups::shares::Load;
use super::groups::shares::Shares;
use super::queue::{BatchQueue, PushError};
use super::reader::{FrameReader, ReadError};
use super::security::{Denial, DenialKind};
use super::writer::{FrameWriter, KeepAlive};
use crate::Principal;
use crate::identity::GroupId;
use crate::sync::lock;
use crate::transport::{Recipient, Reply, Service};

/// The fixed overhead that each answer adds towards the queue's size limit, on top of its own length.
const ANSWER_OVERHEAD_BYTES: usize = 64;

/// The most dropped requests that a connection remembers, however many requests may be in flight.
const DROPPED_MAX: usize = 1 << 16;

/// The requests and answers on the connection of one client.
pub(crate) struct Requests {
    context: Arc<Context>,
    /// The reference is weak, because a late reply must not keep the socket open.
    connection: Weak<Connection>,
    /// The client, or `None` if it is not authenticated.
    client: Option<Principal>,
    service: OnceLock<Weak<dyn Service>>,
    outgoing: BatchQueue<Outgoing>,
    inflight: Mutex<Inflight>,
}

/// The [`Recipient`] of the answer to one request.
struct Caller {
    requests: Arc<Requests>,
    id: u64,
    request_bytes: usize,
    /// The group to whose share this request is charged. On a host, each group gets a share of the
    /// connection's request limit: see `groups/shares.rs`.
    group: Option<GroupId>,
}

impl Recipient for Caller {
    fn send(self: Box<Self>, answer: Option<Bytes>) {
        if let Some(group) = self.group {
            lock(&self.requests.inflight).shares.give_back(group, self.request_bytes);
        }
        self.requests.answer(self.id, answer, self.request_bytes);
    }

    fn is_gone(&self) -> bool {
        let inflight = lock(&self.requests.inflight);
        inflight.closed || inflight.dropped.contains(&self.id)
    }

    fn connection(&self) -> Option<usize> {
        Some(Arc::as_ptr(&self.requests).addr())
    }

    #[cfg(feature = "hosts")]
    fn take_share(&mut self, group: GroupId) -> bool {
        let limits = &self.requests.context.limits;
        let limit =
            Load { count: limits.requests_inflight_max, bytes: limits.requests_inflight_bytes_max };
        let is_taken = lock(&self.requests.inflight).shares.take(group, self.request_bytes, limit);
        self.group = is_taken.then_some(group);
        is_taken
    }
}

enum Outgoing {
    Answer { id: u64, answer: Option<Bytes>, request_bytes: usize },
    Goodbye,
}

/// Counts the requests whose answers are not written yet.
#[derive(Default)]
struct Inflight {
    count: usize,
    bytes: usize,
    shares: Shares,
    /// The ids of the latest requests that the client has dropped. Some of them may have been answered: an
    /// answer does not remove its id, so that requests which are not dropped pay nothing for this set.
    dropped: BTreeSet<u64>,
    /// The time of the latest request, on the runtime's clock. Before the first one, the time at
    /// which the connection was opened.
    active_at: Duration,
    closed: bool,
    /// The reading task's waker, while that task waits for in-flight requests to drop below the limit.
    reader: Option<Waker>,
}

impl Requests {
    pub(crate) fn new(
        connection: &Arc<Connection>,
        client: Option<Principal>,
        context: &Arc<Context>,
    ) -> Arc<Requests> {
        // The queue needs room for one answer to each request, and for the `GOODBYE` frames that a certificate
        // change and a shutdown can add.
        let items_max = context.limits.requests_inflight_max.saturating_add(3);
        let inflight = Inflight { active_at: context.runtime.now(), ..Inflight::default() };
        Arc::new(Requests {
            context: Arc::clone(context),
            connection: Arc::downgrade(connection),
            client,
            service: OnceLock::new(),
            outgoing: BatchQueue::new(items_max, context.limits.answers_bytes_max),
            inflight: Mutex::new(inflight),
        })
    }

    /// Asks the client to send no more requests on this connection, and to close it after the last
    /// answer. Returns false if the queue has no room for this frame.
    pub(crate) fn say_goodbye(&self) -> bool {
        self.outgoing.push(Outgoing::Goodbye, 0).is_ok()
    }

    /// Returns the time of the latest request, or `None` if a request still waits for its answer.
    pub(crate) fn idle_since(&self) -> Option<Duration> {
        let inflight = lock(&self.inflight);
        (inflight.count == 0).then_some(inflight.active_at)
    }

    /// Ends the reader and the writer.
    pub(crate) fn close(&self) {
        if let Some(connection) = self.connection.upgrade() {
            connection.close();
        }
        self.outgoing.close();
        self.change_inflight(|inflight| inflight.closed = true);
    }

    /// Serves the connection until it ends. Returns the reason for the end.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        reader: &mut FrameReader,
        delivery: Option<Delivery>,
    ) -> ReadError {
        if let Some(delivery) = &delivery {
            self.service.get_or_init(|| Arc::downgrade(&delivery.service));
        }
        let writer = Arc::clone(self);
        let closer = Arc::clone(self);
        let connection = Arc::clone(&reader.connection);
        let closing = DropGuard::new((), move |()| closer.close());
        self.context.spawn("net-answers", async move {
            writer.write_answers(connection).await;
            drop(closing);
        });
        let Err(error) = self.read_requests(reader, delivery).await;
        self.close();
        error
    }

    async fn read_requests(
        self: &Arc<Self>,
        reader: &mut FrameReader,
        delivery: Option<Delivery>,
    ) -> Result<Infallible, ReadError> {
        let Context { runtime, limits, .. } = &*self.context;
        let mut said_goodbye = false;
        let mut read_at = runtime.now();
        loop {
            if !said_goodbye && reader.connection.is_outdated() {
                said_goodbye = self.say_goodbye();
            }
            let Some(frame) = reader.buffered()? else {
                reader.read(limits.silence_max).await?;
                read_at = runtime.now();
                continue;
            };
            let mut body = match frame {
                Frame { kind: FrameKind::Request, body } => body,
                Frame { kind: FrameKind::KeepAlive, body } => {
                    if let Some(ids) = body.strip_prefix(&[DROPPED_TAG]) {
                        self.note_dropped(ids);
                    }
                    continue;
                }
                Frame { kind, .. } => return Err(ReadError::unexpected(kind)),
            };
            let Ok(id) = body.try_get_u64_le() else {
                return Err(ReadError::bad_frame("received a request without an id"));
            };
            let request_bytes = body.len();
            if !self.reserve(request_bytes, read_at).await {
                return Err(ReadError::bad_frame("the answers could not be written"));
            }
            self.context.counters.requests.add(1);
            let Some(delivery) = delivery.as_ref().filter(|_| !self.context.is_stopped()) else {
                return Err(ReadError::bad_frame("this node is shutting down"));
            };
            let reply =
                Reply::to(Caller { requests: Arc::clone(self), id, request_bytes, group: None });
            let Some(client) = &self.client else {
                // The client is not authenticated, so it gets the rights of a node. Fewer rights would
                // protect nothing, because the same sender could connect as a peer instead.
                delivery.service.call_from_node(body, reply);
                continue;
            };
            if let Err(reason) = delivery.service.call_as(client, body, reply) {
                self.context
                    .report(&Denial::new(DenialKind::Role, reason), reader.connection.peer_address);
            }
        }
    }

    /// Records that the client no longer waits for the answers to these requests.
    fn note_dropped(&self, mut ids: &[u8]) {
        let dropped_max = self.context.limits.requests_inflight_max.min(DROPPED_MAX);
        let mut inflight = lock(&self.inflight);
        while inflight.count > 0
            && let Ok(id) = ids.try_get_u64_le()
        {
            inflight.dropped.insert(id);
            if inflight.dropped.len() > dropped_max {
                inflight.dropped.pop_first();
            }
        }
    }

    /// Waits until the limits allow another request. Returns false if the connection has ended.
    async fn reserve(&self, request_bytes: usize, read_at: Duration) -> bool {
        let Context { limits, runtime, .. } = &*self.context;
        let mut read_at = Some(read_at);
        poll_fn(|cx| {
            let mut inflight = lock(&self.inflight);
            // Update `active_at`, which the node uses to choose an idle client to close. The first poll uses
            // the time at which the request was read. Later polls read the clock, so that time spent waiting
            // here does not count as idle time.
            let now = read_at.take().unwrap_or_else(|| runtime.now());
            inflight.active_at = inflight.active_at.max(now);
            if inflight.closed {
                return Poll::Ready(false);
            }
            let bytes = inflight.bytes.saturating_add(request_bytes);
            let is_full = inflight.count >= limits.requests_inflight_max
                || bytes > limits.requests_inflight_bytes_max;
            if is_full && inflight.count > 0 {
                inflight.reader = Some(cx.waker().clone());
                return Poll::Pending;
            }
            inflight.count += 1;
            inflight.bytes = bytes;
            Poll::Ready(true)
        })
        .await
    }

    fn change_inflight(&self, change: impl FnOnce(&mut Inflight)) {
        let mut inflight = lock(&self.inflight);
        change(&mut inflight);
        let reader = inflight.reader.take();
        drop(inflight);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// Returns `answer` if it fits into a frame. Otherwise returns the error answer that the service sends in
    /// its place, if there is one.
    fn within_limit(&self, answer: Bytes) -> Option<Bytes> {
        let bytes_max = self.context.limits.frame_bytes_max;
        if answer.len() <= answer_bytes_max(bytes_max) {
            return Some(answer);
        }
        let problem = format!(
            "the result has {} bytes, and `frame_bytes_max` of the node is {bytes_max}",
            answer.len()
        );
        self.context.counters.dropped_too_long.add(1);
        tracing::warn!(problem, "an answer is too long to be sent");
        self.service.get()?.upgrade()?.instead_of_long_answer(problem)
    }

    fn answer(&self, id: u64, answer: Option<Bytes>, request_bytes: usize) {
        let answer = answer.and_then(|answer| self.within_limit(answer));
        let push = |answer, bytes| {
            let answer = Outgoing::Answer { id, answer, request_bytes };
            self.outgoing.push(answer, bytes)
        };
        let bytes = ANSWER_OVERHEAD_BYTES + answer.as_ref().map_or(0, Bytes::len);
        if push(answer, bytes) == Err(PushError::Full) {
            self.context.counters.dropped_answers.add(1);
            // The queue has no room for the answer, so tell the client that this request ends without an
            // answer. That short frame almost always fits, so the connection stays open for the client's
            // other requests. If the client reads no answers at all, the write timeout closes its connection.
            if push(None, 0) == Err(PushError::Full) {
                self.close();
            }
        }
    }

    async fn write_answers(&self, connection: Arc<Connection>) {
        let context = &self.context;
        let mut writer = FrameWriter::new(connection, &self.outgoing, KeepAlive::WhenIdle, context);
        while writer.wait().await {
            let mut count = 0;
            let mut bytes = 0;
            writer.encode(|item, batch| {
                let Outgoing::Answer { id, answer, request_bytes } = item else {
                    return batch.keep_alive(GOODBYE);
                };
                count += 1;
                bytes += request_bytes;
                if let Err(error) = encode(id, answer, context.limits.frame_bytes_max, batch) {
                    context.counters.dropped_too_long.add(1);
                    tracing::warn!(%error, "an answer is too long to be sent");
                    let _ = encode(id, None, usize::MAX, batch);
                }
            });
            if !writer.flush(|| true).await {
                return;
            }
            self.change_inflight(|inflight| {
                inflight.count -= count;
                inflight.bytes -= bytes;
                if inflight.count == 0 && !inflight.dropped.is_empty() {
                    inflight.dropped.clear();
                }
            });
        }
    }
}

/// Returns the maximum length of an answer. The frame must also hold the request id and a one-byte flag.
fn answer_bytes_max(frame_bytes_max: usize) -> usize {
    frame_bytes_max.saturating_sub(size_of::<u64>() + size_of::<u8>())
}

fn encode(
    id: u64,
    answer: Option<Bytes>,
    body_bytes_max: usize,
    batch: &mut WriteBatch,
) -> Result<(), TooLong> {
    batch.frame(FrameKind::Response, body_bytes_max, |out| {
        out.put_u64_le(id);
        out.put_u8(u8::from(answer.is_some()));
        answer.as_ref()
    })
}

#[test]
fn limit_of_answers_equals_what_a_frame_carries() {
    let fits = |bytes| encode(1, Some(vec![0; bytes].into()), 1000, &mut WriteBatch::default());
    assert!(fits(answer_bytes_max(1000)).is_ok());
    assert!(fits(answer_bytes_max(1000) + 1).is_err());
}
