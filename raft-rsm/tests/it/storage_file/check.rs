//! An operator removes or replaces files. A running node notices this, and a start either succeeds
//! or names a remedy that works.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::executor::block_on;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, LogIndex, NodeId, SnapshotMeta, Term, Write,
};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, Inspection, StorageError};
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Begin, ClusterId, Options, Raft, StopReason, Storage, with_causes};
use tempfile::TempDir;
use test_cluster::{Command, Counter};

use crate::storage_disk::TestDisk;
use crate::storage_repair::{Peer, peer_of};
use crate::storage_stand::{self, InlineRuntime, write_of};

fn options(dir: &Path) -> FileStorageOptions {
    let options = FileStorageOptions::new(dir, ClusterId(7), NodeId(1));
    FileStorageOptions { segment_bytes: 600, preallocate_bytes: 0, ..options }
}

fn id(index: u64) -> EntryId {
    EntryId::new(Term(1), LogIndex(index))
}

pub(crate) fn append(index: u64) -> Write {
    write_of(vec![Entry::command(id(index), vec![7; 60])])
}

fn members() -> Configuration {
    Configuration::new([1, 2, 3].map(NodeId), []).unnamed()
}

/// Writes a snapshot up to entry `index`, and returns the write that compacts the log.
fn snapshot(storage: &FileStorage, index: u64) -> Write {
    let meta = SnapshotMeta::new(id(index), members());
    storage.create_snapshot(meta.clone()).unwrap().finish().unwrap();
    Write { compact: Some(meta), entries: Vec::new().into(), ..append(0) }
}

/// A storage in the folder `data`, with entries 1 to 10 in three files. The folder `old` is a copy
/// from the time before the last entry.
struct Node {
    root: TempDir,
    storage: FileStorage,
}

impl Node {
    fn new(has_snapshot: bool) -> Node {
        let root = tempfile::tempdir().unwrap();
        let storage = storage_stand::create_files(options(&root.path().join("data")), members());
        let node = Node { storage: storage.unwrap(), root };
        (1..=9).for_each(|index| node.append(index));
        if has_snapshot {
            block_on(node.storage.write(snapshot(&node.storage, 2))).unwrap();
        }
        block_on(node.storage.room_bytes());
        copy(&node.path("data"), &node.path("old"));
        node.append(10);
        node.check().unwrap();
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn append(&self, index: u64) {
        block_on(self.storage.write(append(index))).unwrap();
    }

    fn check(&self) -> Result<(), StorageError> {
        block_on(self.storage.check())
    }

    /// The data directory and all files and folders in it, as paths from `root`.
    fn names(&self) -> Vec<String> {
        let mut names = vec!["data".to_owned()];
        for next in 0.. {
            let Some(name) = names.get(next).cloned() else { break };
            for child in fs::read_dir(self.path(&name)).into_iter().flatten() {
                names.push(format!("{name}/{}", child.unwrap().file_name().display()));
            }
        }
        names.sort();
        names
    }

    fn last_segment(&self) -> String {
        self.names().into_iter().rfind(|name| name.ends_with(".log")).unwrap()
    }
}

/// Copies a file or a folder. Existing files are overwritten in place.
fn copy(from: &Path, to: &Path) {
    if cfg!(windows) && from.ends_with("lock") {
        // Windows lets no other handle read a locked file.
        return fs::write(to, []).unwrap();
    }
    if from.is_file() {
        return fs::write(to, fs::read(from).unwrap()).unwrap();
    }
    fs::create_dir_all(to).unwrap();
    for child in fs::read_dir(from).unwrap().map(Result::unwrap) {
        copy(&child.path(), &to.join(child.file_name()));
    }
}

fn remove(path: &Path) {
    fs::remove_dir_all(path).or_else(|_| fs::remove_file(path)).unwrap();
}

fn empty(path: &Path) {
    if path.is_file() {
        return fs::write(path, []).unwrap();
    }
    fs::read_dir(path).unwrap().for_each(|child| remove(&child.unwrap().path()));
}

#[test]
fn check_notices_each_removed_or_emptied_file() {
    let names = Node::new(true).names();
    assert!(names.len() >= 11, "{names:?}");
    for name in &names {
        for (how, change) in [("removed", remove as fn(&Path)), ("emptied", empty)] {
            let node = Node::new(true);
            change(&node.path(name));
            let is_harmless = name == "data/reserve" || (name == "data/lock" && how == "emptied");
            match node.check() {
                Ok(()) => assert!(is_harmless, "{name} {how}"),
                Err(error) => {
                    assert!(error.to_string().contains("let the node join again"), "{error}")
                }
            }
        }
    }
}

#[test]
#[cfg(unix)]
fn check_notices_equal_copy_in_place_of_an_open_file() {
    for name in ["data", "data/log", "data/synced", "data/lock", &Node::new(true).last_segment()] {
        let node = Node::new(true);
        fs::rename(node.path(name), node.path("moved")).unwrap();
        copy(&node.path("moved"), &node.path(name));
        assert!(node.check().unwrap_err().to_string().contains("replaced"), "{name}");
    }
}

#[test]
fn check_notices_overwritten_log_after_further_writes() {
    for more in [0, 1, 10] {
        for is_cut in [false, true] {
            let node = Node::new(false);
            match is_cut {
                true => empty(&node.path(&node.last_segment())),
                false => copy(&node.path("old"), &node.path("data")),
            }
            // A write that packs the overwritten segment finds the damage before the check does.
            let written =
                (11..11 + more).try_for_each(|index| block_on(node.storage.write(append(index))));
            assert_matches!(written, Ok(()) | Err(StorageError::Damaged { .. }));
            assert!(node.check().is_err(), "{more} more writes, cut: {is_cut}");
        }
    }
}

#[test]
fn check_passes_beside_writes_snapshots_and_compactions() {
    let disk = TestDisk::new(1);
    let options = options(Path::new("/data"));
    let runtime = Arc::new(ThreadRuntime::new());
    let storage = block_on(FileStorage::create(options, members(), disk.life(), runtime)).unwrap();
    block_on(storage.load_partial()).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 1..=600 {
                block_on(storage.write(append(index))).unwrap();
                if index % 7 == 0 {
                    block_on(storage.write(snapshot(&storage, index))).unwrap();
                }
            }
        });
        while !writer.is_finished() {
            block_on(storage.check()).unwrap();
        }
    });
}

#[test]
fn idle_node_stops_when_its_directory_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = Arc::new(ThreadRuntime::new());
    let transport = MemoryNetwork::new(runtime.clone(), MemoryOptions::default());
    let alone = Configuration::new([NodeId(1)], []).unnamed();
    block_on(async {
        let options = FileStorageOptions::new(dir.path(), ClusterId(7), NodeId(1));
        let storage = FileStorage::create(options, alone, Arc::new(StdFileSystem), runtime.clone());
        let storage = Arc::new(storage.await.unwrap());
        let transport = transport.transport(NodeId(1));
        let machine = Counter::default();
        let raft = Raft::start(Options::new(NodeId(1)), machine, storage, transport, runtime);
        let raft = raft.await.unwrap();
        // The node may create its baseline during the removal.
        while let Err(error) = fs::remove_dir_all(dir.path()) {
            assert_eq!(error.kind(), std::io::ErrorKind::DirectoryNotEmpty);
        }
        let reason = raft.stopped().await;
        assert_matches!(reason, StopReason::Storage { .. });
        assert!(raft.propose(Command::Inc).await.is_err() && !raft.status().running);
    });
}

fn start(begin: Begin, dir: &Path, peer: &Peer) -> Result<FileStorage, String> {
    let cluster = "1=a:1".parse().unwrap();
    let runtime = Arc::new(InlineRuntime::default());
    block_on(begin.storage(&cluster, options(dir), peer, Arc::new(StdFileSystem), runtime))
        .map_err(|error| with_causes(&error))
}

#[test]
fn start_agrees_with_inspection_for_each_lost_file() {
    for has_snapshot in [false, true] {
        let node = Node::new(has_snapshot);
        let peer = peer_of(&node.storage, id(10));
        for name in node.names() {
            for (how, change) in [("removed", remove as fn(&Path)), ("emptied", empty)] {
                let root = tempfile::tempdir().unwrap();
                let dir = root.path().join("data");
                copy(&node.path("data"), &dir);
                change(&root.path().join(&name));
                let is_intact = Inspection::of(&dir).is_ok_and(|found| found.damage.is_none());
                match start(Begin::Again, &dir, &peer) {
                    Ok(storage) => {
                        let (restored, lost) = block_on(storage.load_partial()).unwrap();
                        assert_eq!(lost.is_none(), is_intact, "{name} {how}");
                        assert_eq!(lost.unwrap_or(restored.terms.last()), id(10), "{name} {how}");
                        block_on(storage.check()).unwrap();
                    }
                    Err(error) => {
                        assert!(!is_intact, "{name} {how}: {error}");
                        assert!(error.contains("let the node join again"), "{name} {how}: {error}");
                        if let Err(error) = start(Begin::Join, &dir, &peer) {
                            assert!(error.contains("empty"), "{name} {how}: {error}");
                            empty(&dir);
                            start(Begin::Join, &dir, &peer).unwrap();
                        }
                    }
                }
            }
        }
    }
}

#[test]
fn unknown_format_in_log_or_snapshot_is_repaired() {
    let node = Node::new(true);
    let peer = peer_of(&node.storage, id(10));
    for name in node.names().iter().filter(|name| name.contains('.')) {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        let path = root.path().join(name);
        copy(&node.path("data"), &dir);
        let mut bytes = fs::read(&path).unwrap();
        let format = if name.ends_with(".log") { 8 } else { bytes.len() - 24 };
        bytes[format] += 1;
        fs::write(&path, bytes).unwrap();
        let storage = start(Begin::Again, &dir, &peer).unwrap();
        assert_eq!(block_on(storage.load_partial()).unwrap().1, Some(id(10)), "{name}");
    }
}

#[test]
fn error_of_the_operating_system_names_a_remedy() {
    use std::io::ErrorKind::{Other, ReadOnlyFilesystem, StorageFull};
    for (kind, remedy) in [
        (StorageFull, "free some space"),
        (ReadOnlyFilesystem, "mount it for writing"),
        (Other, "check the disk"),
    ] {
        let disk = TestDisk::new(1);
        let options = storage_stand::options();
        let storage = storage_stand::create(&disk, &options, members()).unwrap();
        disk.fail("sync", kind);
        let running = block_on(storage.write(append(1))).unwrap_err();
        disk.kill();
        // This start copies the segment with the unsynced record. A full disk is no error in that step.
        drop(storage_stand::open(&disk, &options).unwrap());
        disk.fail("sync", kind);
        for error in [running, storage_stand::open(&disk, &options).unwrap_err()] {
            assert!(with_causes(&error).contains(remedy), "{}", with_causes(&error));
        }
    }
}
