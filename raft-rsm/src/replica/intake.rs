//! The queues in which requests, packets from peers and results of I/O wait for the driver. The
//! driver takes all queued inputs at once.

use std::mem;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use futures::channel::oneshot;
use raft_core::{Envelope, FetchId, Fetched, Message, NodeId, SnapshotMeta};

use crate::error::StopReason;
use crate::options::Options;
use crate::replica::applier::Frozen;
use crate::replica::request::{Refusal, Request};
use crate::replica::snapshot_transfer::sending::TransferResult;
use crate::status::{FollowerStatus, Refused, Status};
use crate::storage::StorageError;
use crate::sync::lock;
use crate::transport::{Inbox, Packet};

/// The result of I/O that the driver has started, or an order to stop. The driver limits its I/O, so
/// this queue needs no limit of its own.
#[derive(Debug)]
pub(crate) enum Completion {
    /// A snapshot from the leader is durable.
    SnapshotReceived { meta: SnapshotMeta, image_bytes: u64 },
    /// A snapshot transfer to a follower has ended.
    SnapshotSent { to: NodeId, transfer: u64, result: Result<TransferResult, StopReason> },
    /// The host lets a transfer begin, which needs a view of the database.
    MayFreeze(oneshot::Sender<Frozen>),
    /// Storage has read entries that the core no longer keeps in memory.
    Fetched { id: FetchId, result: Result<Fetched, StorageError> },
    /// The result of [`crate::Storage::check`].
    StorageChecked(Result<(), StorageError>),
    /// The result of [`crate::Storage::room_bytes`].
    FreeSpace(Option<u64>),
    /// The status of another node, or `None` if the node has not answered.
    PeerStatus(NodeId, Option<Box<Status>>),
    /// A host was asked for a status, and has no replica of this group.
    NoReplica(NodeId),
    /// A caller waits for the leader of this replica on a host, without a request to the replica.
    Awaited,
    /// A call of [`crate::Raft::followers`]. It is no request, because a busy node must answer it too.
    AskFollowers(oneshot::Sender<Vec<FollowerStatus>>),
    /// The node must stop.
    Stop(StopReason),
}

/// The inputs that the driver takes in one round.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) completions: Vec<Completion>,
    pub(crate) disconnected: Vec<NodeId>,
    pub(crate) packets: Vec<Packet>,
    pub(crate) requests: Vec<Request>,
    pub(crate) refused: Refused,
}

/// The input queues of a driver.
pub(crate) struct Intake {
    inner: Mutex<Inner>,
    limits: Limits,
}

#[derive(Default)]
struct Inner {
    batch: Batch,
    /// The free part of the buffer that the next short proposals will share.
    payloads: BytesMut,
    packet_bytes: usize,
    /// The number and the size of the queries in the batch.
    queries: Load,
    /// The number and the size of all other requests in the batch.
    others: Load,
    /// The requests that the driver has taken and not answered yet, as of its last call of
    /// [`Intake::poll_take`].
    pending: Pending,
    closed: bool,
    waker: Option<Waker>,
}

struct Limits {
    packets_max: usize,
    packet_bytes_max: usize,
    queries: Load,
    others: Load,
}

/// A number of requests, and their total size in bytes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

/// The requests that the driver has taken and not answered yet. For `others`, only the number is
/// limited here, because the core itself limits the bytes of proposals.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pending {
    pub(crate) queries: Load,
    pub(crate) others: usize,
}

impl Load {
    /// Returns whether another request of `bytes` bytes would exceed `max`. A request that is
    /// larger than the whole limit is accepted if no other request waits. The core then reports
    /// that the request is too large, which tells the caller more than `Busy`.
    pub(crate) fn is_full(self, bytes: usize, max: Load) -> bool {
        self.count >= max.count || (self.bytes > 0 && self.bytes.saturating_add(bytes) > max.bytes)
    }

    pub(crate) fn add(&mut self, bytes: usize) {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl std::ops::Add for Load {
    type Output = Load;

    fn add(self, other: Load) -> Load {
        let (count, bytes) = (self.count + other.count, self.bytes.saturating_add(other.bytes));
        Load { count, bytes }
    }
}

impl Batch {
    /// Tells the callers of all requests that the node has stopped.
    pub(crate) fn refuse(self) {
        self.requests.into_iter().for_each(|request| request.refuse(Refusal::Stopped));
    }

    fn is_empty(&self) -> bool {
        let Batch { completions, disconnected, packets, requests, refused: _ } = self;
        completions.is_empty()
            && disconnected.is_empty()
            && packets.is_empty()
            && requests.is_empty()
    }

    /// Shrinks each list that has space for more than four times `items`.
    fn shrink_to(&mut self, items: usize) {
        fn shrink<T>(list: &mut Vec<T>, items: usize) {
            if list.capacity() > 4 * items {
                list.shrink_to(items);
            }
        }
        shrink(&mut self.completions, items);
        shrink(&mut self.packets, items);
        shrink(&mut self.requests, items);
    }
}

/// The capacity to which an empty list shrinks right after a burst, in items.
pub(crate) const KEPT_ITEMS: usize = 1024;

impl Intake {
    pub(crate) fn new(options: &Options) -> Intake {
        let limits = Limits {
            packets_max: options.packets_pending_max,
            packet_bytes_max: options.packets_pending_bytes_max,
            queries: Load {
                count: options.queries_pending_max,
                bytes: options.queries_pending_bytes_max,
            },
            others: Load {
                count: options.requests_pending_max,
                bytes: options.requests_pending_bytes_max,
            },
        };
        Intake { inner: Mutex::default(), limits }
    }

    /// Queues a request, or refuses it if the queue is full or the node has stopped.
    pub(crate) fn request(&self, mut request: Request) {
        let len_bytes = request.len_bytes();
        let mut inner = lock(&self.inner);
        let is_query = matches!(request, Request::Query { .. });
        let busy = match is_query {
            true => (inner.queries + inner.pending.queries).is_full(len_bytes, self.limits.queries),
            false => {
                let pending = Load { count: inner.pending.others, bytes: 0 };
                (inner.others + pending).is_full(len_bytes, self.limits.others)
            }
        };
        if inner.closed || busy {
            let why = if inner.closed { Refusal::Stopped } else { Refusal::Busy };
            inner.batch.refused.requests += 1;
            drop(inner);
            request.refuse(why);
            return;
        }
        match is_query {
            true => inner.queries.add(len_bytes),
            false => inner.others.add(len_bytes),
        }
        // The draft's former buffer is freed after the lock is released. The thread that has allocated
        // a buffer frees it fastest.
        let mut _emptied = None;
        if let Request::Propose { draft, .. } = &mut request {
            let is_alone = inner.batch.requests.is_empty();
            _emptied = draft.move_into(&mut inner.payloads, is_alone);
        }
        inner.batch.requests.push(request);
        wake(inner);
    }

    /// Returns the limits for proposals and operations.
    pub(crate) fn proposals_max(&self) -> Load {
        self.limits.others
    }

    /// Counts a request that was refused before it reached this queue.
    pub(crate) fn count_refused_request(&self) {
        lock(&self.inner).batch.refused.requests += 1;
    }

    pub(crate) fn complete(&self, completion: Completion) {
        let mut inner = lock(&self.inner);
        if !inner.closed {
            inner.batch.completions.push(completion);
            wake(inner);
        }
    }

    /// Swaps the queued inputs for `empty`, which must be an empty batch. Waits if no input is
    /// queued. `pending` counts the requests that the driver has taken earlier and not answered
    /// yet.
    pub(crate) fn poll_take(
        &self,
        cx: &mut Context<'_>,
        empty: &mut Batch,
        pending: Pending,
    ) -> Poll<()> {
        let mut inner = lock(&self.inner);
        inner.pending = pending;
        let refused = mem::take(&mut inner.batch.refused);
        empty.refused.packets += refused.packets;
        empty.refused.requests += refused.requests;
        empty.shrink_to(KEPT_ITEMS);
        if inner.batch.is_empty() {
            inner.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        inner.packet_bytes = 0;
        // The driver gets these requests now, but its argument `pending` includes them only from
        // the next call on. Until then they are counted here.
        let (queries, others) = (mem::take(&mut inner.queries), mem::take(&mut inner.others));
        inner.pending.queries = inner.pending.queries + queries;
        inner.pending.others += others.count;
        inner.batch.refused = mem::take(&mut empty.refused);
        mem::swap(&mut inner.batch, empty);
        Poll::Ready(())
    }

    /// Is ready if an input is queued.
    pub(crate) fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut inner = lock(&self.inner);
        inner.waker = Some(cx.waker().clone());
        if inner.batch.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Frees the unused memory of the queues.
    pub(crate) fn shrink(&self) {
        let mut inner = lock(&self.inner);
        inner.batch.shrink_to(0);
        inner.payloads = BytesMut::new();
    }

    /// Frees the places of requests that the driver answers before its next [`Intake::poll_take`].
    pub(crate) fn release(&self, queries: usize, others: usize) {
        let pending = &mut lock(&self.inner).pending;
        pending.queries.count = pending.queries.count.saturating_sub(queries);
        pending.others = pending.others.saturating_sub(others);
    }

    /// Closes the queues, and returns the inputs that were left in them.
    pub(crate) fn close(&self) -> Batch {
        let mut inner = lock(&self.inner);
        // The waker keeps the driver's runtime alive, with its descriptors.
        (inner.closed, inner.waker) = (true, None);
        mem::take(&mut inner.batch)
    }
}

/// Wakes the driver after the lock is released, because the driver needs the lock at once.
fn wake(mut inner: MutexGuard<'_, Inner>) {
    if let Some(waker) = inner.waker.take() {
        drop(inner);
        waker.wake();
    }
}

impl Inbox for Intake {
    fn deliver(&self, packet: Packet) {
        let len_bytes = packet_bytes(&packet);
        let mut inner = lock(&self.inner);
        if inner.closed {
            return;
        }
        // An empty queue accepts a packet of any size. Otherwise a packet that is larger than the
        // limit would never arrive, however often it is sent.
        let full = inner.batch.packets.len() >= self.limits.packets_max
            || inner.packet_bytes.saturating_add(len_bytes) > self.limits.packet_bytes_max;
        if full && !inner.batch.packets.is_empty() {
            inner.batch.refused.packets += 1;
            return;
        }
        inner.packet_bytes += len_bytes;
        inner.batch.packets.push(packet);
        wake(inner);
    }

    fn disconnected(&self, peer: NodeId) {
        let mut inner = lock(&self.inner);
        // Each peer is listed once, so the list is no longer than the cluster.
        if !inner.closed && !inner.batch.disconnected.contains(&peer) {
            inner.batch.disconnected.push(peer);
            wake(inner);
        }
    }
}

/// Returns the size of a packet that counts toward the limit, in bytes.
fn packet_bytes(packet: &Packet) -> usize {
    const OVERHEAD_BYTES: usize = 128;
    let content = match packet {
        Packet::Raft(Envelope { message: Message::AppendEntries { entries, .. }, .. }) => {
            entries.cost_bytes()
        }
        Packet::SnapshotChunk(chunk) => chunk.data.len(),
        Packet::SnapshotResponse(response) => response.status.held_bytes(),
        Packet::Raft(_) | Packet::Checksum(_) => 0,
    };
    OVERHEAD_BYTES + content
}

#[cfg(test)]
mod tests;
