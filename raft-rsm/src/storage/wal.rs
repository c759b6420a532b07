//! The write-ahead log. Each [`Write`] is one record in a segment, which is a file of limited size.
//!
//! `Wal::write` appends a write, and `Writer::sync` syncs it.
//!
//! - `record.rs`: the binary form of a record
//! - `segment.rs`: the binary form of a segment, and its creation
//! - `spare.rs`: prepares the file of the next segment
//! - `removal.rs`: removes old segments
//! - `positions.rs`: the position of each entry on the disk
//! - `reader.rs`: reads entries
//! - `mark.rs`: the file that names the last synced record
//! - `recovery.rs`: reads the log when a node starts, and tells a torn record from damage
//! - `salvage.rs`: cuts a damaged log
//! - `check.rs`: notices files that are removed or replaced while the node runs
//! - `window.rs`: reads a segment in pieces

mod check;
mod mark;
mod positions;
mod reader;
mod record;
mod recovery;
mod removal;
mod salvage;
mod segment;
mod spare;
mod window;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_core::{EntryId, LogIndex, Write};

use self::check::LastRecord;
pub(super) use self::mark::{Mark, MarkFile};
pub(super) use self::reader::LogReader;
use self::record::{TooLong, encode_write};
pub(super) use self::recovery::Replay;
use self::removal::Removal;
pub(super) use self::segment::read_up_to;
use self::segment::{NewSegment, RECORDS_OFFSET};
pub(super) use self::spare::Spare;
use super::StorageError;
use super::data_dir::Owner;
use super::fs::{File, FileSystem};
use super::log_state::LogState;
use crate::error::is_full;
use crate::identity::Identity;
use crate::runtime::Runtime;

/// A buffer that has grown beyond this many bytes is freed after the write.
const BUFFER_KEPT_BYTES_MAX: usize = 1024 * 1024;

/// When a record extends the file, the log also writes zeroes after it, which later records
/// overwrite. It does so only if at least this many records of the same length fit into the zeroes.
/// For fewer records, writing the zeroes takes more time than it saves.
const PREALLOCATE_RECORDS_MIN: u64 = 4;

#[derive(Copy, Clone, Debug)]
pub(super) struct WalOptions {
    /// The length in bytes after which a new segment starts.
    pub(super) segment_bytes: u64,
    /// The number of zero bytes by which the file is extended at a time. Later records overwrite
    /// them.
    pub(super) preallocate_bytes: u64,
}

/// The result of an attempt to append a write.
pub(super) enum Attempt {
    Durable,
    /// The disk is full. Nothing was synced, so the same write can be repeated.
    Full(StorageError),
}

pub(super) struct Wal {
    pub(super) reader: LogReader,
    pub(super) spare: Arc<Spare>,
    removal: Arc<Removal>,
    runtime: Arc<dyn Runtime>,
    options: WalOptions,
    /// The data that writes need. It is locked during a whole write, including the sync.
    writer: Mutex<Writer>,
}

struct Writer {
    state: LogState,
    file: Arc<dyn File>,
    path: PathBuf,
    segment: u64,
    salt: u64,
    /// The last record of each earlier segment.
    closed: Vec<LastRecord>,
    /// The last record at the time of the previous [`Wal::check`].
    checked: Option<LastRecord>,
    /// The offset of the last record, in bytes.
    last_offset: u64,
    /// The offset of the end of the last record, in bytes.
    end: u64,
    /// The length of the file, in bytes. The bytes after `end` are zeroes.
    allocated: u64,
    next_sequence: u64,
    mark: MarkFile,
    /// Whether the log may work on other threads between two writes.
    works_beside: bool,
    /// Set while a write runs. If the write fails or panics, this stays set, and every later write
    /// is refused.
    failed: bool,
    /// Whether the file may hold a part of a record after `end`. The log must then stay in this
    /// file, because only the last file may end with a torn record.
    is_torn: bool,
    buffer: Vec<u8>,
    offsets: Vec<u32>,
    zeroes: Vec<u8>,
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
        segment::create(fs, runtime, dir, identity, (1, 1), state, None).map(|_| ())
    }

    pub(super) fn open(
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
        dir: PathBuf,
        owner: Owner,
        options: WalOptions,
        mut replay: Replay,
    ) -> Result<Wal, StorageError> {
        let reader = LogReader::new(Arc::clone(&fs), dir.clone(), owner.clone(), &mut replay);
        let mark = replay.last_mark();
        let Replay { numbers, state, tail, closed, damage, .. } = replay;
        let (None, Some(state), Some(tail), Some(mark)) = (&damage, state, tail, mark) else {
            let overflow = || StorageError::damaged(&dir, 0, "it has too many records");
            return Err(damage.unwrap_or_else(overflow));
        };
        segment::remove_unfinished(fs.as_ref(), &dir)?;
        let allocated = tail.settle()?;
        let writer = Writer {
            state,
            closed,
            checked: None,
            last_offset: tail.last_record,
            file: tail.file,
            path: tail.path,
            segment: tail.segment.number,
            salt: tail.segment.salt,
            end: tail.end,
            allocated,
            next_sequence: mark.sequence + 1,
            mark: MarkFile::open(fs.as_ref(), &dir, owner.identity.incarnation, mark)?,
            works_beside: false,
            failed: false,
            is_torn: false,
            buffer: Vec::new(),
            offsets: Vec::new(),
            zeroes: vec![0; usize::try_from(options.preallocate_bytes).unwrap_or(0)],
        };
        let removal = Removal::new(fs, dir, numbers.first().copied().unwrap_or(writer.segment));
        Ok(Wal {
            reader,
            removal,
            spare: Arc::default(),
            runtime,
            options,
            writer: Mutex::new(writer),
        })
    }

    /// Starts the task that syncs the mark, and allows spare files. Without the task, the operating
    /// system chooses the time of the sync.
    pub(super) fn start_work_beside(&self) -> Result<(), StorageError> {
        let mut writer = lock(&self.writer);
        writer.mark.start_syncs(&self.runtime);
        writer.works_beside = true;
        // The previous run may have ended before it had removed its dead segments.
        self.remove_dead_segments(&writer)
    }

    fn remove_dead_segments(&self, writer: &Writer) -> Result<(), StorageError> {
        let first =
            lock(&self.reader.view).positions.first().map_or(writer.segment, |at| at.segment);
        self.removal.begin(first, writer.works_beside.then_some(&*self.runtime))
    }

    pub(super) fn state(&self) -> Result<LogState, StorageError> {
        let writer = lock(&self.writer);
        if writer.failed { Err(StorageError::Stopped) } else { Ok(writer.state.clone()) }
    }

    /// The size of the entries that are not compacted, in bytes.
    pub(super) fn live_bytes(&self) -> u64 {
        lock(&self.reader.view).positions.bytes()
    }

    /// Appends `write`, and returns when it is durable. The sync is in [`Writer::sync`].
    pub(super) fn write(&self, write: &Write) -> Result<(), StorageError> {
        match self.attempt(write, false, |_| Ok(()))? {
            Attempt::Durable => Ok(()),
            Attempt::Full(error) => Err(error),
        }
    }

    /// Like [`Wal::write`], and then calls `then` with the last entry. An error of `then` counts as
    /// a failed write. `was_full` says that the previous call has returned [`Attempt::Full`] for the
    /// same write.
    pub(super) fn attempt(
        &self,
        write: &Write,
        was_full: bool,
        then: impl FnOnce(EntryId) -> Result<(), StorageError>,
    ) -> Result<Attempt, StorageError> {
        let mut guard = lock(&self.writer);
        let writer = &mut *guard;
        if writer.failed && !was_full {
            return Err(StorageError::Stopped);
        }
        // The flag stays set if anything below fails or panics, and every later write is refused.
        // After a failed sync, the contents of the disk are unknown, and a later sync does not
        // report the loss (Rebello, ATC '20).
        writer.failed = true;
        if was_full { self.removal.finish() } else { self.removal.check() }?;
        let mut state = writer.state.clone();
        state.apply(write).map_err(|problem| StorageError::Inconsistent { problem })?;
        let appended = self
            .roll_if_due(writer)
            .and_then(|()| writer.append(write, self.options.segment_bytes));
        let bytes = match appended {
            Err(error @ StorageError::Io { action: "create" | "write", .. }) if error.is_full() => {
                return Ok(Attempt::Full(error));
            }
            appended => appended?,
        };
        let (before, offset) = (std::mem::replace(&mut writer.state, state), writer.end);
        writer.sync(bytes)?;
        let vote = |state: &LogState| (state.hard_state.term, state.hard_state.vote);
        if vote(&writer.state) != vote(&before) {
            writer.mark.sync()?;
        }
        self.publish(writer, write, before.terms.last().index, offset, bytes);
        if write.reset.is_some() || write.compact.is_some() {
            self.remove_dead_segments(writer)?;
        }
        self.begin_spare_if_due(writer, bytes);
        then(writer.state.terms.last())?;
        writer.failed = false;
        Ok(Attempt::Durable)
    }

    fn begin_spare_if_due(&self, writer: &Writer, record_bytes: u64) {
        let WalOptions { segment_bytes, preallocate_bytes } = self.options;
        if writer.works_beside
            && writer.end >= segment_bytes / 2
            && record_bytes <= preallocate_bytes / PREALLOCATE_RECORDS_MIN
        {
            self.spare.begin(&*self.reader.fs, &*self.runtime, &self.reader.dir, segment_bytes);
        }
    }

    fn roll_if_due(&self, writer: &mut Writer) -> Result<(), StorageError> {
        if writer.end < self.options.segment_bytes || writer.is_torn {
            return Ok(());
        }
        let number = writer.segment + 1;
        let NewSegment { file, path, salt, end } = segment::create(
            self.reader.fs.as_ref(),
            self.runtime.as_ref(),
            &self.reader.dir,
            &self.reader.owner.identity,
            (number, writer.next_sequence),
            &writer.state,
            self.spare.take(),
        )?;
        writer.allocated = file.len_bytes().map_err(StorageError::io("read", &path))?;
        writer.closed.retain(|record| self.removal.is_needed(record.segment));
        writer.closed.push(writer.last_record());
        writer.last_offset = RECORDS_OFFSET;
        writer.next_sequence += 1;
        writer.file = file;
        writer.path = path;
        writer.segment = number;
        writer.salt = salt;
        writer.end = end;
        Ok(())
    }

    /// Makes a durable write visible to reads.
    fn publish(&self, writer: &Writer, write: &Write, before: LogIndex, offset: u64, bytes: u64) {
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
        view.positions.append(writer.segment, offset, bytes, first, &writer.offsets);
        view.start = writer.state.start.last.index;
        view.last = writer.state.terms.last().index;
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.removal.stop();
    }
}

impl Writer {
    /// Writes one record into the file. Returns the length of the record in bytes.
    fn append(&mut self, write: &Write, segment_bytes: u64) -> Result<u64, StorageError> {
        self.buffer.clear();
        self.offsets.clear();
        encode_write(write, self.next_sequence, self.salt, &mut self.buffer, &mut self.offsets)
            .map_err(|TooLong| StorageError::Inconsistent {
                problem: "it is longer than 4 GiB".to_owned(),
            })?;
        let bytes = self.buffer.len() as u64;
        let end = self.end + bytes;
        let io = |action| StorageError::io(action, &self.path);
        self.is_torn = true;
        self.file.write_at(&self.buffer, self.end).map_err(io("write"))?;
        if end > self.allocated {
            self.allocated = end;
            // If a write extends the file, the next sync is slower, because it also commits the
            // journal of the file system. So this code extends the file by many zeroes at once, and
            // later records overwrite them without a commit. For long records, this does not pay:
            // writing their bytes twice, first as zeroes, takes more time than the commit.
            let ahead = (self.zeroes.len() as u64).min(segment_bytes.saturating_sub(end));
            if bytes <= ahead / PREALLOCATE_RECORDS_MIN
                && let Some(zeroes) = usize::try_from(ahead).ok().and_then(|n| self.zeroes.get(..n))
            {
                match self.file.write_at(zeroes, end) {
                    Ok(()) => self.allocated = end + ahead,
                    Err(error) if is_full(&error) => {}
                    Err(error) => return Err(io("write")(error)),
                }
            }
        }
        Ok(bytes)
    }

    /// Makes the appended record durable, which has `bytes` bytes.
    fn sync(&mut self, bytes: u64) -> Result<(), StorageError> {
        self.file.sync().map_err(StorageError::io("sync", &self.path))?;
        self.mark.write(Mark { sequence: self.next_sequence, promises: self.state.promises() })?;
        (self.last_offset, self.end, self.is_torn) = (self.end, self.end + bytes, false);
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

/// Ignores poisoning of the mutex: after a panic under the lock, either the data is complete, or
/// [`Writer::failed`] is set.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
