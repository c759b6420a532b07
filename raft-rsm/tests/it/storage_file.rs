//! [`FileStorage`] passes the conformance suite on a real disk.

pub(crate) mod check;

use std::path::PathBuf;
use std::sync::Arc;

use futures::executor::block_on;
use raft_rsm::ClusterId;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, LogIndex, NodeId, SnapshotMeta, Term, Write, WriteId,
};
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, Storage};
use raft_rsm::testing::storage::StorageUnderTest;

use crate::storage_disk::TestDisk;
use crate::storage_stand::{InlineRuntime, create, create_files, open_files, options, write_of};

struct Disk {
    _dir: tempfile::TempDir,
    options: FileStorageOptions,
}

fn disk(segment_bytes: u64) -> Disk {
    let dir = tempfile::tempdir().unwrap();
    let path: PathBuf = dir.path().join("a").join("node-1");
    let mut options = FileStorageOptions::new(path, ClusterId(7), NodeId(1));
    options.segment_bytes = segment_bytes;
    Disk { _dir: dir, options }
}

impl StorageUnderTest for Disk {
    fn create(&mut self, configuration: Configuration) -> Arc<dyn Storage> {
        Arc::new(create_files(self.options.clone(), configuration).unwrap())
    }

    fn crash(&mut self) -> Arc<dyn Storage> {
        Arc::new(open_files(self.options.clone()).unwrap())
    }

    fn remove_data(&mut self) -> bool {
        // Windows may refuse to remove open files.
        std::fs::remove_dir_all(&self.options.dir).is_ok()
    }
}

#[test]
fn write_does_not_wait_for_removal_of_old_segments() {
    let mut disk = disk(1);
    let members = Configuration::new([NodeId(1)], []);
    drop(disk.create(members.clone()));
    let start = |runtime: InlineRuntime| {
        let open =
            FileStorage::open(disk.options.clone(), Arc::new(StdFileSystem), Arc::new(runtime));
        let storage = block_on(open).unwrap();
        block_on(storage.load_partial()).unwrap();
        storage
    };
    let files = || std::fs::read_dir(disk.options.dir.join("log")).unwrap().count();
    let id = |index| EntryId::new(Term(1), LogIndex(index));
    let storage = start(InlineRuntime::without("remove segments"));
    for index in 1..=20 {
        let append = write_of(vec![Entry::command(id(index), "x")]);
        let compact = (index == 20).then(|| SnapshotMeta::new(id(19), members.clone()));
        block_on(storage.write(Write { id: WriteId(index), compact, ..append })).unwrap();
    }
    drop(storage);
    assert!(files() >= 20);
    let storage = start(InlineRuntime::default());
    assert!(files() <= 3, "the next start removes them");
    assert!(block_on(storage.read(LogIndex(20), LogIndex(20), 1)).unwrap().is_some());
}

mod segments_of_the_usual_size {
    raft_rsm::storage_conformance!(super::disk(64 * 1024 * 1024));
}

mod a_segment_for_each_write {
    raft_rsm::storage_conformance!(super::disk(1));
}

#[test]
fn snapshot_ahead_of_the_log_is_synced_less_often() {
    let syncs = |index| {
        let disk = TestDisk::new(1);
        let members = Configuration::new([NodeId(1)], []);
        let storage = create(&disk, &options(), members.clone()).unwrap();
        let last = EntryId { index: LogIndex(index), term: Term(index) };
        let mut writer = storage.create_snapshot(SnapshotMeta { last, configuration: members });
        disk.journal();
        writer.as_mut().unwrap().write_all(&vec![0; 17 << 20]).unwrap();
        disk.journal().iter().filter(|(change, _)| *change == "sync").count()
    };
    assert_eq!((syncs(0), syncs(9)), (2, 0));
}
