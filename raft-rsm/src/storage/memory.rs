//! [`MemoryStorage`] is for tests, and for nodes that can afford to lose their state.

use std::collections::VecDeque;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use raft_core::{
    Configuration, Entries, Entry, Incarnation, LogIndex, Restored, SnapshotMeta, Write,
};

use super::log_state::LogState;
use super::{SnapshotReader, SnapshotWriter, Storage, StorageError};
use crate::codec::entry_codec::encoded_entry_len;
use crate::sync::lock;

/// Keeps the log and the snapshots in memory. All data is lost when the process ends.
///
/// The storage needs memory for the log and for two snapshots, because the previous snapshot is
/// kept until the next one is complete.
#[derive(Debug)]
pub struct MemoryStorage {
    shared: Arc<Mutex<Option<Contents>>>,
}

#[derive(Debug)]
struct Contents {
    incarnation: Incarnation,
    state: LogState,
    /// The log's entries in ascending order, grouped into *runs*: each run holds the entries of one write. No
    /// run is empty.
    runs: VecDeque<Entries>,
    log_bytes: u64,
    snapshot: Option<Image>,
    /// Whether a write has failed. If so, every later write is refused.
    failed: bool,
}

#[derive(Clone, Debug)]
struct Image {
    meta: SnapshotMeta,
    image: Bytes,
}

impl MemoryStorage {
    /// Returns the storage of a new node, in a cluster with the members of `configuration`. The
    /// [`Incarnation`] of the node is 0. That is the incarnation which [`Configuration::new`] assigns to
    /// every member, so such a configuration counts this node's votes.
    #[must_use]
    pub fn new(configuration: Configuration) -> MemoryStorage {
        MemoryStorage::of_incarnation(Incarnation(0), configuration)
    }

    /// Returns the storage of a new node with the given incarnation. For example, a node that has
    /// lost its disk must start with a new incarnation.
    #[must_use]
    pub fn of_incarnation(incarnation: Incarnation, configuration: Configuration) -> MemoryStorage {
        let contents = Contents {
            incarnation,
            state: LogState::first_start(configuration),
            runs: VecDeque::new(),
            log_bytes: 0,
            snapshot: None,
            failed: false,
        };
        MemoryStorage { shared: Arc::new(Mutex::new(Some(contents))) }
    }

    /// Simulates a crash of the node. Returns a new storage that holds all durable data.
    ///
    /// After this call, the original storage refuses every operation with
    /// [`StorageError::Stopped`], so tasks of the crashed node cannot change the data. A second
    /// call on the original storage returns a storage that also refuses every operation.
    #[must_use]
    pub fn reopen(&self) -> MemoryStorage {
        let contents =
            lock(&self.shared).take().map(|contents| Contents { failed: false, ..contents });
        MemoryStorage { shared: Arc::new(Mutex::new(contents)) }
    }
}

#[async_trait]
impl Storage for MemoryStorage {
    async fn load(&self) -> Result<Restored, StorageError> {
        let guard = lock(&self.shared);
        let contents = guard.as_ref().ok_or(StorageError::Stopped)?;
        let snapshot = contents.snapshot.as_ref().map(|snapshot| snapshot.meta.clone());
        Ok(contents.state.clone().restored(contents.incarnation, snapshot))
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        let mut guard = lock(&self.shared);
        guard.as_mut().ok_or(StorageError::Stopped)?.write(write)
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        let guard = lock(&self.shared);
        let contents = guard.as_ref().ok_or(StorageError::Stopped)?;
        Ok(contents.read(first, last, bytes_max))
    }

    fn log_bytes(&self) -> u64 {
        lock(&self.shared).as_ref().map_or(0, |contents| contents.log_bytes)
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        let shared = self.shared.clone();
        Ok(Box::new(MemorySnapshotWriter { shared, meta, image: Vec::new() }))
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        let guard = lock(&self.shared);
        let contents = guard.as_ref().ok_or(StorageError::Stopped)?;
        let Some(Image { meta, image }) = contents.snapshot.clone() else { return Ok(None) };
        Ok(Some(Box::new(MemorySnapshotReader { meta, image: Cursor::new(image) })))
    }
}

impl Contents {
    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::Stopped);
        }
        let mut state = self.state.clone();
        if let Err(problem) = state.apply(&write) {
            self.failed = true;
            return Err(StorageError::Inconsistent { problem });
        }
        self.state = state;
        if write.reset.is_some() {
            self.runs.clear();
            self.log_bytes = 0;
        }
        let start = self.state.start.last.index;
        while let Some(run) = self.runs.front_mut()
            && run[0].id.index <= start
        {
            let gone = run.partition_point(|entry| entry.id.index <= start);
            self.log_bytes -= stored_bytes(&run[..gone]);
            match gone == run.len() {
                true => drop(self.runs.pop_front()),
                false => *run = run[gone..].iter().cloned().collect(),
            }
        }
        let Some(first) = write.entries.first().map(|entry| entry.id.index) else { return Ok(()) };
        while let Some(run) = self.runs.back_mut()
            && run[run.len() - 1].id.index >= first
        {
            let kept = run.partition_point(|entry| entry.id.index < first);
            self.log_bytes -= stored_bytes(&run[kept..]);
            match kept {
                0 => drop(self.runs.pop_back()),
                _ => *run = run[..kept].iter().cloned().collect(),
            }
        }
        self.log_bytes += stored_bytes(&write.entries);
        self.runs.push_back(write.entries);
        Ok(())
    }

    fn read(&self, first: LogIndex, last: LogIndex, bytes_max: usize) -> Option<Vec<Entry>> {
        let at = self.runs.partition_point(|run| run[0].id.index <= first).checked_sub(1)?;
        let skip = usize::try_from(first.0 - self.runs[at][0].id.index.0).ok()?;
        let wanted = last.min(self.state.terms.last().index).next().0.saturating_sub(first.0);
        let mut read = Vec::with_capacity(
            usize::try_from(wanted).ok()?.min(bytes_max / Entry::OVERHEAD_BYTES),
        );
        let mut bytes = 0_usize;
        for entry in self.runs.range(at..).flatten().skip(skip) {
            bytes = bytes.saturating_add(entry.cost_bytes());
            if entry.id.index > last || (bytes > bytes_max && !read.is_empty()) {
                break;
            }
            read.push(entry.clone());
        }
        (!read.is_empty()).then_some(read)
    }
}

fn stored_bytes(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| encoded_entry_len(entry) as u64).sum()
}

struct MemorySnapshotWriter {
    shared: Arc<Mutex<Option<Contents>>>,
    meta: SnapshotMeta,
    image: Vec<u8>,
}

impl io::Write for MemorySnapshotWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.image.extend_from_slice(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for MemorySnapshotWriter {
    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        let MemorySnapshotWriter { shared, meta, image } = *self;
        let mut guard = lock(&shared);
        let contents = guard.as_mut().ok_or(StorageError::Stopped)?;
        let newer = |old: &Image| old.meta.last.index > meta.last.index;
        if !contents.snapshot.as_ref().is_some_and(newer) {
            contents.snapshot = Some(Image { meta, image: Bytes::from(image) });
        }
        Ok(())
    }
}

/// Reads a snapshot whose whole image is in memory.
pub(crate) struct MemorySnapshotReader {
    pub(crate) meta: SnapshotMeta,
    pub(crate) image: Cursor<Bytes>,
}

impl Read for MemorySnapshotReader {
    fn read(&mut self, data: &mut [u8]) -> io::Result<usize> {
        self.image.read(data)
    }
}

impl Seek for MemorySnapshotReader {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.image.seek(position)
    }
}

impl SnapshotReader for MemorySnapshotReader {
    fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    fn len_bytes(&self) -> u64 {
        self.image.get_ref().len() as u64
    }
}
