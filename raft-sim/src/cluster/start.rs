//! [`Start::run`] starts a node in its simulated process: it creates or opens the storage and
//! starts the replica.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use raft_rsm::raft_core::{Configuration, Incarnation, NodeId};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, OwnStorage, StorageError};
use raft_rsm::transport::Connector;
use raft_rsm::{
    Automatic, Begin, ClusterId, Consistency, Identity, OwnStart, Raft, Runtime, ServeError,
    StateMachine, Storage, with_causes,
};

use super::automatic::create_empty_directory;
use super::own_storage::own_start;
use super::{AnyCluster, AnyReplica, NodeSetup, Program, Ready};
use crate::disk::Disk;
use crate::executor::ProcessId;
use crate::observed::{ObservedMachine, ObservedStorage, Observer};
use crate::workload::Factory;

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
    pub(super) program: Arc<dyn Program>,
    /// The configuration that a new data directory gets.
    pub(super) configuration: Configuration,
    /// The incarnation that a new data directory gets. `None`: a random one.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) disk: Disk,
    pub(super) process: ProcessId,
    pub(super) runtime: Arc<dyn Runtime>,
}

impl Start {
    pub(super) async fn run(self, cluster: &AnyCluster) -> Result<Ready, String> {
        let shared = &cluster.shared;
        let id = self.id;
        let others = cluster.connector_of(id, true);
        let automatic = self.automatic(cluster).filter(|_| self.incarnation.is_none());
        let process = self.process;
        let looking = cluster.clone();
        let look = Arc::new(move || {
            looking.look(id, process);
        });
        let listener = Arc::clone(&shared.listener);
        let observer = {
            let ledger = Arc::clone(&shared.ledger);
            Observer::new(id, shared.executor.clone(), listener, look, ledger)
        };
        let is_own = cluster.starts_with_own_storage(id, self.has_data);
        cluster.rot_before_start(id);
        let opened = loop {
            let mut opener = shared.program.opener(cluster, &self.setup.options, &self.disk);
            let opened = self.storage(is_own, &mut *opener, &*others, automatic.as_ref()).await;
            if !cluster.rot_after_start(id, opened.is_ok()) {
                break opened.map_err(|error| with_causes(&*error))?;
            }
        };
        let (identity, storage): (_, Arc<dyn Storage>) = match &opened {
            Opened::Files(storage) => (storage.identity(), Arc::clone(storage) as _),
            Opened::Own(storage) => (storage.identity(), Arc::clone(storage) as _),
        };
        cluster.check_one_cluster(identity);
        let storage = Arc::new(ObservedStorage::new(storage, observer.clone()));
        if !self.has_data && automatic.is_some() {
            storage.report_first_entries().await.map_err(|error| with_causes(&error))?;
        }
        if let Some(node) = cluster.nodes().get_mut(&id) {
            node.has_data = true;
            node.incarnation = Some(identity.incarnation);
        }
        let program = Arc::clone(&self.program);
        let reads = self.has_data
            && program.is_built_in()
            && cluster.random_of(id, "first read").chance(0.5);
        let reader = observer.clone();
        let launch = Launch { start: self, identity, observer, storage, opened, automatic, others };
        let ready = program.launch(cluster, launch).await?;
        if reads {
            // The clients seldom hit the short time in which a node replays its log.
            let replica = Arc::clone(&ready.replica);
            let read = async move {
                if replica.query_nothing(Consistency::Stale).await.is_ok() {
                    reader.answered();
                }
            };
            drop(cluster.spawn_in(process, Box::pin(read)));
        }
        Ok(ready)
    }

    /// Opens the data directory, or creates it at the first start.
    async fn storage(
        &self,
        is_own: bool,
        opener: &mut dyn Opener,
        others: &dyn Connector,
        automatic: Option<&Automatic>,
    ) -> Result<Opened, Box<dyn Error + Send + Sync>> {
        let mut options = FileStorageOptions::new(DATA, CLUSTER, self.id);
        options.segment_bytes = self.setup.segment_bytes;
        options.preallocate_bytes = self.setup.preallocate_bytes;
        let fs = self.disk.mount();
        let mut created = None;
        if automatic.is_some() {
            options.cluster = None;
            create_empty_directory(&*fs)?;
        } else if !self.has_data {
            created = self.create(options.clone(), Arc::clone(&fs)).await?;
        }
        // `addresses` is only a placeholder. A restart needs no real addresses, because the node reaches the
        // other nodes through the connector `others`.
        let addresses = "1=unused:1".parse::<raft_rsm::Cluster>()?;
        let runtime = Arc::clone(&self.runtime);
        if is_own {
            // If a `FileStorage` was created above, closes it to release its lock on the data directory. The
            // start below opens that directory again, and imports its data into the storage of the user.
            drop(created);
            let start = own_start(options, fs, runtime, &addresses, others);
            let storage = opener.own(&start, automatic).await?;
            return Ok(Opened::Own(Arc::new(storage)));
        }
        if let Some(automatic) = automatic {
            created = automatic.create(options.clone(), Arc::clone(&fs), &drop).await?;
        }
        if let Some(created) = created {
            return Ok(Opened::Files(Arc::new(created)));
        }
        let opened = opener.files(&addresses, options, others, fs, runtime);
        Ok(Opened::Files(Arc::new(opened.await?)))
    }

    /// Creates the data directory. If a crash interrupted the first start, this method creates the directory
    /// again, as an operator would do. Returns `None` if a complete directory already exists.
    async fn create(
        &self,
        options: FileStorageOptions,
        fs: Arc<dyn FileSystem>,
    ) -> Result<Option<FileStorage>, StorageError> {
        let runtime = Arc::clone(&self.runtime);
        let runtime: Arc<dyn Runtime> = match self.incarnation {
            Some(incarnation) => Arc::new(Draws { runtime, incarnation }),
            None => runtime,
        };
        let configuration = self.configuration.clone();
        match FileStorage::create(options, configuration, fs, runtime).await {
            Err(StorageError::Refused { .. }) => Ok(None),
            created => created.map(Some),
        }
    }
}

/// Opens the storage of a node. If the node's state machine has a database, also checks that database.
#[async_trait]
pub(crate) trait Opener: Send {
    async fn own(
        &mut self,
        start: &OwnStart<'_>,
        automatic: Option<&Automatic>,
    ) -> Result<OwnStorage, ServeError>;

    async fn files(
        &mut self,
        addresses: &raft_rsm::Cluster,
        options: FileStorageOptions,
        others: &dyn Connector,
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<FileStorage, ServeError>;
}

#[async_trait]
impl<M: StateMachine> Opener for Option<ObservedMachine<M>> {
    async fn own(
        &mut self,
        start: &OwnStart<'_>,
        automatic: Option<&Automatic>,
    ) -> Result<OwnStorage, ServeError> {
        match automatic {
            Some(automatic) => start.automatic(automatic, self, &drop).await,
            None => start.begin(Begin::Again, self).await,
        }
    }

    async fn files(
        &mut self,
        addresses: &raft_rsm::Cluster,
        options: FileStorageOptions,
        others: &dyn Connector,
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<FileStorage, ServeError> {
        Begin::Again.storage_for(self, addresses, options, others, fs, runtime).await
    }
}

/// The last part of a start, which creates the state machine and starts the replica on the open storage.
pub(crate) struct Launch {
    start: Start,
    identity: Identity,
    observer: Observer,
    storage: Arc<ObservedStorage>,
    opened: Opened,
    automatic: Option<Automatic>,
    others: Arc<dyn Connector>,
}

impl Launch {
    pub(super) async fn run<M: StateMachine>(
        self,
        cluster: &AnyCluster,
        factory: &Factory<M>,
    ) -> Result<Ready, String> {
        let Launch { start, identity, others, automatic, observer, opened, storage } = self;
        let is_quick = start.setup.apply_time.end <= Duration::from_millis(1);
        let has_log = storage.log_bytes() > 0;
        let (observed, machine) = cluster
            .machine_to_start(factory, observer, &start.setup.options, &start.disk, has_log)
            .map_err(|error| format!("cannot open the database: {error}"))?;
        let observed = observed.draw_inline(is_quick, cluster.random_of(start.id, "inline"));
        let observed = observed.refusing_snapshots_while(&cluster.shared.refuses_snapshots);
        let observed = observed.with_faulty_migration(cluster.has_faulty_migration(start.id));
        let transport = cluster.transport_of(identity, start.process);
        let options = start.setup.options;
        let runtime = start.runtime;
        let started = match opened {
            Opened::Files(_) => {
                Raft::start_with_connector(options, observed, storage, transport, runtime, others)
                    .await
            }
            Opened::Own(own) => {
                own.start(options, observed, storage, transport, runtime, others).await
            }
        };
        let replica = started.map_err(|error| with_causes(&error))?;
        if let Some(automatic) = automatic {
            automatic.keep_place(replica.clone(), identity);
        }
        Ok(Ready { replica: Arc::new(AnyReplica::new(replica)), machine })
    }
}

enum Opened {
    Files(Arc<FileStorage>),
    Own(Arc<OwnStorage>),
}

/// A runtime that returns `incarnation` as every random number. A new storage draws its incarnation from the
/// runtime, so the storage gets `incarnation`.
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
