//! Starts the nodes of a run automatically, with the real code of `ServeOptions::auto`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_rsm::raft_core::{Incarnation, NodeId};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::transport::{BindError, CallError, Connector, IdentifyError, TransportFactory};
use raft_rsm::{Automatic, Client, ClientOptions, ClusterId, Identity, Runtime, Transport};

use super::AnyCluster;
use super::foreign::OTHER_CLUSTER;
use super::start::{DATA, Start};
use crate::executor::ProcessId;

/// The address of a node in the list of members is this prefix, followed by the node's id.
pub(super) const HOST: &str = "node:";

/// How long a starting node waits for one answer from another node. This equals the library's default.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the node that has this address in the list of members.
pub(super) fn node_at(address: &str) -> Option<NodeId> {
    address.strip_prefix(HOST)?.parse().ok().map(NodeId)
}

/// The state of a run whose nodes start automatically.
#[derive(Default)]
pub(super) struct Foundings {
    /// The cluster of each data directory that a node has opened.
    clusters: BTreeMap<Incarnation, ClusterId>,
    /// The address that each node had in the configuration when it lost its disk.
    addresses: BTreeMap<NodeId, String>,
}

impl AnyCluster {
    /// Lets all nodes start automatically. Call this before the first node starts.
    pub(crate) fn start_automatically(&self) {
        *self.foundings() = Some(Foundings::default());
    }

    pub(crate) fn is_automatic(&self) -> bool {
        self.foundings().is_some()
    }

    /// Returns whether the node starts automatically and still waits to create its data directory.
    pub(crate) fn is_waiting(&self, id: NodeId) -> bool {
        let is_empty =
            self.nodes().get(&id).is_some_and(|node| node.life.is_some() && !node.has_data);
        is_empty && self.is_automatic()
    }

    /// Returns the nodes with which the cluster begins.
    pub(crate) fn listed(&self) -> Vec<NodeId> {
        self.nodes().iter().filter(|(_, node)| !node.setup.is_spare).map(|(id, _)| *id).collect()
    }

    /// Records the current address of a node that loses its disk. At its next start, the node keeps this
    /// address, and is given the addresses of all nodes.
    pub(crate) fn remember_address(&self, id: NodeId) {
        let Some(leader) = self.leader().and_then(|leader| self.status(leader)) else { return };
        let member = leader.configuration.member(id);
        if let Some(foundings) = &mut *self.foundings() {
            let address = member.map_or(format!("{HOST}{id}"), |member| member.address.clone());
            foundings.addresses.insert(id, address);
        }
    }

    /// Returns the address of a node that waits to create its data directory.
    pub(crate) fn address_of_waiting(&self, id: NodeId) -> Option<String> {
        let moved = self.foundings().as_ref()?.addresses.get(&id).cloned();
        self.is_waiting(id).then(|| moved.unwrap_or_else(|| format!("{HOST}{id}")))
    }

    /// Records a data directory that a node has opened.
    ///
    /// # Panics
    /// Panics if another node has data of another cluster. The run reports this as a violation.
    pub(super) fn check_one_cluster(&self, own: Identity) {
        let others: Vec<_> =
            self.nodes().iter().filter_map(|(id, node)| Some((*id, node.incarnation?))).collect();
        let mut foundings = self.foundings();
        let Some(Foundings { clusters, .. }) = &mut *foundings else { return };
        clusters.insert(own.incarnation, own.cluster);
        assert!(own.cluster != OTHER_CLUSTER, "node {} has joined another cluster", own.node);
        for (other, incarnation) in others {
            let theirs = clusters.get(&incarnation).copied().unwrap_or(own.cluster);
            assert!(theirs == own.cluster, "nodes {other} and {} are in two clusters", own.node);
        }
    }

    fn foundings(&self) -> MutexGuard<'_, Option<Foundings>> {
        Mutex::lock(&self.shared.foundings).unwrap_or_else(PoisonError::into_inner)
    }
}

impl Start {
    /// Returns the settings for this node's automatic start. `None` if the run has no automatic
    /// starts.
    pub(super) fn automatic(&self, cluster: &AnyCluster) -> Option<Automatic> {
        let moved = cluster.foundings().as_ref()?.addresses.get(&self.id).cloned();
        // A spare node, or one that has lost its disk, gets the addresses of all nodes. The initial members
        // alone would not be enough, because they may all have left the cluster by the time this node starts.
        let is_later = moved.is_some() || self.setup.is_spare;
        let listed = if is_later { cluster.ids() } else { cluster.listed() };
        let list: Vec<_> = listed.iter().map(|id| format!("{id}={HOST}{id}")).collect();
        let id = self.id;
        let process = self.process;
        let runtime = Arc::clone(&self.runtime);
        Some(Automatic {
            cluster: list.join(",").parse().ok()?,
            address: moved.or_else(|| Some(format!("{HOST}{id}"))),
            patience: ANSWER_TIMEOUT,
            ports: Arc::new(NodePorts { cluster: cluster.clone(), id, process, runtime }),
            runtime: Arc::clone(&self.runtime),
        })
    }
}

/// Creates the empty directory that an automatic start needs, as an operator would.
pub(super) fn create_empty_directory(fs: &dyn FileSystem) -> io::Result<()> {
    match fs.create_dir(Path::new(DATA)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        Ok(()) | Err(_) => fs.sync_dir(Path::new("/")),
    }
}

struct NodePorts {
    cluster: AnyCluster,
    id: NodeId,
    process: ProcessId,
    runtime: Arc<dyn Runtime>,
}

#[async_trait]
impl TransportFactory for NodePorts {
    fn connector(&self, only: Option<ClusterId>) -> Arc<dyn Connector> {
        let calls = self.cluster.connector_of(self.id, false);
        let mut options = ClientOptions::default();
        options.deadline = ANSWER_TIMEOUT;
        options.call_timeout = ANSWER_TIMEOUT;
        let client = Client::new(Arc::clone(&calls), Arc::clone(&self.runtime), options);
        Arc::new(Identifying {
            cluster: self.cluster.clone(),
            calls,
            client,
            is_restricted: only.is_some(),
        })
    }

    async fn listen(&self, _: Identity) -> Result<Arc<dyn Transport>, BindError> {
        Ok(self.cluster.network().transport(self.id, self.process))
    }
}

/// A connector that identifies a node by its status, because the simulated network has no handshake.
struct Identifying {
    cluster: AnyCluster,
    calls: Arc<dyn Connector>,
    client: Client<()>,
    /// Whether the connector refuses to call nodes of other clusters.
    is_restricted: bool,
}

#[async_trait]
impl Connector for Identifying {
    async fn call(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        match self.cluster.other_cluster_at(to).filter(|_| !self.is_restricted) {
            Some(foreign) => self.cluster.call(foreign, request, wait).await,
            None => self.calls.call(to, request, wait).await,
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.calls.nodes()
    }

    async fn identify(&self, address: &str, _: Duration) -> Result<Identity, IdentifyError> {
        let error = |reason: String| IdentifyError { address: address.to_owned(), reason };
        let node = node_at(address).ok_or_else(|| error("the address is unknown".to_owned()))?;
        if let Some(foreign) = self.cluster.other_cluster_at(node) {
            return Ok(foreign.identity);
        }
        let status = self.client.status(node).await.map_err(|failed| error(failed.to_string()))?;
        let incarnation = status.incarnation;
        let foundings = self.cluster.foundings();
        let cluster = foundings.as_ref().and_then(|all| all.clusters.get(&incarnation).copied());
        let cluster = cluster.ok_or_else(|| error("its cluster is unknown".to_owned()))?;
        Ok(Identity { cluster, node, incarnation })
    }
}
