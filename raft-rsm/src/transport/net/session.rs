//! The node's side of a connection from a client: reads requests and writes answers.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::channel::oneshot;

use super::batch::WriteBatch;
use super::endpoint::Endpoint;
use super::frame::{Frame, FrameKind};
use super::incoming::EndError;
use super::pump::{FrameReader, Outgoing, Setup, add_goodbye, write_frames};
use super::queue::{BatchQueue, PushError};
use super::security::{Cause, Denial};
use super::socket::{Network, Socket};
use crate::Principal;
use crate::transport::Reply;

/// The length of the header before a request in a frame's body, in bytes. The header is the id of
/// the request.
pub(crate) const REQUEST_HEADER_BYTES: usize = 8;

/// The length of the header before an answer in a frame's body, in bytes. The header is the id of
/// the request, and a flag that says whether there is an answer.
pub(crate) const RESPONSE_HEADER_BYTES: usize = 9;

/// The number of bytes that the queue's size limit counts for each answer, in addition to the
/// answer's payload.
const ANSWER_OVERHEAD_BYTES: usize = 64;

/// The requests and answers on the connection of one client.
pub(crate) struct Session {
    /// The client, or `None` on a connection without TLS.
    client: Option<Principal>,
    /// `None` stands for a goodbye frame.
    answers: BatchQueue<Option<Answer>>,
    slots: Mutex<Slots>,
    /// Closes the socket. The function holds a handle to the socket, and the operating system frees
    /// the socket only when all handles are dropped. So the function is dropped as soon as the
    /// session ends. The `Session` itself may stay in memory for longer, because of a late reply.
    close_socket: Mutex<Option<Box<dyn Fn() + Send>>>,
}

struct Answer {
    id: u64,
    answer: Option<Bytes>,
    /// The size of the request, in bytes. It counts towards the limit in [`Slots`] until the answer
    /// is written.
    request_bytes: usize,
}

/// Counts the requests whose answers are not written yet.
#[derive(Default)]
struct Slots {
    count: usize,
    bytes: usize,
    /// The time of the latest request, on the runtime's clock. Before the first one, the time at
    /// which the connection was opened.
    active_at: Duration,
    closed: bool,
    waiting: Option<Waker>,
}

/// Reads requests until the connection ends. Returns the reason for the end.
pub(crate) async fn serve_client<N: Network>(
    endpoint: &Arc<Endpoint<N>>,
    session: &Arc<Session>,
    reader: &mut FrameReader<N::Socket>,
) -> EndError {
    let (reading, reader_ended) = oneshot::channel();
    let (writer, socket) = (Arc::clone(session), reader.channel().clone());
    let setup = Arc::clone(&endpoint.setup);
    let closing = CloseSession(Arc::clone(session));
    endpoint.spawn("net-answers", async move {
        let answers = Answers { session: &writer, setup: &setup, written: (0, 0) };
        write_frames(socket, &writer.answers, answers, reader_ended, &setup).await;
        drop(closing);
    });
    let error = read_requests(endpoint, session, reader).await;
    session.close();
    drop(reading);
    error
}

async fn read_requests<N: Network>(
    endpoint: &Arc<Endpoint<N>>,
    session: &Arc<Session>,
    reader: &mut FrameReader<N::Socket>,
) -> EndError {
    let setup = &endpoint.setup;
    let delivery = endpoint.delivery();
    let mut said_goodbye = false;
    loop {
        if !said_goodbye && reader.channel().is_outdated() {
            said_goodbye = session.say_goodbye();
        }
        let mut body = match reader.next(setup.limits.silence_max).await {
            Ok(Frame { kind: FrameKind::Request, body }) => body,
            Ok(Frame { kind: FrameKind::KeepAlive, .. }) => continue,
            Ok(Frame { kind, .. }) => {
                return EndError::Unexpected(format!(
                    "received an unexpected frame of kind {kind:?}"
                ));
            }
            Err(error) => return error.into(),
        };
        let Ok(id) = body.try_get_u64_le() else {
            return EndError::Unexpected("received a request without an id".to_owned());
        };
        let request_bytes = body.len();
        if !session.slot(request_bytes, setup).await {
            return EndError::Unexpected("the answers could not be written".to_owned());
        }
        setup.counters.requests.add(1);
        let Some(delivery) = delivery.as_ref().filter(|_| !endpoint.tasks.is_stopped()) else {
            return EndError::Unexpected("this node is shutting down".to_owned());
        };
        let authenticated = session.client.as_ref().zip(setup.tls.as_ref());
        let (session, setup) = (Arc::clone(session), Arc::clone(setup));
        let reply = Reply::new(move |answer| {
            if session.answer(Answer { id, answer, request_bytes }) == Err(PushError::Full) {
                setup.counters.dropped_answers.add(1);
                // There is no room for the answer, so the client gets an empty one. It needs almost
                // no room, so the client's other requests are not affected. If the client reads no
                // answers at all, the write timeout closes its connection.
                let none = Answer { id, answer: None, request_bytes };
                if session.answers.push(Some(none), 0) == Err(PushError::Full) {
                    session.close();
                }
            }
        });
        match authenticated {
            Some((client, tls)) => {
                if let Err(reason) = delivery.service.call_as(client, body, reply) {
                    tls.report(&Denial::new(Cause::Role, reason), reader.channel().peer_address());
                }
            }
            None => delivery.service.call(body, reply),
        }
    }
}

impl Session {
    pub(crate) fn new(
        socket: impl Socket,
        client: Option<Principal>,
        setup: &Setup,
    ) -> Arc<Session> {
        // A change of certificates and a shutdown can each add a goodbye frame.
        let answers_max = setup.limits.requests_inflight_max.saturating_add(3);
        Arc::new(Session {
            client,
            answers: BatchQueue::new(answers_max, setup.limits.answers_bytes_max),
            slots: Mutex::new(Slots { active_at: setup.runtime.now(), ..Slots::default() }),
            close_socket: Mutex::new(Some(Box::new(move || socket.close()))),
        })
    }

    /// Asks the client to send no more requests on this connection, and to close it after the last
    /// answer. Returns false if the queue has no room for this frame.
    pub(crate) fn say_goodbye(&self) -> bool {
        self.answers.push(None, 0).is_ok()
    }

    /// Returns the time of the latest request, or `None` if a request still waits for its answer.
    pub(crate) fn idle_since(&self) -> Option<Duration> {
        let slots = self.slots();
        (slots.count == 0).then_some(slots.active_at)
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        // No callback runs under this lock, so the state is consistent even if a thread has
        // panicked.
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the limits allow another request. Returns false if the connection has ended.
    async fn slot(&self, request_bytes: usize, setup: &Setup) -> bool {
        let Setup { limits, runtime, .. } = setup;
        poll_fn(|context| {
            let mut slots = self.slots();
            slots.active_at = runtime.now();
            if slots.closed {
                return Poll::Ready(false);
            }
            let is_full = slots.count >= limits.requests_inflight_max
                || slots.bytes.saturating_add(request_bytes) > limits.requests_inflight_bytes_max;
            if is_full && slots.count > 0 {
                slots.waiting = Some(context.waker().clone());
                return Poll::Pending;
            }
            slots.count += 1;
            slots.bytes += request_bytes;
            Poll::Ready(true)
        })
        .await
    }

    fn answer(&self, answer: Answer) -> Result<(), PushError> {
        let bytes = ANSWER_OVERHEAD_BYTES + answer.answer.as_ref().map_or(0, Bytes::len);
        self.answers.push(Some(answer), bytes)
    }

    fn free(&self, count: usize, bytes: usize) {
        let mut slots = self.slots();
        slots.count = slots.count.saturating_sub(count);
        slots.bytes = slots.bytes.saturating_sub(bytes);
        let waiting = slots.waiting.take();
        drop(slots);
        waiting.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn close(&self) {
        let close_socket = self.close_socket.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(close) = close_socket {
            close();
        }
        self.answers.close();
        let mut slots = self.slots();
        slots.closed = true;
        let waiting = slots.waiting.take();
        drop(slots);
        waiting.into_iter().for_each(Waker::wake);
    }
}

/// Closes the session when its writer ends or never starts. The reader then ends too.
struct CloseSession(Arc<Session>);

impl Drop for CloseSession {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Encodes answers for the writer.
struct Answers<'s> {
    session: &'s Session,
    setup: &'s Setup,
    /// The number of requests whose answers are encoded but not written yet, and the total size of
    /// these requests in bytes.
    written: (usize, usize),
}

impl Outgoing for Answers<'_> {
    type Item = Option<Answer>;

    fn encode(&mut self, item: Option<Answer>, batch: &mut WriteBatch) {
        let Some(Answer { id, answer, request_bytes }) = item else { return add_goodbye(batch) };
        self.written.0 += 1;
        self.written.1 += request_bytes;
        let body_bytes_max = self.setup.limits.frame_bytes_max;
        let encoded = batch.frame(FrameKind::Response, body_bytes_max, |out| {
            encode_response(id, answer.is_some(), out);
            answer.as_ref()
        });
        if let Err(error) = encoded {
            self.setup.counters.dropped_too_long.add(1);
            tracing::warn!(%error, "an answer is too long to be sent");
            // This response consists only of the header, so it is not too long, and this cannot
            // fail.
            let _ = batch.frame(FrameKind::Response, RESPONSE_HEADER_BYTES, |out| {
                encode_response(id, false, out);
                None
            });
        }
    }

    fn written(&mut self) {
        let (count, bytes) = std::mem::take(&mut self.written);
        if count > 0 {
            self.session.free(count, bytes);
        }
    }
}

fn encode_response(id: u64, is_answered: bool, out: &mut BytesMut) {
    out.put_u64_le(id);
    out.put_u8(u8::from(is_answered));
}
