//! [`RedbStorage`] keeps the data of a node in one redb database. `docs/internals/formats.md` describes the database's
//! tables. `redb/snapshots.rs` stores the snapshots, and `redb/file.rs` checks the file.
//!
//! Each [`Write`] is one transaction, which changes the entries and the [`Head`] together. If they were changed
//! separately, a crash could leave a head that describes entries which the database lacks.

mod factory;
mod file;
mod snapshots;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::{fmt, fs, io};

use async_trait::async_trait;
use bytes::Bytes;
use raft_core::{
    Configuration, Entry, Incarnation, LogIndex, NodeId, Restored, SnapshotMeta, Write,
};
use redb::{Database, Error, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use self::file::{Backend, Written};
use self::snapshots::{Image, Retained};
use super::fs::{FileSystem, StdFileSystem, modes};
use super::log_state::{LogState, StoredState};
use super::{SnapshotReader, SnapshotWriter, Storage, StorageError};
use crate::codec::entry_codec::{decode_entry, encode_entry};
use crate::runtime::{blocking, blocking_with_cause};
use crate::{ClusterId, Identity, Runtime};

const FORMAT_VERSION: u32 = 1;
/// The advice that an error message gives if the database may have lost votes or acknowledged entries.
const JOIN_AGAIN: &str = "let the node join again, with an empty data directory or a new database without members \
     (`RedbStorage::create`)";
/// A table with a single row. Its key is the format version, and its value is the [`Head`].
const HEAD: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("head");
const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
/// The size of redb's cache, in bytes. A small cache is enough, because the node keeps its latest entries in
/// memory itself.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// Stores the log, the hard state and the snapshots in one file, a [redb](https://www.redb.org)
/// database. Pass [`RedbStorage::factory`] to [`crate::ServeOptions::own_storage`].
///
/// [`FileStorage`](super::FileStorage) is faster, and it also repairs damage and survives a full disk. With
/// `RedbStorage`, damage or a full disk stops the node.
pub struct RedbStorage {
    shared: Arc<Shared>,
    written: Arc<Written>,
    identity: Identity,
    runtime: Arc<dyn Runtime>,
}

struct Shared {
    database: Database,
    path: PathBuf,
    log_bytes: AtomicU64,
    /// The number that the next snapshot image will get.
    next_image: AtomicU64,
    retained: Mutex<Retained>,
    /// Set while a write runs, and cleared only if the write succeeds. So after a failed or cancelled write,
    /// the storage refuses all further writes.
    failed: AtomicBool,
}

/// All stored data except the log entries and the snapshot images.
#[derive(Serialize, Deserialize)]
struct Head {
    identity: Identity,
    log: StoredState,
    log_bytes: u64,
    snapshot: Option<Image>,
}

impl RedbStorage {
    /// Creates the database of a new node, with a random [`Incarnation`]. The cluster starts with
    /// the members of `configuration`, which is empty for a node that joins a running cluster.
    ///
    /// # Errors
    /// The file `path` exists already, or cannot be written. After a crash during this call, delete
    /// the file.
    pub async fn create(
        path: impl Into<PathBuf>,
        cluster: ClusterId,
        node: NodeId,
        configuration: Configuration,
        runtime: Arc<dyn Runtime>,
    ) -> Result<RedbStorage, StorageError> {
        let identity = Identity { cluster, node, incarnation: Incarnation(runtime.random()) };
        RedbStorage::create_as(path.into(), identity, configuration, runtime).await
    }

    async fn create_as(
        path: PathBuf,
        identity: Identity,
        configuration: Configuration,
        runtime: Arc<dyn Runtime>,
    ) -> Result<RedbStorage, StorageError> {
        let log = StoredState::of(&LogState::first_start(configuration));
        let file = |path: &Path| {
            modes::create_file(path, fs::File::options().read(true).write(true).create_new(true))
        };
        RedbStorage::start(path, identity.node, runtime, file, move |database, path| {
            let transaction = begin(database)?;
            transaction.open_table(ENTRIES)?;
            Head { identity, log, log_bytes: 0, snapshot: None }.commit(transaction)?;
            Ok(StdFileSystem.sync_dir(&path.with_file_name("."))?)
        })
        .await
    }

    /// Opens the database of a node that ran before.
    ///
    /// # Errors
    /// The file is missing, damaged or in use, has another format, or belongs to another node.
    pub async fn open(
        path: impl Into<PathBuf>,
        node: NodeId,
        runtime: Arc<dyn Runtime>,
    ) -> Result<RedbStorage, StorageError> {
        let file = |path: &Path| {
            let file = fs::File::options().read(true).write(true).open(path)?;
            // An empty file is rejected here, because redb would silently create a new database in it.
            match file.metadata()?.len() {
                0 => Err(io::Error::new(io::ErrorKind::InvalidData, "the file is empty")),
                _ => Ok(file),
            }
        };
        RedbStorage::start(path.into(), node, runtime, file, |_, _| Ok(())).await
    }

    async fn start(
        path: PathBuf,
        node: NodeId,
        runtime: Arc<dyn Runtime>,
        open: fn(&Path) -> io::Result<fs::File>,
        fill: impl FnOnce(&Database, &Path) -> Result<(), Error> + Send + 'static,
    ) -> Result<RedbStorage, StorageError> {
        let file = path.clone();
        let for_work = Arc::clone(&runtime);
        let work = move || {
            let backend = Backend::new(open(&file)?, &file)?;
            let written = Arc::clone(&backend.written);
            let database =
                Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(backend)?;
            fill(&database, &file)?;
            let Head { identity, log_bytes, snapshot, .. } =
                Head::read(&database.begin_read()?.open_table(HEAD)?)?;
            if identity.node != node {
                let problem = format!(
                    "it belongs to node {}, not to node {node}; check the path and the id",
                    identity.node
                );
                return Err(io::Error::new(io::ErrorKind::InvalidInput, problem).into());
            }
            // A healthy node must also start with a file of another owner.
            let _ = StdFileSystem.make_private(&file);
            let next_image = snapshots::remove_unfinished(&database, snapshot.as_ref())?.into();
            let shared = Shared {
                database,
                path: file,
                log_bytes: log_bytes.into(),
                next_image,
                retained: Mutex::default(),
                failed: false.into(),
            };
            Ok(RedbStorage { shared: Arc::new(shared), written, identity, runtime: for_work })
        };
        run(&*runtime, "open", &path, work).await
    }

    /// The cluster, the node and the incarnation to which the data belongs.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&Shared) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, StorageError> {
        let shared = Arc::clone(&self.shared);
        run(&*self.runtime, action, &self.shared.path, move || work(&shared)).await
    }
}

impl fmt::Debug for RedbStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedbStorage").field("path", &self.shared.path).finish_non_exhaustive()
    }
}

#[async_trait]
impl Storage for RedbStorage {
    async fn load(&self) -> Result<Restored, StorageError> {
        self.run("read", |shared| {
            let head = Head::read(&shared.database.begin_read()?.open_table(HEAD)?)?;
            let log = head.log.into_state().ok_or_else(|| damaged("the head"))?;
            Ok(log.restored(head.identity.incarnation, head.snapshot.map(|image| image.meta)))
        })
        .await
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        if self.shared.failed.swap(true, Ordering::SeqCst) {
            return Err(StorageError::Stopped);
        }
        let written = self.run("write", move |shared| shared.write(&write)).await?;
        written.map_err(|problem| StorageError::Inconsistent { problem })?;
        self.shared.failed.store(false, Ordering::SeqCst);
        Ok(())
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.run("read", move |shared| {
            let table = shared.database.begin_read()?.open_table(ENTRIES)?;
            let mut entries = Vec::new();
            let mut bytes = 0_usize;
            for index in first.0..=last.0 {
                let Some(value) = table.get(index)? else { break };
                let entry = unseal(value.value())
                    .and_then(|entry| decode_entry(&mut Bytes::copy_from_slice(entry)).ok())
                    .ok_or_else(|| damaged(&format!("entry {index}")))?;
                bytes = bytes.saturating_add(entry.cost_bytes());
                if bytes > bytes_max && !entries.is_empty() {
                    break;
                }
                entries.push(entry);
            }
            Ok((!entries.is_empty()).then_some(entries))
        })
        .await
    }

    async fn check(&self) -> Result<(), StorageError> {
        let written = Arc::clone(&self.written);
        blocking(&*self.runtime, "check storage", move || written.check()).await.unwrap_or(Ok(()))
    }

    fn log_bytes(&self) -> u64 {
        self.shared.log_bytes.load(Ordering::Relaxed)
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        Ok(Box::new(snapshots::Writer::new(Arc::clone(&self.shared), meta)))
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        snapshots::open(&self.shared).map_err(failed("read", &self.shared.path))
    }
}

impl Shared {
    /// Stores `write` in one transaction. The outer error is a failure of redb. The inner error explains why
    /// the write is inconsistent with the stored state.
    fn write(&self, write: &Write) -> Result<Result<(), String>, Error> {
        let transaction = begin(&self.database)?;
        let head = Head::read(&transaction.open_table(HEAD)?)?;
        let mut log = head.log.into_state().ok_or_else(|| damaged("the head"))?;
        if let Err(problem) = log.apply(write) {
            return Ok(Err(problem));
        }
        let replaced_from = match write.reset {
            Some(_) => 0,
            None => write.entries.first().map_or(u64::MAX, |entry| entry.id.index.0),
        };
        let mut entries = transaction.open_table(ENTRIES)?;
        let mut log_bytes = head.log_bytes;
        let compacted = 0..=log.start.last.index.0;
        let replaced = replaced_from..=u64::MAX;
        for range in [compacted, replaced] {
            let indexes = entries.range(range)?.map(|row| row.map(|(index, _)| index.value()));
            for index in indexes.collect::<Result<Vec<u64>, _>>()? {
                let removed = entries.remove(index)?.map_or(0, |entry| entry.value().len());
                log_bytes = log_bytes.saturating_sub(removed as u64);
            }
        }
        let mut value = Vec::new();
        for entry in &write.entries {
            value.clear();
            encode_entry(entry, &mut value);
            entries.insert(entry.id.index.0, seal(&mut value))?;
            log_bytes += value.len() as u64;
        }
        drop(entries);
        Head { log: StoredState::of(&log), log_bytes, ..head }.commit(transaction)?;
        self.log_bytes.store(log_bytes, Ordering::Relaxed);
        Ok(Ok(()))
    }
}

impl Head {
    fn read(table: &impl ReadableTable<u32, &'static [u8]>) -> Result<Head, Error> {
        let (format, value) = table.last()?.ok_or_else(|| damaged("the head"))?;
        if format.value() != FORMAT_VERSION {
            let problem = format!(
                "it has format {}, but this program reads format {FORMAT_VERSION}; start the \
                 version that wrote it",
                format.value()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem).into());
        }
        unseal(value.value())
            .and_then(|head| postcard::from_bytes(head).ok())
            .ok_or_else(|| damaged("the head"))
    }

    fn commit(&self, transaction: WriteTransaction) -> Result<(), Error> {
        let mut value = postcard::to_stdvec(self).map_err(io::Error::other)?;
        transaction.open_table(HEAD)?.insert(FORMAT_VERSION, seal(&mut value))?;
        Ok(transaction.commit()?)
    }
}

/// Begins a transaction that commits in two phases. With a one-phase commit, redb would mistake damage to the
/// last commit for a torn write. redb would then silently return to the previous commit, and lose an
/// acknowledged write.
fn begin(database: &Database) -> Result<WriteTransaction, Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_two_phase_commit(true);
    Ok(transaction)
}

/// Appends a checksum to a value. redb has checksums of its own, but verifies them only after a crash, so it
/// would not detect damage during a normal read.
fn seal(value: &mut Vec<u8>) -> &[u8] {
    value.extend(crc32fast::hash(value).to_le_bytes());
    value
}

fn unseal(value: &[u8]) -> Option<&[u8]> {
    let (content, checksum) = value.split_last_chunk()?;
    (crc32fast::hash(content).to_le_bytes() == *checksum).then_some(content)
}

fn damaged(part: &str) -> Error {
    Error::Corrupted(format!("{part} is damaged"))
}

async fn run<T: Send + 'static>(
    runtime: &dyn Runtime,
    action: &'static str,
    path: &Path,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, StorageError> {
    // redb may panic on a damaged file. `blocking_with_cause` turns the panic into an error.
    let done = blocking_with_cause(runtime, action, work).await;
    done.unwrap_or_else(|lost| Err(io::Error::other(lost).into())).map_err(failed(action, path))
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(Error) -> StorageError {
    move |error| {
        if let Error::DatabaseAlreadyOpen = error {
            return StorageError::InUse { path: path.to_owned() };
        }
        let is = |kind| matches!(&error, Error::Io(error) if error.kind() == kind);
        let remedy = if is(io::ErrorKind::InvalidInput) {
            // This error's message already includes its remedy.
            String::new()
        } else if is(io::ErrorKind::AlreadyExists) {
            "; open the database of a node that ran before (`RedbStorage::open`)".to_owned()
        } else {
            format!(
                "; check the path, the disk and its free space, and open the database again; if it \
                 is lost or damaged, {JOIN_AGAIN}"
            )
        };
        StorageError::io(action, path)(io::Error::other(format!("{error}{remedy}")))
    }
}
