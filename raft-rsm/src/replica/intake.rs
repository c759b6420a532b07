//! The queues for all inputs of a driver: requests, packets from peers, and results of the node's
//! own tasks. The driver takes all queued inputs at once.

use std::mem;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use raft_core::{
    EntryId, Envelope, FetchId, Fetched, Message, NodeId, SnapshotMeta, SnapshotOutcome,
};

use crate::codec::payload::Draft;
use crate::consistency::Consistency;
use crate::error::{
    MembershipError, ProposeError, QueryError, SnapshotError, StopReason, TransferError,
};
use crate::membership::MembershipChange;
use crate::options::Options;
use crate::replica::checksum::ChecksumPoint;
use crate::replica::machine::Value;
use crate::replica::responder::{
    ChangeCaller, Proposer, Responder, SnapshotCaller, TransferCaller,
};
use crate::replica::sessions::TableUsage;
use crate::status::Refused;
use crate::storage::StorageError;
use crate::sync::lock;
use crate::transport::{Inbox, Packet};

/// A request of a local caller or a remote client. The queue for requests has limits; beyond them,
/// the answer is `Busy`.
pub(crate) enum Request {
    Propose {
        draft: Draft,
        respond: Proposer,
    },
    Query {
        query: Value,
        consistency: Consistency,
        /// How long the query may wait until the machine is ready for it
        /// ([`crate::StateMachine::is_ready`]).
        wait: Duration,
        /// The size of the query, which counts toward the limit for waiting queries, in bytes.
        len_bytes: usize,
        respond: Responder<Value, QueryError>,
    },
    Change {
        change: MembershipChange,
        respond: ChangeCaller,
    },
    /// Gives a member a new incarnation, if the configuration has its id and address.
    Rejoin {
        member: raft_core::Member,
        respond: ChangeCaller,
    },
    Transfer {
        to: Option<NodeId>,
        respond: TransferCaller,
    },
    Snapshot(SnapshotCaller),
}

/// The result of a task of this node. The driver limits how many tasks run, so this queue needs no
/// limit of its own.
#[derive(Debug)]
pub(crate) enum Completion {
    /// The machine has applied all entries up to `last`. `time` is the log time of that entry,
    /// `due` is the log time at which something in the machine expires next, `fill` tells how full
    /// the session table is, and `version` is the version of the machine that is in force.
    Applied { last: EntryId, time: Duration, due: Option<Duration>, fill: TableUsage, version: u32 },
    /// The running checksum at an index at which the replicas compare their states.
    Marked(ChecksumPoint),
    /// The machine was restored from this snapshot. `image_bytes` is 0 if the state contained the
    /// snapshot already. The other fields have the same meaning as in `Applied`.
    Restored {
        meta: SnapshotMeta,
        image_bytes: u64,
        time: Duration,
        due: Option<Duration>,
        fill: TableUsage,
        version: u32,
    },
    /// A snapshot of the machine is durable.
    SnapshotTaken { meta: SnapshotMeta, image_bytes: u64 },
    /// No snapshot was taken, because there was nothing new to store.
    SnapshotSkipped,
    /// The snapshot did not fit on the disk, and was discarded after this many bytes.
    SnapshotLacksRoom { written_bytes: u64 },
    /// A snapshot from the leader is durable.
    SnapshotReceived { meta: SnapshotMeta, image_bytes: u64 },
    /// A snapshot transfer to a follower has ended.
    SnapshotSent { to: NodeId, transfer: u64, result: Result<TransferResult, StopReason> },
    /// Storage has read entries that the core no longer keeps in memory.
    Fetched { id: FetchId, result: Result<Fetched, StorageError> },
    /// The node must stop.
    Stop(StopReason),
}

/// The result of a snapshot transfer to a follower.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum TransferResult {
    /// The receiver has all entries up to this one, from this snapshot or because it had them
    /// already.
    Delivered(EntryId),
    Failed,
    /// The image of the snapshot (the serialized state) is longer than the receiver accepts.
    TooLong {
        last: EntryId,
        image_bytes: u64,
        image_bytes_max: u64,
    },
}

impl TransferResult {
    /// Converts the result for the core.
    pub(crate) fn outcome(self) -> SnapshotOutcome {
        match self {
            TransferResult::Delivered(last) => SnapshotOutcome::Delivered(last),
            TransferResult::Failed | TransferResult::TooLong { .. } => SnapshotOutcome::Failed,
        }
    }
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
    fn is_full(self, bytes: usize, max: Load) -> bool {
        self.count >= max.count || (self.bytes > 0 && self.bytes.saturating_add(bytes) > max.bytes)
    }

    fn add(&mut self, bytes: usize) {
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
    fn is_empty(&self) -> bool {
        let Batch { completions, disconnected, packets, requests, refused: _ } = self;
        completions.is_empty()
            && disconnected.is_empty()
            && packets.is_empty()
            && requests.is_empty()
    }
}

/// The capacity to which an empty list shrinks after a burst, in items. A list shrinks only if its
/// capacity is more than four times as large. Otherwise it would often shrink and grow again.
pub(crate) const KEPT_ITEMS: usize = 1024;

pub(crate) fn shrink_after_burst<T>(list: &mut Vec<T>) {
    if list.capacity() > 4 * KEPT_ITEMS {
        list.shrink_to(KEPT_ITEMS);
    }
}

impl Batch {
    /// Frees the memory that a burst of inputs has left in an empty batch.
    fn shrink(&mut self) {
        let Batch { completions, disconnected: _, packets, requests, refused: _ } = self;
        shrink_after_burst(completions);
        shrink_after_burst(packets);
        shrink_after_burst(requests);
    }
}

impl Request {
    fn len_bytes(&self) -> usize {
        match self {
            Request::Propose { draft, .. } => draft.encoded().len(),
            Request::Query { len_bytes, .. } => *len_bytes,
            Request::Change { change, .. } => change.len_bytes(),
            Request::Rejoin { member, .. } => member.address.len(),
            Request::Transfer { .. } | Request::Snapshot(_) => 0,
        }
    }

    /// Refuses a request that the driver has not taken. The request has no effect.
    pub(crate) fn refuse(self, why: Refusal) {
        match self {
            Request::Propose { respond, .. } => respond.fail(match why {
                Refusal::Busy => ProposeError::Busy,
                Refusal::NoLeader => ProposeError::NotLeader { leader: None },
                Refusal::Stopped => ProposeError::Stopped,
            }),
            Request::Query { respond, .. } => respond.answer(Err(match why {
                Refusal::Busy => QueryError::Busy,
                Refusal::NoLeader => QueryError::NotLeader { leader: None },
                Refusal::Stopped => QueryError::Stopped,
            })),
            Request::Change { respond, .. } | Request::Rejoin { respond, .. } => {
                respond.answer(Err(match why {
                    Refusal::Busy => MembershipError::Busy,
                    Refusal::NoLeader => MembershipError::NotLeader { leader: None },
                    Refusal::Stopped => MembershipError::Stopped,
                }))
            }
            Request::Transfer { respond, .. } => respond.answer(Err(match why {
                Refusal::Busy => TransferError::Busy,
                Refusal::NoLeader => TransferError::NotLeader { leader: None },
                Refusal::Stopped => TransferError::Stopped,
            })),
            Request::Snapshot(caller) => caller.answer(Err(match why {
                Refusal::Busy => SnapshotError::Busy,
                Refusal::NoLeader => SnapshotError::NothingApplied,
                Refusal::Stopped => SnapshotError::Stopped,
            })),
        }
    }
}

/// Why a request is refused.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Refusal {
    Busy,
    /// The node has no data yet.
    NoLeader,
    Stopped,
}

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
        let inner = Inner {
            batch: Batch::default(),
            payloads: BytesMut::new(),
            packet_bytes: 0,
            queries: Load::default(),
            others: Load::default(),
            pending: Pending::default(),
            closed: false,
            waker: None,
        };
        Intake { inner: Mutex::new(inner), limits }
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
        let _emptied = match &mut request {
            Request::Propose { draft, .. } => draft.move_into(&mut inner.payloads),
            Request::Query { .. }
            | Request::Change { .. }
            | Request::Rejoin { .. }
            | Request::Transfer { .. }
            | Request::Snapshot(_) => None,
        };
        inner.batch.requests.push(request);
        wake(inner);
    }

    /// Wakes the driver after queries were answered, if at least half of the limit for queries is
    /// in use. The driver then reports how many queries are still pending, which makes room for new
    /// ones. Below half of the limit, the driver reports this with the next input.
    pub(crate) fn queries_answered(&self) {
        let inner = lock(&self.inner);
        let load = inner.queries + inner.pending.queries;
        let Load { count, bytes } = self.limits.queries;
        if load.count >= count / 2 || load.bytes >= bytes / 2 {
            wake(inner);
        }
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
        empty.shrink();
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

    /// Closes the queues, and returns the inputs that were left in them.
    pub(crate) fn close(&self) -> Batch {
        let mut inner = lock(&self.inner);
        inner.closed = true;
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
        Packet::Raft(Envelope { message, .. }) => match message {
            Message::AppendEntries { entries, .. } => entries.cost_bytes(),
            Message::PreVote { .. }
            | Message::PreVoteResponse { .. }
            | Message::RequestVote { .. }
            | Message::VoteResponse { .. }
            | Message::AppendResponse(_)
            | Message::Heartbeat { .. }
            | Message::HeartbeatResponse { .. }
            | Message::TimeoutNow
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. } => 0,
        },
        Packet::SnapshotChunk(chunk) => chunk.data.len(),
        Packet::SnapshotResponse(response) => response.status.held_bytes(),
        Packet::Checksum(_) => 0,
    };
    OVERHEAD_BYTES + content
}

#[cfg(test)]
mod tests;
