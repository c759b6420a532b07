//! [`Start::run`] starts a node in its simulated process: it creates or opens the storage and
//! starts the replica.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use raft_rsm::raft_core::{Configuration, Incarnation, NodeId};
use raft_rsm::storage::{FileStorage, FileStorageOptions, StorageError};
use raft_rsm::transport::Connector;
use raft_rsm::{Automatic, Begin, ClusterId, Raft, Runtime, StateMachine, Storage, with_causes};

use super::{Cluster, NodeSetup, Ready};
use crate::disk::Disk;
use crate::executor::ProcessId;
use crate::observed::{ObservedMachine, ObservedStorage, Observer};

/// The data directory of every node. Each node has its own disk.
pub(super) const DATA: &str = "/data";

pub(crate) const CLUSTER: ClusterId = ClusterId(0x51a1);

/// When a node asks the others for their status, the network treats it as a client. Its client
/// number is this constant plus its id.
pub(super) const FIRST_CLIENT: u64 = 1_000_000;

pub(super) struct Start {
    pub(super) id: NodeId,
    pub(super) setup: NodeSetup,
    pub(super) has_data: bool,
    /// The configuration that a new data directory gets.
    pub(super) configuration: Configuration,
    /// The incarnation that a new data directory gets. `None`: a random one.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) disk: Disk,
    pub(super) process: ProcessId,
    pub(super) runtime: Arc<dyn Runtime>,
}

impl Start {
    pub(super) async fn run<M: StateMachine>(
        self,
        cluster: &Cluster<M>,
    ) -> Result<Ready<M>, String> {
        let shared = &cluster.shared;
        let id = self.id;
        let others = cluster.connector_of(id, true);
        let automatic = self.automatic(cluster).filter(|_| self.incarnation.is_none());
        let (process, looking) = (self.process, cluster.clone());
        let look = Arc::new(move || {
            looking.look(id, process);
        });
        let listener = Arc::clone(&shared.listener);
        let observer = {
            let ledger = Arc::clone(&shared.ledger);
            Observer::new(id, shared.executor.clone(), listener, look, ledger)
        };
        cluster.rot_before_start(id);
        let storage = loop {
            let machine = cluster.machine_to_look(&self.setup.options, &self.disk);
            let opened = self.storage(machine, &*others, automatic.as_ref()).await;
            if !cluster.rot_after_start(id, opened.is_ok()) {
                break opened?;
            }
        };
        let identity = storage.identity();
        cluster.check_one_cluster(identity);
        let storage = Arc::new(ObservedStorage::new(Arc::new(storage), observer.clone()));
        if !self.has_data && automatic.is_some() {
            storage.report_first_entries().await.map_err(|error| with_causes(&error))?;
        }
        if let Some(node) = cluster.nodes().get_mut(&id) {
            node.has_data = true;
            node.incarnation = Some(identity.incarnation);
        }
        let is_quick = self.setup.apply_time.end <= Duration::from_millis(1);
        let (observed, machine) = cluster
            .machine_to_start(observer, &self.setup.options, &self.disk, storage.log_bytes() > 0)
            .map_err(|error| format!("cannot open the database: {error}"))?;
        let observed = observed.draw_inline(is_quick, cluster.random_of(id, "inline"));
        let transport = cluster.transport_of(identity, self.process);
        let (options, runtime) = (self.setup.options, self.runtime);
        let started =
            Raft::start_with_connector(options, observed, storage, transport, runtime, others);
        let replica = started.await.map_err(|error| with_causes(&error))?;
        if let Some(automatic) = automatic {
            automatic.keep_place(replica.clone(), identity);
        }
        Ok(Ready { replica, machine })
    }

    /// Opens the data directory, or creates it at the first start. If a crash interrupted the first
    /// start, this method creates the directory again, as an operator would do. If the directory
    /// turns out to be complete, this method opens it.
    async fn storage<M: StateMachine>(
        &self,
        mut machine: Option<ObservedMachine<M>>,
        others: &dyn Connector,
        automatic: Option<&Automatic>,
    ) -> Result<FileStorage, String> {
        let mut options = FileStorageOptions::new(DATA, CLUSTER, self.id);
        options.segment_bytes = self.setup.segment_bytes;
        options.preallocate_bytes = self.setup.preallocate_bytes;
        let (fs, runtime) = (self.disk.mount(), Arc::clone(&self.runtime));
        if let Some(automatic) = automatic {
            options.cluster = None;
            if let Some(created) = self.create(automatic, options.clone(), Arc::clone(&fs)).await? {
                return Ok(created);
            }
        } else if !self.has_data {
            let runtime: Arc<dyn Runtime> = match self.incarnation {
                Some(incarnation) => Arc::new(Draws { runtime: Arc::clone(&runtime), incarnation }),
                None => Arc::clone(&runtime),
            };
            let configuration = self.configuration.clone();
            let fs = Arc::clone(&fs);
            let created = FileStorage::create(options.clone(), configuration, fs, runtime).await;
            if !matches!(created, Err(StorageError::Refused { .. })) {
                return created.map_err(|error| with_causes(&error));
            }
        }
        // A restart needs no addresses, because it reaches the other nodes through the connector.
        let addresses =
            "1=unused:1".parse::<raft_rsm::Cluster>().map_err(|error| error.to_string())?;
        let opened =
            Begin::Again.storage_for(&mut machine, &addresses, options, others, fs, runtime);
        opened.await.map_err(|error| with_causes(&error))
    }
}

/// A runtime that returns `incarnation` as every random number. A new storage draws its incarnation
/// from the runtime, so it gets this one.
struct Draws {
    runtime: Arc<dyn Runtime>,
    incarnation: Incarnation,
}

impl Runtime for Draws {
    fn spawn(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(name, task);
    }

    fn spawn_blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) {
        self.runtime.spawn_blocking(name, work);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.runtime.sleep(duration)
    }

    fn now(&self) -> Duration {
        self.runtime.now()
    }

    fn random(&self) -> u64 {
        self.incarnation.0
    }
}
