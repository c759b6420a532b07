//! A `FileStorage` that writes its snapshots and segments over old files.

use std::collections::BTreeMap;
use std::io::{Read, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::executor::block_on;
use raft_rsm::ClusterId;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, LogIndex, NodeId, SnapshotMeta, Term, Write, WriteId,
};
use raft_rsm::storage::{FileStorage, FileStorageOptions, Storage, StorageError};

use super::super::{Disk, Operation};
use crate::event::Crash;
use crate::runtime::Inline;

const BLOCK_BYTES: usize = 4096;
/// Each record has three blocks, so a segment holds five records.
const COMMAND_BYTES: usize = 12_000;
/// A block of a snapshot, with its checksum.
const IMAGE_BLOCK_BYTES: usize = 64 * 1024 + 4;

fn options() -> FileStorageOptions {
    let options = FileStorageOptions::new("/data", ClusterId(7), NodeId(1));
    FileStorageOptions { segment_bytes: 64 * 1024, ..options }
}

fn id(index: u8) -> EntryId {
    EntryId::new(Term(1), LogIndex(index.into()))
}

/// The command consists of its index, as does the image of a snapshot.
fn entry(index: u8) -> Entry {
    Entry::command(id(index), vec![index; COMMAND_BYTES])
}

fn image(index: u8) -> Vec<u8> {
    // The images get longer and shorter.
    vec![index; 3 * IMAGE_BLOCK_BYTES + usize::from(index % 5) * 1000]
}

fn open(disk: &Disk) -> Result<FileStorage, StorageError> {
    block_on(FileStorage::open(options(), disk.mount(), Inline::new(Duration::ZERO, 2, 2)))
}

fn files(disk: &Disk, extension: &str) -> Vec<PathBuf> {
    let mut files = disk.files();
    files.retain(|path| path.extension().is_some_and(|it| it == extension));
    files
}

/// Whether any file has a part of this command, or of the image with this index.
fn has_data_of(disk: &Disk, index: u8) -> bool {
    let has_data = |file: Vec<u8>| file.chunks(512).any(|sector| sector == [index; 512]);
    disk.files().iter().filter_map(|path| disk.read_file(path)).any(has_data)
}

fn overwrite(disk: &Disk, path: &Path, offset: usize, bytes: &[u8]) {
    disk.mount().open(path).unwrap().write_at(bytes, offset as u64).unwrap();
}

struct Node {
    disk: Disk,
    storage: FileStorage,
    /// The last acknowledged entry.
    last: u8,
    /// The content of each snapshot file when it was complete.
    snapshots: BTreeMap<PathBuf, Option<Vec<u8>>>,
}

impl Node {
    fn new(seed: u64) -> Node {
        let disk = super::disk(seed);
        disk.set_reuses_files(true);
        let runtime = Inline::new(Duration::ZERO, 1, 1);
        let created =
            FileStorage::create(options(), Configuration::default(), disk.mount(), runtime);
        let storage = block_on(created).unwrap();
        block_on(storage.load_partial()).unwrap();
        block_on(storage.check()).unwrap();
        Node { disk, storage, last: 0, snapshots: BTreeMap::new() }
    }

    /// Returns a node with a spare snapshot and a spare segment. Its last segment is reused, and holds one entry.
    fn with_old_bytes() -> Node {
        let mut node = Node::new(0);
        node.round(20).unwrap();
        node.round(0).unwrap();
        node.round(1).unwrap();
        while node.disk.counters().reused_segments == 0 {
            node.append().unwrap();
        }
        node
    }

    fn write(
        &self,
        entries: Vec<Entry>,
        compact: Option<SnapshotMeta>,
    ) -> Result<(), StorageError> {
        let entries = entries.into();
        let write = Write { id: WriteId(0), reset: None, compact, entries, hard_state: None };
        block_on(self.storage.write(write))
    }

    fn append(&mut self) -> Result<(), StorageError> {
        self.write(vec![entry(self.last + 1)], None)?;
        self.last += 1;
        Ok(())
    }

    /// Appends an entry and `more` further ones, takes a snapshot, and compacts the log.
    fn round(&mut self, more: u8) -> Result<(), StorageError> {
        (0..=more).try_for_each(|_| self.append())?;
        let meta = SnapshotMeta { last: id(self.last), configuration: Configuration::default() };
        let mut writer = self.storage.create_snapshot(meta.clone())?;
        writer.write_all(&image(self.last)).map_err(|_| StorageError::Stopped)?;
        writer.finish()?;
        let newest = files(&self.disk, "snapshot").pop().unwrap();
        self.snapshots.insert(newest.clone(), self.disk.read_file(&newest));
        self.write(Vec::new(), Some(meta))
    }

    fn check(&self, times: u32) -> Result<(), StorageError> {
        (0..times).try_for_each(|_| block_on(self.storage.check()))
    }

    /// Ends the process as a power failure would that undoes all updates of the sync marker.
    fn lose_marker(&self) {
        overwrite(&self.disk, Path::new("/data/synced"), 0, &[0; 36]);
    }
}

/// Returns whether the crash came after the last change.
fn crash_after(changes: u32, seed: u64) -> bool {
    let mut node = Node::new(seed + u64::from(changes) * 100);
    node.disk.set_destroys_sectors(seed == 0);
    node.round(11).unwrap();
    node.disk.cut_within_work(changes, Crash::PowerLost);
    let work = |node: &mut Node| {
        [6, 0, 3].into_iter().try_for_each(|more| node.round(more))?;
        node.check(22)?;
        node.round(3)
    };
    let is_complete = work(&mut node).is_ok() && node.disk.was_cut().is_none();
    let Node { disk, storage, last, snapshots, .. } = node;
    disk.end_life(Crash::PowerLost);
    drop(storage);
    for (path, complete) in snapshots {
        let found = disk.read_file(&path);
        assert!(found.is_none() || found == complete, "{changes} changes: {}", path.display());
    }
    let storage = open(&disk).unwrap_or_else(|error| panic!("{changes} changes: {error}"));
    let restored = block_on(storage.load()).unwrap();
    assert!(restored.terms.last() >= id(last), "{changes} changes");
    let read = storage.read(restored.start.last.index.next(), id(last).index, usize::MAX);
    for found in block_on(read).unwrap().unwrap_or_default() {
        assert_eq!(found, entry(found.id.index.0.try_into().unwrap()));
    }
    let mut reader = storage.open_snapshot().unwrap().unwrap();
    let mut found = Vec::new();
    reader.read_to_end(&mut found).unwrap();
    assert!(found == image(reader.meta().last.index.0.try_into().unwrap()));
    let counters = disk.counters();
    assert!(!is_complete || counters.reused_segments.min(counters.reused_snapshots) >= 2);
    is_complete
}

#[test]
fn reused_files_survive_a_power_loss_at_each_change() {
    for seed in 0..4 {
        assert!((0..1000).any(|changes| crash_after(changes, seed)));
    }
}

#[test]
fn open_snapshot_is_not_overwritten() {
    let mut node = Node::new(0);
    node.round(0).unwrap();
    let mut reader = node.storage.open_snapshot().unwrap().unwrap();
    (0..3).for_each(|_| node.round(0).unwrap());
    let mut found = Vec::new();
    reader.read_to_end(&mut found).unwrap();
    assert!(found == image(1));
}

#[test]
fn old_block_in_a_reused_snapshot_is_damage() {
    let mut node = Node::new(0);
    (0..3).for_each(|_| node.round(0).unwrap());
    let first = node.snapshots.values().flatten().next().unwrap();
    let block = &first[IMAGE_BLOCK_BYTES..][..IMAGE_BLOCK_BYTES];
    overwrite(&node.disk, node.snapshots.keys().last().unwrap(), IMAGE_BLOCK_BYTES, block);
    let mut reader = open(&node.disk).unwrap().open_snapshot().unwrap().unwrap();
    let error = reader.read_to_end(&mut Vec::new()).unwrap_err();
    assert!(format!("{error:?}").contains("belongs to an earlier snapshot"), "{error:?}");
}

/// The last record loses a byte, and the sync marker does not cover it. Then only the bytes after the record show
/// whether it was synced.
#[test]
fn one_new_byte_among_old_ones_tells_damage_from_a_tear() {
    for is_followed in [false, true] {
        let node = Node::with_old_bytes();
        let segment = files(&node.disk, "log").pop().unwrap();
        node.lose_marker();
        overwrite(&node.disk, &segment, 3 * BLOCK_BYTES, &[0xff]);
        if is_followed {
            overwrite(&node.disk, &segment, 6 * BLOCK_BYTES, &[0xff]);
        }
        match open(&node.disk).map(|storage| block_on(storage.load()).unwrap().terms.last()) {
            Ok(last) => assert_eq!((is_followed, last), (false, id(node.last - 1))),
            Err(error) => {
                assert!(is_followed && error.to_string().contains("more was written"), "{error}");
            }
        }
    }
}

#[test]
fn deleted_data_leaves_an_idle_closed_or_restarted_node() {
    let ends: [fn(Node); 3] = [
        |node| {
            node.check(60).unwrap();
            node.disk.end_life(Crash::Killed);
        },
        drop,
        |node| {
            let _storage = open(&node.disk).unwrap();
            node.disk.end_life(Crash::Killed);
        },
    ];
    for end in ends {
        let node = Node::with_old_bytes();
        let disk = node.disk.clone();
        // These entries are in compacted segments.
        let has_deleted_data = || (1..=20).any(|index| has_data_of(&disk, index));
        assert!(has_deleted_data() && !files(&disk, "tmp").is_empty());
        end(node);
        assert!(!has_deleted_data() && files(&disk, "tmp").is_empty());
    }
}

#[test]
fn failed_sync_after_a_cut_of_old_bytes_stops_the_log() {
    let mut node = Node::with_old_bytes();
    node.disk.fail_next(Operation::Sync, 1, std::io::ErrorKind::Other);
    node.check(60).unwrap_err();
    node.append().unwrap_err();
}

#[test]
fn spare_files_give_way_on_a_tight_disk() {
    let node = Node::with_old_bytes();
    node.disk.set_capacity_bytes(Some(node.disk.used_bytes() + 1_000_000));
    block_on(node.storage.room_bytes());
    assert!(files(&node.disk, "tmp").is_empty());
}

#[test]
fn spare_files_give_way_to_a_write_on_a_full_disk() {
    let node = Node::with_old_bytes();
    block_on(node.storage.room_bytes());
    let reserve = || node.disk.read_file(Path::new("/data/reserve"));
    let before = reserve();
    node.disk.set_full(true);
    node.write((1..=8).map(|next| entry(node.last + next)).collect(), None).unwrap();
    assert!(files(&node.disk, "tmp").is_empty() && reserve() == before);
}
