//! Starts a replica with its storage, transport and runtime, and connects clients.
//!
//! `ServeOptions::serve` combines the public parts of this crate. Use [`Raft::start`] to combine
//! other parts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{Configuration, NodeId};

use crate::cluster::join::{cluster_of_majority, known_already};
use crate::cluster::repair;
use crate::runtime::ThreadRuntime;
#[cfg(feature = "tokio")]
use crate::runtime::TokioRuntime;
use crate::storage::fs::{FileSystem, StdFileSystem};
use crate::storage::{FileStorage, FileStorageOptions, IDENTITY, StorageError, is_unused};
#[cfg(feature = "tls")]
use crate::transport::Tls;
use crate::transport::net::security::MaybeTls;
use crate::transport::{BindError, Connector, TcpConnector, TcpLimits, TcpOptions, TcpTransport};
#[cfg(feature = "tokio")]
use crate::transport::{TokioConnector, TokioTransport};
use crate::{
    Client, ClientOptions, Cluster, Incarnation, JoinError, Options, Raft, Runtime, StartError,
    StateMachine, Transport, cluster_to_join,
};

/// How long a joining node waits for the other nodes to answer with the id of their cluster. If the
/// first name server does not answer, many systems ask the second one after five seconds.
const CLUSTER_ID_WAIT: Duration = Duration::from_secs(10);

/// The pause before a joining node asks the other nodes again.
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// How long a node of a new cluster waits for the other nodes to say whether they know it from an
/// earlier start. The time is short, because most of the other nodes do not run yet and cannot
/// answer.
const RAN_BEFORE_WAIT: Duration = Duration::from_secs(1);

/// Whether a node has run before. The node cannot find this out by itself: after the loss of its
/// disk, its directory is as empty as at the first start. But the node may have voted before the
/// loss, and a second vote in the same term could elect two leaders (Raft dissertation, §11.7.2).
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Begin {
    /// The first start of a node in a new cluster. The data directory must be empty or absent.
    ///
    /// The node asks the other nodes whether they know it from an earlier start. If none of them
    /// answers, the node trusts the caller that this is its first start.
    Anew,
    /// A restart. The data directory must hold the data of the node, which includes the id of its
    /// cluster.
    Again,
    /// The first start of a node in a cluster that runs, or the start of a node that has lost its
    /// disk. The data directory must be empty or absent. The node gets a new incarnation.
    ///
    /// The node waits until a leader contacts it, and neither votes nor starts elections until
    /// then. A change of membership that names the new incarnation adds the node: see
    /// [`crate::MembershipChange::AddVoter`].
    Join,
}

impl Begin {
    /// Opens or creates the data directory of the node `options.node`.
    ///
    /// A new cluster starts with the members in `cluster`. A joining node needs the id of the
    /// cluster. If `options.cluster` is `None`, the joining node asks the nodes in `cluster` for
    /// the id through `connector`, for up to ten seconds.
    ///
    /// [`Begin::Again`] verifies the log and the snapshot. If they are damaged, the node asks the
    /// nodes of `connector`, for up to ten seconds, whether a voter has its entries. If so, it
    /// removes the damaged data, and gets the entries from the leader once it runs
    /// ([`crate::Status::lost`]). This usually causes an election. Without such a voter, the start
    /// fails with [`StorageError::Damaged`], and the directory is unchanged. The start also fails if
    /// a majority of the nodes in `cluster` answers for another cluster than that of the directory.
    ///
    /// # Errors
    /// For [`Begin::Anew`] and [`Begin::Join`], an unfinished data directory may remain. A second
    /// call with the same arguments accepts this directory and starts over. Files that existed
    /// before the first call are never changed.
    pub async fn storage(
        self,
        cluster: &Cluster,
        mut options: FileStorageOptions,
        connector: &dyn Connector,
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<FileStorage, ServeError> {
        if self != Begin::Again {
            FileStorage::check_new(&options, &fs, &*runtime).await?;
        } else if options.cluster.is_none()
            && FileStorage::cluster_of(&options, &fs, &*runtime)
                .await
                .is_some_and(|id| id != cluster.default_id())
        {
            // Either the members have changed since the first start, or this is the wrong directory.
            options.cluster =
                cluster_of_majority(connector, cluster, options.node, RAN_BEFORE_WAIT).await;
        }
        let (members, id) = match (self, options.cluster) {
            (Begin::Again, _) => return Ok(repair::open(options, connector, fs, runtime).await?),
            (Begin::Anew, told) => {
                let (id, own) = (told.unwrap_or(cluster.default_id()), options.node);
                let known = known_already(connector, cluster, id, own, RAN_BEFORE_WAIT).await;
                if let Some((by, incarnation)) = known {
                    return Err(ServeError::RanBefore { id: own, incarnation, by });
                }
                (cluster.configuration(), id)
            }
            (Begin::Join, Some(told)) => (Configuration::default(), told),
            (Begin::Join, None) => {
                let ends_at = runtime.now().saturating_add(CLUSTER_ID_WAIT);
                let joined = loop {
                    let left = ends_at.saturating_sub(runtime.now());
                    match cluster_to_join(connector, cluster, options.node, left).await {
                        // The other nodes may be about to start.
                        Err(JoinError::NoAnswer { .. }) if left > ASK_AGAIN => {
                            runtime.sleep(ASK_AGAIN).await;
                        }
                        joined => break joined?,
                    }
                };
                (Configuration::default(), joined)
            }
        };
        let options = FileStorageOptions { cluster: Some(id), ..options };
        Ok(FileStorage::create(options, members, fs, runtime).await?)
    }

    /// If the data directory needs another variant of [`Begin`], replaces the error by one that
    /// names this variant.
    fn explain(self, error: ServeError) -> ServeError {
        let ServeError::Storage(StorageError::Refused { path, .. }) = &error else { return error };
        let problem = match self {
            Begin::Anew | Begin::Join if path.join(IDENTITY).exists() => {
                "it is a data directory already, because the node has run before; restart the node \
                 with this data (`Begin::Again`)"
            }
            Begin::Again if is_unused(path) => {
                "there is no data of a node here; for the first start of a node in a new cluster, \
                 create it (`Begin::Anew`); a node that is new in a running cluster, or has lost \
                 its data, must join (`Begin::Join`)"
            }
            Begin::Anew | Begin::Again | Begin::Join => return error,
        };
        let (path, problem) = (path.clone(), problem.to_owned());
        ServeError::Storage(StorageError::Refused { path, problem })
    }
}

/// The reason why a replica could not start. After this error, no part of the replica is running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The list of members has no address for this node, so the node cannot listen.
    #[error("node {id} has no address to listen on: it is not in the cluster {cluster}")]
    NotAMember {
        /// The node.
        id: NodeId,
        /// The list of members.
        cluster: Cluster,
    },
    /// The node was started with [`Begin::Anew`], but another node knows it from an earlier start.
    /// Either the node has lost its disk, or the path of its data directory is wrong. Start a node
    /// that has lost its disk with [`Begin::Join`]. The failed start has not created a data
    /// directory.
    #[error(
        "node {id} has run before: node {by} knows it as incarnation {incarnation}, whose data is not in this directory; if its disk was lost, it must join the cluster again (`Begin::Join`)"
    )]
    RanBefore {
        /// The node.
        id: NodeId,
        /// The incarnation that the other node knows.
        incarnation: Incarnation,
        /// The other node.
        by: NodeId,
    },
    /// The id of the cluster to join is not known.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The node cannot listen on its address.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The replica cannot start with its options, or from the contents of its data directory.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Starts a replica with options of your choice. [`serve`] is the short form, with the default
/// options.
///
/// ```no_run
/// # use std::time::Duration;
/// # use raft_rsm::{Begin, Cluster, NodeId, Raft, ServeError, ServeOptions, StateMachine};
/// # async fn start<M: StateMachine>(cluster: &Cluster, machine: M) -> Result<Raft<M>, ServeError> {
/// let raft = ServeOptions::new(cluster, NodeId(1), "/var/lib/counter", Begin::Again)
///     .election_timeout(Duration::from_secs(2))
///     .heartbeat_interval(Duration::from_millis(200))
///     .options(|options| options.snapshot_log_bytes = 64 * 1024 * 1024)
///     .limits(|limits| limits.connections_max = 2000)
///     .serve(machine)
///     .await?;
/// # Ok(raft)
/// # }
/// ```
#[derive(Clone)]
pub struct ServeOptions {
    cluster: Cluster,
    dir: PathBuf,
    begin: Begin,
    options: Options,
    limits: TcpLimits,
    ground: Ground,
    tls: MaybeTls,
}

/// The runtime of a replica. It determines the kind of sockets.
#[derive(Clone)]
enum Ground {
    Std(Arc<dyn Runtime>),
    #[cfg(feature = "tokio")]
    Tokio(Arc<TokioRuntime>),
}

impl ServeOptions {
    /// Returns the default options for the replica `id`. The arguments are those of [`serve`].
    #[must_use]
    pub fn new(
        cluster: &Cluster,
        id: NodeId,
        dir: impl Into<PathBuf>,
        begin: Begin,
    ) -> ServeOptions {
        ServeOptions {
            cluster: cluster.clone(),
            dir: dir.into(),
            begin,
            options: Options::new(id),
            limits: TcpLimits::default(),
            ground: Ground::Std(Arc::new(ThreadRuntime::new())),
            tls: None,
        }
    }

    /// Sets [`raft_core::Options::election_timeout`]. Default: 500 ms. The options
    /// [`raft_core::Options::write_stall_max`] and [`TcpLimits::place_held`] must be at least as
    /// long, and [`TcpLimits::connect_timeout`] a fifth as long, so [`ServeOptions::serve`] raises
    /// them if necessary.
    #[must_use]
    pub fn election_timeout(mut self, timeout: Duration) -> ServeOptions {
        self.options.core.election_timeout = timeout;
        self
    }

    /// Sets [`raft_core::Options::heartbeat_interval`]. Default: 100 ms. It must be at most half of
    /// the election timeout.
    #[must_use]
    pub fn heartbeat_interval(mut self, interval: Duration) -> ServeOptions {
        self.options.core.heartbeat_interval = interval;
        self
    }

    /// Changes any of the [`Options`] of the replica, except its id.
    #[must_use]
    pub fn options(mut self, change: impl FnOnce(&mut Options)) -> ServeOptions {
        let id = self.options.core.id;
        change(&mut self.options);
        self.options.core.id = id;
        self
    }

    /// Changes the limits of the replica's connections.
    #[must_use]
    pub fn limits(mut self, change: impl FnOnce(&mut TcpLimits)) -> ServeOptions {
        change(&mut self.limits);
        self
    }

    /// Runs the replica on this runtime, with the sockets of the standard library. Default: a new
    /// [`ThreadRuntime`].
    #[must_use]
    pub fn runtime(mut self, runtime: Arc<dyn Runtime>) -> ServeOptions {
        self.ground = Ground::Std(runtime);
        self
    }

    /// Runs the replica on a tokio runtime, with the sockets of tokio. Within tokio, the handle is
    /// `tokio::runtime::Handle::current()`.
    #[cfg(feature = "tokio")]
    #[must_use]
    pub fn tokio(mut self, handle: tokio::runtime::Handle) -> ServeOptions {
        self.ground = Ground::Tokio(Arc::new(TokioRuntime::new(handle)));
        self
    }

    /// Protects all connections of the replica with mutual TLS. Default: `None`, which is plain TCP.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(mut self, tls: impl Into<Option<Tls>>) -> ServeOptions {
        self.tls = Tls::erased(tls);
        self
    }

    /// Starts the replica. It serves clients when this method returns.
    ///
    /// # Errors
    /// The same as those of [`serve`].
    pub async fn serve<M: StateMachine>(self, machine: M) -> Result<Raft<M>, ServeError> {
        let ServeOptions { cluster, dir, begin, mut options, mut limits, ground, tls } = self;
        let core = &mut options.core;
        core.write_stall_max = core.write_stall_max.max(core.election_timeout);
        limits.place_held = limits.place_held.max(core.election_timeout);
        // A new connection takes a round trip, and the election timeout should be ten round trips.
        limits.connect_timeout = limits.connect_timeout.max(core.election_timeout / 5);
        let id = core.id;
        let not_a_member = || ServeError::NotAMember { id, cluster: cluster.clone() };
        let address = cluster.address(id).ok_or_else(not_a_member)?;
        if begin != Begin::Again {
            // If the node created its data directory and then failed to listen, the next attempt
            // would need another `Begin`.
            check_port(address)?;
        }
        let runtime = ground.runtime();
        let others = ground.connector(cluster.clone(), limits.clone(), tls.clone());
        let (file_options, fs) = (FileStorageOptions::new(dir, None, id), Arc::new(StdFileSystem));
        let storage = begin
            .storage(&cluster, file_options, &*others, fs, Arc::clone(&runtime))
            .await
            .map_err(|error| begin.explain(error))?;
        let mut listen =
            TcpOptions::of_cluster(storage.identity(), cluster.clone()).ok_or_else(not_a_member)?;
        listen.limits = limits;
        let transport = ground.bind(listen, tls)?;
        let storage = Arc::new(storage);
        Ok(Raft::start_with_connector(options, machine, storage, transport, runtime, others)
            .await?)
    }
}

/// Checks that the port is available.
fn check_port(address: &str) -> Result<(), BindError> {
    let bound = std::net::TcpListener::bind(address);
    bound.map(drop).map_err(|source| BindError { address: address.to_owned(), source })
}

impl std::fmt::Debug for ServeOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ServeOptions { cluster, dir, begin, options, limits, ground: _, tls } = self;
        f.debug_struct("ServeOptions")
            .field("cluster", cluster)
            .field("dir", dir)
            .field("begin", begin)
            .field("options", options)
            .field("limits", limits)
            .field("tls", &tls.is_some())
            .finish_non_exhaustive()
    }
}

impl Ground {
    fn runtime(&self) -> Arc<dyn Runtime> {
        match self {
            Ground::Std(runtime) => Arc::clone(runtime),
            #[cfg(feature = "tokio")]
            Ground::Tokio(runtime) => Arc::clone(runtime) as _,
        }
    }

    fn connector(&self, nodes: Cluster, limits: TcpLimits, tls: MaybeTls) -> Arc<dyn Connector> {
        match self {
            Ground::Std(runtime) => {
                TcpConnector::create(nodes, None, limits, tls, Arc::clone(runtime))
            }
            #[cfg(feature = "tokio")]
            Ground::Tokio(runtime) => {
                TokioConnector::create(nodes, None, limits, tls, Arc::clone(runtime))
            }
        }
    }

    fn bind(self, options: TcpOptions, tls: MaybeTls) -> Result<Arc<dyn Transport>, BindError> {
        Ok(match self {
            Ground::Std(runtime) => TcpTransport::create(options, tls, runtime)?,
            #[cfg(feature = "tokio")]
            Ground::Tokio(runtime) => TokioTransport::create(options, tls, runtime)?,
        })
    }
}

/// Starts the replica `id` of `machine` on its own threads, with the default options. Its data is
/// in `dir`, and it listens on its address in `cluster`. [`ServeOptions`] starts a replica with
/// other options, or on tokio.
///
/// At the first start, all nodes in `cluster` become voters. Later, the replica reads the members
/// from its log, and `cluster` only gives the address to listen on and addresses of other nodes. A
/// replica that [joins](Begin::Join) asks the other nodes in `cluster` for the id of their cluster.
///
/// # Errors
/// After an error, no part of the replica is running. For [`Begin::Anew`] and [`Begin::Join`], the
/// failed call may have created the data directory. If this directory is complete, the next start
/// needs [`Begin::Again`], and the error of a start with another variant says so.
pub async fn serve<M: StateMachine>(
    cluster: &Cluster,
    id: NodeId,
    dir: impl Into<PathBuf>,
    begin: Begin,
    machine: M,
) -> Result<Raft<M>, ServeError> {
    ServeOptions::new(cluster, id, dir, begin).serve(machine).await
}

/// Returns a client of the replicas in `cluster`. The client runs on its own threads, and any
/// executor can poll its futures. It connects when it is first used.
///
/// `cluster` does not have to contain all members, because the client learns the others. After the
/// first answer, the client uses only nodes of the cluster that has answered.
#[must_use]
pub fn connect<M: StateMachine>(cluster: &Cluster) -> Client<M> {
    client(cluster, None)
}

/// Does the same as [`connect`], over mutual TLS. `None` means plain TCP.
#[cfg(feature = "tls")]
#[must_use]
pub fn connect_with_tls<M: StateMachine>(
    cluster: &Cluster,
    tls: impl Into<Option<Tls>>,
) -> Client<M> {
    client(cluster, Tls::erased(tls))
}

fn client<M: StateMachine>(cluster: &Cluster, tls: MaybeTls) -> Client<M> {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let limits = TcpLimits::default();
    let connector = TcpConnector::create(cluster.clone(), None, limits, tls, Arc::clone(&runtime));
    Client::new(connector, runtime, ClientOptions::default())
}
