//! Opens or creates a node's data directory, when the caller says whether the node has run before.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use raft_core::{Configuration, NodeId};

use crate::error::Cause;
use crate::runtime::Job;
use crate::start::join::{
    ASK_AGAIN, cluster_of_majority, identify_others, known_already, wait_for_cluster,
};
use crate::start::restart::{MachineSlot, Opening};
use crate::storage::data_dir::DataDir;
use crate::storage::empty_dir::forget;
use crate::storage::fs::FileSystem;
use crate::storage::{Env, FileStorage, FileStorageOptions, IDENTITY, INCOMPLETE, StorageError};
use crate::transport::{BindError, Connector};
use crate::{Cluster, ClusterId, Incarnation, JoinError, Runtime, StartError};

/// How long a node of a new cluster waits for the other nodes to say whether they know it from an earlier
/// start. The wait is short, because most of the other nodes are not up yet and cannot answer.
const RAN_BEFORE_WAIT: Duration = Duration::from_secs(1);

/// Tells a starting node whether it has run before. The data directory does not show this: after the loss of
/// a disk, the directory is as empty as at the first start. But the node may have voted before the loss, and
/// a second vote in the same term could elect two leaders (Raft dissertation, §11.7.2).
///
/// [`crate::ServeOptions::auto`] needs no `Begin`, because it asks the other nodes.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Begin {
    /// Bootstrap: the first start of a node in a new cluster. The data directory must be empty or
    /// absent.
    ///
    /// The listed node with the lowest id draws the id of the cluster, and the others wait until they have learned
    /// it. So a second cluster never passes for the first one. Each node asks the others whether they know it from
    /// an earlier start. If none of them answers, the first node trusts the caller that the cluster is new.
    #[doc(alias = "bootstrap")]
    Anew,
    /// A restart. The data directory must hold the data of the node, which includes the id of its
    /// cluster.
    #[doc(alias = "restart")]
    Again,
    /// The first start of a node that joins a running cluster, or the start of a node that has lost its disk.
    /// The data directory must be empty or absent. The node gets a new incarnation.
    ///
    /// The node waits until a leader contacts it, and neither votes nor starts elections until then. To add the
    /// node, make a membership change with its new incarnation: see [`crate::MembershipChange::AddVoter`].
    Join,
}

impl Begin {
    /// Opens or creates the data directory of the node `options.node`.
    ///
    /// A new cluster starts with the members in `cluster`. Its id is `options.cluster`, or else
    /// [`Cluster::default_id`], because nodes without ports cannot agree on a random one. The same holds for a
    /// transport without [`Connector::identify`]. So never repeat [`Begin::Anew`] after a lost disk: clients could
    /// not tell the second cluster from the first.
    ///
    /// A joining node needs the id of the
    /// cluster. If `options.cluster` is `None`, the joining node asks the nodes in `cluster` for
    /// the id through `connector`, for up to ten seconds.
    ///
    /// [`Begin::Again`] verifies the log and the snapshot. If they are damaged, the node asks the nodes that
    /// `connector` knows, for up to ten seconds, whether one of them is a voter that has the entries of the
    /// damaged log. If there is such a voter, the node removes the damaged data, and gets the entries from
    /// the leader after the start ([`crate::Status::lost`]). This usually causes an election. Without such a
    /// voter, the start fails with [`StorageError::Damaged`], and the directory is unchanged.
    ///
    /// The start also fails if a majority of the nodes in `cluster` belong to a different cluster than the
    /// directory, or if the directory is a copy of a running node's directory ([`ServeError::Copied`]). The
    /// check for a copy dials the node's own address, so call this method before the node starts to listen.
    ///
    /// If the files of a [`crate::Database`] are missing, the node rebuilds the database from the leader's
    /// data, just as it repairs a damaged log. This method cannot detect a damaged database, because only the
    /// state machine can verify one. A start through [`crate::ServeOptions`] does detect such damage.
    ///
    /// # Errors
    /// For [`Begin::Anew`] and [`Begin::Join`], an unfinished data directory may remain. A second
    /// call with the same arguments accepts this directory and starts over. Files that existed
    /// before the first call are never changed.
    pub async fn storage(
        self,
        cluster: &Cluster,
        options: FileStorageOptions,
        connector: &dyn Connector,
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<FileStorage, ServeError> {
        let env = Env::new(options, fs, runtime);
        self.open(&Opening { env, cluster, others: connector, waits_for: None }, &mut None).await
    }

    pub(super) fn open<'a>(
        self,
        opening: &'a Opening<'_>,
        machine: &'a mut MachineSlot,
    ) -> BoxFuture<'a, Result<FileStorage, ServeError>> {
        Box::pin(async move {
            if self == Begin::Again {
                let dir = opening.env.run(Job::OpenStorage, DataDir::open).await;
                return opening.restart(dir.map_err(StorageError::at_start)?, machine).await;
            }
            let mut env = opening.env.clone();
            FileStorage::check_new(&env).await?;
            let (id, members) = self.first_start(opening).await?;
            env.options.cluster = Some(id);
            env.run(Job::OpenStorage, |env| forget(&*env.fs, &env.options.dir)).await?;
            Ok(FileStorage::create_as(&env, None, members).await?)
        })
    }

    /// For a node that has no data yet, returns the id of its cluster and the configuration with which its
    /// log begins.
    pub(super) async fn first_start(
        self,
        opening: &Opening<'_>,
    ) -> Result<(ClusterId, Configuration), ServeError> {
        let Opening { ref env, cluster, others: connector, .. } = *opening;
        let FileStorageOptions { node: own, cluster: given, .. } = env.options;
        if self == Begin::Anew {
            return Ok((opening.new_cluster().await?, cluster.configuration()));
        }
        let id = match given {
            Some(id) => id,
            None => wait_for_cluster(connector, cluster, own, &*env.runtime).await?,
        };
        Ok((id, Configuration::default()))
    }

    /// If `Anew` or `Join` has failed because the directory holds data from an earlier run, rewrites the error
    /// to say so.
    pub(super) fn explain(self, fs: &dyn FileSystem, mut error: ServeError) -> ServeError {
        if let ServeError::Storage(StorageError::Unsuitable {
            path,
            problem,
            cause: Cause::HasData,
        }) = &mut error
            && self != Begin::Again
            && fs.len_bytes(&path.join(IDENTITY)).is_ok()
            && fs.len_bytes(&path.join(INCOMPLETE)).is_err()
        {
            "it is a data directory already, because the node has run before; restart the node with \
             this data, or empty the directory if its data is damaged"
                .clone_into(problem);
        }
        error
    }
}

impl Opening<'_> {
    /// Returns the id of the cluster for [`Begin::Anew`].
    async fn new_cluster(&self) -> Result<ClusterId, ServeError> {
        let Opening { ref env, cluster, others, waits_for } = *self;
        let FileStorageOptions { node: own, cluster: pinned, .. } = env.options;
        let derived = pinned.unwrap_or(cluster.default_id());
        loop {
            let answers = identify_others(others, cluster, own, RAN_BEFORE_WAIT).await;
            let mut ids = answers.iter().flatten().map(|it| it.cluster);
            let found = ids.find(|id| pinned.map_or(id.is_of(cluster), |it| it == *id));
            let id = found.unwrap_or(derived);
            if answers.iter().any(Result::is_ok)
                && let Some((by, incarnation)) =
                    known_already(others, cluster, id, own, RAN_BEFORE_WAIT).await
            {
                return Err(ServeError::RanBefore { id: own, incarnation, by });
            }
            let Some(waits_for) = waits_for.filter(|_| found.is_none()) else { return Ok(id) };
            match (cluster.addresses().next().filter(|(first, _)| *first != own), pinned) {
                (Some((first, address)), _) => waits_for(match answers.first() {
                    Some(Err(error)) => format!("node {first} to found the cluster ({error})"),
                    Some(Ok(_)) | None => format!(
                        "an operator: node {first} at {address} has founded its cluster in another way, or with \
                         another list; use the same list, or join that cluster instead"
                    ),
                }),
                (None, None) => return Ok(id.redrawn(env.runtime.random())),
                (None, Some(_)) => {
                    let problem = "a new cluster draws its own id; if the cluster is new, leave the id out; \
                                   otherwise check the path and the mount of the data directory";
                    return Err(ServeError::Unsupported {
                        feature: "cluster id",
                        problem: problem.to_owned(),
                    });
                }
            }
            env.runtime.sleep(ASK_AGAIN).await;
        }
    }
}

/// Returns the cluster id that a majority of the nodes in the list `cluster` report, so that the caller can
/// refuse a data directory from a different cluster.
///
/// `stored` is the cluster id in the directory. If it is [`Cluster::default_id`], no other cluster can have been
/// founded with this list in the same way, and the result is `None` without asking any node.
pub(super) async fn cluster_of_others(
    own: NodeId,
    stored: ClusterId,
    cluster: &Cluster,
    connector: &dyn Connector,
) -> Option<ClusterId> {
    if stored == cluster.default_id() {
        return None;
    }
    cluster_of_majority(connector, cluster, own, RAN_BEFORE_WAIT).await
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
    /// The data directory is a copy, and the original node is still running. If the copy started, it would take
    /// the original's place in the cluster.
    #[error(
        "the data directory of node {id} is a copy: its incarnation {incarnation} already runs at {address}; to move the node, stop it there first; for a separate cluster with this data, restore a backup"
    )]
    Copied {
        /// The node.
        id: NodeId,
        /// The incarnation of both directories.
        incarnation: Incarnation,
        /// The address at which the original has answered.
        address: String,
    },
    /// The process's limit on open files is too low to run a node. The failed start has changed nothing.
    #[error(
        "the process may open only {limit} files, and a node needs at least {needed}; raise the limit on open files (`ulimit -n`)"
    )]
    #[non_exhaustive]
    OpenFiles {
        /// The limit of the process.
        limit: usize,
        /// The lowest limit with which a node starts.
        needed: usize,
    },
    /// The other nodes would refuse this node's certificate, no matter which certificate authorities they
    /// trust. The failed start has changed nothing.
    #[error("{problem}")]
    #[non_exhaustive]
    Certificate {
        /// The file, the reason and the remedy.
        problem: String,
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
    /// The options ask for a feature that cannot work with the node's connections. The failed start has
    /// changed nothing.
    #[error("cannot use `{feature}`: {problem}")]
    #[non_exhaustive]
    Unsupported {
        /// The name of the feature, which is usually the name of the method that sets it in the options.
        feature: &'static str,
        /// The reason and the remedy.
        problem: String,
    },
}
