//! Receives a snapshot from a leader, chunk by chunk. There is one transfer at a time, and its
//! chunks are written as they arrive. If a chunk is missing, the later chunks are held in memory
//! until the missing one arrives.

mod destination;
mod held;
mod staging;

use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use raft_core::{LogIndex, NodeId, SnapshotMeta};

use self::destination::{Arrival, Destination, Finished, WriteError};
use self::held::Held;
pub(crate) use self::staging::Staging;
use crate::codec::image::{STUB, STUB_BYTES};
use crate::error::{StopReason, with_causes};
use crate::replica::applier::{Installed, Staged};
use crate::replica::intake::{Completion, Intake};
use crate::runtime::{Job, blocking_with_cause, within};
use crate::storage::append::WRITE_AGAIN;
use crate::storage::store_stub;
use crate::sync::lock;
use crate::transport::net::queue::{BatchQueue, Closed};
use crate::transport::{Packet, SnapshotChunk, SnapshotResponse, SnapshotStatus};
use crate::{Runtime, Storage, Transport};

/// The maximum number of chunks in the queue to the receiver. The same limit applies separately to
/// the chunks that the receiver holds until a missing one arrives.
pub(super) const CHUNKS_MAX: usize = 64;

/// The maximum total size of the chunks in the queue, in bytes. The same limit applies separately to the held
/// chunks. Chunks beyond a limit are dropped. A sender keeps its chunks in flight within the same limits, and
/// retransmits a dropped chunk.
pub(super) const CHUNK_BYTES_MAX: usize = 16 * 1024 * 1024;

/// While the receiver writes to the disk, it tells the sender at this interval that it is alive.
const ALIVE_EACH: Duration = Duration::from_secs(1);

/// A transfer is given up if no chunk has arrived for this long. If a link becomes slow, a single
/// chunk can take many seconds.
const SILENCE_MAX: Duration = Duration::from_mins(1);

/// If no chunk of a transfer has arrived for this long, any other transfer may replace it.
const STALE_AFTER: Duration = Duration::from_secs(10);

/// After a snapshot did not fit on the disk, the receiver refuses all snapshots for this long.
const FULL_PAUSE: Duration = Duration::from_secs(2);

/// An image that goes straight into a database must leave this much space free, because the node stops if it cannot
/// save that database with the sessions. If the image is smaller than this, twice its size is enough.
const STAGED_EXTRA_BYTES: u64 = 512 * 1024 * 1024;

const NO_ROOM: &str = "the disk has no room for the leader's snapshot; free some space";

/// The queue of chunks from the driver to the receiver.
pub(crate) struct Chunks {
    /// An empty queue accepts any chunk. Otherwise a chunk larger than the limit would never arrive.
    queue: BatchQueue<SnapshotChunk>,
    /// The number of chunks that were dropped because of a wrong checksum.
    damaged: AtomicU64,
    /// The number of transfers that were refused because the image is too long.
    too_long: AtomicU64,
    /// The transfer in progress, for the status.
    reception: Mutex<Option<Reception>>,
}

/// The part of a snapshot that has arrived.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Reception {
    /// The last entry that the snapshot covers.
    pub(crate) last: LogIndex,
    pub(crate) received_bytes: u64,
    pub(crate) image_bytes: u64,
}

impl Default for Chunks {
    fn default() -> Chunks {
        let queue = BatchQueue::new(CHUNKS_MAX, CHUNK_BYTES_MAX);
        let damaged = AtomicU64::new(0);
        let too_long = AtomicU64::new(0);
        Chunks { queue, damaged, too_long, reception: Mutex::new(None) }
    }
}

impl Chunks {
    /// Queues a chunk, or drops it if the queue is full.
    pub(crate) fn push(&self, chunk: SnapshotChunk) {
        let bytes = chunk.data.len();
        // An empty chunk only asks for the status of the transfer. If the queue contains other
        // chunks, the answers to those report the status anyway, so the empty chunk is dropped.
        if bytes > 0 || self.queue.is_empty() {
            let _ = self.queue.push(chunk, bytes);
        }
    }

    pub(crate) fn damaged(&self) -> u64 {
        self.damaged.load(Ordering::Relaxed)
    }

    pub(crate) fn too_long(&self) -> u64 {
        self.too_long.load(Ordering::Relaxed)
    }

    pub(crate) fn reception(&self) -> Option<Reception> {
        *lock(&self.reception)
    }

    fn set_reception(&self, incoming: Option<&Incoming>) {
        *lock(&self.reception) = incoming.map(|incoming| Reception {
            last: incoming.meta.last.index,
            received_bytes: incoming.written,
            image_bytes: incoming.image_bytes,
        });
    }

    pub(crate) fn close(&self) {
        self.queue.close();
    }
}

/// The task that receives snapshots for a node.
pub(crate) struct Receiving {
    pub(crate) id: NodeId,
    pub(crate) image_bytes_max: u64,
    /// Whether the machine's database is in the data directory.
    pub(crate) has_folder: bool,
    pub(crate) is_witness: bool,
    pub(crate) staging: Option<Arc<Staging>>,
    pub(crate) chunks: Arc<Chunks>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) runtime: Arc<dyn Runtime>,
}

/// The transfer in progress.
struct Incoming {
    name: Name,
    meta: SnapshotMeta,
    image_bytes: u64,
    /// A random id for the part of the image that has arrived so far. This part is lost when the node stops
    /// or another transfer begins. If the receiver then starts over, it draws a new id. The sender sees that
    /// the id has changed, and so notices the loss.
    reception: u64,
    written: u64,
    destination: Destination,
    held: Held,
    began_at: Duration,
    heard_at: Duration,
}

/// Remembers transfers that have ended, so that a late chunk from one of them does not begin a new transfer.
/// Three transfers are remembered: the latest one that finished, the latest one that was given up, and the
/// latest one that was refused as too long.
#[derive(Debug, Default)]
struct Over {
    finished: Option<Name>,
    given_up: Option<Name>,
    too_long: Option<Name>,
    /// No transfer begins before this time, because the disk was full.
    full_until: Duration,
    /// Whether a transfer has ended with [`Ended::Full`], and none has finished since.
    was_full: bool,
}

/// Identifies a transfer.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Name {
    from: NodeId,
    transfer: u64,
}

/// Why a transfer has ended early.
enum Ended {
    /// The disk has failed or the node stops, so the receiver ends too.
    Failed,
    /// The snapshot needs this many bytes, and the disk has fewer.
    TooLarge(u64),
    /// The storage or the restorer has found the disk full. Holds the text of that error.
    Full(String),
}

impl Receiving {
    /// Runs until the queue is closed or the disk fails.
    pub(crate) async fn run(self) {
        let mut incoming: Option<Incoming> = None;
        let mut over = Over::default();
        loop {
            let next = poll_fn(|cx| self.chunks.queue.poll_pop(cx));
            let next = match incoming.is_some() {
                true => within(&*self.runtime, SILENCE_MAX, next).await,
                false => Some(next.await),
            };
            match next {
                // A damaged chunk is handled like a lost one: the sender repeats it.
                Some(Ok(chunk)) if !chunk.is_sound() => self.count_damaged(&chunk),
                Some(Ok(mut chunk)) => {
                    // A witness stores a stub at the first chunk. The sender accepts the early `Done`.
                    if self.is_witness {
                        let data = Bytes::from_static(&STUB);
                        chunk = SnapshotChunk { offset: 0, image_bytes: STUB_BYTES, data, ..chunk };
                    }
                    let name = Name { from: chunk.from, transfer: chunk.transfer };
                    let image_bytes = chunk.image_bytes;
                    // The box keeps the task small while no snapshot arrives.
                    match Box::pin(self.take(chunk, incoming.take(), &mut over)).await {
                        Ok(still) => incoming = still,
                        Err(Ended::Failed) => return,
                        Err(Ended::TooLarge(needed_bytes)) => {
                            tracing::warn!(node = %self.id, image_bytes, needed_bytes, "{NO_ROOM}");
                            self.refuse_for_room(name, &mut over);
                        }
                        Err(Ended::Full(error)) => {
                            if !mem::replace(&mut over.was_full, true) {
                                tracing::warn!(node = %self.id, image_bytes, %error, "{NO_ROOM}");
                            }
                            self.refuse_for_room(name, &mut over);
                        }
                    }
                }
                None => over.given_up = incoming.take().map(|stale| stale.name).or(over.given_up),
                Some(Err(Closed)) => return,
            }
            self.chunks.set_reception(incoming.as_ref());
        }
    }

    fn refuse_for_room(&self, name: Name, over: &mut Over) {
        over.full_until = self.runtime.now().saturating_add(FULL_PAUSE);
        self.respond(name, SnapshotStatus::Refused);
    }

    fn count_damaged(&self, chunk: &SnapshotChunk) {
        self.chunks.damaged.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(
            from = %chunk.from, offset = chunk.offset,
            "dropped a part of a snapshot whose checksum is wrong"
        );
    }

    async fn take(
        &self,
        chunk: SnapshotChunk,
        incoming: Option<Incoming>,
        over: &mut Over,
    ) -> Result<Option<Incoming>, Ended> {
        let name = Name { from: chunk.from, transfer: chunk.transfer };
        if over.finished == Some(name) {
            self.respond(name, SnapshotStatus::Done);
            return Ok(incoming);
        }
        let now = self.runtime.now();
        let mut current = match incoming {
            Some(current) if current.name == name => current,
            other => {
                if chunk.image_bytes > self.image_bytes_max {
                    self.refuse_too_long(name, &chunk, over);
                    return Ok(other);
                }
                let may_begin = now >= over.full_until
                    && over.given_up != Some(name)
                    && other.as_ref().is_none_or(|other| other.yields_to(&chunk, now));
                if !may_begin {
                    self.respond(name, SnapshotStatus::Refused);
                    return Ok(other);
                }
                over.given_up = other.map(|other| other.name).or(over.given_up);
                self.begin(name, &chunk, now).await?
            }
        };
        current.heard_at = now;
        if !current.fits(&chunk) {
            self.respond(name, SnapshotStatus::Refused);
            over.given_up = Some(name);
            return Ok(None);
        }
        if chunk.offset > current.written && !chunk.data.is_empty() {
            current.held.insert(chunk.offset, chunk.data);
        } else if chunk.offset == current.written {
            let mut next = Some(chunk.data);
            while let Some(data) = next {
                current = self.write(current, data).await?;
                next = current.held.take(current.written);
            }
        }
        if current.written < current.image_bytes {
            self.respond(name, current.status(None));
            return Ok(Some(current));
        }
        self.chunks.set_reception(Some(&current));
        self.finish(current).await?;
        over.finished = Some(name);
        over.was_full = false;
        self.respond(name, SnapshotStatus::Done);
        Ok(None)
    }

    /// Refuses a chunk of an image that is too long. Each transfer is logged and counted in `too_long` only
    /// once, at its first refused chunk.
    fn refuse_too_long(&self, name: Name, chunk: &SnapshotChunk, over: &mut Over) {
        let image_bytes_max = self.image_bytes_max;
        self.respond(name, SnapshotStatus::TooLong { image_bytes_max });
        if over.too_long != Some(name) {
            over.too_long = Some(name);
            self.chunks.too_long.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                from = %chunk.from, bytes = chunk.image_bytes, image_bytes_max,
                "refused a snapshot that is longer than snapshot_bytes_max; raise this option, and restart the node"
            );
        }
    }

    /// Returns the disk space that a stored image needs. If the data directory has a database, this is
    /// twice the size of the image, because the image is also restored into that database.
    fn stored_bytes(&self, image_bytes: u64) -> u64 {
        let copies = if self.has_folder { 2 } else { 1 };
        image_bytes.saturating_mul(copies)
    }

    async fn begin(
        &self,
        name: Name,
        chunk: &SnapshotChunk,
        now: Duration,
    ) -> Result<Incoming, Ended> {
        let staging = self.staging.clone().filter(|it| it.takes(&chunk.meta));
        let stored_bytes = self.stored_bytes(chunk.image_bytes);
        let needed_bytes = match staging {
            Some(_) => stored_bytes.min(chunk.image_bytes.saturating_add(STAGED_EXTRA_BYTES)),
            None => stored_bytes,
        };
        let room_bytes = self.storage.room_bytes().await.unwrap_or(u64::MAX);
        if room_bytes < needed_bytes {
            return Err(Ended::TooLarge(needed_bytes));
        }
        let arrival = Arrival {
            storage: Arc::clone(&self.storage),
            meta: chunk.meta.clone(),
            image_bytes: chunk.image_bytes,
            lacks_room_for: (room_bytes < stored_bytes).then_some(stored_bytes),
        };
        let has_folder = self.has_folder;
        let work = move || Destination::create(arrival, staging, has_folder);
        let destination = self.blocking(work).await?;
        Ok(Incoming {
            name,
            meta: chunk.meta.clone(),
            image_bytes: chunk.image_bytes,
            reception: self.runtime.random(),
            written: 0,
            destination,
            held: Held::default(),
            began_at: now,
            heard_at: now,
        })
    }

    async fn write(&self, mut current: Incoming, data: Bytes) -> Result<Incoming, Ended> {
        if data.is_empty() {
            return Ok(current);
        }
        let name = current.name;
        let status = current.status(Some(current.written));
        let work = move || {
            current.written += data.len() as u64;
            current.destination = current.destination.write(data)?;
            Ok(current)
        };
        self.alive_during(self.blocking(work), name, &status).await
    }

    async fn finish(&self, current: Incoming) -> Result<(), Ended> {
        let status = current.status(None);
        let Incoming { name, meta, image_bytes, destination, began_at, .. } = current;
        let finished = self.blocking(move || destination.finish());
        let (stored_bytes, staged) = match self.alive_during(finished, name, &status).await? {
            Finished::Stored(staged) => (image_bytes, staged),
            Finished::Staged(staged) => {
                match self.alive_during(self.install(staged), name, &status).await? {
                    Installed::Saved => (STUB_BYTES, None),
                    Installed::Needless => return Ok(()),
                }
            }
        };
        let took = self.runtime.now().saturating_sub(began_at);
        tracing::info!(
            node = %self.id, from = %name.from, last = %meta.last, image_bytes, ?took,
            "received a snapshot"
        );
        // Inform this node's driver before the leader. Once the leader knows that the snapshot has
        // arrived, it sends the entries that follow the snapshot. The core can append these entries
        // only if it already knows about the snapshot.
        self.intake.complete(Completion::SnapshotReceived {
            meta,
            image_bytes: stored_bytes,
            staged,
        });
        Ok(())
    }

    /// Replaces the database, and then stores a stub. `applier/install.rs` explains this order.
    async fn install(&self, staged: Box<Staged>) -> Result<Installed, Ended> {
        let meta = staged.meta.clone();
        let (done, installed) = oneshot::channel();
        self.intake.complete(Completion::SnapshotStaged(staged, done));
        let installed = installed.await.map_err(|_| Ended::Failed)?;
        if installed == Installed::Needless {
            return Ok(installed);
        }
        // Another transfer would need room for a second state, so the node waits until the stub fits.
        let mut was_full = false;
        while !self.chunks.queue.is_closed() {
            let storage = Arc::clone(&self.storage);
            let meta = meta.clone();
            match self.blocking(move || Ok(store_stub(&*storage, meta)?)).await {
                Err(Ended::Full(error)) => {
                    if !mem::replace(&mut was_full, true) {
                        tracing::warn!(node = %self.id, %error, "{NO_ROOM}");
                    }
                    self.runtime.sleep(WRITE_AGAIN).await;
                }
                stored => return stored.map(|()| installed),
            }
        }
        Err(Ended::Failed)
    }

    /// Waits for `work`, and regularly tells the sender that this node is alive.
    async fn alive_during<T>(
        &self,
        work: impl Future<Output = T>,
        name: Name,
        status: &SnapshotStatus,
    ) -> T {
        let mut work = pin!(work);
        loop {
            match within(&*self.runtime, ALIVE_EACH, work.as_mut()).await {
                Some(result) => return result,
                None => self.respond(name, status.clone()),
            }
        }
    }

    /// Runs `work` on another thread. Stops the node if the disk has failed.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, WriteError> + Send + 'static,
    ) -> Result<T, Ended> {
        let result = match self.staging {
            // A restorer can hang, so a host must not wait for it on a thread that its log needs.
            Some(_) => Job::BuildSnapshot.run(&*self.runtime, work).await,
            None => blocking_with_cause(&*self.runtime, "receive snapshot", work).await,
        };
        let problem = match result {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(WriteError::NoRoomForCopy(bytes))) => return Err(Ended::TooLarge(bytes)),
            Ok(Err(error)) if error.is_full() => return Err(Ended::Full(with_causes(&error))),
            Ok(Err(error)) => with_causes(&error),
            Err(lost) => lost.to_string(),
        };
        let problem = format!("cannot write a snapshot from the leader: {problem}");
        self.intake.complete(Completion::Stop(StopReason::Storage { problem }));
        Err(Ended::Failed)
    }

    fn respond(&self, name: Name, status: SnapshotStatus) {
        self.transport.send(Packet::SnapshotResponse(SnapshotResponse {
            from: self.id,
            to: name.from,
            transfer: name.transfer,
            status,
        }));
    }
}

impl Incoming {
    /// Returns whether the transfer of `chunk` may replace this one.
    fn yields_to(&self, chunk: &SnapshotChunk, now: Duration) -> bool {
        self.name.from == chunk.from
            || chunk.meta.last >= self.meta.last
            || now.saturating_sub(self.heard_at) > STALE_AFTER
    }

    /// Returns which part of the image has arrived. If a chunk is being written, `writing` is its
    /// offset, and the chunk counts as arrived.
    fn status(&self, writing: Option<u64>) -> SnapshotStatus {
        SnapshotStatus::Continue {
            reception: self.reception,
            offset: self.written,
            held: writing.into_iter().chain(self.held.offsets()).collect(),
        }
    }

    /// Returns whether `chunk` describes the same snapshot as the first chunk did.
    fn fits(&self, chunk: &SnapshotChunk) -> bool {
        let end = chunk.offset.checked_add(chunk.data.len() as u64);
        chunk.meta == self.meta
            && chunk.image_bytes == self.image_bytes
            && end.is_some_and(|end| end <= self.image_bytes)
    }
}

#[cfg(test)]
mod tests;
