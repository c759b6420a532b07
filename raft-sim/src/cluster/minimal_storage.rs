//! A storage as a user writes it: it has only the required methods of [`Storage`]. So it repairs no
//! damage, does not know its free space, and does not notice that its files were replaced.
//!
//! It keeps its data in a [`FileStorage`] without background work. A write takes as long as the simulated
//! disk needs. A read returns at once, because a delayed read would deadlock a backup: the backup blocks its
//! thread while it waits for the read, and the simulator has no other thread that could complete the read.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::channel::oneshot;
use raft_rsm::raft_core::{Configuration, Entry, LogIndex, NodeId, Restored, SnapshotMeta, Write};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::storage::{
    FileStorage, FileStorageOptions, SnapshotReader, SnapshotWriter, StorageError, StorageFactory,
};
use raft_rsm::{Identity, Runtime, Storage};

use crate::runtime::Inline;

pub(super) struct Factory {
    /// The sizes of the log's files.
    pub(super) options: FileStorageOptions,
    pub(super) fs: Arc<dyn FileSystem>,
}

struct MinimalStorage {
    files: Arc<FileStorage>,
    runtime: Arc<dyn Runtime>,
}

#[async_trait]
impl StorageFactory for Factory {
    async fn open(
        &self,
        folder: &Path,
        node: NodeId,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Option<(Identity, Arc<dyn Storage>)>, StorageError> {
        let failed = |source| StorageError::Io { action: "list", path: folder.to_owned(), source };
        if self.fs.list(folder).map_err(failed)?.is_empty() {
            return Ok(None);
        }
        let dir = folder.to_owned();
        let options = FileStorageOptions { dir, cluster: None, node, ..self.options.clone() };
        let inline = Inline::new(Duration::ZERO, runtime.random(), runtime.random());
        let open = FileStorage::open(options, Arc::clone(&self.fs), inline);
        let files = Arc::new(on_disk(&*runtime, "open storage", open).await?);
        Ok(Some((files.identity(), Arc::new(MinimalStorage { files, runtime }))))
    }

    async fn create(
        &self,
        folder: &Path,
        identity: Identity,
        configuration: Configuration,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Arc<dyn Storage>, StorageError> {
        let options = FileStorageOptions {
            dir: folder.to_owned(),
            cluster: Some(identity.cluster),
            node: identity.node,
            ..self.options.clone()
        };
        // A new `FileStorage` takes its first random number as its incarnation.
        let inline = Inline::new(Duration::ZERO, identity.incarnation.0, runtime.random());
        let create = FileStorage::create(options, configuration, Arc::clone(&self.fs), inline);
        let files = Arc::new(on_disk(&*runtime, "open storage", create).await?);
        Ok(Arc::new(MinimalStorage { files, runtime }))
    }
}

#[async_trait]
impl Storage for MinimalStorage {
    async fn load(&self) -> Result<Restored, StorageError> {
        self.files.load().await
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        let files = Arc::clone(&self.files);
        on_disk(&*self.runtime, "write", async move { files.write(write).await }).await
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.files.read(first, last, bytes_max).await
    }

    fn log_bytes(&self) -> u64 {
        self.files.log_bytes()
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        self.files.create_snapshot(meta)
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.files.open_snapshot()
    }
}

/// Runs `work` as blocking work with the given `name`. The future must complete at its first poll.
async fn on_disk<T: Send + 'static>(
    runtime: &dyn Runtime,
    name: &str,
    work: impl Future<Output = Result<T, StorageError>> + Send + 'static,
) -> Result<T, StorageError> {
    let (sender, result) = oneshot::channel();
    runtime.spawn_blocking(name, Box::new(move || drop(sender.send(work.now_or_never()))));
    result.await.ok().flatten().unwrap_or(Err(StorageError::Stopped))
}

#[cfg(test)]
mod tests {
    use raft_rsm::ClusterId;

    use super::*;
    use crate::disk::Disk;

    /// The segments are short, so that faults also hit the start of a new segment.
    fn factory(fs: Arc<dyn FileSystem>) -> Factory {
        let options = FileStorageOptions::new("/", ClusterId(7), NodeId(1));
        let options =
            FileStorageOptions { segment_bytes: 4096, preallocate_bytes: 1024, ..options };
        Factory { options, fs }
    }

    raft_rsm::storage_conformance!(Disk::under_test(1, factory));
}
