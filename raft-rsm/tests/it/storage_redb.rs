//! Tests of [`RedbStorage`] on a real disk.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use raft_rsm::raft_core::{Configuration, Entry, EntryId, LogIndex, NodeId, SnapshotMeta, Term};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::{RedbStorage, Storage, StorageError};
use raft_rsm::testing::storage::StorageUnderTest;
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Client, ClusterId, Options, Raft, block_on, with_causes};
use redb::{ReadableDatabase, ReadableTableMetadata, TableDefinition};
use test_cluster::{Command, Counter, assert_fails, patient_client};
use test_support::TIME_LIMIT;

use crate::storage_disk::resize;
use crate::storage_file::check::append;
use crate::storage_stand::InlineRuntime;

struct Database {
    _dir: tempfile::TempDir,
    path: PathBuf,
    /// Keeps the database open, so that it has no clean shutdown before a crash.
    open: Option<Arc<RedbStorage>>,
}

fn database() -> Database {
    let dir = tempfile::tempdir().unwrap();
    Database { path: dir.path().join("raft.redb"), _dir: dir, open: None }
}

fn create(path: &Path, members: Configuration) -> Result<RedbStorage, StorageError> {
    block_on(RedbStorage::create(
        path,
        ClusterId(7),
        NodeId(1),
        members,
        Arc::new(InlineRuntime::default()),
    ))
}

fn open(path: &Path, node: u64) -> Result<RedbStorage, StorageError> {
    block_on(RedbStorage::open(path, NodeId(node), Arc::new(InlineRuntime::default())))
}

impl StorageUnderTest for Database {
    fn create(&mut self, configuration: Configuration) -> Arc<dyn Storage> {
        self.open.insert(Arc::new(create(&self.path, configuration).unwrap())).clone()
    }

    fn crash(&mut self) -> Arc<dyn Storage> {
        if cfg!(windows) {
            // Windows lets no other handle read a locked file, so the database is closed cleanly.
            self.open = None;
        }
        let content = fs::read(&self.path).unwrap();
        fs::remove_file(&self.path).unwrap();
        fs::write(&self.path, content).unwrap();
        self.open.insert(Arc::new(open(&self.path, 1).unwrap())).clone()
    }
}

raft_rsm::storage_conformance!(database());

mod factory {
    use raft_rsm::testing::storage::FactoryUnderTest;

    raft_rsm::storage_conformance!(@tests FactoryUnderTest::new(super::RedbStorage::factory()).with_check();
        removed_data_is_reported
        old_and_unfinished_snapshots_leave_no_files
        a_factory_opens_what_it_has_created
        damaged_data_is_not_taken_for_missing_data
    );
}

/// Runs a node for one command, a snapshot of several chunks, and one more command.
fn run_node(storage: Arc<dyn Storage>) -> u64 {
    let runtime = Arc::new(ThreadRuntime::new());
    let network = MemoryNetwork::new(runtime.clone(), MemoryOptions::default());
    let mut options = Options::new(NodeId(1));
    options.core.limits.command_bytes_max = 2_000_000;
    options.core.write_stall_max = TIME_LIMIT;
    options.request_timeout = TIME_LIMIT;
    let transport = network.transport(NodeId(1));
    block_on(async {
        let raft = Raft::start(options, Counter::default(), storage, transport, runtime.clone())
            .await
            .unwrap();
        let client = Client::<Counter>::new(network.connector(), runtime, patient_client());
        client.propose(&Command::Inc).await.unwrap();
        raft.propose(Command::Pad(b"padding".repeat(200_000).into())).await.unwrap();
        raft.snapshot().await.unwrap();
        let value = raft.propose(Command::Inc).await.unwrap();
        raft.shutdown().await;
        value
    })
}

#[test]
fn node_survives_a_crash_and_notices_damage() {
    let mut database = database();
    assert_eq!(run_node(database.create(Configuration::new([NodeId(1)], []).unnamed())), 2);
    assert_eq!(run_node(database.crash()), 4);

    database.open = None;
    let mut content = fs::read(&database.path).unwrap();
    content.chunks_mut(8).filter(|part| part == b"paddingp").for_each(|part| part[0] ^= 1);
    fs::write(&database.path, content).unwrap();
    let mut image = open(&database.path, 1).unwrap().open_snapshot().unwrap().unwrap();
    assert!(image.read_to_end(&mut Vec::new()).unwrap_err().to_string().contains("damaged"));
}

/// Stores a snapshot whose image is `index` as text.
fn store_snapshot(storage: &RedbStorage, index: u64) {
    let meta = SnapshotMeta::new(EntryId::new(Term(1), LogIndex(index)), Configuration::default());
    let mut writer = storage.create_snapshot(meta).unwrap();
    write!(writer, "{index}").unwrap();
    writer.finish().unwrap();
}

#[test]
fn file_stays_small_while_a_snapshot_is_open() {
    let Database { _dir, path, .. } = database();
    let storage = create(&path, Configuration::default()).unwrap();
    store_snapshot(&storage, 1);
    let _reader = storage.open_snapshot().unwrap();
    let before = path.metadata().unwrap().len();
    (1..=150).for_each(|index| block_on(storage.write(append(index))).unwrap());
    let after = path.metadata().unwrap().len();
    assert!(after < before + 500_000, "from {before} to {after} bytes");
}

#[test]
fn replaced_image_is_removed_after_its_last_reader() {
    for restarts in [false, true] {
        let Database { _dir, path, .. } = database();
        let storage = create(&path, Configuration::default()).unwrap();
        store_snapshot(&storage, 1);
        let readers = [2, 3].map(|next| (next, storage.open_snapshot().unwrap().unwrap()));
        for (next, reader) in readers {
            store_snapshot(&storage, next);
            assert_eq!(io::read_to_string(reader).unwrap(), "1");
        }
        if restarts {
            drop(storage);
            open(&path, 1).unwrap();
        } else {
            store_snapshot(&storage, 4);
            drop(storage);
        }
        let raw = redb::Database::open(&path).unwrap();
        let chunks = TableDefinition::<(u64, u64), &[u8]>::new("chunks");
        assert_eq!(raw.begin_read().unwrap().open_table(chunks).unwrap().len().unwrap(), 1);
    }
}

#[test]
fn missing_used_or_foreign_database_is_refused() {
    let Database { _dir, path, .. } = database();
    assert!(open(&path, 1).is_err() && !path.exists());
    let storage = create(&path, Configuration::default()).unwrap();
    assert_matches!(open(&path, 1), Err(StorageError::InUse { .. }));
    let identity = storage.identity();
    drop(storage);
    assert_fails(create(&path, Configuration::default()), "(`RedbStorage::open`)");
    assert_fails(open(&path, 2), "belongs to node 1, not to node 2; check the path and the id");
    assert_eq!(open(&path, 1).unwrap().identity(), identity);
}

#[test]
#[cfg(unix)]
fn check_notices_removed_cut_or_replaced_database() {
    let changes: [fn(&Path, &[u8]); 4] = [
        |path, _| fs::remove_file(path).unwrap(),
        |path, _| fs::write(path, []).unwrap(),
        |path, old| fs::write(path, old).unwrap(),
        |path, _| {
            fs::rename(path, path.with_extension("moved")).unwrap();
            fs::copy(path.with_extension("moved"), path).unwrap();
        },
    ];
    for change in changes {
        let Database { _dir, path, .. } = database();
        let storage = create(&path, Configuration::default()).unwrap();
        let old = fs::read(&path).unwrap();
        block_on(storage.write(append(1))).unwrap();
        block_on(storage.check()).unwrap();
        change(&path, &old);
        let error = block_on(storage.check()).unwrap_err().to_string();
        assert!(error.contains("while the node ran"), "{error}");
    }
}

#[test]
fn empty_database_file_is_refused_and_stays_empty() {
    let Database { _dir, path, .. } = database();
    fs::write(&path, []).unwrap();
    assert!(with_causes(&open(&path, 1).unwrap_err()).contains("join again"));
    assert!(fs::read(&path).unwrap().is_empty());
}

#[test]
fn rows_of_format_1_are_read() {
    let Database { _dir, path, .. } = database();
    let sealed = |parts: &[&[u8]]| {
        [parts.concat(), crc32fast::hash(&parts.concat()).to_le_bytes().into()].concat()
    };
    let identity = [7, 1, 5];
    let hard_state = [2, 0, 4];
    let start = [1, 3, 0, 0, 0];
    let runs = [1, 2, 4];
    let head = sealed(&[&identity, &hard_state, &start, &runs, &[0, 29, 1], &start, &[6, 5]]);
    let entry = sealed(&[[2_u64, 4, 0x101].map(u64::to_le_bytes).as_flattened(), b"x"]);
    let raw = redb::Database::create(&path).unwrap();
    let rows = raw.begin_write().unwrap();
    rows.open_table(TableDefinition::<u32, &[u8]>::new("head")).unwrap().insert(1, &*head).unwrap();
    rows.open_table(TableDefinition::<u64, &[u8]>::new("entries"))
        .unwrap()
        .insert(4, &*entry)
        .unwrap();
    rows.open_table(TableDefinition::<(u64, u64), &[u8]>::new("chunks"))
        .unwrap()
        .insert((6, 0), &*sealed(&[b"image"]))
        .unwrap();
    rows.commit().unwrap();
    drop(raw);

    let storage = open(&path, 1).unwrap();
    let last = block_on(storage.load()).unwrap().terms.last();
    assert_eq!(
        block_on(storage.read(last.index, last.index, 1)).unwrap(),
        Some(vec![Entry::command(last, "x")])
    );
    assert_eq!(io::read_to_string(storage.open_snapshot().unwrap().unwrap()).unwrap(), "image");
}

/// A file whose length becomes durable after its data, as on ext4.
#[derive(Debug)]
struct LateLength(Arc<Mutex<Growth>>);

#[derive(Debug)]
struct Growth {
    content: Vec<u8>,
    synced_bytes: usize,
    /// For each sync of a longer file: the content after a power failure in the middle of it.
    interrupted: Vec<Vec<u8>>,
}

impl redb::StorageBackend for LateLength {
    fn len(&self) -> Result<u64, redb::BackendError> {
        Ok(self.0.lock().unwrap().content.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        let start = usize::try_from(offset).unwrap();
        out.copy_from_slice(&self.0.lock().unwrap().content[start..start + out.len()]);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), redb::BackendError> {
        let start = usize::try_from(offset).unwrap();
        self.0.lock().unwrap().content[start..start + data.len()].copy_from_slice(data);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), redb::BackendError> {
        resize(&mut self.0.lock().unwrap().content, usize::try_from(len).unwrap());
        Ok(())
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        let Growth { content, synced_bytes, interrupted } = &mut *self.0.lock().unwrap();
        if content.len() > *synced_bytes {
            interrupted.push(content[..*synced_bytes].to_vec());
        }
        *synced_bytes = content.len();
        Ok(())
    }
}

#[test]
fn database_opens_after_power_failure_while_it_grows() {
    let Database { _dir, path, .. } = database();
    block_on(create(&path, Configuration::default()).unwrap().write(append(1))).unwrap();
    let content = fs::read(&path).unwrap();
    let large = vec![7; 2 * content.len()];
    let growth = Growth { synced_bytes: content.len(), content, interrupted: Vec::new() };
    let growth = Arc::new(Mutex::new(growth));
    let raw = redb::Builder::new().create_with_backend(LateLength(Arc::clone(&growth))).unwrap();
    let mut commit = raw.begin_write().unwrap();
    commit.set_two_phase_commit(true);
    let table = TableDefinition::<u64, &[u8]>::new("filler");
    commit.open_table(table).unwrap().insert(0, &*large).unwrap();
    commit.commit().unwrap();

    let interrupted = std::mem::take(&mut growth.lock().unwrap().interrupted);
    assert!(!interrupted.is_empty());
    for content in interrupted {
        fs::write(&path, content).unwrap();
        let restored = block_on(open(&path, 1).unwrap().load()).unwrap();
        assert_eq!(restored.terms.last().index, LogIndex(1));
    }
}
