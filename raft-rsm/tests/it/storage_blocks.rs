//! The log pads each record to whole blocks, and never writes a synced block again. The padding neither counts as
//! entries, nor fills the disk.

use std::path::PathBuf;
use std::sync::Arc;

use futures::executor::block_on;
use raft_rsm::Storage;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, LogIndex, NodeId, SnapshotMeta, Term, Write,
};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, Inspection};

use crate::storage_disk::{BLOCK_BYTES, TestDisk};
use crate::storage_stand::{InlineRuntime, create, create_files, load, open, write_of};

const SEGMENT_BYTES: u64 = 64 * 1024;

/// The length of a record without padding and without its command.
const RECORD_BYTES: u64 = 32 + 1 + 4 + 24;

fn options() -> FileStorageOptions {
    FileStorageOptions { segment_bytes: SEGMENT_BYTES, ..crate::storage_stand::options() }
}

fn members() -> Configuration {
    Configuration::new([NodeId(1)], [])
}

fn entry(index: u64, len: usize) -> Entry {
    Entry::command(EntryId::new(Term(1), LogIndex(index)), vec![index.to_le_bytes()[0] | 1; len])
}

fn append(storage: &FileStorage, index: u64, len: usize) {
    block_on(storage.write(write_of(vec![entry(index, len)]))).unwrap();
}

fn segments(disk: &TestDisk) -> Vec<PathBuf> {
    let dir = options().dir.join("log");
    disk.state_of_dir(&dir).iter().map(|name| dir.join(name)).collect()
}

fn file_bytes(disk: &TestDisk) -> u64 {
    segments(disk).iter().map(|path| disk.life().len_bytes(path).unwrap()).sum()
}

fn entries(storage: &FileStorage, first: u64) -> Vec<Entry> {
    block_on(storage.read(LogIndex(first), LogIndex(u64::MAX - 1), usize::MAX)).unwrap().unwrap()
}

#[test]
fn padding_does_not_count_as_log_bytes() {
    let disk = TestDisk::new(1);
    let storage = create(&disk, &options(), members()).unwrap();
    for index in 1..=100 {
        append(&storage, index, 10);
        assert_eq!(storage.log_bytes(), index * (RECORD_BYTES + 10));
    }
    drop(storage);
    disk.kill();
    assert_eq!(open(&disk, &options()).unwrap().log_bytes(), 100 * (RECORD_BYTES + 10));
}

/// docs/storage.md states this bound. One more file is the spare, and one is the copy that is being packed.
#[test]
fn files_stay_within_their_bound_for_any_command_length() {
    for len in [0, 100, 2000, 3000, 4100, 9000, 70_000] {
        let disk = TestDisk::new(1);
        let storage = create(&disk, &options(), members()).unwrap();
        let count = (3_000_000 / (len as u64 + 1)).min(600);
        let mut start = 0;
        for index in 1..=count {
            append(&storage, index, len);
            if index % (count / 2) == 0 {
                start = index - count / 10;
                let compact = Some(SnapshotMeta::new(entry(start, 0).id, members()));
                block_on(storage.write(Write { compact, ..write_of(Vec::new()) })).unwrap();
            }
            let bound = storage.log_bytes() * 5 / 4 + 3 * SEGMENT_BYTES;
            assert!(
                file_bytes(&disk) <= bound,
                "{} bytes at entry {index} of {len} bytes",
                file_bytes(&disk)
            );
        }
        let expected = Vec::from_iter((start + 1..=count).map(|index| entry(index, len)));
        assert!(entries(&storage, start + 1) == expected);
        assert_eq!(disk.rewrites(), 0);
    }
}

#[test]
fn log_keeps_less_padding_if_a_snapshot_may_need_the_room() {
    let disk = TestDisk::new(1);
    let storage = create(&disk, &options(), members()).unwrap();
    for index in 1..=600 {
        disk.set_free_bytes(Some(storage.log_bytes() + 10 * SEGMENT_BYTES));
        append(&storage, index, 3400);
    }
    assert!(file_bytes(&disk) <= storage.log_bytes() * 65 / 64 + 2 * SEGMENT_BYTES);
}

#[test]
fn packing_keeps_entries_readable_and_passes_the_file_check() {
    let disk = TestDisk::new(1);
    let storage = create(&disk, &options(), members()).unwrap();
    let mut expected = Vec::new();
    for index in 1..=100 {
        // A long record has several extents.
        let lengths: &[usize] = if index % 45 == 0 { &[40_000, 30_000, 5] } else { &[5] };
        let first = expected.len() as u64 + 1;
        let new = Vec::from_iter((first..).zip(lengths).map(|(index, len)| entry(index, *len)));
        expected.extend(new.clone());
        block_on(storage.write(write_of(new))).unwrap();
        block_on(storage.check()).unwrap();
        assert!(entries(&storage, 1) == expected, "{index}");
    }
    assert!(disk.contents(&segments(&disk)[0]).len() < BLOCK_BYTES);
}

#[test]
fn inspection_reads_segments_that_were_packed_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let options = FileStorageOptions { dir: dir.path().to_owned(), ..options() };
    let storage = create_files(options, members()).unwrap();
    (1..=10).for_each(|index| append(&storage, index, 5));
    let inspection = Inspection::of(dir.path()).unwrap();
    (11..=40).for_each(|index| append(&storage, index, 5));
    let read = inspection.entries(LogIndex(1), LogIndex(10), usize::MAX).unwrap();
    assert_eq!(read, Some((1..=10).map(|index| entry(index, 5)).collect()));
}

#[test]
fn start_packs_the_segments_that_the_last_run_has_left() {
    let disk = TestDisk::new(1);
    drop(create(&disk, &options(), members()).unwrap());
    let start = |runtime: InlineRuntime| {
        let storage =
            block_on(FileStorage::open(options(), disk.life(), Arc::new(runtime))).unwrap();
        block_on(storage.load_partial()).unwrap();
        storage
    };
    let storage = start(InlineRuntime::without("pack segments"));
    (1..=100).for_each(|index| append(&storage, index, 5));
    drop(storage);
    disk.kill();
    assert!(file_bytes(&disk) > 100 * BLOCK_BYTES as u64);
    assert_eq!(entries(&start(InlineRuntime::default()), 1).len(), 100);
    assert!(file_bytes(&disk) < 2 * SEGMENT_BYTES);
}

/// After a power failure, the sync marker may not name the last record, although the node has acknowledged it.
#[test]
fn start_leaves_the_block_of_an_unmarked_record_alone() {
    let disk = TestDisk::new(1);
    let storage = create(&disk, &options(), members()).unwrap();
    let marker = options().dir.join("synced");
    let old_marker = disk.contents(&marker);
    append(&storage, 1, 5);
    drop(storage);
    disk.put(&marker, &old_marker);
    disk.crash();
    append(&open(&disk, &options()).unwrap(), 2, 5);
    assert_eq!(disk.rewrites(), 0);
}

/// A packed segment is as an earlier release would have written it.
#[test]
fn log_without_padding_continues_in_a_new_segment() {
    for after_end in [&b""[..], b"torn", &[0; 100]] {
        let disk = TestDisk::new(1);
        let storage = create(&disk, &options(), members()).unwrap();
        (1..=16).for_each(|index| append(&storage, index, 5));
        drop(storage);
        let [first, second] = &segments(&disk)[..] else { panic!("{:?}", segments(&disk)) };
        disk.life().remove(second).unwrap();
        disk.put(&options().dir.join("synced"), &[]);
        disk.kill();
        // This start names the last record in the sync marker.
        drop(open(&disk, &options()).unwrap());
        let packed = disk.contents(first);
        assert!(packed.len() < BLOCK_BYTES);
        disk.put(first, &[&packed, after_end].concat());

        append(&open(&disk, &options()).unwrap(), 16, 5);
        assert_eq!((disk.rewrites(), segments(&disk).len()), (0, 2));
        disk.crash();
        assert_eq!(load(&open(&disk, &options()).unwrap()).terms.last().index, LogIndex(16));
    }
}
