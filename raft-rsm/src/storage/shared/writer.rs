//! Appends the waiting changes of all groups as one record, with one sync. All methods block.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{io, mem};

use futures::channel::oneshot;

use super::super::data_dir::{DataDir, LOCK};
use super::super::fs::File;
use super::super::reserve::Reserve;
use super::super::wal::{MarkerFile, SyncMarker};
use super::super::{Env, StorageError, file_check};
use super::index::Index;
use super::moves::{Moves, Step};
use super::record::{self, Change, Place, Section, Sections};
use super::replay::Replay;
use super::segments::Segments;
use super::{Lease, SharedLog, Usage};
use crate::error::is_full;
use crate::sync::lock;

/// A record takes no further change beyond this much data.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Zeroes ahead of the log save time only if they have room for this many records.
const PREALLOCATE_RECORDS_MIN: u64 = 8;

/// An idle log writes its sync marker again after this many checks. Only a write shows that a disk hangs.
const IDLE_CHECKS_MAX: u32 = 10;

pub(super) struct Request {
    pub(super) sections: Sections,
    /// Keeps the group from starting again while this change may still take effect.
    pub(super) lease: Option<Arc<Lease>>,
    /// Whether the caller waits while the disk is full. Otherwise it drops the receiver of `reply`.
    pub(super) waits_for_room: bool,
    pub(super) reply: oneshot::Sender<Result<(), StorageError>>,
}

impl Request {
    fn answer(self, result: Result<(), StorageError>) {
        drop(self.lease);
        let _ = self.reply.send(result);
    }

    /// Returns whether the change follows from the state of its group, and whether it is more than
    /// entries or a snapshot.
    fn check(&self, index: &Index) -> Result<bool, String> {
        let Some(Section { group, change, .. }) = self.sections.list.first() else {
            return Ok(false);
        };
        let Change::Write(written) = change else {
            return Ok(!matches!(change, Change::Snapshot(_) | Change::Entries(_)));
        };
        let log = index.groups.get(group).and_then(|group| group.log());
        let before = &log.ok_or("the replica is deleted")?.state;
        let mut after = before.clone();
        written.apply_to(&mut after)?;
        let [before, after] = [before, &after].map(|it| (it.hard_state.term, it.hard_state.vote));
        Ok(before != after)
    }
}

pub(super) struct Writer {
    file: Arc<dyn File>,
    segment: u64,
    next: Place,
    /// The length of each segment, with the zeroes at its end.
    lengths: BTreeMap<u64, u64>,
    pub(super) marker: MarkerFile,
    reserve: Reserve,
    /// The changes of the next record.
    batch: Vec<Request>,
    /// Whether the sync marker must be durable before the next answers, because they report a vote.
    syncs_marker: bool,
    /// Whether the batch is durable, and waits only for the sync marker.
    is_synced: bool,
    moves: Option<Moves>,
    /// A segment that the last record no longer needs.
    freed: Option<u64>,
    /// Whether a write has found the disk full, and none has succeeded since.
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
        if let Some((at, record)) = &replay.unsynced {
            file.write_at(record, *at).map_err(StorageError::io("write", &path))?;
        }
        file.set_len(offset).map_err(StorageError::io("cut", &path))?;
        file.sync().map_err(StorageError::io("sync", &path))?;
        segments.sync_names()?;
        let (sequence, own) = (replay.next_sequence, dir.owner.identity.incarnation);
        Ok(Writer {
            file,
            segment,
            next: Place { sequence, offset, salt: segments.salt(segment) },
            lengths: replay.lengths.clone(),
            marker: MarkerFile::open(&*env.fs, &segments.dir, own, SyncMarker::of(sequence - 1))?,
            reserve: Reserve::new(env, Arc::default()),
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
        })
    }

    /// Fails if an operator has removed or replaced a file. Otherwise measures the free space.
    pub(super) fn check(&mut self, log: &SharedLog) -> Result<(), StorageError> {
        let fs = &log.env.fs;
        file_check::data_dir(&**fs, &self.dir, self.lock_file.as_deref())?;
        self.marker.check()?;
        let path = log.segments.path(self.segment);
        file_check::unchanged(&path, self.file.is_at(&path))?;
        file_check::unchanged(&path, self.file.len_bytes().map(|it| it >= self.next.offset))?;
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

    fn measure_room(&mut self, log: &SharedLog) {
        // The moves need room for one segment.
        self.usage.room_bytes =
            self.reserve.room_bytes().saturating_sub(log.env.options.segment_bytes);
        self.usage.bytes = self.lengths.values().sum();
        self.publish(log);
    }

    fn publish(&mut self, log: &SharedLog) {
        let before = mem::replace(&mut self.usage.bytes, self.lengths.values().sum());
        let growth = self.usage.bytes.saturating_sub(before);
        self.usage.room_bytes = self.usage.room_bytes.saturating_sub(growth);
        let before = mem::replace(&mut *lock(&log.usage), self.usage);
        if self.usage.room_bytes == 0
            && (before.room_bytes > 0 || before.bytes == 0)
            && self.usage.bytes > 0
        {
            tracing::error!(host = %log.identity.node, "the disk is full; free some space");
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
                self.end_shortage();
                return Ok(Some(false));
            }
            if !self.append(log, step)? && !self.append_without_data(log)? {
                return Ok(None);
            }
        }
        let marker = SyncMarker::of(self.next.sequence - 1);
        if !self.with_reserve(|writer| writer.marker.write(marker))? {
            // These callers would report a failure, although their changes are durable.
            let impatient = self.batch.extract_if(.., |request| !request.waits_for_room);
            impatient.for_each(|request| request.answer(Ok(())));
            return Ok(None);
        }
        // Until then, damage to the last record would look like a torn write.
        if mem::take(&mut self.syncs_marker) || self.freed.is_some() {
            self.marker.sync()?;
            self.usage.syncs += 1;
        }
        self.end_shortage();
        self.is_synced = false;
        self.publish(log);
        self.batch.drain(..).for_each(|request| request.answer(Ok(())));
        if let Some(segment) = self.freed.take() {
            log.segments.remove(segment)?;
            self.lengths.remove(&segment);
            self.measure_room(log);
        }
        Ok(Some(true))
    }

    fn end_shortage(&mut self) {
        if mem::take(&mut self.is_full) {
            self.reserve.was_enough();
        }
    }

    /// Lets votes, compactions and deletions pass the entries of other groups that do not fit on the disk.
    /// They may free the space for these entries. Returns whether it has written a record.
    fn append_without_data(&mut self, log: &SharedLog) -> Result<bool, StorageError> {
        let (mut queue, mut blocked) = (lock(&log.queue), BTreeSet::new());
        let may_pass = |Request { sections, .. }: &Request| {
            let group = sections.list.first().map(|section| section.group);
            if !sections.data.is_empty() {
                blocked.insert(group);
            }
            !blocked.contains(&group)
        };
        let all = self.batch.drain(..).chain(mem::take(&mut queue.requests));
        let (passing, waiting): (Vec<_>, _) = all.partition(may_pass);
        queue.requests = waiting.into();
        drop(queue);
        self.add_to_batch(log, passing);
        let step = self.plan_moves(log)?;
        Ok((!self.batch.is_empty() || step.is_some()) && self.append(log, step)?)
    }

    fn take_requests(&mut self, log: &SharedLog) {
        let mut bytes: usize = self.batch.iter().map(|it| it.sections.data.len()).sum();
        let mut taken = Vec::new();
        let mut queue = lock(&log.queue);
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
        self.batch.retain(|request| request.waits_for_room || !request.reply.is_canceled());
    }

    fn plan_moves(&mut self, log: &SharedLog) -> Result<Option<Step>, StorageError> {
        let oldest = self.lengths.keys().copied().next().filter(|it| *it < self.segment);
        let Some(oldest) = oldest.filter(|_| self.moves.is_some() || log.may_free()) else {
            return Ok(None);
        };
        // The moves are faster than the writes, so the log stays below three times its live bytes.
        let new_bytes: usize = self.batch.iter().map(|it| it.sections.data.len()).sum();
        let step_bytes = (4 * new_bytes.min(BATCH_BYTES_MAX) as u64)
            .max(log.env.options.segment_bytes / 16)
            .max(1);
        let index = lock(&log.index);
        let moves = self.moves.get_or_insert_with(|| Moves::out_of(oldest, &index));
        let step = moves.plan(&index, step_bytes);
        drop(index);
        step.read(&log.segments).map(Some)
    }

    /// Makes the batch and the moves durable. Returns `false` if the disk is full.
    fn append(&mut self, log: &SharedLog, step: Option<Step>) -> Result<bool, StorageError> {
        let mut header = None;
        let mut write = |writer: &mut Writer, step: Option<&Step>| {
            writer.write(log, step).map(|written| header = Some(written))
        };
        // Moves may use the reserve only if they are small, and free much more at once.
        let is_cheap = |it: &Step| it.is_last && it.bytes <= log.env.options.segment_bytes / 64;
        let mut step = step;
        let is_written =
            match step.as_ref().filter(|it| !is_cheap(it)).map(|it| write(self, Some(it))) {
                Some(Err(error)) if may_repeat(&error) => {
                    step = None;
                    !self.batch.is_empty() && self.with_reserve(|writer| write(writer, None))?
                }
                Some(written) => written.map(|()| true)?,
                None => self.with_reserve(|writer| write(writer, step.as_ref()))?,
            };
        let Some(header) = header.filter(|_| is_written) else { return Ok(false) };
        let synced = self.file.sync();
        synced
            .map_err(|error| StorageError::io("sync", &log.segments.path(self.segment))(error))?;
        self.usage.syncs += 1;
        self.next = Place { sequence: header.sequence + 1, offset: header.end(), ..self.next };
        (self.is_synced, self.idle_checks) = (true, 0);
        if self.buffer.capacity() > BATCH_BYTES_MAX {
            self.buffer = Vec::new();
        }
        if let Some((moves, step)) = self.moves.as_mut().zip(step.as_ref()) {
            moves.advance(step);
            self.freed = self.moves.take_if(|_| step.is_last).map(|moves| moves.segment);
        }
        self.apply(log, step, header.data_offset()).map(|()| true)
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
        Ok(())
    }

    /// Writes the next record, without a sync. The call can be repeated on a full disk.
    fn write(
        &mut self,
        log: &SharedLog,
        step: Option<&Step>,
    ) -> Result<record::Header, StorageError> {
        let Env { options, runtime, .. } = &log.env;
        if self.next.offset >= options.segment_bytes {
            let segment = self.next.sequence;
            self.file = log.segments.create(segment, runtime.random())?;
            self.next = Place { sequence: segment, offset: 0, salt: log.segments.salt(segment) };
            self.segment = segment;
            self.lengths.insert(segment, 0);
        }
        let freed = usize::from(step.is_some_and(|step| step.is_last));
        let oldest = self.lengths.keys().copied().nth(freed).unwrap_or(self.segment);
        let parts = step.map(|it| &it.sections).into_iter();
        let parts = parts.chain(self.batch.iter().map(|it| &it.sections));
        let header = record::encode(self.next, oldest, parts, &mut self.buffer)?;
        let failed = |error| StorageError::io("write", &log.segments.path(self.segment))(error);
        self.file.write_at(&self.buffer, self.next.offset).map_err(failed)?;
        let (length, end) = (self.lengths.entry(self.segment).or_default(), header.end());
        if end > *length {
            // A sync is faster if its record has replaced zeroes: see `wal.rs`.
            let ahead = options.preallocate_bytes.min(options.segment_bytes.saturating_sub(end));
            let pays = !self.is_full && self.buffer.len() as u64 <= ahead / PREALLOCATE_RECORDS_MIN;
            *length = end + if pays { ahead } else { 0 };
            match write_zeroes(&*self.file, end, *length - end) {
                Err(error) if !is_full(&error) => return Err(failed(error)),
                Err(_) | Ok(()) => {}
            }
        }
        Ok(header)
    }

    /// Frees parts of the reserve until `write` succeeds. Returns `false` if that is not enough.
    fn with_reserve(
        &mut self,
        mut write: impl FnMut(&mut Writer) -> Result<(), StorageError>,
    ) -> Result<bool, StorageError> {
        loop {
            match write(self) {
                Err(error) if may_repeat(&error) => self.is_full = true,
                written => return written.map(|()| true),
            }
            if !self.reserve.release() {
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
