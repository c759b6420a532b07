//! Appends the waiting changes of all groups as one record, with one sync. All methods block.
//!
//! [`Writer::flush`] keeps this order:
//!
//! 1. It writes the record, and syncs it.
//! 2. It copies the record's list (`lists.rs`), and applies the record to the index, where reads see it.
//! 3. It writes the sync marker. For some records, such as those with a vote, it also syncs the marker.
//! 4. It answers the changes.
//! 5. It removes the oldest segment, if the record has moved the last live data out of it.
//!
//! Suppose that step 4 came before step 3, and that the record of a vote was then damaged. The next start
//! would mistake the record for a torn write and remove it, so the replica could vote twice in one term. If
//! step 5 came before step 1, a crash would lose the moved data.
//!
//! `storage/append.rs` explains which failed steps may be repeated.

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::index::Index;
use super::lengths::Lengths;
use super::lists::Lists;
use super::moves::{Moves, Step};
use super::record::{self, Header, Place};
use super::replay::Replay;
use super::request::{IfFull, Request};
use super::segments::Segments;
use super::space::{Purpose, Space};
use super::{Flushed, SharedLog, Usage, unchanged};
use crate::storage::append::{self, AppendError};
use crate::storage::data_dir::{DataDir, LOCK};
use crate::storage::fs::File;
use crate::storage::reserve::BLOCK_BYTES;
use crate::storage::wal::{self, MarkerFile, SyncMarker};
use crate::storage::{Env, StorageError, file_check};
use crate::sync::lock;

/// The writer adds no further change to a record once the record has this many bytes of data.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// When a record extends the file, the log preallocates space for later records by writing zeroes after it
/// (`storage/append.rs`). The log does so only if the zeroed space is at least this many times as long as
/// that record. For a shorter space, writing the zeroes takes more time than it saves.
const PREALLOCATE_RECORDS_MIN: u64 = 8;

/// After this many periodic checks with no new record, the log rewrites and syncs its sync marker. Otherwise
/// an idle host would never write, and so would not notice that its disk hangs.
const IDLE_CHECKS_MAX: u32 = 10;

/// The maximum number of older segments that one call of [`Writer::check`] examines. The log cannot write
/// during a check, so each check must be short.
const CHECKED_SEGMENTS_MAX: usize = 64;

/// Each record moves at least this many bytes out of the segment that is being freed. With smaller steps, the new
/// records' padding could take more space than removing the segment frees.
const STEP_BYTES_MIN: u64 = 4 * BLOCK_BYTES;

pub(super) struct Writer {
    /// The file of the newest segment, to which the writer appends.
    file: Arc<dyn File>,
    /// The number of the newest segment.
    segment: u64,
    /// The position of the next record.
    next: Place,
    /// The length of `file`, including the zeroes that preallocate space after the last record.
    length: u64,
    /// The lengths of the older segments.
    lengths: Lengths,
    pub(super) marker: MarkerFile,
    lists: Lists,
    space: Space,
    /// The changes that go into the next record.
    batch: Vec<Request>,
    /// Whether the sync marker must be synced before the batch is answered: see [`Request::check`].
    syncs_marker: bool,
    /// Whether the batch's record is already durable, but the disk had no room for the sync marker. The next
    /// flush then continues with the marker, and does not append the batch again.
    is_synced: bool,
    /// The moves that remain to be done. `None` unless a segment is being freed.
    moves: Option<Moves>,
    /// A segment that the latest record has emptied of live data. The segment is removed as soon as the sync
    /// marker is durable.
    freed: Option<u64>,
    /// Whether the latest write has found the disk full. The log then reports that it has no room.
    is_full: bool,
    /// Set during a flush. It stays set if the flush panics, and the next flush then stops the log.
    pub(super) is_busy: bool,
    /// The number of periodic checks since the last record, modulo [`IDLE_CHECKS_MAX`].
    idle_checks: u32,
    usage: Usage,
    /// The encoded record. The writer keeps the buffer to save an allocation for the next record.
    buffer: Vec<u8>,
    /// The lock file of `dir`, or `None` if it could not be opened. `check_files` uses this handle to detect
    /// that the file was removed.
    lock_file: Option<Arc<dyn File>>,
    /// The locked directory. This must stay the last field: Rust drops fields in order, so the lock is
    /// released after all files are closed.
    pub(super) dir: Arc<DataDir>,
}

impl Writer {
    /// Removes a torn record, and makes the rest of the log durable. `storage/append.rs` explains why the
    /// last record may have to be written again.
    pub(super) fn open(
        env: &Env,
        dir: &Arc<DataDir>,
        segments: &Segments,
        replay: &Replay,
    ) -> Result<Writer, StorageError> {
        let (&segment, &offset) = replay.lengths.last_key_value().ok_or(StorageError::Stopped)?;
        let path = segments.path(segment);
        wal::remove_unfinished(&*env.fs, &segments.dir)?;
        let is_copied = replay.unsynced.is_some()
            && replay.is_readable
            && segments.replace(segment, offset, &[])?;
        let file = segments.open(segment)?.ok_or(StorageError::Stopped)?;
        if let Some((header, record)) = replay.unsynced.as_ref().filter(|_| !is_copied) {
            append::write_last_record_again(&*file, record, header.offset.into(), &path)?;
        }
        // Otherwise the next record begins a new segment, and a replay then ignores the rest of this one.
        if append::begins_block(offset) {
            file.set_len(offset).map_err(StorageError::io("cut", &path))?;
        }
        file.sync().map_err(StorageError::io("sync", &path))?;
        let sequence = replay.next_sequence;
        let own = dir.owner.identity.incarnation;
        let marker = MarkerFile::open(&*env.fs, &segments.dir, own, SyncMarker::of(sequence - 1))?;
        // The record that makes the leftover segments needless is durable and marked now.
        let mut leftovers = segments.all().into_iter().filter(|it| *it < replay.first);
        leftovers.try_for_each(|it| segments.remove(it))?;
        let mut writer = Writer {
            file,
            segment,
            next: Place { sequence, offset, salt: segments.salt(segment) },
            length: offset,
            lengths: Lengths::new(replay.lengths.range(..segment).map(|(at, bytes)| (*at, *bytes))),
            marker,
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

    /// The periodic check. Fails if an operator has removed or replaced one of the log's files. Otherwise
    /// syncs the copies of the lists, resizes the reserve, and measures the free space.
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
            Ok(()) => self.marker.sync(),
            Err(AppendError::Full(_)) => Ok(()),
            Err(AppendError::Failed(error)) => Err(error),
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

    /// Sizes the reserve so that the log can always move the live data out of its largest segment.
    /// `new_bytes` is the size of the data that is about to be written.
    fn plan_reserve(&mut self, index: &Index, new_bytes: u64) {
        // `planned` is the length of the newest segment after the coming write, capped at the configured
        // segment size.
        //
        // The cap matters because a segment's last record can overshoot that size, and the reserve grows with
        // the longest segment. Leaders accept commands based on `Space::room_bytes`, which does not expect
        // this extra growth. If the reserve grew before the write, it could take the free space that the
        // accepted commands need. So the reserve grows for the overshoot only after the write, when
        // `self.length` includes the record.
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
        // Log the error only once, when the disk becomes full. On the first call, `before` is the default
        // `Usage`, whose `room_bytes` is 0. That must not count as full, or a disk that is full at startup
        // would not be reported. So a `Usage` with `bytes == 0` never counts as full.
        let is_full = |usage: Usage| usage.room_bytes == 0 && usage.bytes > 0;
        if is_full(self.usage) && !is_full(before) {
            tracing::error!(host = %log.identity.node, "the disk is full; free some space, or move or destroy groups");
        }
    }

    /// Updates the usage that other threads see. The free space is measured again only if the total length of
    /// the segments has changed. Most records overwrite preallocated zeroes, and so need no system call here.
    fn publish(&mut self, log: &SharedLog) {
        if self.usage.bytes == self.lengths.total() + self.length {
            *lock(&log.usage) = self.usage;
        } else {
            self.measure_room(log);
        }
    }

    fn set_full(&mut self, log: &SharedLog, is_full: bool) {
        if self.is_full != is_full {
            self.is_full = is_full;
            self.measure_room(log);
        }
    }

    /// Writes one record, if there is anything to write. After an error, the caller must stop the log.
    pub(super) fn flush(&mut self, log: &SharedLog) -> Result<Flushed, StorageError> {
        let has_waited_for_marker = self.is_synced;
        if !has_waited_for_marker {
            self.take_requests(log);
            let step = self.plan_moves(log)?;
            if self.batch.is_empty() && step.is_none() {
                // No change is waiting for disk space any more, so stop reporting a full disk. This can
                // happen without a successful write, if the replica whose change did not fit has stopped.
                self.set_full(log, false);
                return Ok(Flushed::Nothing);
            }
            let fits = self.append(log, step)?;
            self.set_full(log, !fits);
            let has_record = fits || self.append_urgent(log)?;
            if !has_record {
                log.fail_requests_that_cannot_wait();
                return Ok(Flushed::Full);
            }
        }
        let marker = SyncMarker::of(self.next.sequence - 1);
        // The record is durable already, so its sync marker may use the whole reserve. `Purpose::Deletion` is
        // the purpose that allows this.
        let marked = self.with_reserve(Purpose::Deletion, |writer| writer.marker.write(marker))?;
        if marked.is_none() {
            // The disk has no room for the sync marker. Changes with `IfFull::Fail` cannot wait for room, so
            // they are answered now. The answer is a success, because their record is durable. An error would
            // wrongly tell the callers that nothing was stored.
            for request in self.batch.extract_if(.., |request| request.if_full == IfFull::Fail) {
                request.answer(Ok(()));
            }
            self.set_full(log, true);
            log.fail_requests_that_cannot_wait();
            return Ok(Flushed::Full);
        }
        if has_waited_for_marker {
            self.set_full(log, false);
        }
        // Until the marker is durable, a restart could mistake damage to this record for a torn write, and
        // silently remove the record. So the marker is synced at once if the record holds a vote, or if it
        // holds data from a segment that is about to be removed.
        let needs_durable_marker = self.syncs_marker || self.freed.is_some();
        self.syncs_marker = false;
        if needs_durable_marker {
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
        Ok(Flushed::Record)
    }

    /// Called when the whole batch did not fit on the disk. Writes only the urgent changes, which may use
    /// more of the reserve, and might free the room that the other changes need. The function makes up to
    /// three attempts: with all changes except commands, with only deletions, and with only moves. Returns
    /// whether a record was written. If not, all changes are back in the queue.
    ///
    /// Urgent changes thus overtake earlier ones. This is safe, because a replica has only one `Write` in
    /// progress at a time, so its `Write`s cannot overtake each other. Within one group, only a deletion or a
    /// snapshot can overtake a `Write`, and neither depends on that `Write`.
    fn append_urgent(&mut self, log: &SharedLog) -> Result<bool, StorageError> {
        for least in [Purpose::Upkeep, Purpose::Deletion] {
            self.select(log, |purpose| purpose >= least);
            if self.batch.is_empty() {
                continue;
            }
            let fits = self.append(log, None)?;
            if fits {
                return Ok(true);
            }
        }
        self.select(log, |_| false);
        let Some(step) = self.plan_moves(log)? else { return Ok(false) };
        self.append(log, Some(step))
    }

    /// Builds a new batch from the waiting changes whose purpose satisfies `is_wanted`. The other changes go
    /// back into the queue.
    fn select(&mut self, log: &SharedLog, is_wanted: impl Fn(Purpose) -> bool) {
        let mut queue = lock(&log.queue);
        let all = self.batch.drain(..).chain(mem::take(&mut queue.requests));
        // Drop the changes of replicas that have stopped. Each such change holds its group's `GroupClaim`. If
        // the change stayed in the queue, the replica could not restart until the disk has room again.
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

    /// Adds the requests to the batch. A request that is inconsistent with its group's state is answered with
    /// an error instead.
    fn add_to_batch(&mut self, log: &SharedLog, requests: Vec<Request>) {
        let index = lock(&log.index);
        for request in requests {
            match request.check(&index) {
                Ok(needs_durable_marker) => {
                    self.syncs_marker |= needs_durable_marker;
                    self.batch.push(request);
                }
                Err(problem) => request.answer(Err(StorageError::Inconsistent { problem })),
            }
        }
    }

    /// Plans the moves for the next record, and reads their data. Returns `None` if no segment is being freed
    /// and none needs to be.
    fn plan_moves(&mut self, log: &SharedLog) -> Result<Option<Step>, StorageError> {
        // On a small disk, the log may have only one segment, and must free that one. `Writer::write` then
        // begins a new segment for the moved data.
        let latest = (self.next.offset > 0).then_some(self.segment);
        let oldest = self.lengths.segments().next().or(latest);
        let Some(oldest) = oldest.filter(|_| self.moves.is_some() || log.may_free()) else {
            return Ok(None);
        };
        // While a segment is being freed, each record carries at least four bytes of moved data for each byte
        // of new data. The log thus frees segments faster than new changes fill them, and stays below about
        // three times the size of its live data.
        let new_bytes: usize = self.batch.iter().map(|it| it.sections.data.len()).sum();
        let step_bytes = (4 * new_bytes.min(BATCH_BYTES_MAX) as u64)
            .max(log.env.options.segment_bytes / 16)
            .max(STEP_BYTES_MIN);
        let index = lock(&log.index);
        let moves = self.moves.get_or_insert_with(|| Moves::out_of(oldest, &index));
        let step = moves.plan(&index, step_bytes);
        drop(index);
        step.read(&log.segments).map(Some)
    }

    /// Writes the batch and the moves of `step` as one record, syncs it, and applies it to the index.
    /// Returns `false` if the record does not fit on the disk.
    fn append(&mut self, log: &SharedLog, step: Option<Step>) -> Result<bool, StorageError> {
        // The least urgent change in the record determines how much of the reserve the record may use.
        let purposes = self.batch.iter().map(|request| request.sections.purpose);
        let purpose = purposes.chain(step.as_ref().map(|_| Purpose::Moves)).min();
        let purpose = purpose.unwrap_or_default();
        let new_bytes = self.batch.iter().map(|it| it.sections.data.len() as u64).sum();
        self.plan_reserve(&lock(&log.index), new_bytes);
        let is_admitted = self.space.admits(purpose);
        let written = match is_admitted {
            true => self.with_reserve(purpose, |writer| writer.write(log, step.as_ref()))?,
            false => None,
        };
        let Some(header) = written else {
            self.plan_reserve(&lock(&log.index), 0);
            return Ok(false);
        };
        // A failed sync must stop the log, and must never be repeated (`storage/append.rs`). So the sync is
        // outside `with_reserve`, which would repeat it on a full disk.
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

    /// Appends `copy`, a synced record's header and list, to the segment's file of copies (`lists.rs`). If
    /// the copy does not fit on the disk even with the reserve, it is skipped, and the next start writes it.
    fn copy_list(
        &mut self,
        segments: &Segments,
        copy: &[u8],
        purpose: Purpose,
    ) -> Result<(), StorageError> {
        let write = |writer: &mut Writer| writer.lists.append(segments, writer.segment, copy);
        self.with_reserve(purpose.max(Purpose::Upkeep), write).map(drop)
    }

    /// Applies the synced record to the index, so that reads see it. `at` is the offset of the record's data
    /// in the segment.
    fn apply(&mut self, log: &SharedLog, step: Option<Step>, at: u64) -> Result<(), StorageError> {
        let moved = step.into_iter().flat_map(|step| step.sections.list);
        let new = self.batch.iter_mut().flat_map(|it| mem::take(&mut it.sections).list);
        let mut index = lock(&log.index);
        let applied = index.apply(moved.chain(new), self.segment, at);
        applied.map_err(|problem| StorageError::Inconsistent { problem })?;
        self.usage.live_bytes = index.live_bytes;
        for claim in self.batch.iter().filter_map(|request| request.claim.as_ref()) {
            let bytes = index.groups.get(&claim.group).map_or(0, |group| group.log_bytes());
            claim.log_bytes.store(bytes, Ordering::Relaxed);
        }
        self.plan_reserve(&index, 0);
        Ok(())
    }

    /// Writes the next record, without a sync. The call is safe to retry after a disk-full error.
    fn write(&mut self, log: &SharedLog, step: Option<&Step>) -> Result<Header, AppendError> {
        let Env { options, runtime, .. } = &log.env;
        let is_being_freed = self.moves.as_ref().is_some_and(|it| it.segment == self.segment);
        let is_full = self.next.offset >= options.segment_bytes;
        if is_full || is_being_freed || !append::begins_block(self.next.offset) {
            // Read the finished segment's length from the file, because `self.length` can be too large: it
            // includes even those zeroes from `write_zeroes_after` that did not fit on the disk. If that
            // value went into `self.lengths`, `check_files` would find the file shorter than expected, and
            // would stop the log.
            let length = self.file.len_bytes().unwrap_or(self.next.offset);
            let segment = self.next.sequence;
            self.file = log.segments.create(segment, runtime.random())?;
            self.lengths.insert(self.segment, length);
            self.next = Place { sequence: segment, offset: 0, salt: log.segments.salt(segment) };
            self.segment = segment;
            self.length = 0;
        }
        // Each record stores the number of the oldest segment that is still needed once the record is
        // durable.
        let frees_oldest = step.is_some_and(|step| step.is_last);
        let freed_segments = if frees_oldest { 1 } else { 0 };
        let oldest = self.lengths.segments().nth(freed_segments).unwrap_or(self.segment);
        let parts = step.map(|it| &it.sections).into_iter();
        let parts = parts.chain(self.batch.iter().map(|it| &it.sections));
        let header = record::encode(self.next, oldest, parts, &mut self.buffer)?;
        let offset = self.next.offset;
        append::write_at(&*self.file, &self.buffer, offset, || log.segments.path(self.segment))?;
        log.env.log_traffic.add(self.buffer.len() as u64);
        let end = header.end();
        if end > self.length {
            self.length = end;
            self.write_zeroes_after(log, offset..end)?;
        }
        Ok(header)
    }

    /// Preallocates space by writing zeroes after a record that has extended the file. Does nothing if
    /// preallocation is unlikely to save time, or if the disk is nearly full.
    fn write_zeroes_after(
        &mut self,
        log: &SharedLog,
        record: Range<u64>,
    ) -> Result<(), StorageError> {
        let end = record.end;
        let options = &log.env.options;
        let Some(bytes) = append::zeroes_after(record, options, PREALLOCATE_RECORDS_MIN) else {
            return Ok(());
        };
        let room_bytes = self.usage.room_bytes.saturating_sub(bytes);
        if log.is_short(Usage { room_bytes, ..self.usage }) {
            return Ok(());
        }
        // `self.length` includes all the zeroes, even if the disk has no room for some of them. Otherwise the
        // next record could end beyond `self.length`, and the log would try to write zeroes again.
        self.length = end + bytes;
        let Ok(len) = usize::try_from(bytes) else { return Ok(()) };
        let zeroes = vec![0; len];
        append::write_zeroes(&*self.file, &zeroes, end, || log.segments.path(self.segment))?;
        Ok(())
    }

    /// Calls `write`. After each disk-full error, frees part of the reserve and retries. Returns `None` if
    /// the write still does not fit when `purpose` has used up its share of the reserve.
    fn with_reserve<T>(
        &mut self,
        purpose: Purpose,
        mut write: impl FnMut(&mut Writer) -> Result<T, AppendError>,
    ) -> Result<Option<T>, StorageError> {
        loop {
            match write(self) {
                Ok(written) => return Ok(Some(written)),
                Err(AppendError::Failed(error)) => return Err(error),
                Err(AppendError::Full(_)) => {}
            }
            let has_freed_space = self.space.release(purpose, self.buffer.len() as u64 / 4);
            if !has_freed_space {
                return Ok(None);
            }
        }
    }
}
