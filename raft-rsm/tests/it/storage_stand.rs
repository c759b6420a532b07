//! Helpers for the tests of storage.

use std::sync::Arc;

use futures::executor::block_on;
use raft_rsm::raft_core::{Configuration, Entry, NodeId, Restored, Write, WriteId};
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, StorageError};
use raft_rsm::{ClusterId, Storage};
pub(crate) use test_cluster::{InlineRuntime, mix};

use crate::storage_disk::TestDisk;

pub(crate) fn options() -> FileStorageOptions {
    FileStorageOptions::new("/data/node-1", ClusterId(7), NodeId(1))
}

pub(crate) fn create(
    disk: &TestDisk,
    options: &FileStorageOptions,
    configuration: Configuration,
) -> Result<FileStorage, StorageError> {
    let runtime = Arc::new(InlineRuntime::default());
    block_on(FileStorage::create(options.clone(), configuration, disk.life(), runtime))
}

pub(crate) fn open(
    disk: &TestDisk,
    options: &FileStorageOptions,
) -> Result<FileStorage, StorageError> {
    let runtime = Arc::new(InlineRuntime::default());
    block_on(FileStorage::open(options.clone(), disk.life(), runtime))
}

pub(crate) fn write_of(entries: Vec<Entry>) -> Write {
    Write { id: WriteId(0), reset: None, compact: None, entries: entries.into(), hard_state: None }
}

pub(crate) fn load(storage: &FileStorage) -> Restored {
    block_on(storage.load()).unwrap()
}

/// Like [`create`], on real files.
pub(crate) fn create_files(
    options: FileStorageOptions,
    first: Configuration,
) -> Result<FileStorage, StorageError> {
    let runtime = Arc::new(InlineRuntime::default());
    block_on(FileStorage::create(options, first, Arc::new(StdFileSystem), runtime))
}

/// Like [`open`], on real files.
pub(crate) fn open_files(options: FileStorageOptions) -> Result<FileStorage, StorageError> {
    let runtime = Arc::new(InlineRuntime::default());
    block_on(FileStorage::open(options, Arc::new(StdFileSystem), runtime))
}
