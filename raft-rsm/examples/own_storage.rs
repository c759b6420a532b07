//! An implementation of `Storage`, with the conformance tests that check it.
//!
//! This storage is as simple as possible. One small file holds the hard state and the whole log.
//! `replace` writes this file again for each write: temporary file, sync, rename, sync of the
//! directory. So each write is atomic, and slow. Replace the file with your database, and run the
//! conformance suite at the end of this file:
//!
//! ```text
//! cargo run  -p raft-rsm --example own_storage     # a replica on it
//! cargo test -p raft-rsm --example own_storage     # each sentence of the contract
//! ```

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, HardState, Incarnation, LogIndex, Member, NodeId, Payload,
    Restored, SnapshotMeta, TermRuns, Write,
};
use raft_rsm::runtime::{ThreadRuntime, blocking};
use raft_rsm::storage::fs::{FileSystem, StdFileSystem};
use raft_rsm::storage::{SnapshotReader, SnapshotWriter, Storage, StorageError};
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{
    Context, Options, ProposeError, Raft, Runtime, SnapshotView, StateMachine, block_on,
};
use serde::{Deserialize, Serialize};

/// The hard state and the log. The file `state` holds them.
#[derive(Clone, Serialize, Deserialize)]
struct State {
    /// A random number that identifies this directory. It is drawn when the directory is created,
    /// and never changes. A node that has lost its disk gets a new number. So its peers do not
    /// mistake it for the old node, which may have voted.
    incarnation: Incarnation,
    hard_state: HardState,
    /// The log starts after the last entry of this snapshot.
    start: SnapshotMeta,
    entries: Vec<Entry>,
}

/// A directory with the files `state` and `snapshot`. The file `snapshot` starts with its
/// [`SnapshotMeta`].
pub struct OwnStorage {
    dir: PathBuf,
    runtime: Arc<dyn Runtime>,
    /// `None` after a failed write. The contents of the disk are unknown then, so nothing is
    /// retried.
    state: Arc<Mutex<Option<State>>>,
}

impl OwnStorage {
    /// Creates the storage of a new node.
    pub fn create(
        dir: &Path,
        configuration: Configuration,
        runtime: Arc<dyn Runtime>,
    ) -> io::Result<OwnStorage> {
        let start = SnapshotMeta::new(EntryId::ZERO, configuration);
        let state = State {
            incarnation: Incarnation(runtime.random()),
            hard_state: HardState::default(),
            start,
            entries: Vec::new(),
        };
        replace(dir, "state", &encode(&state)?)?;
        OwnStorage::open(dir, runtime)
    }

    /// Opens the storage of a node that ran before.
    pub fn open(dir: &Path, runtime: Arc<dyn Runtime>) -> io::Result<OwnStorage> {
        let state: State = decode(&fs::read(dir.join("state"))?)?;
        // A crash may have left temporary files.
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(path)?;
            }
        }
        let state = Arc::new(Mutex::new(Some(state)));
        Ok(OwnStorage { dir: dir.to_owned(), runtime, state })
    }

    fn error(&self, action: &'static str) -> impl FnOnce(io::Error) -> StorageError {
        let path = self.dir.clone();
        move |source| StorageError::Io { action, path, source }
    }
}

#[async_trait]
impl Storage for OwnStorage {
    async fn load(&self) -> Result<Restored, StorageError> {
        let state = lock(&self.state).clone().ok_or(StorageError::Stopped)?;
        let mut terms = TermRuns::new(state.start.last);
        let mut configurations = Vec::new();
        for Entry { id, payload } in &state.entries {
            terms.push(id.term);
            if let Payload::Configuration(configuration) = payload {
                configurations.push((id.index, configuration.clone()));
            }
        }
        let snapshot = match open_snapshot(&self.dir).map_err(self.error("open"))? {
            Some(snapshot) => Some(snapshot.meta),
            None => None,
        };
        let State { incarnation, hard_state, start, .. } = state;
        Ok(Restored { incarnation, hard_state, start, terms, configurations, snapshot })
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        let dir = self.dir.clone();
        let shared = Arc::clone(&self.state);
        let work = move || {
            let mut guard = lock(&shared);
            // The state is taken out here, and put back only after the write has succeeded. So all
            // reads and writes after a failed write return an error.
            let mut state = guard.take().ok_or(StorageError::Stopped)?;
            state.apply(write).map_err(|problem| StorageError::Inconsistent { problem })?;
            let written = encode(&state).and_then(|bytes| replace(&dir, "state", &bytes));
            written.map_err(|source| StorageError::Io { action: "write", path: dir, source })?;
            *guard = Some(state);
            Ok(())
        };
        // A sync may take long. On the thread of the node's event loop, it would delay heartbeats.
        blocking(&*self.runtime, "write", work).await.map_err(|_| StorageError::Stopped)?
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        let guard = lock(&self.state);
        let state = guard.as_ref().ok_or(StorageError::Stopped)?;
        let mut found = Vec::new();
        let mut bytes = 0;
        for entry in state.entries.iter().filter(|entry| (first..=last).contains(&entry.id.index)) {
            bytes += entry.cost_bytes();
            if found.is_empty() && entry.id.index != first || !found.is_empty() && bytes > bytes_max
            {
                break;
            }
            found.push(entry.clone());
        }
        Ok((!found.is_empty()).then_some(found))
    }

    fn log_bytes(&self) -> u64 {
        let guard = lock(&self.state);
        guard.iter().flat_map(|state| &state.entries).map(|e| e.cost_bytes() as u64).sum()
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        let name = format!("{:016x}.tmp", self.runtime.random());
        let temporary = self.dir.join(name);
        let begin = || {
            let mut file = File::create(&temporary)?;
            let head = encode(&meta)?;
            file.write_all(&(head.len() as u64).to_le_bytes())?;
            file.write_all(&head)?;
            Ok(file)
        };
        let file = begin().map_err(self.error("create"))?;
        let dir = self.dir.clone();
        let turn = Arc::clone(&self.state);
        Ok(Box::new(OwnSnapshotWriter { dir, temporary, file, meta, turn }))
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        let opened = open_snapshot(&self.dir).map_err(self.error("open"))?;
        Ok(opened.map(|reader| Box::new(reader) as _))
    }
}

impl State {
    /// Applies a [`Write`] in the order of its fields.
    fn apply(&mut self, write: Write) -> Result<(), String> {
        let Write { id: _, reset, compact, entries, hard_state } = write;
        if let Some(snapshot) = reset {
            self.start = snapshot;
            self.entries.clear();
        }
        if let Some(snapshot) = compact {
            let held = |entry: &Entry| entry.id == snapshot.last;
            if snapshot.last != self.start.last && !self.entries.iter().any(held) {
                return Err(format!("there is no entry {} to compact up to", snapshot.last));
            }
            self.entries.retain(|entry| entry.id.index > snapshot.last.index);
            self.start = snapshot;
        }
        if let Some(first) = entries.first() {
            self.entries.retain(|entry| entry.id.index < first.id.index);
        }
        for entry in &entries {
            let last = self.last();
            if entry.id.index != last.index.next() || entry.id.term < last.term {
                return Err(format!("entry {} does not follow upon {last}", entry.id));
            }
            self.entries.push(entry.clone());
        }
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        if self.hard_state.commit > self.last().index {
            return Err(format!("the log ends before {}", self.hard_state.commit));
        }
        Ok(())
    }

    fn last(&self) -> EntryId {
        self.entries.last().map_or(self.start.last, |entry| entry.id)
    }
}

struct OwnSnapshotWriter {
    dir: PathBuf,
    temporary: PathBuf,
    file: File,
    meta: SnapshotMeta,
    /// The lock of `OwnStorage::state`. `finish` holds it, so that only one snapshot is finished at
    /// a time.
    turn: Arc<Mutex<Option<State>>>,
}

impl io::Write for OwnSnapshotWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.file.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl SnapshotWriter for OwnSnapshotWriter {
    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        let turn = Arc::clone(&self.turn);
        let _turn = lock(&turn);
        let finish = || {
            self.file.sync_all()?;
            let newest = open_snapshot(&self.dir)?;
            if newest.is_none_or(|newest| newest.meta.last.index <= self.meta.last.index) {
                fs::rename(&self.temporary, self.dir.join("snapshot"))?;
            }
            StdFileSystem.sync_dir(&self.dir)
        };
        let path = self.temporary.clone();
        finish().map_err(|source| StorageError::Io { action: "finish", path, source })
    }
}

impl Drop for OwnSnapshotWriter {
    /// Removes the temporary file of an unfinished snapshot. A finished snapshot has another name.
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.temporary);
    }
}

struct OwnSnapshotReader {
    file: File,
    meta: SnapshotMeta,
    /// The offset of the image in the file, in bytes. `image_bytes` is the length of the image.
    head_bytes: u64,
    image_bytes: u64,
}

fn open_snapshot(dir: &Path) -> io::Result<Option<OwnSnapshotReader>> {
    let mut file = match File::open(dir.join("snapshot")) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut len = [0; 8];
    file.read_exact(&mut len)?;
    let mut head = Vec::new();
    Read::by_ref(&mut file).take(u64::from_le_bytes(len)).read_to_end(&mut head)?;
    let head_bytes = 8 + head.len() as u64;
    let image_bytes = file.metadata()?.len() - head_bytes;
    Ok(Some(OwnSnapshotReader { file, meta: decode(&head)?, head_bytes, image_bytes }))
}

impl Read for OwnSnapshotReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Seek for OwnSnapshotReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = self.file.stream_position()? - self.head_bytes;
        let to = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(by) => self.image_bytes.checked_add_signed(by),
            SeekFrom::Current(by) => position.checked_add_signed(by),
        };
        let to = to.ok_or_else(|| io::Error::other("a position before the start of the image"))?;
        self.file.seek(SeekFrom::Start(self.head_bytes.saturating_add(to)))?;
        Ok(to)
    }
}

impl SnapshotReader for OwnSnapshotReader {
    fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    fn len_bytes(&self) -> u64 {
        self.image_bytes
    }
}

/// Replaces a file atomically and syncs it. A crash leaves the complete old file or the complete
/// new one.
fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let temporary = dir.join(format!("{name}.tmp"));
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    StdFileSystem.sync_dir(dir)
}

fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_stdvec(value).map_err(io::Error::other)
}

fn decode<T: for<'de> Deserialize<'de>>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(io::Error::other)
}

fn lock(state: &Mutex<Option<State>>) -> MutexGuard<'_, Option<State>> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a replica three times on the same directory.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = std::env::temp_dir().join(format!("own-storage-{}", std::process::id()));
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    // The configuration names no incarnation. The first leader adds the incarnation of each member
    // that it hears from.
    let alone = Configuration::of_members([Member::new(NodeId(1), "")], [], []);
    for life in 1..=3 {
        let storage = match life {
            1 => OwnStorage::create(&dir, alone.clone(), Arc::clone(&runtime))?,
            _ => OwnStorage::open(&dir, Arc::clone(&runtime))?,
        };
        let network = MemoryNetwork::new(Arc::clone(&runtime), MemoryOptions::default());
        let storage = Arc::new(storage);
        let transport = network.transport(NodeId(1));
        let options = Options::new(NodeId(1));
        let machine = Counter(0);
        let raft = Raft::start(options, machine, storage, transport, Arc::clone(&runtime));
        let raft = block_on(raft)?;
        // The replica leads as soon as its own vote is durable.
        let count = loop {
            match block_on(raft.propose(1)) {
                Err(ProposeError::NotLeader { .. }) => {
                    block_on(runtime.sleep(Duration::from_millis(10)));
                }
                answered => break answered?,
            }
        };
        println!("life {life}: the counter is {count}");
        block_on(raft.shutdown());
    }
    fs::remove_dir_all(&dir)?;
    Ok(())
}

struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        self.0 += add;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

#[cfg(test)]
mod tests {
    use raft_rsm::testing::storage::StorageUnderTest;

    use super::*;

    /// The data directory of a process that crashes. The machine keeps running, so data that was
    /// not synced survives. To test the loss of such data, run your storage on the simulated disk
    /// of `raft-sim`.
    struct Directory(tempfile::TempDir);

    impl StorageUnderTest for Directory {
        fn create(&mut self, configuration: Configuration) -> Arc<dyn Storage> {
            let runtime = Arc::new(ThreadRuntime::new());
            Arc::new(OwnStorage::create(self.0.path(), configuration, runtime).unwrap())
        }

        fn crash(&mut self) -> Arc<dyn Storage> {
            let runtime = Arc::new(ThreadRuntime::new());
            Arc::new(OwnStorage::open(self.0.path(), runtime).unwrap())
        }
    }

    raft_rsm::storage_conformance!(Directory(tempfile::tempdir().unwrap()));

    #[test]
    fn the_example_runs() {
        main().unwrap();
    }
}
