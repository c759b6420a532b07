//! The rules of `Storage` and `StorageFactory` that need a simulated disk. The storage appends each
//! write and each snapshot to a journal, and replays the journal into a `MemoryStorage`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::FutureExt;
use raft_rsm::raft_core::{
    Configuration, Entry, HardState, LogIndex, NodeId, Restored, SnapshotMeta, Write, WriteId,
};
use raft_rsm::storage::fs::{File, FileSystem};
use raft_rsm::storage::{
    MemoryStorage, SnapshotReader, SnapshotWriter, StorageError, StorageFactory, check_write,
};
use raft_rsm::testing::storage::{self as suite, StorageUnderTest};
use raft_rsm::{Identity, Runtime, Storage};
use raft_sim::disk::Disk;
use serde::{Deserialize, Serialize};

#[derive(Copy, Clone, Debug, PartialEq)]
enum Fault {
    None,
    VoteIsNotSynced,
    SnapshotIsNotSynced,
    SyncsOnlyInDrop,
    HardStateInSecondRecord,
    AppendsAfterTornRecord,
    OpenDoesNotSync,
    VisibleBeforeDurable,
    RetriesSync,
    ContinuesAfterError,
    ReadErrorEndsJournal,
    FolderIsNotSynced,
    IdentityFromArgument,
    OpenCreatesFile,
    DamageIsTornRecord,
    DamageIsNoStorage,
    /// Each record also gets a file of its own, and damage in that file ends the journal.
    OlderFileIsTorn,
    ReadStopsAtExactLimit,
    ChecksOnlyTheName,
    LeavesFiles,
}

#[derive(Clone, Serialize, Deserialize)]
enum Record {
    First(Identity, Configuration),
    Write(Option<SnapshotMeta>, Option<SnapshotMeta>, Vec<Entry>, Option<HardState>),
    Snapshot(SnapshotMeta, Vec<u8>),
}

impl Record {
    fn encode(&self) -> Vec<u8> {
        let body = postcard::to_stdvec(self).unwrap();
        let header = [u32::try_from(body.len()).unwrap(), crc32fast::hash(&body)];
        [header.map(u32::to_le_bytes).as_flattened(), &body].concat()
    }

    /// Takes a record from `bytes`. The inner `None` means that its contents are invalid.
    fn take(bytes: &mut &[u8]) -> Option<Option<Record>> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (checksum, rest) = rest.split_first_chunk()?;
        let body;
        (body, *bytes) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        let is_intact = crc32fast::hash(body).to_le_bytes() == *checksum;
        Some(postcard::from_bytes(body).ok().filter(|_| is_intact))
    }

    fn apply(self, memory: &MemoryStorage) {
        match self {
            Record::First(..) => {}
            Record::Write(reset, compact, entries, hard_state) => {
                let write =
                    Write { id: WriteId(0), reset, compact, entries: entries.into(), hard_state };
                memory.write(write).now_or_never().unwrap().unwrap();
            }
            Record::Snapshot(meta, image) => {
                let mut writer = memory.create_snapshot(meta).unwrap();
                writer.write_all(&image).unwrap();
                writer.finish().unwrap();
            }
        }
    }
}

fn failed(source: io::Error) -> StorageError {
    StorageError::Io { action: "use", path: "journal".into(), source }
}

#[derive(Clone)]
struct Factory {
    fs: Arc<dyn FileSystem>,
    fault: Fault,
}

impl Factory {
    fn read(&self, file: &dyn File) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut buffer = [0; 16_384];
        loop {
            match file.read_at(&mut buffer, bytes.len() as u64) {
                Ok(0) => return Ok(bytes),
                Err(_) if self.fault == Fault::ReadErrorEndsJournal => return Ok(bytes),
                read => bytes.extend_from_slice(&buffer[..read?]),
            }
        }
    }

    fn replay(&self, folder: &Path) -> io::Result<(Identity, Arc<dyn Storage>)> {
        let file = self.fs.open(&folder.join("journal"))?;
        let bytes = self.read(&*file)?;
        let mut rest = &bytes[..];
        let Some(Some(Record::First(identity, members))) = Record::take(&mut rest) else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let memory = Arc::new(MemoryStorage::of_incarnation(identity.incarnation, members));
        let mut end = bytes.len() - rest.len();
        while let Some(Some(record)) = Record::take(&mut rest) {
            if self.fault == Fault::OlderFileIsTorn
                && self.read(&*self.fs.open(&folder.join(end.to_string()))?)? != record.encode()
            {
                rest = &[];
                break;
            }
            record.apply(&memory);
            end = bytes.len() - rest.len();
        }
        if self.fault != Fault::DamageIsTornRecord && Record::take(&mut rest).flatten().is_some() {
            return Err(io::Error::other("a record is damaged"));
        }
        if self.fault != Fault::AppendsAfterTornRecord {
            file.set_len(end as u64)?;
        }
        if self.fault != Fault::OpenDoesNotSync {
            file.sync()?;
        }
        let file = Arc::new(Mutex::new(Some(file)));
        let journal = Journal { factory: self.clone(), folder: folder.to_owned(), memory, file };
        Ok((identity, Arc::new(journal)))
    }
}

#[async_trait]
impl StorageFactory for Factory {
    async fn open(
        &self,
        folder: &Path,
        node: NodeId,
        _: Arc<dyn Runtime>,
    ) -> Result<Option<(Identity, Arc<dyn Storage>)>, StorageError> {
        if self.fault == Fault::OpenCreatesFile {
            let _ = self.fs.create(&folder.join("index"));
        }
        match (self.replay(folder), self.fault) {
            (Ok((identity, storage)), Fault::IdentityFromArgument) => {
                Ok(Some((Identity { node, ..identity }, storage)))
            }
            (Err(_), Fault::DamageIsNoStorage) => Ok(None),
            (Err(error), _) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            (opened, _) => opened.map(Some).map_err(failed),
        }
    }

    async fn create(
        &self,
        folder: &Path,
        identity: Identity,
        configuration: Configuration,
        _: Arc<dyn Runtime>,
    ) -> Result<Arc<dyn Storage>, StorageError> {
        let file = self.fs.create(&folder.join("journal")).map_err(failed)?;
        file.write_at(&Record::First(identity, configuration).encode(), 0).map_err(failed)?;
        file.sync().map_err(failed)?;
        if self.fault != Fault::FolderIsNotSynced {
            self.fs.sync_dir(folder).map_err(failed)?;
        }
        Ok(self.replay(folder).map_err(failed)?.1)
    }
}

#[derive(Clone)]
struct Journal {
    factory: Factory,
    folder: PathBuf,
    memory: Arc<MemoryStorage>,
    /// `None` after an error.
    file: Arc<Mutex<Option<Arc<dyn File>>>>,
}

impl Journal {
    fn append(&self, record: Result<Record, StorageError>) -> Result<(), StorageError> {
        let fault = self.factory.fault;
        let mut slot = self.file.lock().unwrap();
        let file = slot.take().ok_or(StorageError::Stopped)?;
        let record = record?;
        match fault {
            Fault::ContinuesAfterError => *slot = Some(Arc::clone(&file)),
            Fault::OlderFileIsTorn => {
                let path = self.folder.join(file.len_bytes().unwrap().to_string());
                self.factory.fs.create(&path).unwrap().write_at(&record.encode(), 0).unwrap();
            }
            Fault::VisibleBeforeDurable => record.clone().apply(&self.memory),
            _ => {}
        }
        file.len_bytes().and_then(|end| file.write_at(&record.encode(), end)).map_err(failed)?;
        match (fault, &record) {
            (Fault::VoteIsNotSynced, Record::Write(None, None, entries, _))
                if entries.is_empty() => {}
            (Fault::SnapshotIsNotSynced, Record::Snapshot(..)) | (Fault::SyncsOnlyInDrop, _) => {}
            (Fault::RetriesSync, _) => file.sync().or_else(|_| file.sync()).map_err(failed)?,
            _ => file.sync().map_err(failed)?,
        }
        if fault != Fault::VisibleBeforeDurable {
            record.apply(&self.memory);
        }
        *slot = Some(file);
        Ok(())
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        if self.factory.fault == Fault::SyncsOnlyInDrop {
            let _ = self.file.lock().unwrap().as_ref().map(|file| file.sync());
        }
    }
}

#[async_trait]
impl Storage for Journal {
    async fn load(&self) -> Result<Restored, StorageError> {
        self.memory.load().await
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        let checked = check_write(&self.load().await?, &write);
        let Write { reset, compact, entries, mut hard_state, .. } = write;
        let second = hard_state.take_if(|_| self.factory.fault == Fault::HardStateInSecondRecord);
        self.append(checked.map(|_| Record::Write(reset, compact, entries.to_vec(), hard_state)))?;
        second.map_or(Ok(()), |_| self.append(Ok(Record::Write(None, None, Vec::new(), second))))
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        let is_short = self.factory.fault == Fault::ReadStopsAtExactLimit;
        self.memory.read(first, last, bytes_max.saturating_sub(is_short.into())).await
    }

    async fn check(&self) -> Result<(), StorageError> {
        let path = self.folder.join("journal");
        let is_in_place = match self.factory.fault {
            Fault::ChecksOnlyTheName => self.factory.fs.open(&path).map(|_| true),
            _ => self.file.lock().unwrap().as_ref().unwrap().is_at(&path),
        };
        match is_in_place.unwrap_or_else(|error| error.kind() != io::ErrorKind::NotFound) {
            true => Ok(()),
            false => Err(failed(io::ErrorKind::NotFound.into())),
        }
    }

    fn log_bytes(&self) -> u64 {
        self.memory.log_bytes()
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        if self.factory.fault == Fault::LeavesFiles {
            self.factory
                .fs
                .create(&self.folder.join(meta.last.index.to_string()))
                .map_err(failed)?;
        }
        Ok(Box::new(Writer { journal: self.clone(), meta, image: Vec::new() }))
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.memory.open_snapshot()
    }
}

struct Writer {
    journal: Journal,
    meta: SnapshotMeta,
    image: Vec<u8>,
}

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.image.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for Writer {
    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        self.journal.append(Ok(Record::Snapshot(self.meta, self.image)))
    }
}

/// `check` must pass without a fault. With each fault, it must quote these words of a rule.
fn assert_finds(check: fn(&mut dyn StorageUnderTest), faults: &[(Fault, &str)]) {
    let run = |fault| check(&mut Disk::under_test(1, move |fs| Factory { fs, fault }).with_check());
    run(Fault::None);
    for (fault, words) in faults {
        println!("{fault:?}");
        super::assert_breaks(words, || run(*fault));
    }
}

#[test]
fn suite_finds_missing_syncs() {
    let faults = [
        (Fault::VoteIsNotSynced, "the change is durable"),
        (Fault::SyncsOnlyInDrop, "the change is durable"),
        (Fault::SnapshotIsNotSynced, "snapshot"),
    ];
    assert_finds(suite::random_changes_are_there_after_a_crash, &faults);
}

#[test]
fn suite_finds_torn_writes_and_wrong_recoveries() {
    let faults = [
        (Fault::HardStateInSecondRecord, "atomically"),
        (Fault::AppendsAfterTornRecord, "`Storage::write`"),
        (Fault::OpenDoesNotSync, "killed process"),
        (Fault::VisibleBeforeDurable, "sees the durable state"),
    ];
    assert_finds(suite::a_crash_within_a_change_leaves_all_or_nothing, &faults);
}

#[test]
fn suite_finds_hidden_errors() {
    let faults = [
        (Fault::RetriesSync, "durable"),
        (Fault::ContinuesAfterError, "every later write"),
        (Fault::ReadErrorEndsJournal, "as missing"),
    ];
    assert_finds(suite::an_error_of_the_disk_is_not_hidden, &faults);
}

#[test]
fn suite_finds_wrong_factories() {
    let faults = [
        (Fault::FolderIsNotSynced, "durable"),
        (Fault::IdentityFromArgument, "the identity"),
        (Fault::OpenCreatesFile, "empty"),
    ];
    assert_finds(suite::a_factory_opens_what_it_has_created, &faults);
}

#[test]
fn suite_finds_hidden_damage() {
    let faults = [
        (Fault::DamageIsTornRecord, "torn"),
        (Fault::OlderFileIsTorn, "torn"),
        (Fault::DamageIsNoStorage, "`None`"),
    ];
    assert_finds(suite::damaged_data_is_not_taken_for_missing_data, &faults);
}

#[test]
fn suite_finds_a_read_that_stops_too_early() {
    let check =
        suite::a_read_stops_before_the_bytes_exceed_the_limit_but_not_before_the_first_entry;
    assert_finds(check, &[(Fault::ReadStopsAtExactLimit, "`Storage::read`")]);
}

#[test]
fn suite_finds_a_check_that_misses_a_replaced_file() {
    assert_finds(suite::removed_data_is_reported, &[(Fault::ChecksOnlyTheName, "where a restart")]);
}

#[test]
fn suite_finds_leftover_files() {
    let faults = [(Fault::LeavesFiles, "removed")];
    assert_finds(suite::old_and_unfinished_snapshots_leave_no_files, &faults);
}

#[test]
fn suite_warns_of_unchecked_crashes_despite_capture() {
    let mut tests = std::process::Command::new(std::env::current_exe().unwrap());
    tests.arg("storage_memory::a_crash_within").env_remove("RUST_TEST_NOCAPTURE");
    // An emulator may be unable to start its own programs.
    let Ok(output) = tests.output() else {
        return test_support::skip("cannot start the tests again");
    };
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("has not checked a power failure"), "{text}");
}
