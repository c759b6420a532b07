//! A node whose allocated memory can be measured. It is no `TestCluster`, because the log and the snapshots
//! must be in files, where they are not counted.

use std::ops::Div;
use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use kv_example::clerk::Clerk;
use kv_example::store::{Store, Version};
use peak_alloc::PeakAlloc;
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions};
use raft_rsm::transport::Connector;
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Client, ClientOptions, ClusterId, Options, Raft, Runtime};
use tempfile::TempDir;
use test_support::{TIME_LIMIT, short_or_long, wait_until};

#[global_allocator]
pub(crate) static ALLOCATED: PeakAlloc = PeakAlloc;

const ONE: NodeId = NodeId(1);

/// Returns a count or a limit for this form of the test. The short form has a tenth of each, so the log and
/// the buffers keep their share of the memory.
pub(crate) fn scaled<T: Div<Output = T> + From<u8>>(full: T) -> T {
    full / T::from(short_or_long(10, 1))
}

pub(crate) fn options() -> Options {
    let mut options = Options::new(ONE);
    options.request_timeout = TIME_LIMIT;
    options.snapshot_log_bytes = scaled(options.snapshot_log_bytes);
    let limits = &mut options.core.limits;
    limits.tail_bytes_max = scaled(limits.tail_bytes_max);
    limits.kept_bytes_max = scaled(limits.kept_bytes_max);
    limits.kept_entries_max = scaled(limits.kept_entries_max);
    options
}

/// A node in this process, and the connection to it.
pub(crate) struct Harness {
    pub(crate) raft: Raft<Store>,
    runtime: Arc<dyn Runtime>,
    connector: Arc<dyn Connector>,
    _dir: TempDir,
}

impl Harness {
    /// Starts a node, and waits until it leads.
    pub(crate) fn start(store: Store) -> Harness {
        let dir = tempfile::tempdir().unwrap();
        let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
        let network = MemoryNetwork::new(Arc::clone(&runtime), MemoryOptions::default());
        let storage = FileStorageOptions::new(dir.path().join("data"), ClusterId(1), ONE);
        let storage = block_on(FileStorage::create(
            storage,
            Configuration::of_members([Member::new(ONE, "")], [], []),
            Arc::new(StdFileSystem),
            Arc::clone(&runtime),
        ));
        let raft = block_on(Raft::start(
            options(),
            store,
            Arc::new(storage.unwrap()),
            network.transport(ONE),
            Arc::clone(&runtime),
        ))
        .unwrap();
        let harness = Harness { raft, runtime, connector: network.connector(), _dir: dir };
        // The first write starts all threads, allocates buffers, and waits for a leader. The
        // measurement must not include this memory.
        let first = Clerk::new(harness.client());
        block_on(first.put("first", Bytes::new(), Version::ABSENT)).unwrap();
        harness
    }

    pub(crate) fn client(&self) -> Client<Store> {
        let mut options = ClientOptions::default();
        options.call_timeout = TIME_LIMIT;
        options.deadline = TIME_LIMIT;
        Client::new(Arc::clone(&self.connector), Arc::clone(&self.runtime), options)
    }

    /// Takes a snapshot, and waits until the log is short. The log is shortened only after the
    /// snapshot is complete.
    pub(crate) fn compact(&self) {
        const LOG_BYTES_MAX: u64 = 4 * 1024 * 1024;
        block_on(self.raft.snapshot()).unwrap();
        wait_until("the log is compacted", || {
            self.raft.status().log_bytes <= scaled(LOG_BYTES_MAX)
        });
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        block_on(self.raft.shutdown());
    }
}

pub(crate) fn allocated() -> i64 {
    i64::try_from(ALLOCATED.current_usage()).unwrap()
}
