//! Runs the conformance suite on the storage of one group. The task of the shared log runs on real threads.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures::executor::block_on;
use raft_core::{Configuration, NodeId};

use super::super::{GroupId, IfFull, Log, ReplicaStorage, Sections, SharedLog, base};
use super::disk::TestDisk;
use super::story::{LABEL, SEGMENT_BYTES};
use crate::storage::fs::FileSystem;
use crate::storage::log_state::LogState;
use crate::storage::{Env, FileStorageOptions, StorageError, StorageFactory};
use crate::sync::lock;
use crate::testing::storage::{FactoryUnderTest, SimulatedDisk};
use crate::{ClusterId, Identity, Runtime, Storage};

impl SimulatedDisk for TestDisk {
    fn start_process(&self) -> Arc<dyn FileSystem> {
        self.kill();
        self.life()
    }

    fn lose_power(&self) {
        self.crash();
    }

    fn fail_next_sync(&self) {
        self.fail("sync", ErrorKind::Other);
    }
}

struct Factory {
    fs: Arc<dyn FileSystem>,
    log: Mutex<Option<Arc<SharedLog>>>,
}

impl Factory {
    fn start(
        &self,
        folder: &Path,
        runtime: Arc<dyn Runtime>,
    ) -> Result<ReplicaStorage, StorageError> {
        let options = FileStorageOptions::new(folder, ClusterId(7), NodeId(2));
        let options = FileStorageOptions { segment_bytes: SEGMENT_BYTES, ..options };
        let log = SharedLog::open(&Env::new(options, Arc::clone(&self.fs), runtime))?;
        log.start();
        lock(&self.log).insert(log).storage(GroupId(1))
    }
}

impl Drop for Factory {
    fn drop(&mut self) {
        lock(&self.log).iter().for_each(|log| block_on(log.close()));
    }
}

#[async_trait]
impl StorageFactory for Factory {
    async fn open(
        &self,
        folder: &Path,
        _: NodeId,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Option<(Identity, Arc<dyn Storage>)>, StorageError> {
        if self.fs.list(folder).map_err(StorageError::io("list", folder))?.is_empty() {
            return Ok(None);
        }
        let storage = self.start(folder, runtime)?;
        if storage.verify(None)?.is_some() {
            return Err(StorageError::damaged(folder, 0, "the group needs a repair"));
        }
        Ok(Some((storage.with(|_, log| log.identity)?, Arc::new(storage))))
    }

    async fn create(
        &self,
        folder: &Path,
        identity: Identity,
        configuration: Configuration,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Arc<dyn Storage>, StorageError> {
        let storage = self.start(folder, runtime)?;
        // `ReplicaStorage::create` would also write the configuration as entry 1, but the suite expects an
        // empty log. So the base is written directly.
        let state = LogState::first_start(configuration);
        let log = Log { identity, former: Vec::new(), state, lost: None };
        let sections = Sections::default().with(GroupId(1), base(LABEL, Some(&log)));
        storage.log.write(sections, None, IfFull::Wait).await?;
        Ok(Arc::new(storage))
    }
}

fn under_test() -> FactoryUnderTest {
    let factory = |fs| Factory { fs, log: Mutex::default() };
    let mut under_test = FactoryUnderTest::simulated(TestDisk::new(0), 0, factory);
    under_test.sequences_max = test_support::short_or_long(Some(4), None);
    under_test
}

crate::storage_conformance!(under_test());
