//! A `Storage` and its `StorageFactory`, with the conformance tests that check them. The guide
//! `docs/own-storage.md` has the rules.
//!
//! The storage appends each write to the file `log` as one record, and keeps a copy of the entries
//! in memory. It uses the disk only through `FileSystem`, so that its tests can cut the power.
//! They need the feature `testing`, and the crate `raft-sim`.
//!
//! ```text
//! cargo run  -p raft-rsm --example own_storage     # a node on it
//! cargo test -p raft-rsm --example own_storage     # each sentence of the contract
//! ```

use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use raft_rsm::raft_core::{
    Configuration, Entry, HardState, LogIndex, NodeId, Restored, SnapshotMeta, Write, WriteId,
};
use raft_rsm::runtime::blocking;
use raft_rsm::storage::fs::{File, FileSystem, StdFileSystem};
use raft_rsm::storage::{
    SnapshotReader, SnapshotWriter, Storage, StorageError, StorageFactory, check_write,
};
use raft_rsm::{
    Cluster, Context, Identity, Runtime, ServeOptions, SnapshotView, StateMachine, block_on,
    decode_row, encode_row,
};
use serde::{Deserialize, Serialize};

/// The folder with the files `log` and `snapshot`.
#[derive(Clone)]
struct Folder {
    fs: Arc<dyn FileSystem>,
    path: PathBuf,
    runtime: Arc<dyn Runtime>,
}

impl Folder {
    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn File>>> {
        match self.fs.open(&self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn create_temporary(&self) -> io::Result<(PathBuf, Tail)> {
        let path = self.path.join(format!("{:016x}.tmp", self.runtime.random()));
        let file = self.fs.create(&path)?;
        Ok((path, Tail { file, end: 0 }))
    }

    /// Replaces the file `name`. A crash leaves the complete old file or the complete new one.
    fn replace(&self, name: &str, temporary: &Path, file: &dyn File) -> io::Result<()> {
        file.sync()?;
        self.fs.rename(temporary, &self.path.join(name))?;
        self.fs.sync_dir(&self.path)
    }

    /// Runs `work` on another thread. In the node's event loop, a sync would delay heartbeats.
    async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&Folder) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StorageError> {
        let folder = self.clone();
        let result = blocking(&*self.runtime, action, move || work(&folder)).await;
        result.unwrap_or_else(|lost| Err(io::Error::other(lost))).map_err(self.error(action))
    }

    fn error(&self, action: &'static str) -> impl FnOnce(io::Error) -> StorageError {
        move |source| StorageError::Io { action, path: self.path.clone(), source }
    }
}

/// A header holds the length of the body, the checksum of the body, and its own checksum.
const HEADER_BYTES: usize = 16;

/// The header's checksum covers `offset`, so a copy of a record inside a command is not valid.
fn header(offset: u64, len: u64, checksum: u32) -> Vec<u8> {
    let mut bytes =
        [&offset.to_le_bytes()[..], &len.to_le_bytes(), &checksum.to_le_bytes()].concat();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes.split_off(8)
}

/// Returns the body of the record at `offset`, if the record is complete and intact.
fn record_at(bytes: &[u8], offset: usize) -> Option<&[u8]> {
    let (found, rest) = bytes.get(offset..)?.split_at_checked(HEADER_BYTES)?;
    let len = u64::from_le_bytes(*found.first_chunk()?);
    let body = rest.get(..usize::try_from(len).ok().filter(|len| *len > 0)?)?;
    let checksum = u32::from_le_bytes(*found[8..].first_chunk()?);
    (found == header(offset as u64, len, checksum) && crc32fast::hash(body) == checksum)
        .then_some(body)
}

/// The end of a file that is being written.
struct Tail {
    file: Arc<dyn File>,
    end: u64,
}

impl Tail {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.end)?;
        self.end += bytes.len() as u64;
        Ok(())
    }

    fn append_record(&mut self, value: &impl Serialize) -> io::Result<()> {
        let body = encode_row(value).map_err(io::Error::other)?;
        self.append(&[header(self.end, body.len() as u64, crc32fast::hash(&body)), body].concat())
    }
}

/// Reads the start of a file. One call of `read_at` may return fewer bytes than the file has.
fn read_start(file: &dyn File, bytes_max: u64) -> io::Result<Vec<u8>> {
    let len = usize::try_from(file.len_bytes()?.min(bytes_max)).map_err(io::Error::other)?;
    let mut bytes = vec![0; len];
    let mut done = 0;
    while done < len {
        match file.read_at(&mut bytes[done..], done as u64)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => done += read,
        }
    }
    Ok(bytes)
}

fn decode<T: for<'de> Deserialize<'de>>(body: &[u8]) -> io::Result<T> {
    decode_row(body).map_err(io::Error::other)
}

fn damaged(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the file `{name}` is damaged"))
}

/// The durable contents of the file `log`.
#[derive(Clone)]
struct Log {
    identity: Identity,
    state: Restored,
    entries: Vec<Entry>,
    entries_bytes: u64,
}

impl Log {
    fn new(identity: Identity, configuration: Configuration) -> Log {
        let incarnation = identity.incarnation;
        let state = Restored { incarnation, ..Restored::first_start(configuration) };
        Log { identity, state, entries: Vec::new(), entries_bytes: 0 }
    }

    /// `state` is the result of `check_write` for this write.
    fn apply(&mut self, write: &Write, state: Restored) {
        let bytes =
            |entries: &[Entry]| entries.iter().map(|it| it.cost_bytes() as u64).sum::<u64>();
        let replaced = match (&write.reset, write.entries.first()) {
            (Some(_), _) => 0,
            (None, Some(first)) => self.position(first.id.index),
            (None, None) => self.entries.len(),
        };
        self.entries_bytes -= bytes(self.entries.drain(replaced..).as_slice());
        let compacted = self.position(state.start.last.index.next());
        self.entries_bytes -= bytes(self.entries.drain(..compacted).as_slice());
        self.entries_bytes += bytes(&write.entries);
        self.entries.extend_from_slice(&write.entries);
        self.state = state;
    }

    fn position(&self, index: LogIndex) -> usize {
        self.entries.partition_point(|entry| entry.id.index < index)
    }

    /// Writes a new file, whose first record holds the whole log.
    fn rewrite(&self, folder: &Folder) -> io::Result<Tail> {
        let Restored { start, hard_state, .. } = &self.state;
        let (temporary, mut tail) = folder.create_temporary()?;
        tail.append_record(&(self.identity, start, (&self.entries, Some(hard_state))))?;
        folder.replace("log", &temporary, &*tail.file)?;
        Ok(tail)
    }

    fn recover(file: Arc<dyn File>) -> io::Result<(Log, Tail)> {
        let bytes = read_start(&*file, u64::MAX)?;
        let first = record_at(&bytes, 0).ok_or_else(|| damaged("log"))?;
        let (identity, start, change) = decode(first)?;
        let mut log = Log::new(identity, Configuration::default());
        log.replay(Some(start), change)?;
        let mut end = HEADER_BYTES + first.len();
        while let Some(body) = record_at(&bytes, end) {
            log.replay(None, decode(body)?)?;
            end += HEADER_BYTES + body.len();
        }
        // A crash can tear only the last record.
        if (end..bytes.len()).any(|offset| record_at(&bytes, offset).is_some()) {
            return Err(damaged("log"));
        }
        file.set_len(end as u64)?;
        // A killed process may have written the last record without syncing it.
        file.sync()?;
        Ok((log, Tail { file, end: end as u64 }))
    }

    fn replay(
        &mut self,
        reset: Option<SnapshotMeta>,
        (entries, hard_state): (Vec<Entry>, Option<HardState>),
    ) -> io::Result<()> {
        let write =
            Write { id: WriteId(0), reset, compact: None, entries: entries.into(), hard_state };
        let state = check_write(&self.state, &write).map_err(io::Error::other)?;
        self.apply(&write, state);
        Ok(())
    }
}

struct LogStorage {
    folder: Folder,
    log: Arc<Mutex<Log>>,
    /// A write takes the value, and puts it back only on success. So an error stops all later writes.
    tail: Mutex<Option<Tail>>,
    /// Held while the file `snapshot` is opened or replaced.
    snapshot_turn: Arc<Mutex<()>>,
}

#[async_trait]
impl Storage for LogStorage {
    async fn load(&self) -> Result<Restored, StorageError> {
        let state = lock(&self.log).state.clone();
        let turn = Arc::clone(&self.snapshot_turn);
        let newest = self.folder.run("read", move |folder| Reader::open(folder, &lock(&turn)));
        Ok(Restored { snapshot: newest.await?.map(|reader| reader.meta), ..state })
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        let mut tail = lock(&self.tail).take().ok_or(StorageError::Stopped)?;
        let state = check_write(&lock(&self.log).state, &write)?;
        let log = Arc::clone(&self.log);
        let work = move |folder: &Folder| {
            if write.reset.is_some() || write.compact.is_some() {
                let mut shorter = lock(&log).clone();
                shorter.apply(&write, state.clone());
                tail = shorter.rewrite(folder)?;
            } else {
                tail.append_record(&(&write.entries[..], write.hard_state))?;
                tail.file.sync()?;
            }
            // Reads may see the write only now that it is durable.
            lock(&log).apply(&write, state);
            Ok(tail)
        };
        let tail = self.folder.run("write", work).await?;
        *lock(&self.tail) = Some(tail);
        Ok(())
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        let log = lock(&self.log);
        let entries = &log.entries[log.position(first)..];
        if entries.first().is_none_or(|entry| entry.id.index != first) {
            return Ok(None);
        }
        let mut bytes = 0;
        let wanted = entries.iter().take_while(|entry| {
            bytes += entry.cost_bytes();
            entry.id.index == first || (entry.id.index <= last && bytes <= bytes_max)
        });
        Ok(Some(wanted.cloned().collect()))
    }

    fn log_bytes(&self) -> u64 {
        lock(&self.log).entries_bytes
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        let folder = self.folder.clone();
        let (temporary, tail) = folder.create_temporary().map_err(folder.error("write"))?;
        let turn = Arc::clone(&self.snapshot_turn);
        let mut writer = Writer { folder, temporary, tail, index: meta.last.index, turn };
        writer.tail.append_record(&meta).map_err(self.folder.error("write"))?;
        Ok(Box::new(writer))
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        let newest = Reader::open(&self.folder, &lock(&self.snapshot_turn));
        Ok(newest.map_err(self.folder.error("read"))?.map(|reader| Box::new(reader) as _))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Writer {
    folder: Folder,
    temporary: PathBuf,
    tail: Tail,
    index: LogIndex,
    turn: Arc<Mutex<()>>,
}

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.tail.append(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for Writer {
    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        let Writer { folder, temporary, tail, index, turn } = &*self;
        let turn = lock(turn);
        let newest = Reader::open(folder, &turn).map_err(folder.error("read"))?;
        if newest.is_some_and(|newest| newest.meta.last.index > *index) {
            return Ok(());
        }
        folder.replace("snapshot", temporary, &*tail.file).map_err(folder.error("write"))
    }
}

impl Drop for Writer {
    /// Removes the file, unless `finish` has renamed it. After an error, the next start removes it.
    fn drop(&mut self) {
        let _ = self.folder.fs.remove(&self.temporary);
    }
}

struct Reader {
    /// An open file stays readable after another file has replaced it.
    file: Arc<dyn File>,
    meta: SnapshotMeta,
    /// The offset of the image in the file.
    start: u64,
    image_bytes: u64,
    position: u64,
}

impl Reader {
    fn open(folder: &Folder, _turn: &MutexGuard<'_, ()>) -> io::Result<Option<Reader>> {
        let Some(file) = folder.open("snapshot")? else { return Ok(None) };
        let len = read_start(&*file, 8)?.try_into().map_err(|_| damaged("snapshot"))?;
        let start = u64::from_le_bytes(len).saturating_add(HEADER_BYTES as u64);
        let record = read_start(&*file, start)?;
        let meta = decode(record_at(&record, 0).ok_or_else(|| damaged("snapshot"))?)?;
        let image_bytes = file.len_bytes()?.saturating_sub(start);
        Ok(Some(Reader { file, meta, start, image_bytes, position: 0 }))
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.start.saturating_add(self.position))?;
        self.position += read as u64;
        Ok(read)
    }
}

impl Seek for Reader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(by) => self.image_bytes.checked_add_signed(by),
            SeekFrom::Current(by) => self.position.checked_add_signed(by),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

impl SnapshotReader for Reader {
    fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    fn len_bytes(&self) -> u64 {
        self.image_bytes
    }
}

struct Factory {
    fs: Arc<dyn FileSystem>,
}

#[async_trait]
impl StorageFactory for Factory {
    async fn open(
        &self,
        folder: &Path,
        _node: NodeId,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Option<(Identity, Arc<dyn Storage>)>, StorageError> {
        let open = |folder: &Folder| {
            let Some(file) = folder.open("log")? else { return Ok(None) };
            let (log, tail) = Log::recover(file)?;
            for name in folder.fs.list(&folder.path)?.iter().filter(|it| it.ends_with(".tmp")) {
                folder.fs.remove(&folder.path.join(name))?;
            }
            // A killed process may have renamed a file without syncing the folder.
            folder.fs.sync_dir(&folder.path)?;
            Ok(Some((log.identity, storage(folder, log, tail))))
        };
        let folder = Folder { fs: Arc::clone(&self.fs), path: folder.to_owned(), runtime };
        folder.run("open", open).await
    }

    async fn create(
        &self,
        folder: &Path,
        identity: Identity,
        configuration: Configuration,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Arc<dyn Storage>, StorageError> {
        let log = Log::new(identity, configuration);
        let create = |folder: &Folder| log.rewrite(folder).map(|tail| storage(folder, log, tail));
        let folder = Folder { fs: Arc::clone(&self.fs), path: folder.to_owned(), runtime };
        folder.run("create", create).await
    }
}

fn storage(folder: &Folder, log: Log, tail: Tail) -> Arc<dyn Storage> {
    Arc::new(LogStorage {
        folder: folder.clone(),
        log: Arc::new(Mutex::new(log)),
        tail: Mutex::new(Some(tail)),
        snapshot_turn: Arc::default(),
    })
}

/// Starts a node three times on the same directory.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let cluster = Cluster::new([(NodeId(1), "127.0.0.1:0")])?;
    for life in 1..=3 {
        let factory = Factory { fs: Arc::new(StdFileSystem) };
        let options = ServeOptions::auto(&cluster, NodeId(1), dir.path()).own_storage(factory);
        let node = block_on(options.serve(Counter(0)))?;
        println!("life {life}: the counter is {}", block_on(node.forwarding().propose(1))?);
        block_on(node.shutdown());
    }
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
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

#[cfg(test)]
mod tests {
    use raft_sim::disk::Disk;

    use super::*;

    raft_rsm::storage_conformance!(Disk::under_test(1, |fs| Factory { fs }));

    #[test]
    fn the_example_runs() {
        main().unwrap();
    }
}
