//! The store of `kv-example` on plain threads, as `ServeOptions` runs it by default.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use clap::Parser;
use kv_example::store::Store;
use raft_core::{Entry, LogIndex, Restored, SnapshotMeta, Write};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{
    FileStorage, FileStorageOptions, SnapshotReader, SnapshotWriter, Storage, StorageError,
};
use raft_rsm::transport::{TcpConnector, TcpLimits, TcpOptions, TcpTransport};
use raft_rsm::{Begin, Cluster, NodeId, Options, Raft, Runtime, ServeOptions};

use super::process::parse_seconds;

/// Runs one node of a new cluster on plain threads, with the default options.
#[derive(Parser)]
pub(super) struct ThreadsNode {
    #[arg(long)]
    id: u64,
    #[arg(long)]
    cluster: Cluster,
    #[arg(long)]
    listen: String,
    #[arg(long)]
    advertise: String,
    #[arg(long)]
    data: PathBuf,
    /// Make each sync of the log slower by this time
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    sync_delay: Option<Duration>,
}

impl ThreadsNode {
    pub(super) fn run(&self) -> Result<()> {
        futures::executor::block_on(async {
            let raft = match self.sync_delay {
                Some(delay) => self.start_with_slow_disk(delay).await?,
                None => {
                    ServeOptions::new(&self.cluster, NodeId(self.id), &self.data, Begin::Anew)
                        .listen(&self.listen)
                        .advertise(&self.advertise)
                        .serve(Store::default())
                        .await?
                }
            };
            bail!("the node has stopped: {}", raft.stopped().await)
        })
    }

    /// Assembles the node without `serve`, so that its storage can be wrapped in `SlowDisk`. As a side
    /// effect, the driver gets a thread of its own. With `serve`, the driver has no such thread.
    async fn start_with_slow_disk(&self, delay: Duration) -> Result<Raft<Store>> {
        let id = NodeId(self.id);
        let cluster = &self.cluster;
        let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
        let others =
            TcpConnector::new(cluster.clone(), None, TcpLimits::default(), runtime.clone());
        let options = FileStorageOptions::new(&self.data, None, id);
        let fs = Arc::new(StdFileSystem);
        let files = Begin::Anew.storage(cluster, options, &*others, fs, runtime.clone()).await?;
        let ports = TcpOptions::of_cluster(files.identity(), cluster.clone());
        let transport = TcpTransport::bind(ports.context("--id is no member")?, runtime.clone())?;
        let storage = Arc::new(SlowDisk { files, delay, runtime: runtime.clone() });
        Ok(Raft::start(Options::new(id), Store::default(), storage, transport, runtime).await?)
    }
}

/// A storage whose writes become durable `delay` later.
struct SlowDisk {
    files: FileStorage,
    delay: Duration,
    runtime: Arc<dyn Runtime>,
}

#[async_trait]
impl Storage for SlowDisk {
    async fn load(&self) -> Result<Restored, StorageError> {
        self.files.load().await
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        self.runtime.sleep(self.delay).await;
        self.files.write(write).await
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
