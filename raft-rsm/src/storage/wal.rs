//! The write-ahead log. Each [`Write`] is one record in a segment, which is a file of limited size.
//!
//! A write is acknowledged only after its record is synced. `Wal::attempt` appends the record, and
//! `Writer::sync` syncs it. If the write were acknowledged sooner, a power failure could erase a vote, or an
//! entry that the leader has counted toward a majority.
//!
//! After a failed sync, the log refuses all further writes. `append.rs` gives the reason, and the other rules
//! that this log shares with a host's log.
//!
//! | file | contents |
//! |---|---|
//! | `record.rs` | the binary form of a record |
//! | `segment.rs` | the binary form of a segment, and its creation |
//! | `sync_marker.rs` | the file that names the last synced record |
//! | `spare.rs` | prepares the file of the next segment |
//! | `old_bytes.rs` | the old bytes in a segment whose file is reused |
//! | `removal.rs` | removes old segments |
//! | `packing.rs` | removes the padding from full segments |
//! | `positions.rs` | the position of each entry on the disk |
//! | `reader.rs` | reads entries |
//! | `replay.rs` | reads the whole log when a node starts, and tells a torn record from damage |
//! | `damage.rs` | truncates a damaged log, for `storage/repair.rs` and for a disaster recovery |
//! | `window.rs` | reads a segment through a buffer, for `replay.rs` and `damage.rs` |
//! | `file_check.rs` | notices files that are removed or replaced while the node runs |

mod damage;
mod file_check;
mod old_bytes;
mod packing;
mod positions;
mod reader;
mod record;
mod removal;
mod replay;
mod segment;
mod spare;
mod sync_marker;
mod window;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raft_core::{EntryId, LogIndex, Write};

use self::file_check::LastRecord;
use self::positions::Place;
pub(super) use self::reader::LogReader;
use self::record::encode_write;
use self::removal::Removal;
pub(super) use self::replay::Replay;
pub(crate) use self::segment::{is_temporary, remove_unfinished, temporary_path};
pub(super) use self::spare::Spare;
pub(crate) use self::sync_marker::{MarkerFile, SyncMarker};
use super::append::{self, AppendError};
use super::data_dir::{LOG, Owner};
use super::fs::{File, FileSystem};
use super::log_state::LogState;
use super::reserve::BLOCK_BYTES;
use super::reuse::{Kind, UsedFiles};
use super::{Env, FileStorageOptions, StorageError};
use crate::identity::Identity;
use crate::runtime::Runtime;
use crate::sync::lock;

/// `Writer::buffer` and `Writer::offsets` are each shrunk after a write if they exceed this many bytes.
const BUFFER_KEPT_BYTES_MAX: usize = 1024 * 1024;

/// When a record extends the file, the log also writes zeroes after the record, for later records to
/// overwrite. The log does so only if at least this many records of the same length fit into the zeroes.
/// For fewer records, writing the zeroes takes more time than it saves.
const PREALLOCATE_RECORDS_MIN: u64 = 4;
/// The log writes zeroes ahead, and `spare.rs` prepares the next segment, only if at least this many records
/// of average size fit into `preallocate_bytes`. The average is taken over the current segment.
const PREALLOCATE_MEAN_RECORDS_MIN: u64 = 8;

/// A segment may reach this length through padding, even if `segment_bytes` is lower. Otherwise a small
/// `segment_bytes` would give each record a file of its own.
const PADDED_SEGMENT_BYTES_MIN: u64 = 16 * BLOCK_BYTES;

/// The length at which a segment is full, including its padding.
fn padded_segment_bytes(options: &FileStorageOptions) -> u64 {
    options.segment_bytes.max(PADDED_SEGMENT_BYTES_MIN)
}

pub(super) struct Wal {
    pub(super) reader: Arc<LogReader>,
    pub(super) spare: Arc<Spare>,
    pub(super) used: Arc<UsedFiles>,
    removal: Arc<Removal>,
    env: Env,
    /// The state that only writers use. The lock is held for a whole write, including the sync.
    writer: Mutex<Writer>,
}

struct Writer {
    state: LogState,
    file: Arc<dyn File>,
    path: PathBuf,
    last: LastRecord,
    /// The value of `last` at the previous call of [`Wal::check`].
    checked: Option<LastRecord>,
    /// The length of the file, in bytes. The bytes after the last record are zeroes, or else old bytes.
    allocated: u64,
    /// `Some` while old bytes follow the last record: the number of checks since the segment began.
    old_bytes_checks: Option<u32>,
    appended: Appended,
    next_sequence: u64,
    marker: MarkerFile,
    /// Whether background threads are used to prepare the next segment, and to pack and remove old ones.
    has_background_work: bool,
    /// Set while a write runs. The flag stays set if the write fails or panics, and every later write is
    /// refused. So it is safe to ignore the poisoning of the mutex `Wal::writer` after a panic.
    failed: bool,
    /// Whether a failed attempt may have left a part of a record after the last complete one. The log must
    /// then not begin a new segment, because `replay.rs` accepts a torn record only in the last segment.
    is_torn: bool,
    /// `Some` from the sync of the current write's record until [`Wal::attempt`] succeeds. If a step in
    /// between, such as writing the sync marker, finds the disk full, the caller retries the [`Write`]. This
    /// field keeps the retry from appending the record a second time.
    synced: Option<Synced>,
    /// The encoded record, without its long commands. The writer keeps the buffer to save an allocation for the
    /// next record.
    buffer: Vec<u8>,
    /// The offset of each entry within the record.
    offsets: Vec<u32>,
    /// A buffer of `preallocate_bytes` zeroes, with which the log extends its file.
    zeroes: Vec<u8>,
}

/// The number and total size of the records that this process has appended to the last segment.
#[derive(Default)]
struct Appended {
    records: u64,
    bytes: u64,
}

impl Appended {
    /// Whether the records are so short on average that it saves time to write zeroes ahead of them. The
    /// length of the latest record alone would mislead, because short and long records alternate under
    /// load.
    fn are_short(&self, preallocate_bytes: u64) -> bool {
        self.bytes / self.records.max(1) <= preallocate_bytes / PREALLOCATE_MEAN_RECORDS_MIN
    }
}

#[derive(Copy, Clone)]
struct Synced {
    /// Whether the record has a new term or vote.
    changes_vote: bool,
}

impl Wal {
    /// Creates the log of a new node, in an empty directory.
    pub(super) fn create(
        fs: &dyn FileSystem,
        runtime: &dyn Runtime,
        dir: &Path,
        identity: &Identity,
        state: &LogState,
    ) -> Result<(), StorageError> {
        let created = segment::create(fs, runtime, dir, identity, (1, 1), state, (None, &[]));
        created.map(|_| ()).map_err(AppendError::into_cause)
    }

    /// Opens the log of `data_dir`. A caller that has already read the log passes it as `replay`.
    pub(super) fn open(
        env: &Env,
        data_dir: &Path,
        owner: &Owner,
        replay: Option<Replay>,
    ) -> Result<Wal, StorageError> {
        let fs = Arc::clone(&env.fs);
        let dir = data_dir.join(LOG);
        let mut replay = replay.map_or_else(|| Replay::read(&*fs, &dir, owner), Ok)?;
        // The directory is locked, so no other process can replace a segment.
        replay.padded.clear();
        let reader =
            Arc::new(LogReader::new(Arc::clone(&fs), dir.clone(), owner.clone(), &mut replay));
        let marker = replay.last_marker();
        let Replay { mut numbers, first, state, tail, damage, marker: found, .. } = replay;
        let (None, Some(state), Some(mut tail), Some(marker)) = (&damage, state, tail, marker)
        else {
            let overflow = || StorageError::damaged(&dir, 0, "it has too many records");
            return Err(damage.unwrap_or_else(overflow));
        };
        remove_unfinished(fs.as_ref(), &dir)?;
        for leftover in numbers.extract_if(.., |number| *number < first) {
            segment::remove(fs.as_ref(), &dir, leftover)?;
        }
        let last_was_synced = found.is_some_and(|found| found.sequence == marker.sequence);
        let allocated = tail.settle(&*fs, last_was_synced)?;
        let writer = Writer {
            state,
            checked: None,
            last: tail.last,
            file: tail.file,
            path: tail.path,
            allocated,
            old_bytes_checks: None,
            appended: Appended::default(),
            next_sequence: marker.sequence + 1,
            marker: MarkerFile::open(fs.as_ref(), &dir, owner.identity.incarnation, marker)?,
            has_background_work: false,
            failed: false,
            is_torn: false,
            synced: None,
            buffer: Vec::new(),
            offsets: Vec::new(),
            // The option may be larger than the memory. The log does not preallocate more than 64 MiB at once.
            zeroes: vec![0; env.options.preallocate_bytes.min(64 << 20).try_into().unwrap_or(0)],
        };
        let used = UsedFiles::new(env);
        let oldest = *numbers.first().unwrap_or(&writer.last.segment);
        let removal = Removal::new(env, dir, Arc::clone(&used), oldest);
        let spare = Arc::default();
        let writer = Mutex::new(writer);
        Ok(Wal { reader, removal, spare, used, env: env.clone(), writer })
    }

    /// Starts the task that syncs the sync marker, and lets other threads prepare and remove segments.
    /// Without the task, the operating system chooses when the marker becomes durable.
    pub(super) fn start_background_work(&self) -> Result<(), StorageError> {
        let mut writer = lock(&self.writer);
        writer.marker.start_syncs(&self.env.runtime);
        writer.has_background_work = true;
        // The previous run may have ended before it had removed its compacted segments.
        self.remove_compacted_segments(&writer)?;
        self.pack_if_due(&writer)
    }

    fn pack_if_due(&self, writer: &Writer) -> Result<(), StorageError> {
        let segment_bytes = padded_segment_bytes(&self.env.options);
        if self.reader.next_to_pack(segment_bytes).is_none() {
            return Ok(());
        }
        let reader = Arc::clone(&self.reader);
        let removal = Arc::clone(&self.removal);
        let traffic = self.env.log_traffic.clone();
        let pack = move || removal.between_removals(|| reader.pack(segment_bytes, &traffic));
        if writer.has_background_work {
            self.env.runtime.spawn_blocking("pack segments", Box::new(pack));
            return Ok(());
        }
        pack();
        self.removal.check()
    }

    fn remove_compacted_segments(&self, writer: &Writer) -> Result<(), StorageError> {
        let first =
            lock(&self.reader.view).positions.first().map_or(writer.last.segment, |at| at.segment);
        self.removal.begin(first, writer.has_background_work.then_some(&*self.env.runtime))
    }

    pub(super) fn state(&self) -> Result<LogState, StorageError> {
        let writer = lock(&self.writer);
        if writer.failed { Err(StorageError::Stopped) } else { Ok(writer.state.clone()) }
    }

    /// The size of the entries that are not compacted, in bytes, without padding.
    pub(super) fn live_bytes(&self) -> u64 {
        lock(&self.reader.view).positions.bytes()
    }

    /// The index of the last durable entry.
    pub(super) fn last_index(&self) -> LogIndex {
        lock(&self.reader.view).last
    }

    /// Appends `write`, and returns when it is durable. The sync is in [`Writer::sync`].
    pub(super) fn write(&self, write: &Write) -> Result<(), StorageError> {
        self.attempt(write, false, |_| Ok(())).map_err(AppendError::into_cause)
    }

    /// Like [`Wal::write`], but afterwards calls the callback `then` with the log's last entry. If the
    /// callback fails, the write fails too.
    ///
    /// After an error, the log refuses all further writes, with one exception: after [`AppendError::Full`],
    /// the caller may attempt the same write again, passing `true` for `was_full`.
    pub(super) fn attempt(
        &self,
        write: &Write,
        was_full: bool,
        then: impl FnOnce(EntryId) -> Result<(), AppendError>,
    ) -> Result<(), AppendError> {
        let mut guard = lock(&self.writer);
        let writer = &mut *guard;
        if writer.failed && !was_full {
            return Err(AppendError::Failed(StorageError::Stopped));
        }
        // The flag stays set if anything below fails or panics, and every later write is refused.
        // After a failed sync, the contents of the disk are unknown, and a later sync does not
        // report the loss (Rebello, ATC '20).
        writer.failed = true;
        if was_full {
            // The removal of compacted segments may free the space that the write needs.
            self.removal.finish()?;
        } else {
            self.removal.check()?;
        }
        self.carry_out(writer, write, then)?;
        writer.failed = false;
        writer.synced = None;
        Ok(())
    }

    /// Performs the steps of a write. If an earlier attempt has already synced the record, only the steps
    /// after the sync are repeated.
    fn carry_out(
        &self,
        writer: &mut Writer,
        write: &Write,
        then: impl FnOnce(EntryId) -> Result<(), AppendError>,
    ) -> Result<(), AppendError> {
        let synced = match writer.synced {
            Some(synced) => synced,
            None => self.append_and_sync(writer, write)?,
        };
        writer.synced = Some(synced);
        let marked = writer.mark(synced);
        // If writing the sync marker has failed on a full disk, the compacted segments are still removed
        // before the error is returned. That may free the space that the next attempt needs for the marker.
        let may_remove = marked.as_ref().err().is_none_or(|error| error.cause().is_full());
        let has_compacted = write.reset.is_some() || write.compact.is_some();
        if may_remove && has_compacted {
            self.remove_compacted_segments(writer)?;
        }
        marked?;
        let has_begun_segment = writer.appended.records == 1;
        if has_begun_segment || has_compacted {
            self.pack_if_due(writer)?;
        }
        self.begin_spare_if_due(writer);
        then(writer.state.terms.last())
    }

    fn append_and_sync(&self, writer: &mut Writer, write: &Write) -> Result<Synced, AppendError> {
        let inconsistent = |problem| StorageError::Inconsistent { problem };
        let vote = |state: &LogState| (state.hard_state.term, state.hard_state.vote);
        let vote_before = vote(&writer.state);
        let last_before = writer.state.terms.last().index;
        // The state changes only after the append, which is repeated if the disk is full.
        writer.state.check(write).map_err(inconsistent)?;
        self.roll_if_due(writer)?;
        let place = writer.append(write, &self.env.options)?;
        writer.state.apply(write).map_err(inconsistent)?;
        self.env.log_traffic.add(place.bytes);
        writer.sync(place)?;
        self.publish(writer, write, last_before, place);
        Ok(Synced { changes_vote: vote(&writer.state) != vote_before })
    }

    fn begin_spare_if_due(&self, writer: &Writer) {
        let FileStorageOptions { segment_bytes, preallocate_bytes, .. } = self.env.options;
        let is_half_full = writer.last.end >= padded_segment_bytes(&self.env.options) / 2
            || writer.last.packed_bytes() >= segment_bytes / 2;
        if writer.has_background_work
            && is_half_full
            && writer.appended.are_short(preallocate_bytes)
            && !self.used.has(Kind::Segment)
        {
            self.spare.begin(&self.env, &self.reader.dir);
        }
    }

    /// Begins a new segment if the current one has reached `segment_bytes`, or ends within a block.
    fn roll_if_due(&self, writer: &mut Writer) -> Result<(), AppendError> {
        let is_full = writer.last.end >= padded_segment_bytes(&self.env.options)
            || writer.last.packed_bytes() >= self.env.options.segment_bytes;
        let can_append = !is_full && append::begins_block(writer.last.end);
        if can_append || writer.is_torn || writer.old_bytes_checks.is_some() {
            return Ok(());
        }
        let zeroed = self.spare.take();
        let (file, used) =
            zeroed.is_none().then(|| self.used.take(Kind::Segment)).flatten().unzip();
        let spare = zeroed.or(file.zip(used.as_ref().map(|used| used.path.clone())));
        let created = segment::create(
            &*self.env.fs,
            &*self.env.runtime,
            &self.reader.dir,
            &self.reader.owner.identity,
            (writer.last.segment + 1, writer.next_sequence),
            &writer.state,
            (spare, used.as_ref().map_or(&[], |used| &used.checksums)),
        );
        if let (Err(_), Some(used)) = (&created, &used) {
            self.used.remove(&used.path);
        }
        let (file, path, first) = created?;
        writer.allocated = file.len_bytes().map_err(StorageError::io("read", &path))?;
        writer.old_bytes_checks = used.filter(|used| used.bytes > first.end).map(|_| 0);
        let mut view = lock(&self.reader.view);
        view.closed.retain(|record| self.removal.is_needed(record.segment));
        view.closed.push(writer.last);
        drop(view);
        writer.next_sequence += 1;
        writer.appended = Appended::default();
        writer.file = file;
        writer.path = path;
        writer.last = first;
        Ok(())
    }

    /// Makes a durable write visible to reads. `before` is the index at which the log ended before the write.
    fn publish(&self, writer: &Writer, write: &Write, before: LogIndex, place: Place) {
        let mut view = lock(&self.reader.view);
        let mut last = before;
        if let Some(snapshot) = &write.reset {
            view.positions.clear();
            last = snapshot.last.index;
        }
        if let Some(snapshot) = &write.compact {
            view.positions.compact(snapshot.last.index, last);
        }
        let first = write.entries.first().map(|entry| entry.id.index);
        if let Some(first) = first.filter(|first| *first <= last) {
            view.positions.truncate(first);
        }
        view.positions.append(place, first, &writer.offsets);
        view.start = writer.state.start.last.index;
        view.last = writer.state.terms.last().index;
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.removal.stop();
        self.used.close();
        // If this fails, the next start cuts them off.
        let _ = lock(&self.writer).cut_old_bytes(u64::MAX);
    }
}

impl Writer {
    /// Writes one record into the file.
    fn append(
        &mut self,
        write: &Write,
        options: &FileStorageOptions,
    ) -> Result<Place, AppendError> {
        self.buffer.clear();
        self.offsets.clear();
        let LastRecord { segment, salt, end: offset, .. } = self.last;
        let start = &self.state.start;
        let (long, padding) = encode_write(
            write,
            start,
            self.next_sequence,
            salt,
            &mut self.buffer,
            &mut self.offsets,
        )?;
        let bytes = (self.buffer.len() + long.bytes) as u64;
        let end = offset + bytes;
        self.is_torn = true;
        match long.bytes {
            0 => append::write_at(&*self.file, &self.buffer, offset, || &self.path)?,
            _ => {
                append::write_parts_at(&*self.file, &long.parts(&self.buffer), offset, &self.path)?
            }
        }
        self.old_bytes_checks.take_if(|_| end >= self.allocated);
        if end > self.allocated {
            self.allocated = end;
            self.write_zeroes_after(offset..end, options)?;
        }
        Ok(Place { segment, offset, bytes, padding })
    }

    /// Writes zeroes after a record that has extended the file, if they are likely to save time.
    fn write_zeroes_after(
        &mut self,
        record: Range<u64>,
        options: &FileStorageOptions,
    ) -> Result<(), StorageError> {
        if !self.appended.are_short(self.zeroes.len() as u64) {
            return Ok(());
        }
        let end = record.end;
        let Some(bytes) = append::zeroes_after(record, options, PREALLOCATE_RECORDS_MIN) else {
            return Ok(());
        };
        let Some(zeroes) = usize::try_from(bytes).ok().and_then(|n| self.zeroes.get(..n)) else {
            return Ok(());
        };
        let all_fit = append::write_zeroes(&*self.file, zeroes, end, || &self.path)?;
        // If the disk fills up midway, the zeroes already written count as allocated. If they did not count,
        // the log would write them again after the next record. A copy-on-write file system needs new space
        // for each such overwrite, so the repeated zeroes would use up the reserve.
        self.allocated = if all_fit { end + bytes } else { self.file.len_bytes().unwrap_or(end) };
        Ok(())
    }

    /// Points the sync marker at the last record, and syncs the marker if the record has a new term or vote.
    /// Without that sync, a power failure could undo the marker's update. If the record were also damaged,
    /// the restarting node could remove the record as torn, and so forget its vote.
    fn mark(&mut self, synced: Synced) -> Result<(), AppendError> {
        let marker = SyncMarker { sequence: self.next_sequence - 1, end: self.state.end() };
        self.marker.write(marker)?;
        if synced.changes_vote {
            self.marker.sync()?;
        }
        Ok(())
    }

    /// Makes the appended record durable.
    fn sync(&mut self, place: Place) -> Result<(), StorageError> {
        let Place { offset, bytes, .. } = place;
        self.file.sync().map_err(StorageError::io("sync", &self.path))?;
        let padding = self.last.padding + place.padding;
        self.last = LastRecord { offset, end: offset + bytes, padding, ..self.last };
        self.appended.records += 1;
        self.appended.bytes += bytes;
        self.is_torn = false;
        self.next_sequence += 1;
        if self.buffer.capacity() > BUFFER_KEPT_BYTES_MAX {
            self.buffer = Vec::new();
        }
        if self.offsets.capacity() > BUFFER_KEPT_BYTES_MAX / size_of::<u32>() {
            self.offsets.shrink_to(0);
        }
        Ok(())
    }
}
