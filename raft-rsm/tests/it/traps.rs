//! Mistakes that other consensus libraries have made, and that a test of the core alone cannot
//! show. Each test names the source of the mistake. `docs/internals/traps.md` lists all of them.

use std::sync::{Arc, Condvar, Mutex};

use futures::FutureExt;
use futures::future::join_all;
use raft_rsm::raft_core::{Configuration, NodeId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::{MemoryStorage, Storage};
use raft_rsm::testing::storage::StorageUnderTest;
use raft_rsm::transport::Transport;
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Client, ClientOptions, Options, QueryError, Raft, Runtime};
use test_cluster::{Command, Counter, MemoryCluster};

use crate::fakes::{Hooked, Work};
use crate::runtimes::on_each_runtime;
use crate::storage_disk::TestDisk;
use crate::storage_stand::{create, open, options};

on_each_runtime! {
    pending_queries_end_when_their_leader_stops_leading
    snapshot_requested_during_another_gets_the_next_one
    log_growth_during_a_snapshot_is_compacted
}

type On = Arc<dyn Runtime>;

/// raft-rs #167 and #332: reads were dropped without an answer.
fn pending_queries_end_when_their_leader_stops_leading(runtime: On) {
    for stops in [false, true] {
        let cluster = MemoryCluster::new(3, Arc::clone(&runtime));
        let old = cluster.leader();
        cluster.network.isolate(old);
        let mut queries = join_all((0..20).map(|_| cluster.raft(old).query(())));
        assert!((&mut queries).now_or_never().is_none(), "they wait");
        if stops {
            cluster.as_time_flies(cluster.raft(old).shutdown());
        } else {
            cluster.leader_of(&cluster.others(old));
            cluster.network.heal();
        }
        for answer in cluster.block_on(queries) {
            let error = answer.expect_err("it does not lead any more");
            let expected = matches!(
                (stops, &error),
                (true, QueryError::Stopped)
                    | (_, QueryError::Superseded | QueryError::NotLeader { .. })
            );
            assert!(expected, "{error}");
        }
    }
}

#[derive(Default)]
struct Gate {
    state: Mutex<GateState>,
    opened: Condvar,
}

#[derive(Default)]
struct GateState {
    open: bool,
    arrived: usize,
}

impl Gate {
    fn pass(&self) {
        let mut state = self.state.lock().unwrap();
        state.arrived += 1;
        drop(self.opened.wait_while(state, |state| !state.open).unwrap());
    }

    fn open(&self) {
        self.state.lock().unwrap().open = true;
        self.opened.notify_all();
    }

    fn arrived(&self) -> usize {
        self.state.lock().unwrap().arrived
    }
}

/// Returns a cluster of one node. Its snapshots are written only after the gate was opened.
fn held(runtime: On, change: fn(&mut Options)) -> (MemoryCluster, Arc<Gate>) {
    let gate = Arc::new(Gate::default());
    let shared = Arc::clone(&gate);
    let held = Hooked::new(runtime).on_work(move |name, work| {
        if name != "snapshot" {
            return Some(work);
        }
        let gate = Arc::clone(&shared);
        let delayed: Work = Box::new(move || {
            gate.pass();
            work();
        });
        Some(delayed)
    });
    (MemoryCluster::with(1, Arc::new(held), change), gate)
}

/// openraft #1829: a request for a snapshot was lost while another snapshot was being built.
/// openraft #1761: the caller of such a request waited for ever.
fn snapshot_requested_during_another_gets_the_next_one(runtime: On) {
    let (cluster, gate) = held(runtime, |_| ());
    let leader = cluster.leader();
    let mut asked = Vec::new();
    for n in 1..=3 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(n));
        let applied = cluster.status(leader).last.index;
        let mut taken = Box::pin(cluster.raft(leader).snapshot());
        assert!((&mut taken).now_or_never().is_none(), "it waits");
        asked.push((applied, taken));
        cluster.eventually("the first snapshot", || gate.arrived() == 1);
    }
    gate.open();
    for (applied, taken) in asked {
        let taken = cluster.block_on(taken).expect("taken");
        assert!(taken.index >= applied, "it lacks what was applied before");
    }
    assert_eq!(gate.arrived(), 2, "the second and the third share one");
}

/// openraft #1829: a request for a snapshot was lost while another snapshot was being built. Here
/// the second snapshot is due because of the size of the log.
fn log_growth_during_a_snapshot_is_compacted(runtime: On) {
    let (cluster, gate) = held(runtime, |options| {
        options.snapshot_log_bytes = 1000;
        options.core.limits.kept_entries_max = 0;
    });
    let leader = cluster.leader();
    for n in 1..=200 {
        assert_eq!(cluster.block_on(cluster.raft(leader).propose(Command::Inc)), Ok(n));
    }
    cluster.eventually("a snapshot", || gate.arrived() > 0);
    assert_eq!(gate.arrived(), 1, "one at a time");
    assert!(cluster.status(leader).log_bytes > 5000);
    gate.open();
    cluster.eventually("short log", || cluster.status(leader).log_bytes <= 1000);
}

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
