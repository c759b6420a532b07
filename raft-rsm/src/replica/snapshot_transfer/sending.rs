//! Sends a snapshot to a follower, in chunks. The snapshot is either the newest stored one, or comes straight
//! from a read view of the machine's database (`sending/stream.rs`).
//!
//! The size and number of the chunks in flight follow the speed of the link, and only lost chunks are
//! sent again. The sender keeps only one chunk of a stored snapshot in memory: it reads a lost chunk from
//! disk again. The transport's queue holds at most the chunks in flight.

mod stream;
mod window;

use std::future::poll_fn;
use std::io::{self, Read, Seek, SeekFrom};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{Either, select};
use raft_core::{EntryId, NodeId, SnapshotMeta};

use self::stream::Stream;
use self::window::{Lost, Window};
use crate::codec::image::STUB_BYTES;
use crate::error::{StopReason, with_causes};
use crate::replica::applier::Frozen;
use crate::runtime::{Job, Unfinished, blocking, within};
use crate::storage::{SharedStorage, SnapshotReader};
use crate::sync::{Pace, Watch, Watcher, lock};
use crate::transport::{Packet, SnapshotChunk, SnapshotStatus};
use crate::user_types::state::UnfitState;
use crate::{Runtime, Storage, Transport};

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

/// Holds the latest answer of the receiver. The driver puts the answer here, and the task that
/// sends the snapshot takes it.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    latest: Arc<Watch<Option<SnapshotStatus>>>,
    is_alive: AtomicBool,
    is_cancelled: AtomicBool,
    /// The size of the image in bytes, if the image is streamed from a read view. 0 until the size is known.
    streamed_bytes: AtomicU64,
    /// Set if the view of the database has refused to write its image.
    pub(crate) refusal: OnceLock<UnfitState>,
}

impl Answers {
    pub(crate) fn put(&self, status: SnapshotStatus) {
        self.latest.set(Some(status));
    }

    /// Records that the receiver has answered a heartbeat, which keeps the sender from giving up the
    /// transfer. If a link becomes slow, the answer to a single chunk can arrive so late that the sender
    /// would otherwise have given up.
    pub(crate) fn mark_alive(&self) {
        self.is_alive.store(true, Ordering::Relaxed);
    }

    /// Ends the transfer as if the receiver had refused it. The caller must not `put` another answer
    /// afterwards.
    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        self.put(SnapshotStatus::Refused);
    }

    fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }

    pub(crate) async fn cancelled(&self) {
        Watcher::new(&self.latest).until(|_| self.is_cancelled()).await;
    }

    pub(crate) fn streamed_bytes(&self) -> Option<u64> {
        Some(self.streamed_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }
}

/// The source of the chunks.
enum Image {
    Stored(Box<dyn SnapshotReader>),
    Streamed(Stream),
}

impl Image {
    fn len_bytes(&self) -> u64 {
        match self {
            Image::Stored(reader) => reader.len_bytes(),
            Image::Streamed(stream) => stream.image_bytes,
        }
    }

    fn read(&mut self, offset: u64, len: usize, confirmed: u64) -> io::Result<Bytes> {
        let reader = match self {
            Image::Stored(reader) => reader,
            Image::Streamed(stream) => return stream.read(offset, len, confirmed),
        };
        if reader.stream_position()? != offset {
            reader.seek(SeekFrom::Start(offset))?;
        }
        let mut data = vec![0; len];
        reader.read_exact(&mut data).map(|()| data.into())
    }
}

/// One transfer of a snapshot to a follower.
pub(crate) struct Sending {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) transfer: u64,
    pub(crate) chunk_bytes_max: usize,
    pub(crate) election_timeout: Duration,
    /// Whether the state machine has a database. Only then can the newest snapshot be a stub.
    pub(crate) has_database: bool,
    pub(crate) answers: Arc<Answers>,
    pub(crate) pace: Arc<Pace>,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) on_host: Option<Arc<dyn SharedStorage>>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) runtime: Arc<dyn Runtime>,
}

impl Sending {
    /// Sends the newest stored snapshot.
    ///
    /// # Errors
    /// The disk has failed, and the node must stop.
    pub(crate) async fn run(self) -> Result<TransferResult, StopReason> {
        let Some(storage) = self.on_host.clone() else { return self.send_stored().await };
        // A new snapshot may replace the damaged one while this transfer still reads it.
        let was_damaged = storage.needs_new_snapshot();
        let sent = self.send_stored().await;
        if sent.is_ok() {
            return sent;
        }
        // A host replaces a damaged snapshot from the state in memory, so its replica must keep running.
        let verify = move || storage.find_damage();
        let is_damaged = Job::ReadSnapshot.run(&*self.runtime, verify).await.unwrap_or(false);
        if !is_damaged && !was_damaged {
            return sent;
        }
        // The core begins the next transfer at once, and that one would meet the same damage.
        within(&*self.runtime, self.election_timeout, self.answers.cancelled()).await;
        Ok(TransferResult::Failed)
    }

    async fn send_stored(&self) -> Result<TransferResult, StopReason> {
        let storage = Arc::clone(&self.storage);
        let opened = Job::OpenSnapshot.run(&*self.runtime, move || storage.open_snapshot());
        let opened = match opened.await {
            Ok(opened) => opened,
            Err(Unfinished::Dropped) => return Ok(TransferResult::Failed),
            Err(why @ Unfinished::Panicked(_)) => {
                return Err(StopReason::Storage {
                    problem: format!("cannot open the snapshot: {why}"),
                });
            }
        };
        // A stub may have replaced the snapshot since the driver began this transfer.
        let reader =
            opened?.filter(|reader| !self.has_database || reader.len_bytes() != STUB_BYTES);
        let Some(reader) = reader else { return Ok(TransferResult::Failed) };
        let meta = reader.meta().clone();
        let last = meta.last;
        let image = Arc::new(Mutex::new(Image::Stored(reader)));
        self.send_all(&image, &meta).await.map_err(|error| StopReason::Storage {
            problem: format!("cannot read the snapshot up to {last}: {}", with_causes(&error)),
        })
    }

    /// Sends the state from a read view of the database, which the applier delivers through `frozen`.
    ///
    /// # Errors
    /// The read view cannot write its image, and the node must stop.
    pub(crate) async fn stream(
        self,
        frozen: oneshot::Receiver<Frozen>,
    ) -> Result<TransferResult, StopReason> {
        let frozen = match select(frozen, pin!(self.answers.cancelled())).await {
            Either::Left((Ok(frozen), _)) => frozen,
            Either::Left(_) | Either::Right(_) => return Ok(TransferResult::Failed),
        };
        let meta = frozen.meta.clone();
        let answers = Arc::clone(&self.answers);
        let failed = |error: io::Error| StopReason::Machine {
            problem: format!(
                "it cannot write its state up to {}: {}",
                meta.last,
                with_causes(&error)
            ),
        };
        let pause_min = frozen.machine_bytes().map_or(Duration::ZERO, |_| self.election_timeout);
        let began_at = self.runtime.now();
        let open = Job::OpenSnapshot
            .run(&*self.runtime, move || Stream::open(frozen, self.chunk_bytes_max, &answers));
        let opened = open.await.map_err(io::Error::other).and_then(|opened| opened);
        if let Some(unfit) = opened.as_ref().err().and_then(UnfitState::cause_of) {
            self.answers.refusal.get_or_init(|| unfit);
            return Ok(TransferResult::Failed);
        }
        let Some(stream) = opened.map_err(failed)?? else { return Ok(TransferResult::Failed) };
        let counting_took = self.runtime.now().saturating_sub(began_at);
        self.answers.streamed_bytes.store(stream.image_bytes, Ordering::Relaxed);
        let image = Arc::new(Mutex::new(Image::Streamed(stream)));
        let sent = self.send_all(&image, &meta).await;
        let _ = blocking(&*self.runtime, "drop view", move || drop(image)).await;
        if matches!(sent, Ok(TransferResult::Failed)) {
            // This pause keeps failed transfers from occupying the database all the time. A follower may
            // refuse again and again, and each attempt reads the whole state to count the bytes of the image.
            // So the task pauses for as long as that counting took. A view that knows its length needs no counting,
            // but still costs a database commit.
            within(&*self.runtime, counting_took.max(pause_min), self.answers.cancelled()).await;
        }
        sent.map_err(failed)
    }

    async fn send_all(
        &self,
        image: &Arc<Mutex<Image>>,
        meta: &SnapshotMeta,
    ) -> io::Result<TransferResult> {
        let image_bytes = lock(image).len_bytes();
        let began_at = self.runtime.now();
        let mut window =
            Window::new(image_bytes, self.chunk_bytes_max, self.election_timeout, began_at);
        if self.on_host.is_some() {
            window.share_link();
        }
        // The time from which the rate limit allows the next chunk. `None` until the sender has asked `pace`
        // for that time.
        let mut allowed_at = None;
        let mut answers = Watcher::new(&self.answers.latest);
        loop {
            // The inner loop uses one value of `now` for all chunks, so that it is certain to end. Suppose
            // that it read the clock for each chunk, and that the disk is slow. While one chunk is read from
            // the disk, another chunk could time out, and become due for a retransmission. The inner loop
            // could then go on for ever, and never take an answer.
            let now = self.runtime.now();
            while let Some((offset, len)) = window.due(now) {
                if *allowed_at.get_or_insert_with(|| self.pace.turn(len, now)) > now {
                    break;
                }
                allowed_at = None;
                let chunk = self.chunk(meta, image_bytes, offset);
                let chunk = self.read(image, chunk, len, window.confirmed()).await?;
                window.sent(offset, chunk.data.len(), self.runtime.now());
                self.transport.send(Packet::SnapshotChunk(chunk));
            }
            if window.ask_at() <= now {
                let chunk = self.chunk(meta, image_bytes, window.asked(now));
                self.transport.send(Packet::SnapshotChunk(chunk.sealed()));
            }
            let due_at = window.due(now).and(allowed_at);
            let until = due_at.map_or(window.ask_at(), |at| at.min(window.ask_at()));
            let timeout = until.saturating_sub(self.runtime.now());
            let answer = poll_fn(|cx| answers.poll_next(cx).map(Option::flatten));
            match within(&*self.runtime, timeout, answer).await.flatten() {
                Some(SnapshotStatus::Done) => {
                    // A follower that has the entries already answers `Done` before it has the image. No
                    // snapshot was sent then, so nothing is logged.
                    if window.is_all_sent() {
                        let took = self.runtime.now().saturating_sub(began_at);
                        tracing::info!(
                            node = %self.from, to = %self.to, last = %meta.last, image_bytes, ?took,
                            "sent a snapshot"
                        );
                    }
                    return Ok(TransferResult::Delivered(meta.last));
                }
                Some(SnapshotStatus::Refused) => return Ok(TransferResult::Failed),
                Some(SnapshotStatus::TooLong { image_bytes_max }) => {
                    let last = meta.last;
                    return Ok(TransferResult::TooLong { last, image_bytes, image_bytes_max });
                }
                Some(SnapshotStatus::Continue { reception, offset, held }) => {
                    let now = self.runtime.now();
                    if let Err(Lost) = window.answered(reception, offset, &held, now) {
                        // The receiver has lost the part of the image that it had received. After this
                        // failure, the core begins another transfer, which sends the newest snapshot at that
                        // time.
                        return Ok(TransferResult::Failed);
                    }
                }
                None => {}
            }
            if self.answers.is_alive.swap(false, Ordering::Relaxed) {
                window.heard(self.runtime.now());
            }
            if window.is_given_up(self.runtime.now()) {
                return Ok(TransferResult::Failed);
            }
        }
    }

    /// Returns a chunk without data.
    fn chunk(&self, meta: &SnapshotMeta, image_bytes: u64, offset: u64) -> SnapshotChunk {
        SnapshotChunk {
            from: self.from,
            to: self.to,
            transfer: self.transfer,
            meta: meta.clone(),
            image_bytes,
            offset,
            checksum: 0,
            data: Bytes::new(),
        }
    }

    /// Reads at most `len` bytes into `chunk`, and adds the checksum as soon as the data is in memory.
    async fn read(
        &self,
        image: &Arc<Mutex<Image>>,
        chunk: SnapshotChunk,
        len: usize,
        confirmed: u64,
    ) -> io::Result<SnapshotChunk> {
        if len == 0 {
            return Ok(chunk.sealed());
        }
        let image = Arc::clone(image);
        let work = move || {
            let data = lock(&image).read(chunk.offset, len, confirmed)?;
            Ok(SnapshotChunk { data, ..chunk }.sealed())
        };
        Job::ReadSnapshot.run(&*self.runtime, work).await.map_err(io::Error::other)?
    }
}

#[cfg(test)]
mod tests;
