//! The content of a `FileStorage` after crashes. `cluster/minimal_storage.rs` runs the conformance suite on it.

use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;
use raft_rsm::ClusterId;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, HardState, Incarnation, LogIndex, NodeId, Payload, SnapshotMeta,
    Term, Vote, Write, WriteId,
};
use raft_rsm::storage::{FileStorage, FileStorageOptions, Storage, StorageError};

use super::super::{Disk, DiskCounters, Lie, Operation};
use crate::event::Crash;
use crate::random::Random;
use crate::runtime::Inline;

fn runtime() -> Arc<Inline> {
    Inline::new(Duration::ZERO, 0x5eed, 0)
}

fn options() -> FileStorageOptions {
    FileStorageOptions::new("/data", ClusterId(7), NodeId(1))
}

fn create(
    disk: &Disk,
    options: &FileStorageOptions,
    configuration: Configuration,
) -> Result<FileStorage, StorageError> {
    let options = options.clone();
    let fs = disk.mount();
    block_on(FileStorage::create(options, configuration, fs, runtime()))
}

fn open(disk: &Disk, options: &FileStorageOptions) -> Result<FileStorage, StorageError> {
    block_on(FileStorage::open(options.clone(), disk.mount(), runtime()))
}

/// The expected content of a storage.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Model {
    hard_state: HardState,
    start: EntryId,
    entries: Vec<Entry>,
}

impl Model {
    fn of(storage: &FileStorage) -> Model {
        let restored = block_on(storage.load()).unwrap();
        let start = restored.start.last;
        let last = restored.terms.last().index;
        let read = block_on(storage.read(start.index.next(), last, usize::MAX)).unwrap();
        Model { hard_state: restored.hard_state, start, entries: read.unwrap_or_default() }
    }

    fn last(&self) -> EntryId {
        self.entries.last().map_or(self.start, |entry| entry.id)
    }

    fn write(&mut self, write: &Write) {
        if let Some(snapshot) = &write.compact {
            self.start = snapshot.last;
            self.entries.retain(|entry| entry.id.index > snapshot.last.index);
        }
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.id.index < first.id.index);
            self.entries.extend(write.entries.iter().cloned());
        }
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
    }

    /// Creates a random write that a node could make.
    fn draw(&self, random: &mut Random) -> Write {
        let mut last = self.last();
        let mut start = self.start.index.0;
        let mut compact = None;
        if random.chance(0.1) && !self.entries.is_empty() {
            let last = random.choose(&self.entries).id;
            start = last.index.0;
            compact = Some(SnapshotMeta { last, configuration: configuration() });
        }
        if random.chance(0.1) {
            // The write replaces the end of the log, in a new term.
            let index = random.within(start..last.index.0 + 1);
            last = EntryId::new(last.term.next(), LogIndex(index));
        }
        let mut entries = Vec::new();
        for _ in 0..random.within(1..5) {
            last = EntryId::new(Term(last.term.0.max(1)), last.index.next());
            let payload = match random.index(6) {
                0 => Payload::Empty,
                1 => Payload::Command(vec![7; random.index(3000)].into()),
                _ => Payload::Command(format!("{last} {}", random.next()).into()),
            };
            entries.push(Entry { id: last, payload });
        }
        let hard_state = random.chance(0.5).then(|| HardState {
            term: last.term,
            vote: random
                .chance(0.5)
                .then_some(Vote { candidate: NodeId(2), incarnation: Incarnation(3) }),
            commit: LogIndex(start),
        });
        Write { id: WriteId(0), reset: None, compact, entries: entries.into(), hard_state }
    }
}

fn configuration() -> Configuration {
    Configuration::new([1, 2, 3].map(NodeId), [])
}

/// Writes to the storage. If the write compacts the log, the snapshot is stored first.
fn write(storage: &FileStorage, write: &Write) -> Result<(), StorageError> {
    if let Some(meta) = &write.compact {
        storage.create_snapshot(meta.clone())?.finish()?;
    }
    block_on(storage.write(write.clone()))
}

const BREAKABLE: [Operation; 7] = [
    Operation::Sync,
    Operation::Sync,
    Operation::Write,
    Operation::Create,
    Operation::Rename,
    Operation::Remove,
    Operation::SyncDirectory,
];

/// Starts and crashes a storage several times on the same disk, with random faults. Returns an
/// error if the storage lacks something that it has acknowledged.
fn live(seed: u64, lie: Option<Lie>) -> Result<DiskCounters, String> {
    let mut random = Random::new(seed);
    let disk = Disk::new(random.fork("disk"));
    let mut options = options();
    options.segment_bytes = random.within(200..6000);
    options.preallocate_bytes = random.within(0..3) * 35_000;
    let mut storage = create(&disk, &options, configuration()).unwrap();
    disk.lie(lie);
    let mut model = Model::of(&storage);
    for _ in 0..6 {
        match random.index(4) {
            0 => {}
            1 => disk.fail_next(*random.choose(&BREAKABLE), 1, std::io::ErrorKind::Other),
            kind => {
                let crash = if kind == 2 { Crash::Killed } else { Crash::PowerLost };
                disk.cut_within_work(u32::try_from(random.within(0..60)).unwrap(), crash);
            }
        }
        let mut allowed = vec![];
        for _ in 0..random.within(0..30) {
            let next = model.draw(&mut random);
            let before = model.clone();
            model.write(&next);
            if write(&storage, &next).is_err() {
                allowed.push(before);
                break;
            }
        }
        allowed.push(model.clone());
        drop(storage);
        disk.heal();
        disk.end_life(*random.choose(&[Crash::Killed, Crash::PowerLost]));
        if random.chance(0.3) {
            let crash = *random.choose(&[Crash::Killed, Crash::PowerLost]);
            disk.cut_within_work(u32::try_from(random.within(0..6)).unwrap(), crash);
            drop(open(&disk, &options));
            disk.heal();
            disk.end_life(Crash::PowerLost);
        }
        storage = open(&disk, &options).map_err(|error| format!("seed {seed}: {error}"))?;
        model = Model::of(&storage);
        if !allowed.contains(&model) {
            return Err(format!("seed {seed}: {model:?} is none of {allowed:?}"));
        }
    }
    Ok(disk.counters())
}

#[test]
fn storage_keeps_acknowledged_writes_after_every_crash() {
    let mut counters = DiskCounters::default();
    for seed in 0..300 {
        counters.add(&live(seed, None).unwrap());
    }
    let DiskCounters { unsynced_kept, unsynced_lost, unsynced_torn, .. } = counters;
    assert!(unsynced_kept.min(unsynced_lost).min(unsynced_torn) > 100, "{counters:?}");
    assert!(counters.renames_undone > 10 && counters.failed_syncs > 10, "{counters:?}");
    assert_eq!((counters.forgotten, counters.fallbacks), (0, 0));
}

#[test]
fn storage_on_lying_disk_loses_acknowledged_writes() {
    let lies = [
        Lie::AcknowledgesBeforeDurable,
        Lie::ForgetsSynced { syncs: 1 },
        Lie::ForgetsSynced { syncs: 3 },
        Lie::FallsBack { syncs: 5 },
    ];
    for lie in lies {
        let noticed = (0..20).filter(|seed| live(*seed, Some(lie)).is_err()).count();
        assert!(noticed > 10, "{lie:?}: {noticed} of 20");
    }
}

#[test]
fn disk_behaves_identically_for_the_same_seed() {
    for seed in 0..20 {
        assert_eq!(live(seed, None), live(seed, None));
    }
}

/// A failed sync loses each change only by chance, so the test tries several disks.
#[test]
fn torn_record_stays_removed_after_a_failed_start() {
    let options = FileStorageOptions { segment_bytes: 500, preallocate_bytes: 0, ..options() };
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let disk = Disk::new(random.fork("disk"));
        drop(create(&disk, &options, configuration()).unwrap());
        let segment = disk.mount().open("/data/log/00000000000000000001.log".as_ref()).unwrap();
        segment.write_at(&[7; 20_000], segment.len_bytes().unwrap()).unwrap();
        segment.sync().unwrap();
        disk.fail_next(Operation::Sync, 1, std::io::ErrorKind::Other);
        open(&disk, &options).unwrap_err();

        let storage = open(&disk, &options).unwrap();
        let mut model = Model::of(&storage);
        for _ in 0..10 {
            let next = model.draw(&mut random);
            write(&storage, &next).unwrap();
            model.write(&next);
        }
        disk.end_life(Crash::PowerLost);
        drop(storage);
        assert_eq!(Model::of(&open(&disk, &options).unwrap()), model, "seed {seed}");
    }
}
