//! Crashes a `FileStorage`, with its reserved space and its spare files, at each change of the
//! disk.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;
use futures::future::BoxFuture;
use raft_rsm::raft_core::{Configuration, Entry, EntryId, LogIndex, NodeId, Term, Write, WriteId};
use raft_rsm::storage::{FileStorage, FileStorageOptions, Storage};
use raft_rsm::{ClusterId, Runtime};

use super::super::Disk;
use crate::event::Crash;
use crate::random::Random;

const WRITES: usize = 40;
const SPARE: &str = "/data/log/00000000000000000000.tmp";

/// Gives the disk a few more bytes whenever the storage waits.
struct GrowingDisk(Disk);

impl Runtime for GrowingDisk {
    fn spawn(&self, _: &str, _: BoxFuture<'static, ()>) {}

    fn spawn_blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        self.0.set_capacity_bytes(Some(self.0.used_bytes() + 1001));
        Box::pin(async {})
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn random(&self) -> u64 {
        7
    }
}

/// Runs the writes, with a crash after the first `changes` changes of the disk. Returns the disk if all
/// writes were complete before the crash.
fn crash_after(changes: u32, segment_bytes: u64, is_full: bool) -> Option<Disk> {
    let disk = Disk::new(Random::new(changes.into()));
    let runtime = Arc::new(GrowingDisk(disk.clone()));
    let options = FileStorageOptions {
        segment_bytes,
        ..FileStorageOptions::new("/data", ClusterId(7), NodeId(1))
    };
    let storage = block_on(FileStorage::create(
        options.clone(),
        Configuration::default(),
        disk.mount(),
        runtime.clone(),
    ))
    .unwrap();
    block_on(storage.load_partial()).unwrap();
    assert!(block_on(storage.room_bytes()) > Some(0));
    disk.set_full(is_full);
    disk.cut_within_work(changes, Crash::PowerLost);

    // On a full disk, the commands must outgrow the reserve.
    let width = if is_full { 3000 } else { 0 };
    let command = |index| format!("command {index:width$}");
    let entry = |index| Entry::command(EntryId::new(Term(1), LogIndex(index)), command(index));
    let entries: Vec<Entry> = (1..).take(WRITES).map(entry).collect();
    let spare = || disk.read_file(Path::new(SPARE)).map(|file| file.len());
    let mut spares = Vec::new();
    let append = |entry: &&Entry| {
        spares.push(spare());
        let entries = vec![(*entry).clone()].into();
        block_on(storage.write(Write {
            id: WriteId(0),
            reset: None,
            compact: None,
            entries,
            hard_state: None,
        }))
        .is_ok()
    };
    let acknowledged = entries.iter().take_while(append).count();
    assert!(acknowledged == WRITES || disk.was_cut().is_some(), "a write has failed");
    let is_complete = disk.was_cut().is_none();
    if is_complete && !is_full {
        assert!(
            spares.windows(2).any(|pair| pair == [Some(600), None]),
            "a spare file became a segment"
        );
        assert_eq!(spare(), Some(600));
        disk.heal();
        disk.set_full(true);
        block_on(storage.room_bytes());
        assert_eq!(spare(), Some(0), "a full disk gets its space");
    }
    disk.end_life(Crash::PowerLost);

    let storage = block_on(FileStorage::open(options, disk.mount(), runtime)).unwrap();
    let found = block_on(storage.read(LogIndex(1), LogIndex(WRITES as u64), usize::MAX))
        .unwrap()
        .unwrap_or_default();
    assert!(entries.starts_with(&found) && found.len() >= acknowledged, "after {changes} changes");
    is_complete.then_some(disk)
}

#[test]
fn writes_that_wait_for_room_survive_each_crash() {
    for segment_bytes in [1, 20_000] {
        let disk = (0..).find_map(|changes| crash_after(changes, segment_bytes, true)).unwrap();
        assert!(disk.counters().full > WRITES as u64);
    }
}

#[test]
fn writes_into_spare_files_survive_each_crash() {
    let disk = (0..).find_map(|changes| crash_after(changes, 600, false)).unwrap();
    assert_eq!(disk.read_file(Path::new(SPARE)), None, "a start removes the spare file");
}

#[test]
fn zeroes_are_written_only_while_records_are_short() {
    let disk = Disk::new(Random::new(0));
    let options = FileStorageOptions {
        segment_bytes: 1024 * 1024,
        preallocate_bytes: 64 * 1024,
        ..FileStorageOptions::new("/data", ClusterId(7), NodeId(1))
    };
    let runtime = Arc::new(GrowingDisk(disk.clone()));
    let created = FileStorage::create(options, Configuration::default(), disk.mount(), runtime);
    let storage = block_on(created).unwrap();
    block_on(storage.load_partial()).unwrap();
    let mut indexes = (1..).map(LogIndex);
    // Appends 6.4 MB of commands, one in each record, whose sizes cycle through `lengths`. Returns the bytes
    // written to the disk as a percentage of the 6.4 MB.
    let mut percent_written = |lengths: &[usize]| {
        let before = disk.counters().written_bytes;
        for length in lengths.repeat(6_400_000 / lengths.iter().sum::<usize>()) {
            let id = EntryId::new(Term(1), indexes.next().unwrap());
            let entries = vec![Entry::command(id, vec![1; length])].into();
            let write =
                Write { id: WriteId(0), reset: None, compact: None, entries, hard_state: None };
            block_on(storage.write(write)).unwrap();
        }
        (disk.counters().written_bytes - before) / 64_000
    };
    let mixed = percent_written(&[3900, 61_000]);
    let short = percent_written(&[7000]);
    assert!(mixed < 115 && short > 200, "{mixed} % and {short} %");
}
