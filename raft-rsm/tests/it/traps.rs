//! Mistakes that other consensus libraries have made, and that a test of the core alone cannot
//! show. Each test names the source of the mistake. `docs/internals/traps.md` lists all of them.

use std::sync::Arc;

use raft_rsm::raft_core::{Configuration, NodeId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::{MemoryStorage, Storage};
use raft_rsm::testing::storage::StorageUnderTest;
use raft_rsm::transport::Transport;
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Client, ClientOptions, Options, Raft, Runtime};
use test_cluster::Counter;

use crate::storage_disk::TestDisk;
use crate::storage_stand::{create, open, options};

/// A storage on a disk that reports syncs as successful without doing them.
struct Unsynced(TestDisk);

impl StorageUnderTest for Unsynced {
    fn create(&mut self, configuration: Configuration) -> Arc<dyn Storage> {
        let storage = create(&self.0, &options(), configuration).unwrap();
        self.0.forget_syncs();
        Arc::new(storage)
    }

    fn crash(&mut self) -> Arc<dyn Storage> {
        self.0.crash();
        Arc::new(open(&self.0, &options()).unwrap())
    }
}

/// openraft #418, robustmq PR 2039: the documentation said that a storage must sync, but no test
/// checked this.
#[test]
fn conformance_suite_finds_a_storage_without_sync() {
    let finds = |check: fn(&mut dyn StorageUnderTest)| {
        let unsynced = || check(&mut Unsynced(TestDisk::new(3)));
        std::panic::catch_unwind(unsynced).is_err()
    };
    assert!(finds(raft_rsm::testing::storage::what_was_written_is_there_after_a_crash));
    assert!(finds(raft_rsm::testing::storage::a_finished_snapshot_is_there_after_a_crash));
}

/// openraft #1494 and #858: type parameters spread to every signature, so a change of one trait
/// changed all signatures. Here a service names only the type of its own state machine. It chooses
/// storage, transport and runtime when it starts.
#[test]
fn service_names_only_its_own_machine_type() {
    struct Service {
        raft: Raft<Counter>,
        _client: Client<Counter>,
    }
    let ids = [1, 2].map(NodeId);
    let disk = TestDisk::new(1);
    let storages: [Arc<dyn Storage>; 2] = [
        Arc::new(MemoryStorage::new(Configuration::new([ids[0]], []))),
        Arc::new(create(&disk, &options(), Configuration::new([ids[1]], []).unnamed()).unwrap()),
    ];
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let network = MemoryNetwork::new(Arc::clone(&runtime), MemoryOptions::default());
    let mut services = Vec::new();
    for (id, storage) in ids.into_iter().zip(storages) {
        let transport: Arc<dyn Transport> = network.transport(id);
        let machine = Counter::default();
        let runtime = Arc::clone(&runtime);
        let client =
            Client::new(network.connector(), Arc::clone(&runtime), ClientOptions::default());
        let raft = Raft::start(Options::new(id), machine, storage, transport, runtime);
        let raft = futures::executor::block_on(raft).expect("it starts");
        services.push(Service { raft, _client: client });
    }
    for service in services {
        futures::executor::block_on(service.raft.shutdown());
    }
}
