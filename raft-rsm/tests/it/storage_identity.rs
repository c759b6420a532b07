//! A data directory stores the identity of its node. A start with the wrong directory is refused
//! with an explanation.

use std::assert_matches;
use std::path::Path;

use raft_rsm::raft_core::{Configuration, EntryId, LogIndex, NodeId, SnapshotMeta, Term};
use raft_rsm::storage::{FileStorage, FileStorageOptions, StorageError};
use raft_rsm::{ClusterId, Storage};
use test_support::assert_contains;

use crate::storage_stand::{create_files, open_files};

fn options(dir: &Path) -> FileStorageOptions {
    FileStorageOptions::new(dir, ClusterId(7), NodeId(1))
}

fn create(options: FileStorageOptions) -> Result<FileStorage, StorageError> {
    create_files(options, Configuration::new([NodeId(1)], []))
}

/// Whether the start was refused because another node uses the directory `place`.
fn is_in_use(result: Result<FileStorage, StorageError>, place: &Path) -> bool {
    matches!(result, Err(StorageError::InUse { path }) if path == place)
}

/// Returns the message of a refused start, and checks that it names `place`.
fn refused(result: Result<FileStorage, StorageError>, place: &Path) -> String {
    let error = result.expect_err("it is refused");
    assert_matches!(error, StorageError::Refused { .. } | StorageError::Unsuitable { .. });
    let sentence = error.to_string();
    assert_contains(&sentence, &[place.to_str().unwrap()]);
    sentence
}

/// A node that has lost its disk looks like a node that starts for the first time. It must not
/// start, because it has forgotten its votes. The case is from TigerBeetle's recovery notes.
#[test]
fn open_refuses_an_absent_or_empty_directory() {
    let dir = tempfile::tempdir().unwrap();
    let absent = dir.path().join("absent");
    assert_contains(&refused(open_files(options(&absent)), &absent), &["no data of a node"]);
    assert!(!absent.exists());
    refused(open_files(options(dir.path())), dir.path());
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn create_refuses_a_directory_with_other_files() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
    assert_contains(&refused(create(options(dir.path())), dir.path()), &["thesis.tex"]);
    let sentence = refused(open_files(options(dir.path())), dir.path());
    assert_contains(&sentence, &["not a data directory"]);
    assert_eq!(dir.path().read_dir().unwrap().count(), 1);
}

/// The root of a new volume holds `lost+found`, for example.
#[test]
fn create_ignores_files_of_systems_and_file_managers() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("lost+found")).unwrap();
    for name in [".DS_Store", ".bashrc", "Desktop.ini"] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }
    assert_contains(&refused(open_files(options(dir.path())), dir.path()), &["no data of a node"]);
    drop(create(options(dir.path())).unwrap());
    open_files(options(dir.path())).unwrap();
}

/// `/proc` stands for the file systems that cannot sync a directory.
#[cfg(target_os = "linux")]
#[test]
fn directory_sync_fails_where_there_is_none() {
    use raft_rsm::storage::fs::FileSystem;
    let proc = Path::new("/proc");
    assert!(std::fs::File::open(proc).unwrap().sync_all().is_err());
    let error = raft_rsm::storage::fs::StdFileSystem.sync_dir(proc).unwrap_err();
    assert_contains(&error.to_string(), &["network file systems", "on a local disk"]);
}

#[test]
fn a_data_directory_is_created_once() {
    let dir = tempfile::tempdir().unwrap();
    let identity = create(options(dir.path())).unwrap().identity();
    assert_contains(&refused(create(options(dir.path())), dir.path()), &["already"]);
    assert_eq!(open_files(options(dir.path())).unwrap().identity(), identity);
}

/// Only the file with the identity was lost. The log is still there.
#[test]
fn data_directory_without_its_identity_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(create(options(dir.path())).unwrap());
    std::fs::remove_file(dir.path().join("identity")).unwrap();
    refused(open_files(options(dir.path())), dir.path());
    refused(create(options(dir.path())), dir.path());
    assert!(dir.path().join("log").read_dir().unwrap().count() > 0);
}

#[test]
fn open_refuses_another_node_or_cluster() {
    let dir = tempfile::tempdir().unwrap();
    drop(create(options(dir.path())).unwrap());
    let other = FileStorageOptions { node: NodeId(2), ..options(dir.path()) };
    assert_contains(&refused(open_files(other), dir.path()), &["belongs to node 1, not to node 2"]);
    let other = FileStorageOptions { cluster: Some(ClusterId(8)), ..options(dir.path()) };
    let sentence = refused(open_files(other), dir.path());
    assert_contains(&sentence, &["0000000000000007, not to 0000000000000008"]);
}

#[test]
fn open_accepts_the_stored_cluster_id() {
    let dir = tempfile::tempdir().unwrap();
    let of_whichever = FileStorageOptions { cluster: None, ..options(dir.path()) };
    assert_contains(&refused(create(of_whichever.clone()), dir.path()), &["none is given"]);
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    let identity = create(options(dir.path())).unwrap().identity();
    assert_eq!(open_files(of_whichever.clone()).unwrap().identity(), identity);
    let other = FileStorageOptions { node: NodeId(2), ..of_whichever };
    refused(open_files(other), dir.path());
}

#[test]
fn open_refuses_a_directory_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let first = create(options(dir.path())).unwrap();
    assert!(is_in_use(open_files(options(dir.path())), dir.path()));
    drop(first);
    open_files(options(dir.path())).unwrap();
}

#[test]
fn snapshot_writer_keeps_the_directory_locked() {
    let dir = tempfile::tempdir().unwrap();
    let first = create(options(dir.path())).unwrap();
    let last = EntryId::new(Term(1), LogIndex(1));
    let configuration = Configuration::new([NodeId(1)], []);
    let writer = first.create_snapshot(SnapshotMeta { last, configuration }).unwrap();
    drop(first);
    assert!(is_in_use(open_files(options(dir.path())), dir.path()));
    drop(writer);
    open_files(options(dir.path())).unwrap();
}

#[test]
fn another_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(create(options(dir.path())).unwrap());
    let file = dir.path().join("identity");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("format 1", "format 9")).unwrap();
    assert_contains(&refused(open_files(options(dir.path())), &file), &["format 9", "format 4"]);

    // Only `identity` shows a newer program. An unknown format in the log alone is damage.
    let segment = dir.path().join("log").join("00000000000000000001.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[8] = 9;
    std::fs::write(&segment, bytes).unwrap();
    refused(open_files(options(dir.path())), &file);
    std::fs::write(&file, text).unwrap();
    assert_matches!(open_files(options(dir.path())), Err(StorageError::Damaged { .. }));
}

#[test]
fn the_log_of_another_data_directory_is_refused() {
    let one = tempfile::tempdir().unwrap();
    let two = tempfile::tempdir().unwrap();
    let segment = Path::new("log").join("00000000000000000001.log");
    drop(create(options(one.path())).unwrap());
    let other = FileStorageOptions { cluster: Some(ClusterId(9)), ..options(two.path()) };
    drop(create(other).unwrap());
    std::fs::copy(two.path().join(&segment), one.path().join(&segment)).unwrap();
    let sentence = refused(open_files(options(one.path())), &one.path().join(&segment));
    assert_contains(&sentence, &["another data directory"]);
}

#[test]
fn a_changed_identity_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    drop(create(options(dir.path())).unwrap());
    let file = dir.path().join("identity");
    let good = std::fs::read(&file).unwrap();
    for byte in 0..good.len() {
        let mut bad = good.clone();
        bad[byte] ^= 1;
        std::fs::write(&file, &bad).unwrap();
        let error = open_files(options(dir.path())).expect_err("it is damaged");
        assert_matches!(error, StorageError::Damaged { .. }, "byte {byte}: {error}");
    }
}

#[test]
fn error_names_a_path_that_is_not_a_directory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "a file").unwrap();
    for result in
        [create(options(&file)), open_files(options(&file)), create(options(&file.join("x")))]
    {
        let error = result.expect_err("a file is in the way");
        assert_matches!(error, StorageError::Io { .. });
        assert_contains(&error, &[file.to_str().unwrap()]);
    }
}
