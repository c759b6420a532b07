//! Appends the waiting changes of all groups as one record, with one sync. All methods block.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{io, mem};

use super::index::Index;
use super::lengths::Lengths;
use super::lists::Lists;
use super::moves::{Moves, Step};
use super::record::{self, Header, Place};
use super::replay::Replay;
use super::request::{IfFull, Request};
use super::segments::Segments;
use super::space::{Purpose, Space};
use super::{SharedLog, Usage, unchanged};
use crate::error::is_full;
use crate::storage::data_dir::{DataDir, LOCK};
use crate::storage::fs::File;
use crate::storage::wal::{MarkerFile, SyncMarker};
use crate::storage::{Env, StorageError, file_check};
use crate::sync::lock;

/// A record takes no further change beyond this much data.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Zeroes ahead of the log save time only if they have room for this many records.
const PREALLOCATE_RECORDS_MIN: u64 = 8;

/// An idle log writes its sync marker again after this many checks. Only a write shows that a disk hangs.
const IDLE_CHECKS_MAX: u32 = 10;

/// One check looks at this many of the older segments, because writes wait for it.
const CHECKED_SEGMENTS_MAX: usize = 64;

/// On a full disk, a step of moves has at least this size. Otherwise its headers could outweigh the gain.
const SHORT_STEP_BYTES_MIN: u64 = 4096;

pub(super) struct Writer {
    file: Arc<dyn File>,
    segment: u64,
    next: Place,
    /// The length of `file`, with the zeroes at its end.
    length: u64,
    /// The lengths of the older segments.
    lengths: Lengths,
    pub(super) marker: MarkerFile,
    lists: Lists,
    space: Space,
    /// The changes of the next record.
    batch: Vec<Request>,
    /// Whether the sync marker must be durable before the next answers, because they report a vote.
    syncs_marker: bool,
    /// Whether the batch is durable, and waits only for the sync marker.
    is_synced: bool,
    moves: Option<Moves>,
    /// A segment that the last record no longer needs.
    freed: Option<u64>,
    /// Whether some change waits for room.
    is_full: bool,
    /// Set during a flush. If a flush panics, it stays set.
    pub(super) is_busy: bool,
    /// The number of checks since the last sync.
    idle_checks: u32,
    usage: Usage,
    buffer: Vec<u8>,
    lock_file: Option<Arc<dyn File>>,
    /// The last field, so the lock is released after the files are closed.
    pub(super) dir: Arc<DataDir>,
}

impl Writer {
    /// Removes a torn record, and makes the rest of the log durable.
    pub(super) fn open(
        env: &Env,
        dir: &Arc<DataDir>,
        segments: &Segments,
        replay: &Replay,
    ) -> Result<Writer, StorageError> {
        let (&segment, &offset) = replay.lengths.last_key_value().ok_or(StorageError::Stopped)?;
        let path = segments.path(segment);
        let file = segments.open(segment)?.ok_or(StorageError::Stopped)?;
        // After a failed sync, the system takes the cached record for written.
        if let Some((header, record)) = &replay.unsynced {
            file.write_at(record, header.offset.into())
                .map_err(StorageError::io("write", &path))?;
        }
        file.set_len(offset).map_err(StorageError::io("cut", &path))?;
        file.sync().map_err(StorageError::io("sync", &path))?;
        segments.sync_names()?;
        let sequence = replay.next_sequence;
        let own = dir.owner.identity.incarnation;
        let mut writer = Writer {
            file,
            segment,
            next: Place { sequence, offset, salt: segments.salt(segment) },
            length: offset,
            lengths: Lengths::new(replay.lengths.range(..segment).map(|(at, bytes)| (*at, *bytes))),
            marker: MarkerFile::open(&*env.fs, &segments.dir, own, SyncMarker::of(sequence - 1))?,
            lists: Lists::open(segments)?,
            space: Space::new(env),
            batch: Vec::new(),
            syncs_marker: false,
            is_synced: false,
            moves: None,
            freed: None,
            is_full: false,
            is_busy: false,
            idle_checks: 0,
            usage: Usage { live_bytes: replay.index.live_bytes, ..Usage::default() },
            buffer: Vec::new(),
            lock_file: env.fs.open(&dir.path.join(LOCK)).ok(),
            dir: Arc::clone(dir),
        };
        writer.plan_reserve(&replay.index, 0);
        writer.space.renew();
        if let Some((header, record)) = &replay.unsynced {
            writer.copy_list(segments, &record[..header.frame_bytes()], Purpose::Upkeep)?;
        }
        Ok(writer)
    }

    /// Fails if an operator has removed or replaced a file. Otherwise measures the free space.
    pub(super) fn check(&mut self, log: &SharedLog) -> Result<(), StorageError> {
        self.check_files(log)?;
        self.lists.sync(&log.segments)?;
        self.space.renew();
        self.measure_room(log);
        self.idle_checks = (self.idle_checks + 1) % IDLE_CHECKS_MAX;
        if self.idle_checks > 0 || self.usage.room_bytes == 0 {
            return Ok(());
        }
        match self.marker.write(SyncMarker::of(self.next.sequence - 1)) {
            Err(error) if may_repeat(&error) => Ok(()),
            written => written.and_then(|()| self.marker.sync()),
        }
    }

    fn check_files(&mut self, log: &SharedLog) -> Result<(), StorageError> {
        let fs = &log.env.fs;
        file_check::data_dir(&**fs, &self.dir, self.lock_file.as_deref())?;
        self.marker.check()?;
        let path = log.segments.path(self.segment);
        unchanged(&path, self.file.is_at(&path))?;
        unchanged(&path, fs.len_bytes(&path).map(|it| it >= self.next.offset))?;
        for (segment, length) in self.lengths.next_to_check(CHECKED_SEGMENTS_MAX) {
            let path = log.segments.path(segment);
            unchanged(&path, fs.len_bytes(&path).map(|it| it >= length))?;
            self.lists.check(&log.segments, segment)?;
        }
        self.lists.check(&log.segments, self.segment)
    }

    /// Sizes the reserve for the live data, with `new_bytes` more of it.
    fn plan_reserve(&mut self, index: &Index, new_bytes: u64) {
        // The last record of a segment exceeds its size. The reserve grows for that excess only after the
        // write, because the admission of its commands has not counted it.
        let planned = (self.next.offset + new_bytes).min(self.space.segment);
        let movable_bytes =
            self.lengths.longest().max(self.length).max(planned) + index.grown_bytes;
        self.space.plan(index.replicas, movable_bytes.min(index.live_bytes + new_bytes));
    }

    fn measure_room(&mut self, log: &SharedLog) {
        self.usage.bytes = self.lengths.total() + self.length;
        self.usage.room_bytes = if self.is_full { 0 } else { self.space.room_bytes() };
        log.room.set(self.usage.room_bytes);
        let before = mem::replace(&mut *lock(&log.usage), self.usage);
        if self.usage.room_bytes == 0
            && (before.room_bytes > 0 || before.bytes == 0)
            && self.usage.bytes > 0
        {
            tracing::error!(host = %log.identity.node, "the disk is full; free some space, or move or destroy groups");
        }
    }

    fn publish(&mut self, log: &SharedLog) {
        if self.usage.bytes == self.lengths.total() + self.length {
            *lock(&log.usage) = self.usage;
        } else {
            self.measure_room(log);
        }
    }

    fn set_full(&mut self, log: &SharedLog, is_full: bool) {
        if mem::replace(&mut self.is_full, is_full) != is_full {
            self.measure_room(log);
        }
    }

    /// Writes one record, if there is anything to write. Returns whether it has written one, or `None`
    /// if the disk is full.
    pub(super) fn flush(&mut self, log: &SharedLog) -> Result<Option<bool>, StorageError> {
        if !self.is_synced {
            self.take_requests(log);
            let step = self.plan_moves(log)?;
            if self.batch.is_empty() && step.is_none() {
                // The caller of a write that did not fit may have given up.
                self.set_full(log, false);
                return Ok(Some(false));
            }
            let fits = self.append(log, step)?;
            self.set_full(log, !fits);
            if !fits && !self.append_urgent(log)? {
                log.refuse_impatient();
                return Ok(None);
            }
        }
        let marker = SyncMarker::of(self.next.sequence - 1);
        if !self.with_reserve(Purpose::Deletion, |writer| writer.marker.write(marker))? {
            // The changes are durable, so these callers must not report a failure.
            let impatient = self.batch.extract_if(.., |request| request.if_full == IfFull::Fail);
            impatient.for_each(|request| request.answer(Ok(())));
            self.set_full(log, true);
            log.refuse_impatient();
            return Ok(None);
        }
        // Until then, damage to the last record would look like a torn write.
        if mem::take(&mut self.syncs_marker) || self.freed.is_some() {
            self.marker.sync()?;
            self.usage.syncs += 1;
        }
        self.is_synced = false;
        self.publish(log);
        self.batch.drain(..).for_each(|request| request.answer(Ok(())));
        if let Some(segment) = self.freed.take() {
            self.lists.remove_with_segment(&log.segments, segment)?;
            self.lengths.remove(segment);
            self.space.end_moves();
            self.measure_room(log);
        }
        Ok(Some(true))
    }

    /// Lets votes, deletions and moves pass the changes that do not fit, because they may free the room for
    /// these. Returns whether it has written a record. Otherwise all changes are back in the queue.
    ///
    /// A replica has one write at a time. Only a deletion or a snapshot can pass a write of its own group, and
    /// neither depends on that write.
    fn append_urgent(&mut self, log: &SharedLog) -> Result<bool, StorageError> {
        for least in [Purpose::Upkeep, Purpose::Deletion] {
            self.select(log, |purpose| purpose >= least);
            if !self.batch.is_empty() && self.append(log, None)? {
                return Ok(true);
            }
        }
        self.select(log, |_| false);
        let step = self.plan_moves(log)?;
        Ok(step.is_some() && self.append(log, step)?)
    }

    /// Makes the waiting changes with these purposes the batch, and leaves the others in the queue.
    fn select(&mut self, log: &SharedLog, is_wanted: impl Fn(Purpose) -> bool) {
        let mut queue = lock(&log.queue);
        let all = self.batch.drain(..).chain(mem::take(&mut queue.requests));
        // An abandoned write would keep the files of its group in use.
        let awaited = all.filter(|request| !request.is_abandoned());
        let (wanted, others): (Vec<_>, _) = awaited.partition(|it| is_wanted(it.sections.purpose));
        queue.requests = others.into();
        drop(queue);
        self.add_to_batch(log, wanted);
    }

    fn take_requests(&mut self, log: &SharedLog) {
        let mut bytes = 0;
        let mut queue = lock(&log.queue);
        let mut taken = Vec::with_capacity(queue.requests.len());
        while bytes < BATCH_BYTES_MAX
            && let Some(request) = queue.requests.pop_front()
        {
            bytes += request.sections.data.len();
            taken.push(request);
        }
        drop(queue);
        self.add_to_batch(log, taken);
    }

    fn add_to_batch(&mut self, log: &SharedLog, requests: Vec<Request>) {
        let index = lock(&log.index);
        for request in requests {
            match request.check(&index) {
                Ok(is_vote) => {
                    self.syncs_marker |= is_vote;
                    self.batch.push(request);
                }
                Err(problem) => request.answer(Err(StorageError::Inconsistent { problem })),
            }
        }
    }

    fn plan_moves(&mut self, log: &SharedLog) -> Result<Option<Step>, StorageError> {
        // On a small disk, the only segment may have to be freed. The next write then begins a new one.
        let latest = (self.next.offset > 0).then_some(self.segment);
        let oldest = self.lengths.segments().next().or(latest);
        let Some(oldest) = oldest.filter(|_| self.moves.is_some() || log.may_free()) else {
            return Ok(None);
        };
        // The moves are faster than the writes, so the log stays below three times its live bytes.
        let new_bytes: usize = self.batch.iter().map(|it| it.sections.data.len()).sum();
        let step_bytes = (4 * new_bytes.min(BATCH_BYTES_MAX) as u64)
            .max(log.env.options.segment_bytes / 16)
            .max(if log.is_short(self.usage) { SHORT_STEP_BYTES_MIN } else { 1 });
        let index = lock(&log.index);
        let moves = self.moves.get_or_insert_with(|| Moves::out_of(oldest, &index));
        let step = moves.plan(&index, step_bytes);
        drop(index);
        step.read(&log.segments).map(Some)
    }

    /// Makes the batch and the moves durable. Returns `false` if the disk has no room for their purpose.
    fn append(&mut self, log: &SharedLog, step: Option<Step>) -> Result<bool, StorageError> {
        let purposes = self.batch.iter().map(|request| request.sections.purpose);
        let purpose = purposes.chain(step.as_ref().map(|_| Purpose::Moves)).min();
        let purpose = purpose.unwrap_or_default();
        let new_bytes = self.batch.iter().map(|it| it.sections.data.len() as u64).sum();
        self.plan_reserve(&lock(&log.index), new_bytes);
        let mut header = None;
        let write = |writer: &mut Writer| {
            writer.write(log, step.as_ref()).map(|written| header = Some(written))
        };
        let is_written = self.space.admits(purpose) && self.with_reserve(purpose, write)?;
        let Some(header) = header.filter(|_| is_written) else {
            self.plan_reserve(&lock(&log.index), 0);
            return Ok(false);
        };
        let synced = self.file.sync();
        synced
            .map_err(|error| StorageError::io("sync", &log.segments.path(self.segment))(error))?;
        self.usage.syncs += 1;
        self.next = Place { sequence: header.sequence + 1, offset: header.end(), ..self.next };
        self.is_synced = true;
        self.idle_checks = 0;
        let record = mem::take(&mut self.buffer);
        self.copy_list(&log.segments, &record[..header.frame_bytes()], purpose)?;
        if record.capacity() <= BATCH_BYTES_MAX {
            self.buffer = record;
        }
        if let Some((moves, step)) = self.moves.as_mut().zip(step.as_ref()) {
            moves.advance(step);
            self.space.count_moves(step.bytes);
            self.freed = self.moves.take_if(|_| step.is_last).map(|moves| moves.segment);
        }
        self.apply(log, step, header.data_offset()).map(|()| true)
    }

    /// If the reserve has no room for the copy, the next start writes it.
    fn copy_list(
        &mut self,
        segments: &Segments,
        copy: &[u8],
        purpose: Purpose,
    ) -> Result<(), StorageError> {
        let append = |writer: &mut Writer| writer.lists.append(segments, writer.segment, copy);
        self.with_reserve(purpose.max(Purpose::Upkeep), append).map(drop)
    }

    /// Lets reads see the last record.
    fn apply(&mut self, log: &SharedLog, step: Option<Step>, at: u64) -> Result<(), StorageError> {
        let moved = step.into_iter().flat_map(|step| step.sections.list);
        let new = self.batch.iter_mut().flat_map(|it| mem::take(&mut it.sections).list);
        let mut index = lock(&log.index);
        let applied = index.apply(moved.chain(new), self.segment, at);
        applied.map_err(|problem| StorageError::Inconsistent { problem })?;
        self.usage.live_bytes = index.live_bytes;
        for lease in self.batch.iter().filter_map(|request| request.lease.as_ref()) {
            let bytes = index.groups.get(&lease.group).map_or(0, |group| group.log_bytes());
            lease.log_bytes.store(bytes, Ordering::Relaxed);
        }
        self.plan_reserve(&index, 0);
        Ok(())
    }

    /// Writes the next record, without a sync. The call can be repeated on a full disk.
    fn write(&mut self, log: &SharedLog, step: Option<&Step>) -> Result<Header, StorageError> {
        let Env { options, runtime, .. } = &log.env;
        let is_being_freed = self.moves.as_ref().is_some_and(|it| it.segment == self.segment);
        if self.next.offset >= options.segment_bytes || is_being_freed {
            // The zeroes may not have fitted on the disk, and the check of the files needs the true length.
            let length = self.file.len_bytes().unwrap_or(self.next.offset);
            let segment = self.next.sequence;
            self.file = log.segments.create(segment, runtime.random())?;
            self.lengths.insert(self.segment, length);
            self.next = Place { sequence: segment, offset: 0, salt: log.segments.salt(segment) };
            self.segment = segment;
            self.length = 0;
        }
        let freed = usize::from(step.is_some_and(|step| step.is_last));
        let oldest = self.lengths.segments().nth(freed).unwrap_or(self.segment);
        let parts = step.map(|it| &it.sections).into_iter();
        let parts = parts.chain(self.batch.iter().map(|it| &it.sections));
        let header = record::encode(self.next, oldest, parts, &mut self.buffer)?;
        let failed = |error| StorageError::io("write", &log.segments.path(self.segment))(error);
        self.file.write_at(&self.buffer, self.next.offset).map_err(failed)?;
        let end = header.end();
        if end > self.length {
            // A sync is faster if its record has replaced zeroes: see `wal.rs`.
            let ahead = options.preallocate_bytes.min(options.segment_bytes.saturating_sub(end));
            let is_small = self.buffer.len() as u64 <= ahead / PREALLOCATE_RECORDS_MIN;
            let room_bytes = self.usage.room_bytes.saturating_sub(ahead);
            let pays = is_small && !log.is_short(Usage { room_bytes, ..self.usage });
            self.length = end + if pays { ahead } else { 0 };
            match write_zeroes(&*self.file, end, self.length - end) {
                Err(error) if !is_full(&error) => return Err(failed(error)),
                Err(_) | Ok(()) => {}
            }
        }
        Ok(header)
    }

    /// Frees parts of the reserve until `write` succeeds. Returns `false` if that is not enough.
    fn with_reserve(
        &mut self,
        purpose: Purpose,
        mut write: impl FnMut(&mut Writer) -> Result<(), StorageError>,
    ) -> Result<bool, StorageError> {
        loop {
            match write(self) {
                Err(error) if may_repeat(&error) => {}
                written => return written.map(|()| true),
            }
            if !self.space.release(purpose, self.buffer.len() as u64 / 4) {
                return Ok(false);
            }
        }
    }
}

/// After a failed sync, the contents of the disk are unknown, even if the cause is a full disk.
fn may_repeat(error: &StorageError) -> bool {
    error.is_full() && matches!(error, StorageError::Io { action: "create" | "write", .. })
}

fn write_zeroes(file: &dyn File, offset: u64, bytes: u64) -> io::Result<()> {
    match usize::try_from(bytes) {
        Ok(0) | Err(_) => Ok(()),
        Ok(bytes) => file.write_at(&vec![0; bytes], offset),
    }
}
