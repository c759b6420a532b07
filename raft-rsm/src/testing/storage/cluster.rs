//! Runs the storage under test in a cluster that uses an in-memory network.

use std::sync::Arc;

use raft_core::{Configuration, Member, NodeId};

use super::StorageUnderTest;
use crate::testing::changing_members::{self, Parts};
use crate::testing::rules::PATIENCE;
use crate::testing::steady::SteadyRuntime;
use crate::transport::memory::{MemoryNetwork, MemoryOptions};
use crate::{Runtime, Storage, Transport};

pub(super) fn a_cluster_changes_its_members(under_test: &mut dyn StorageUnderTest) {
    let runtime: Arc<dyn Runtime> = Arc::new(SteadyRuntime::default());
    let network = MemoryNetwork::new(Arc::clone(&runtime), MemoryOptions::default());
    changing_members::check(&mut WithStorage { under_test, runtime, network }, PATIENCE);
}

struct WithStorage<'t> {
    under_test: &'t mut dyn StorageUnderTest,
    runtime: Arc<dyn Runtime>,
    network: MemoryNetwork,
}

impl Parts for WithStorage<'_> {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::clone(&self.runtime)
    }

    fn transport(&mut self, id: NodeId) -> (Member, Arc<dyn Transport>) {
        (Member::new(id, ""), self.network.transport(id))
    }

    fn storage(&mut self, is_new: bool) -> Option<Arc<dyn Storage>> {
        Some(match is_new {
            true => self.under_test.create(Configuration::default()),
            false => self.under_test.crash(),
        })
    }
}
