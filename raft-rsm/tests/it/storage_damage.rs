//! Storage removes a record that a crash has torn. Any other damage is an error that names the file
//! and the offset.

use std::assert_matches;
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::PathBuf;

use futures::executor::block_on;
use raft_rsm::Storage;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, LogIndex, NodeId, SnapshotMeta, Term, Write,
};
use raft_rsm::storage::{FileStorage, FileStorageOptions, StorageError};

use crate::storage_disk::{BLOCK_BYTES, TestDisk, offsets};
use crate::storage_stand::{create, load, open, options, write_of};

fn entry(index: u64, len: usize) -> Entry {
    Entry::command(EntryId::new(Term(1), LogIndex(index)), vec![0xa5; len])
}

fn meta(index: u64) -> SnapshotMeta {
    let configuration = Configuration::new([NodeId(1)], []);
    SnapshotMeta { last: EntryId::new(Term(1), LogIndex(index)), configuration }
}

fn append(storage: &FileStorage, entry: Entry) -> Result<(), StorageError> {
    block_on(storage.write(write_of(vec![entry])))
}

fn last(storage: &FileStorage) -> u64 {
    load(storage).terms.last().index.0
}

fn segment(number: u64) -> PathBuf {
    options().dir.join("log").join(format!("{number:020}.log"))
}

fn mark() -> PathBuf {
    options().dir.join("synced")
}

/// Returns a disk and an open storage. Its log has `entries` entries of 100 bytes, each from a
/// write of its own.
fn log(options: &FileStorageOptions, entries: u64) -> (TestDisk, FileStorage) {
    let disk = TestDisk::new(1);
    let storage = create(&disk, options, Configuration::new([NodeId(1)], [])).unwrap();
    for index in 1..=entries {
        append(&storage, entry(index, 100)).unwrap();
    }
    (disk, storage)
}

fn without_preallocation() -> FileStorageOptions {
    FileStorageOptions { preallocate_bytes: 0, ..options() }
}

fn reopen(disk: &TestDisk) -> Result<FileStorage, StorageError> {
    disk.kill();
    open(disk, &options())
}

/// Known faults of other implementations: a torn record was taken for corruption (Alagappan et al.,
/// FAST '18), and a torn record reappeared after its removal (etcd #22442).
#[test]
fn torn_record_is_removed_and_never_reappears() {
    let (disk, storage) = log(&without_preallocation(), 3);
    let before = disk.contents(&segment(1));
    let synced = disk.contents(&mark());
    append(&storage, entry(4, 100)).unwrap();
    drop(storage);
    let whole = disk.contents(&segment(1));
    for len in offsets(&whole).into_iter().filter(|len| *len >= before.len()) {
        for zeroes in [0, whole.len() - len, 500] {
            let mut torn = whole[..len].to_vec();
            torn.resize(len + zeroes, 0);
            disk.put(&segment(1), &torn);
            disk.put(&mark(), &synced);
            let storage = reopen(&disk).unwrap();
            assert_eq!(last(&storage), 3, "torn at {len}");
            // The new entry is shorter than the torn one, so the rest of the torn record stays
            // behind it. That rest must not be read as another record.
            append(&storage, entry(4, 1)).unwrap();
            drop(storage);
            let storage = reopen(&disk).unwrap();
            assert_eq!(last(&storage), 4, "torn at {len}");
            let read = block_on(storage.read(LogIndex(4), LogIndex(9), 9)).unwrap();
            assert_eq!(read, Some(vec![entry(4, 1)]));
        }
    }
}

#[test]
fn last_record_with_a_missing_start_is_removed() {
    let (disk, storage) = log(&without_preallocation(), 3);
    let before = disk.contents(&segment(1)).len();
    let synced = disk.contents(&mark());
    append(&storage, entry(4, 300)).unwrap();
    drop(storage);
    let whole = disk.contents(&segment(1));
    for lost in offsets(&whole[before..]).into_iter().skip(1) {
        let mut torn = whole.clone();
        torn[before..before + lost].fill(0);
        disk.put(&segment(1), &torn);
        disk.put(&mark(), &synced);
        let storage = reopen(&disk).unwrap();
        assert_eq!(last(&storage), 3, "without the first {lost} bytes");
    }
}

/// Alagappan et al., FAST '18: corruption in the middle of a log was taken for a torn record, and
/// the log was truncated.
#[test]
fn flipped_bit_in_an_earlier_segment_is_damage() {
    let mut options = options();
    options.segment_bytes = 400;
    let (disk, storage) = log(&options, 8);
    drop(storage);
    let files = [1, 2].map(segment);
    assert!(disk.state_of_dir(&options.dir.join("log")).len() > 2);
    for file in &files {
        let good = disk.contents(file);
        for byte in offsets(&good) {
            let mut bad = good.clone();
            bad[byte] ^= 1 << (byte % 8);
            disk.put(file, &bad);
            match reopen(&disk).map(|storage| last(&storage)) {
                Err(StorageError::Damaged { path, offset, .. }) => {
                    assert_eq!(path, *file);
                    assert!(offset <= byte as u64, "{offset} for byte {byte}");
                }
                other => panic!("byte {byte} of {}: {other:?}", file.display()),
            }
            assert_eq!(disk.contents(file), bad, "nothing is changed");
        }
        disk.put(file, &good);
    }
    assert_eq!(last(&reopen(&disk).unwrap()), 8);
}

#[test]
fn flipped_bit_in_any_synced_record_is_damage() {
    let (disk, storage) = log(&options(), 4);
    drop(storage);
    let good = disk.contents(&segment(1));
    let used = good.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let last_record = used - BLOCK_BYTES;
    let synced = disk.contents(&mark());
    for byte in offsets(&good[..used]) {
        // Only damage in the last record needs the sync marker to be detected.
        disk.put(&mark(), if byte < last_record { &[] } else { &synced });
        let mut bad = good.clone();
        bad[byte] ^= 1 << (byte % 8);
        disk.put(&segment(1), &bad);
        let error = reopen(&disk).map(|storage| last(&storage)).expect_err("damage");
        let expected = matches!(
            &error,
            StorageError::Damaged { offset, .. } if *offset <= byte as u64
        );
        assert!(expected, "byte {byte}: {error}");
    }
}

/// Only one write runs at a time, so a crash tears at most one record. Two bad records must have
/// another cause.
#[test]
fn two_bad_records_at_the_end_are_damage() {
    let (disk, storage) = log(&without_preallocation(), 2);
    let two = disk.contents(&segment(1)).len();
    append(&storage, entry(3, 100)).unwrap();
    append(&storage, entry(4, 100)).unwrap();
    drop(storage);
    let mut bad = disk.contents(&segment(1));
    let len = bad.len();
    bad[two + 100] ^= 1;
    bad[len - 1] ^= 1;
    disk.put(&mark(), &[]);
    disk.put(&segment(1), &bad);
    let error = reopen(&disk).expect_err("damage");
    assert_matches!(error, StorageError::Damaged { .. });
}

#[test]
fn record_inside_a_command_is_ignored() {
    let (disk, storage) = log(&without_preallocation(), 3);
    let record = {
        let contents = disk.contents(&segment(1));
        contents[contents.len() - BLOCK_BYTES..].to_vec()
    };
    let before = disk.contents(&segment(1)).len();
    let synced = disk.contents(&mark());
    let id = EntryId::new(Term(1), LogIndex(4));
    let command = [vec![0; 50], record].concat();
    block_on(storage.write(write_of(vec![Entry::command(id, command)]))).unwrap();
    drop(storage);
    let mut torn = disk.contents(&segment(1));
    torn[before + 40] ^= 1;
    disk.put(&segment(1), &torn);
    disk.put(&mark(), &synced);
    assert_eq!(last(&reopen(&disk).unwrap()), 3);
}

#[test]
fn a_missing_file_of_the_log_is_damage() {
    let mut options = options();
    options.segment_bytes = 400;
    for missing in [1, 2] {
        let (disk, storage) = log(&options, 9);
        drop(storage);
        let life = disk.life();
        raft_rsm::storage::fs::FileSystem::remove(life.as_ref(), &segment(missing)).unwrap();
        match reopen(&disk) {
            Err(StorageError::Damaged { problem, .. }) => {
                assert!(problem.contains("missing") || problem.contains("earlier"), "{problem}");
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn read_reports_damage_after_the_start() {
    let (disk, storage) = log(&options(), 50);
    let mut bad = disk.contents(&segment(1));
    let offset = 20 * BLOCK_BYTES - 50;
    bad[offset] ^= 1;
    disk.put(&segment(1), &bad);
    match block_on(storage.read(LogIndex(1), LogIndex(50), usize::MAX)) {
        Err(StorageError::Damaged { path, offset: found, .. }) => {
            assert_eq!(path, segment(1));
            assert!((offset as u64 - 161..=offset as u64).contains(&found), "{found}");
        }
        other => panic!("{other:?}"),
    }
}

/// Rebello et al., ATC '20: after a failed sync the system marks the pages as clean, so a second
/// sync succeeds without writing them.
#[test]
fn storage_writes_nothing_after_a_failed_sync() {
    let (disk, storage) = log(&options(), 3);
    disk.fail("sync", ErrorKind::Other);
    let error = append(&storage, entry(4, 10)).expect_err("the sync failed");
    assert_matches!(error, StorageError::Io { action: "sync", .. });
    disk.journal();
    for _ in 0..3 {
        let error = append(&storage, entry(4, 10)).expect_err("a sync failed before");
        assert_matches!(error, StorageError::Stopped);
    }
    assert_eq!(disk.journal(), []);
}

/// Rebello et al., ATC '20: after a failed sync and a restart, the log is read from the page cache,
/// although a part of it is not on the disk.
#[test]
fn restart_after_a_failed_sync_syncs_the_log() {
    for seed in test_support::seeds(0..50) {
        let disk = TestDisk::new(seed);
        let storage = create(&disk, &options(), Configuration::new([NodeId(1)], [])).unwrap();
        append(&storage, entry(1, 10)).unwrap();
        disk.fail("sync", ErrorKind::Other);
        append(&storage, entry(2, 10)).expect_err("the sync failed");
        drop(storage);
        // The page cache holds data that the disk lacks. The system considers this data clean and
        // never writes it, so the storage must write it again when it opens.
        let found = last(&reopen(&disk).unwrap());
        assert_eq!(found, 2);
        disk.crash();
        assert_eq!(last(&open(&disk, &options()).unwrap()), found);
    }
}

#[test]
fn write_to_a_full_disk_fails() {
    let (disk, storage) = log(&options(), 3);
    disk.fail("write", ErrorKind::StorageFull);
    match append(&storage, entry(4, 10)) {
        Err(StorageError::Io { path, source, .. }) => {
            assert_eq!((path, source.kind()), (segment(1), ErrorKind::StorageFull));
        }
        other => panic!("{other:?}"),
    }
    drop(storage);
    let storage = reopen(&disk).unwrap();
    assert_eq!(last(&storage), 3);
    append(&storage, entry(4, 10)).unwrap();
}

/// Pillai et al., OSDI '14: after a crash, a new file may be missing unless its directory was
/// synced.
#[test]
fn new_segment_is_durable_before_it_is_used() {
    let mut options = options();
    options.segment_bytes = 400;
    let (disk, storage) = log(&options, 1);
    for index in 2..20 {
        disk.journal();
        append(&storage, entry(index, 100)).unwrap();
        let journal = disk.journal();
        let Some(rename) = journal.iter().position(|(what, _)| *what == "rename") else { continue };
        let what: Vec<_> = journal.iter().map(|(what, _)| *what).collect();
        assert_eq!(what[..5], ["create", "write", "sync", "rename", "sync_dir"], "{journal:?}");
        assert_eq!(journal[4].1, "log");
        assert_eq!(rename, 3);
        return;
    }
    panic!("no segment in 20 writes");
}

#[test]
fn write_within_a_segment_needs_one_sync() {
    let (disk, storage) = log(&options(), 1);
    disk.journal();
    append(&storage, entry(2, 100)).unwrap();
    let name = segment(1).file_name().unwrap().to_str().unwrap().to_owned();
    assert_eq!(
        disk.journal(),
        [("write", name.clone()), ("sync", name), ("write", "synced".to_owned())]
    );
}

#[test]
fn compaction_removes_only_earlier_segments() {
    let mut options = options();
    options.segment_bytes = 1000;
    let (disk, storage) = log(&options, 100);
    let dir = options.dir.join("log");
    let all = disk.state_of_dir(&dir);
    assert!(all.len() > 10, "{all:?}");
    let compact = |index| Write { compact: Some(meta(index)), ..write_of(Vec::new()) };
    block_on(storage.write(compact(1))).unwrap();
    assert_eq!(disk.state_of_dir(&dir), all);
    block_on(storage.write(compact(50))).unwrap();
    let half = disk.state_of_dir(&dir);
    assert_eq!(half, all[all.len() - half.len()..], "the oldest are gone");
    assert!(half.len() < all.len() * 2 / 3, "{half:?}");
    drop(storage);
    let storage = reopen(&disk).unwrap();
    let mut next = 51;
    while next <= 100 {
        let read = block_on(storage.read(LogIndex(next), LogIndex(100), 1000)).unwrap().unwrap();
        assert_eq!(read[0].id.index, LogIndex(next));
        next += read.len() as u64;
    }
    block_on(storage.write(Write { reset: Some(meta(500)), ..write_of(Vec::new()) })).unwrap();
    assert_eq!(disk.state_of_dir(&dir).len(), 1);
    drop(storage);
    assert_eq!(load(&reopen(&disk).unwrap()).start, meta(500));
}

/// An operator copies a directory twice, and the node compacts its log in between.
#[test]
fn leftover_segments_are_no_damage() {
    use raft_rsm::storage::fs::FileSystem;

    let options = FileStorageOptions { segment_bytes: 1000, ..without_preallocation() };
    let (disk, storage) = log(&options, 100);
    let dir = options.dir.join("log");
    let old = [1, 2, 4].map(|number| (segment(number), disk.contents(&segment(number))));
    take_snapshot(&storage, 60, b"image").unwrap();
    block_on(storage.write(Write { compact: Some(meta(60)), ..write_of(Vec::new()) })).unwrap();
    drop(storage);
    let current = disk.state_of_dir(&dir);
    for (path, bytes) in old {
        // The first pass has met the last of these files while it was being written.
        let len = if path == segment(4) { bytes.len() - 30 } else { bytes.len() };
        disk.life().create(&path).unwrap().write_at(&bytes[..len], 0).unwrap();
    }
    assert_eq!(last(&reopen(&disk).unwrap()), 100);
    assert_eq!(disk.state_of_dir(&dir), current);
}

/// tikv #19593: the files of the log grew and never shrank.
#[test]
fn disk_holds_at_most_two_extra_segments() {
    let mut options = options();
    options.segment_bytes = 100_000;
    options.preallocate_bytes = 40_000;
    let (disk, storage) = log(&options, 0);
    let dir = options.dir.join("log");
    for index in 1..=500 {
        append(&storage, entry(index, 100)).unwrap();
        if index % 20 == 0 {
            let write = Write { compact: Some(meta(index - 10)), ..write_of(Vec::new()) };
            block_on(storage.write(write)).unwrap();
            let names = disk.state_of_dir(&dir);
            let bytes: usize = names.iter().map(|name| disk.contents(&dir.join(name)).len()).sum();
            assert!(bytes < 350_000, "{bytes} bytes in {names:?}");
        }
    }
}

fn take_snapshot(storage: &FileStorage, index: u64, image: &[u8]) -> Result<(), StorageError> {
    let mut writer = storage.create_snapshot(meta(index))?;
    let _ = writer.write_all(image);
    writer.finish()
}

fn snapshots(disk: &TestDisk) -> Vec<PathBuf> {
    let dir = options().dir.join("snapshots");
    disk.state_of_dir(&dir).iter().map(|name| dir.join(name)).collect()
}

#[test]
fn snapshot_damage_is_found_on_reading() {
    let (disk, storage) = log(&options(), 1);
    let image: Vec<u8> = (0..200_000_u32).map(|i| i.to_le_bytes()[0]).collect();
    take_snapshot(&storage, 1, &image).unwrap();
    drop(storage);
    let [path] = &snapshots(&disk)[..] else { panic!("{disk:?}") };
    let good = disk.contents(path);
    let places = (0..good.len()).step_by(9973).chain(good.len() - 60..good.len());
    for byte in places {
        let mut bad = good.clone();
        bad[byte] ^= 1;
        disk.put(path, &bad);
        let read = reopen(&disk).map(|storage| {
            let mut reader = storage.open_snapshot().unwrap().unwrap();
            reader.read_to_end(&mut Vec::new())
        });
        match read {
            Ok(Err(error)) => {
                assert_eq!(error.kind(), ErrorKind::InvalidData);
                let text = error.to_string();
                assert!(text.contains("damaged at byte"), "{text}");
            }
            Err(StorageError::Damaged { path: found, .. }) => assert_eq!(found, *path),
            other => panic!("byte {byte}: {other:?}"),
        }
    }
    for len in [0, 31, 1000, good.len() - 1] {
        disk.put(path, &good[..len]);
        let error = reopen(&disk).expect_err("damage");
        assert_matches!(error, StorageError::Damaged { .. }, "{len} bytes: {error}");
    }
}

#[test]
fn failed_snapshot_leaves_no_file() {
    let (disk, storage) = log(&options(), 5);
    take_snapshot(&storage, 1, b"first").unwrap();
    for what in ["create", "write", "sync", "rename"] {
        disk.fail(what, ErrorKind::StorageFull);
        take_snapshot(&storage, 2, &vec![1; 100_000]).expect_err(what);
        assert_eq!(snapshots(&disk).len(), 1, "{what}: nothing is left behind");
        assert_eq!(load(&storage).snapshot, Some(meta(1)));
    }
    append(&storage, entry(6, 10)).unwrap();
    take_snapshot(&storage, 3, b"third").unwrap();
    assert_eq!(snapshots(&disk).len(), 1);
    drop(storage);
    assert_eq!(load(&reopen(&disk).unwrap()).snapshot, Some(meta(3)));
}

#[test]
fn start_removes_unfinished_snapshots() {
    let (disk, storage) = log(&options(), 5);
    take_snapshot(&storage, 1, b"first").unwrap();
    let mut unfinished = storage.create_snapshot(meta(2)).unwrap();
    unfinished.write_all(&vec![1; 100_000]).unwrap();
    std::mem::forget(unfinished);
    assert_eq!(snapshots(&disk).len(), 2);
    disk.kill();
    let storage = open(&disk, &options()).unwrap();
    assert_eq!(snapshots(&disk).len(), 1);
    assert_eq!(load(&storage).snapshot, Some(meta(1)));
}
