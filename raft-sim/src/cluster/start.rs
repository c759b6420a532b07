//! [`Start::run`] starts a node in its simulated process, through `ServeOptions` as a program does. It also
//! plays the operator, who chooses the kind of start, and repeats a start that has failed for a known reason.

use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use raft_rsm::raft_core::{Configuration, EntryId, Incarnation, NodeId};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, StorageError};
use raft_rsm::{Begin, ClusterId, Consistency, Runtime, ServeOptions, StopReason, with_causes};

use super::attempt::Attempt;
use super::founding::{FirstStart, list_of};
use super::minimal_storage::Factory;
use super::own_storage::is_own;
use super::{AnyCluster, AnyReplica, NodeSetup, Program, witness};
use crate::disk::Disk;
use crate::executor::{ProcessId, WORLD};
use crate::expected_errors::{is_cluster_unknown, is_disk_full, is_wait_for_room};
use crate::observed::Observer;

/// The data directory of every node. Each node has its own disk.
pub(super) const DATA: &str = "/data";

pub(super) const CLUSTER: ClusterId = ClusterId(0x51a1);

/// When a node asks the others for their status, the network treats it as a client. Its client
/// number is this constant plus its id.
pub(super) const FIRST_CLIENT: u64 = 1_000_000;

/// The pause before a joining node that has not learned the id of its cluster is started again.
const JOIN_AGAIN: Duration = Duration::from_millis(100);

pub(super) struct Start {
    pub(super) id: NodeId,
    pub(super) setup: NodeSetup,
    pub(super) has_data: bool,
    pub(super) program: Arc<dyn Program>,
    /// Whether a new data directory gets no configuration, so that the node waits to be added.
    pub(super) joins: bool,
    /// Whether the node is told the id of its cluster.
    pub(super) has_cluster_id: bool,
    /// The incarnation that a new data directory gets. `None`: a random one.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) disk: Disk,
    /// The disk as this process has mounted it.
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) process: ProcessId,
    pub(super) runtime: Arc<dyn Runtime>,
}

impl Start {
    /// Returns when the replica runs, or with the reason why it has not started.
    pub(super) async fn run(self: Arc<Self>, cluster: &AnyCluster) -> Result<(), String> {
        let id = self.id;
        let observer = self.observer(cluster);
        let has_own_storage = cluster.starts_with_own_storage(id, self.has_data);
        cluster.rot_before_start(id);
        let (begin, replica) = loop {
            let begin = self.prepare(cluster).await?;
            let attempt = Attempt::new(cluster, &self, begin, &observer);
            let options = self.options(cluster, begin, has_own_storage);
            let injected = self.injected_failures();
            let problem = match self.serve(cluster, &attempt, options).await {
                Ok(replica) => break (begin, replica),
                Err(problem) => problem,
            };
            if attempt.is_misled() {
                return self.wipe_and_start_again(cluster).await;
            }
            if attempt.has_opened() {
                return Err(problem);
            }
            if begin == Some(Begin::Join) && !self.has_cluster_id && is_cluster_unknown(&problem) {
                cluster.sleep(JOIN_AGAIN).await;
                continue;
            }
            let is_first = !self.has_data && begin != Some(Begin::Again);
            if is_disk_full(&problem) || (is_first && self.injected_failures() == injected) {
                cluster.report_liveness(format!("node {id} gives up its start: {problem}"));
            }
            if !cluster.rot_after_start(id, false) {
                return Err(problem);
            }
        };
        self.check_started(cluster, begin, &replica);
        let reads = self.has_data
            && self.program.is_built_in()
            && cluster.random_of(id, "first read").chance(0.5);
        if reads {
            // The clients seldom hit the short time in which a node replays its log.
            let read = async move {
                if replica.query_nothing(Consistency::Stale).await.is_ok() {
                    observer.answered();
                }
            };
            drop(cluster.spawn_in(self.process, Box::pin(read)));
        }
        Ok(())
    }

    fn observer(&self, cluster: &AnyCluster) -> Observer {
        let Start { id, process, .. } = *self;
        let shared = &cluster.shared;
        let looking = cluster.clone();
        let look = Arc::new(move || drop(looking.look(id, process)));
        let listener = Arc::clone(&shared.listener);
        Observer::new(id, shared.executor.clone(), listener, look, Arc::clone(&shared.ledger))
    }

    /// Does what must precede the start, and chooses its kind. `None` is an automatic start.
    async fn prepare(&self, cluster: &AnyCluster) -> Result<Option<Begin>, String> {
        let first_start = match self.incarnation {
            Some(_) => FirstStart::Prepared,
            None => cluster.first_start(),
        };
        // A crash may have come after the directory was complete, but before the node ran.
        let has_directory =
            is_own(&self.disk) || self.disk.read_file(&Path::new(DATA).join("identity")).is_some();
        Ok(Some(match first_start {
            FirstStart::Automatic => {
                return self.create_empty_directory().map(|()| None).map_err(|it| it.to_string());
            }
            _ if self.has_data || has_directory => Begin::Again,
            FirstStart::Explicit { .. } if self.joins => Begin::Join,
            FirstStart::Explicit { .. } => Begin::Anew,
            FirstStart::Prepared => {
                self.create(cluster).await.map_err(|error| with_causes(&error))?;
                Begin::Again
            }
        }))
    }

    fn create_empty_directory(&self) -> io::Result<()> {
        let fs = &self.fs;
        match fs.create_dir(Path::new(DATA)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            Ok(()) | Err(_) => fs.sync_dir(Path::new("/")),
        }
    }

    async fn create(&self, cluster: &AnyCluster) -> Result<(), StorageError> {
        let runtime = Arc::clone(&self.runtime);
        let of_witness =
            || self.setup.options.witness.then(|| witness::incarnation(runtime.random()));
        let runtime: Arc<dyn Runtime> = match self.incarnation.or_else(of_witness) {
            Some(incarnation) => Arc::new(Draws { runtime, incarnation }),
            None => runtime,
        };
        let id = cluster.cluster_id().unwrap_or(CLUSTER);
        let options = FileStorageOptions { cluster: Some(id), ..self.files(cluster) };
        let configuration = if self.joins { Configuration::default() } else { cluster.founders() };
        FileStorage::create(options, configuration, Arc::clone(&self.fs), runtime).await.map(drop)
    }

    fn files(&self, cluster: &AnyCluster) -> FileStorageOptions {
        let id = cluster.cluster_id().filter(|_| self.has_cluster_id);
        FileStorageOptions {
            segment_bytes: self.setup.segment_bytes,
            preallocate_bytes: self.setup.preallocate_bytes,
            ..FileStorageOptions::new(DATA, id, self.id)
        }
    }

    fn options(
        &self,
        cluster: &AnyCluster,
        begin: Option<Begin>,
        has_own_storage: bool,
    ) -> ServeOptions {
        let address = cluster.remembered_address(self.id);
        // A spare node, or one that has lost its disk, gets the addresses of all nodes. The initial members
        // alone would not be enough, because they may all have left the cluster by the time this node starts.
        let is_later = address.is_some() || self.setup.is_spare;
        let list = list_of(&if is_later { cluster.ids() } else { cluster.listed() });
        let mut options = match begin {
            Some(begin) => ServeOptions::new(&list, self.id, DATA, begin),
            None => ServeOptions::auto(&list, self.id, DATA),
        };
        if let Some(address) = address.filter(|address| !address.is_empty()) {
            options = options.advertise(address);
        }
        if has_own_storage {
            let factory = Factory { options: self.files(cluster), fs: Arc::clone(&self.fs) };
            options = options.own_storage(factory);
        }
        options
            .options(|options| options.clone_from(&self.setup.options))
            .storage(|files| *files = self.files(cluster))
            .runtime(Arc::clone(&self.runtime))
    }

    /// Returns when the replica runs, even if `ServeOptions::serve` returns earlier.
    async fn serve(
        &self,
        cluster: &AnyCluster,
        attempt: &Arc<Attempt>,
        options: ServeOptions,
    ) -> Result<Arc<AnyReplica>, String> {
        let ready = self.program.serve(Arc::clone(attempt), options).await?;
        let replica = Arc::clone(&ready.replica);
        if replica.status().waits_for.is_some_and(|text| is_wait_for_room(&text)) {
            cluster.count("starts that wait for room");
        }
        let launched = cluster.await_launch(self.id, self.process, ready);
        let stopped = async {
            let asked = self.consent_when_asked(cluster, &replica);
            select(pin!(replica.stopped()), pin!(asked)).await.factor_first().0
        };
        match select(launched, pin!(stopped)).await {
            Either::Left(_) => Ok(Arc::clone(&replica)),
            Either::Right((StopReason::NotStarted { problem }, _)) => Err(problem),
            Either::Right((reason, _)) => Err(reason.to_string()),
        }
    }

    /// Does what `raftctl init` does whenever the node asks for it, unless the cluster exists. Never returns.
    async fn consent_when_asked(&self, cluster: &AnyCluster, replica: &AnyReplica) -> StopReason {
        while cluster.is_automatic() && !cluster.is_founded() {
            cluster.sleep(JOIN_AGAIN).await;
            let asks = replica.status().waits_for.is_some_and(|it| it.contains("raftctl init"));
            if asks && !cluster.is_founded() && cluster.listed().last() == Some(&self.id) {
                let path = Path::new(DATA).join(".init");
                let _ = (self.fs.remove(&path), self.fs.create(&path));
            }
        }
        std::future::pending().await
    }

    /// Checks what the status of a node must show right after this kind of start.
    fn check_started(&self, cluster: &AnyCluster, begin: Option<Begin>, replica: &AnyReplica) {
        let id = self.id;
        let status = replica.status();
        if status.waits_for.is_some_and(|text| is_wait_for_room(&text)) {
            cluster.report_liveness(format!("node {id} runs, but says that its start waits"));
        }
        cluster.count(match begin {
            Some(Begin::Anew) => "starts with Begin::Anew",
            Some(Begin::Join) => "starts with Begin::Join",
            Some(Begin::Again) | None => return,
        });
        let members = status.configuration.members().into_iter().map(|member| member.id);
        let members: Vec<_> = members.collect();
        let expected = if self.joins { Vec::new() } else { cluster.listed() };
        assert!(
            status.last != EntryId::ZERO || members == expected,
            "node {id} begins with the members {members:?}"
        );
    }

    /// The operator sees that the node has joined the wrong cluster. This ends the node's process.
    async fn wipe_and_start_again(&self, cluster: &AnyCluster) -> Result<(), String> {
        cluster.count("joins of another cluster");
        let id = self.id;
        let operator = cluster.clone();
        let life = cluster.life(id);
        let wipe = async move {
            let runs = operator.life(id) == life;
            operator.wipe_foreign_data(id);
            runs.then(|| operator.start(id));
        };
        cluster.executor().spawn(WORLD, "operator", Box::pin(wipe));
        std::future::pending().await
    }

    fn injected_failures(&self) -> u64 {
        let counters = self.disk.counters();
        counters.failed_writes + counters.failed_syncs + counters.failed_others
    }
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
