//! The rules of `Storage`.

use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use async_trait::async_trait;
use raft_rsm::raft_core::{
    Configuration, Entries, Entry, HardState, Incarnation, LogIndex, Payload, Restored,
    SnapshotMeta, Term, Write, WriteId,
};
use raft_rsm::storage::{MemoryStorage, SnapshotReader, SnapshotWriter, StorageError};
use raft_rsm::testing::storage::StorageUnderTest;
use raft_rsm::{Storage, block_on};
use test_support::wait_until;

use super::planted;

#[derive(Copy, Clone, PartialEq)]
enum Fault {
    None,
    NewIncarnationAtEachLoad,
    ReportsDamage,
    MissesRemovedData,
    StartsInTermOne,
    NeverSyncs,
    NeverOverwrites,
    NeverCompacts,
    KeepsTheLastEntry,
    IgnoresReset,
    IgnoresEntriesAfterCompaction,
    ForgetsHardState,
    HidesErrors,
    SkipsAnEntry,
    IgnoresByteLimit,
    EmptyInsteadOfNone,
    CutsLongCommands,
    TruncatesBeforeItAppends,
    ReportsNoBytes,
    MissingSnapshotIsAnError,
    DiscardsSnapshots,
    CannotSeek,
    KeepsUnfinishedSnapshot,
    KeepsTheFirstSnapshot,
    OneWriterAtATime,
    RemovesOpenSnapshot,
    SnapshotResetsTheLog,
}

struct Disk {
    fault: Fault,
    first: Configuration,
    memory: Option<Arc<MemoryStorage>>,
}

fn with(fault: Fault) -> Disk {
    Disk { fault, first: Configuration::default(), memory: None }
}

impl Disk {
    fn open(&mut self, memory: MemoryStorage) -> Arc<dyn Storage> {
        let memory = Arc::clone(self.memory.insert(Arc::new(memory)));
        Arc::new(Faulty { fault: self.fault, memory, counts: Arc::default() })
    }
}

impl StorageUnderTest for Disk {
    fn create(&mut self, configuration: Configuration) -> Arc<dyn Storage> {
        self.first = configuration.clone();
        self.open(MemoryStorage::new(configuration))
    }

    fn crash(&mut self) -> Arc<dyn Storage> {
        let memory = match self.fault {
            Fault::NeverSyncs => MemoryStorage::new(self.first.clone()),
            _ => self.memory.take().unwrap().reopen(),
        };
        self.open(memory)
    }

    fn remove_data(&mut self) -> bool {
        self.fault == Fault::MissesRemovedData
    }
}

#[derive(Clone)]
struct Faulty {
    fault: Fault,
    memory: Arc<MemoryStorage>,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    loads: AtomicU64,
    /// The entries from this index on are missing, unless it is 0.
    truncated_from: AtomicU64,
    missed_reads: AtomicU64,
    open_writers: AtomicU64,
    snapshots: AtomicU64,
}

impl Faulty {
    /// Hides the entries that the first overwrite replaces, until a reader has missed them.
    fn truncate_until_read(&self, write: &Write, last: LogIndex) {
        let Counts { truncated_from, missed_reads, .. } = &*self.counts;
        let first = write.entries.first().map(|entry| entry.id.index).filter(|it| *it <= last);
        if let Some(first) = first.filter(|_| missed_reads.load(Relaxed) == 0) {
            truncated_from.store(first.0, Relaxed);
            wait_until("a read", || missed_reads.load(Relaxed) > 0);
            truncated_from.store(0, Relaxed);
        }
    }
}

#[async_trait]
impl Storage for Faulty {
    async fn load(&self) -> Result<Restored, StorageError> {
        let mut restored = self.memory.load().await?;
        match self.fault {
            Fault::NewIncarnationAtEachLoad => {
                restored.incarnation = Incarnation(self.counts.loads.fetch_add(1, Relaxed));
            }
            Fault::StartsInTermOne => restored.hard_state.term = Term(1),
            _ => {}
        }
        Ok(restored)
    }

    async fn write(&self, mut write: Write) -> Result<(), StorageError> {
        let last = self.memory.load().await?.terms.last();
        match self.fault {
            Fault::NeverOverwrites => {
                write.entries =
                    write.entries.iter().filter(|it| it.id.index > last.index).cloned().collect();
            }
            Fault::NeverCompacts => write.compact = None,
            // A compaction would excuse the missing entries.
            Fault::TruncatesBeforeItAppends if write.compact.is_some() => write.compact = None,
            Fault::KeepsTheLastEntry => drop(write.compact.take_if(|meta| meta.last == last)),
            Fault::IgnoresReset => write.reset = None,
            Fault::IgnoresEntriesAfterCompaction if write.compact.is_some() => {
                write.entries = Entries::new();
            }
            Fault::TruncatesBeforeItAppends => self.truncate_until_read(&write, last.index),
            Fault::ForgetsHardState => drop(write.hard_state.get_or_insert(HardState::default())),
            _ => {}
        }
        let written = self.memory.write(write).await;
        if self.fault == Fault::HidesErrors { Ok(()) } else { written }
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        if (1..=first.0).contains(&self.counts.truncated_from.load(Relaxed)) {
            self.counts.missed_reads.fetch_add(1, Relaxed);
            return Ok(None);
        }
        let bytes_max = if self.fault == Fault::IgnoresByteLimit { usize::MAX } else { bytes_max };
        let Some(mut entries) = self.memory.read(first, last, bytes_max).await? else {
            return Ok((self.fault == Fault::EmptyInsteadOfNone).then(Vec::new));
        };
        match (self.fault, &mut entries[..]) {
            (Fault::SkipsAnEntry, [_, _, _, ..]) => drop(entries.remove(1)),
            (Fault::CutsLongCommands, entries) => {
                for entry in entries {
                    if let Payload::Command(command) = &mut entry.payload {
                        command.truncate(1000);
                    }
                }
            }
            _ => {}
        }
        Ok(Some(entries))
    }

    fn log_bytes(&self) -> u64 {
        if self.fault == Fault::ReportsNoBytes { 0 } else { self.memory.log_bytes() }
    }

    async fn check(&self) -> Result<(), StorageError> {
        if self.fault == Fault::ReportsDamage { Err(StorageError::Stopped) } else { Ok(()) }
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        if self.counts.open_writers.fetch_add(1, Relaxed) > 0
            && self.fault == Fault::OneWriterAtATime
        {
            return Err(StorageError::Stopped);
        }
        let inner = Some(self.memory.create_snapshot(meta.clone())?);
        Ok(Box::new(Writer { inner, meta, storage: self.clone() }))
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        let number = self.counts.snapshots.load(Relaxed);
        match self.memory.open_snapshot()? {
            Some(inner) => Ok(Some(Box::new(Reader { inner, number, storage: self.clone() }))),
            None if self.fault == Fault::MissingSnapshotIsAnError => Err(StorageError::Stopped),
            None => Ok(None),
        }
    }
}

struct Writer {
    /// `None` once it is finished.
    inner: Option<Box<dyn SnapshotWriter>>,
    meta: SnapshotMeta,
    storage: Faulty,
}

impl io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.as_mut().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for Writer {
    fn finish(mut self: Box<Self>) -> Result<(), StorageError> {
        let inner = self.inner.take().unwrap();
        let earlier = self.storage.counts.snapshots.fetch_add(1, Relaxed);
        match self.storage.fault {
            Fault::DiscardsSnapshots => Ok(()),
            Fault::KeepsTheFirstSnapshot if earlier > 0 => Ok(()),
            Fault::SnapshotResetsTheLog => {
                inner.finish()?;
                let reset = Some(self.meta.clone());
                let entries = Entries::new();
                let write =
                    Write { id: WriteId(0), reset, compact: None, entries, hard_state: None };
                block_on(self.storage.memory.write(write))
            }
            _ => inner.finish(),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.storage.counts.open_writers.fetch_sub(1, Relaxed);
        if let Some(inner) =
            self.inner.take_if(|_| self.storage.fault == Fault::KeepsUnfinishedSnapshot)
        {
            inner.finish().unwrap();
        }
    }
}

struct Reader {
    inner: Box<dyn SnapshotReader>,
    /// The number of snapshots that were finished when this one was opened.
    number: u64,
    storage: Faulty,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_replaced = self.storage.counts.snapshots.load(Relaxed) > self.number;
        if is_replaced && self.storage.fault == Fault::RemovesOpenSnapshot {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.inner.read(buffer)
    }
}

impl Seek for Reader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.inner.seek(if self.storage.fault == Fault::CannotSeek {
            SeekFrom::Start(0)
        } else {
            to
        })
    }
}

impl SnapshotReader for Reader {
    fn meta(&self) -> &SnapshotMeta {
        self.inner.meta()
    }

    fn len_bytes(&self) -> u64 {
        self.inner.len_bytes()
    }
}

raft_rsm::storage_conformance!(with(Fault::None));

planted! {
    storage, with;
    the_incarnation_never_changes: NewIncarnationAtEachLoad, "the same incarnation";
    an_intact_storage_reports_no_damage: ReportsDamage, "intact";
    removed_data_is_reported: MissesRemovedData, "no longer where";
    a_first_start_has_an_empty_log_and_the_first_configuration: StartsInTermOne, "a new node";
    what_was_written_is_there_after_a_crash: NeverSyncs, "durable";
    entries_replace_those_at_their_index_and_all_after: NeverOverwrites, "Write::entries";
    a_compaction_drops_what_is_before_and_keeps_what_is_after: NeverCompacts, "Write::compact";
    a_compaction_of_everything_leaves_an_empty_log_that_goes_on: KeepsTheLastEntry, "all entries";
    a_reset_replaces_the_whole_log: IgnoresReset, "Write::reset";
    a_write_takes_effect_in_the_order_of_its_fields: IgnoresEntriesAfterCompaction, "all fields";
    a_write_without_a_hard_state_keeps_the_last_one: ForgetsHardState, "Write::hard_state";
    a_write_that_does_not_fit_is_an_error_and_the_last: HidesErrors, "does not fit";
    every_range_is_read_without_a_gap: SkipsAnEntry, "consecutive";
    a_read_stops_before_the_bytes_exceed_the_limit_but_not_before_the_first_entry: IgnoresByteLimit, "the limit";
    what_the_log_does_not_hold_is_read_as_none: EmptyInsteadOfNone, "`None`";
    entries_come_back_byte_for_byte_whatever_their_length: CutsLongCommands, "long entries";
    a_read_runs_beside_writes: TruncatesBeforeItAppends, "before or after";
    the_size_of_the_log_grows_with_entries_and_shrinks_with_a_compaction: ReportsNoBytes, "log_bytes";
    a_first_start_has_no_snapshot: MissingSnapshotIsAnError, "no snapshot";
    a_finished_snapshot_is_there_after_a_crash: DiscardsSnapshots, "durable";
    a_snapshot_is_read_from_any_position: CannotSeek, "any position";
    an_unfinished_snapshot_leaves_nothing: KeepsUnfinishedSnapshot, "unfinished";
    the_snapshot_that_ends_last_is_the_newest: KeepsTheFirstSnapshot, "the newest";
    several_snapshots_are_written_at_once: OneWriterAtATime, "at the same time";
    a_snapshot_stays_readable_while_a_newer_one_replaces_it: RemovesOpenSnapshot, "stays readable";
    a_crash_between_a_snapshot_and_its_reset_leaves_the_log_as_it_was: SnapshotResetsTheLog, "does not change the log";
    snapshots_are_finished_beside_other_calls: KeepsTheFirstSnapshot, "the newest";
    random_changes_are_there_after_a_crash: NeverSyncs, "durable";
    a_cluster_changes_its_members: IgnoresReset, "adds, restarts, wipes";
}
