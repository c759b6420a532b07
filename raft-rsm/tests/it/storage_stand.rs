//! Helpers for the tests of storage.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::executor::block_on;
use futures::future::BoxFuture;
use raft_rsm::raft_core::{Configuration, NodeId};
use raft_rsm::storage::{FileStorage, FileStorageOptions, StorageError};
use raft_rsm::{ClusterId, Runtime};

use crate::storage_disk::TestDisk;
pub(crate) use crate::storage_disk::mix;

/// Runs blocking work at once, on the thread of the caller. The task that syncs the log's sync
/// marker never runs, so each power failure may lose the marker's latest change.
#[derive(Debug, Default)]
pub(crate) struct InlineRuntime {
    drawn: AtomicU64,
    /// A sleep ends at once, and advances this time.
    now: Mutex<Duration>,
    /// The name of blocking work that never runs.
    omitted: Option<&'static str>,
}

impl InlineRuntime {
    pub(crate) fn without(name: &'static str) -> InlineRuntime {
        InlineRuntime { omitted: Some(name), ..InlineRuntime::default() }
    }
}

impl Runtime for InlineRuntime {
    fn spawn(&self, name: &str, _task: BoxFuture<'static, ()>) {
        assert_eq!(name, "mark");
    }

    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        if self.omitted != Some(name) {
            work();
        }
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        *self.now.lock().unwrap() += duration;
        Box::pin(async {})
    }

    fn now(&self) -> Duration {
        *self.now.lock().unwrap()
    }

    fn random(&self) -> u64 {
        mix(self.drawn.fetch_add(1, Ordering::Relaxed))
    }
}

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
