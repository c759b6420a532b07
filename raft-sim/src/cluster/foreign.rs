//! Starts foreign nodes: real nodes that do not belong to the cluster, but use the ids of its
//! nodes.
//!
//! A foreign node belongs either to a cluster with another id, or to a second founding: a second cluster that
//! the initial members create with the same id, because they start on empty disks by mistake. Foreign nodes
//! report no events, so the checkers see only their effects on the real cluster.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use raft_rsm::raft_core::{Configuration, Incarnation, Member, NodeId};
use raft_rsm::storage::{FileStorage, FileStorageOptions};
use raft_rsm::transport::{
    BindError, CallError, Connector, IdentifyError, Inbox, Packet, Service, TransportFactory,
};
use raft_rsm::{
    Begin, ClusterId, Identity, Options, Raft, Runtime, ServeError, ServeOptions, StartError,
    Status, Transport,
};

use super::AnyCluster;
use super::minimal_storage::Factory;
use super::own_storage::is_own;
use super::ports::{Endpoint, unreachable};
use super::start::{CLUSTER, DATA};
use crate::disk::Disk;
use crate::executor::ProcessId;
use crate::random::Random;
use crate::runtime::{Clock, ProcessRuntime};

/// The cluster id of foreign nodes. Only the nodes of a second founding (see `nemesis/foreign.rs`)
/// use the id of the real cluster instead.
pub(super) const OTHER_CLUSTER: ClusterId = ClusterId(0xf0e1);

/// The address of a node that runs on a copy of another node's disk.
const COPY: &str = "copy:1";

/// The pause between two commands that a foreign node proposes.
const COMMAND_INTERVAL: Duration = Duration::from_millis(100);

/// The transport and the connector of a foreign node.
struct Port {
    cluster: AnyCluster,
    identity: Identity,
    process: ProcessId,
}

/// The connections of a node that runs on a copied disk. It can identify the original node, but not listen.
#[derive(Clone)]
struct ToOriginal {
    cluster: AnyCluster,
    id: NodeId,
}

impl AnyCluster {
    /// Starts the only voter of another cluster at the address of the node `id`, which must be down.
    pub(crate) fn start_other_cluster(&self, id: NodeId, random: &Random) -> ProcessId {
        let alone = Configuration::of_members([Member::new(id, "")], [], []);
        self.start_foreign(id, OTHER_CLUSTER, alone, random)
    }

    /// Starts the node `id`, which must be down, on an empty disk, as if it founded the cluster a
    /// second time.
    pub(crate) fn found_again(&self, id: NodeId, random: &Random) -> ProcessId {
        self.founded_again().insert(id);
        self.start_foreign(id, self.cluster_id().unwrap_or(CLUSTER), self.founders(), random)
    }

    /// A node of a second founding does give other responses, so a status may list these ids as outvoted.
    pub(crate) fn founded_again(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.shared.founded_again.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets whether the nodes of a second founding and those of the cluster reach each other.
    pub(crate) fn connect_second_founding(&self, is_connected: bool) {
        self.ports().second_is_connected = is_connected;
    }

    pub(crate) fn kill_foreign(&self, id: NodeId, process: ProcessId) {
        let endpoint = self.ports().foreign.remove(&id);
        drop(endpoint);
        self.executor().kill(process);
    }

    /// Starts a second process on a copy of a node's disk, at another address. The process can
    /// reach the original node, so it must refuse to run.
    pub(crate) fn start_copy(&self, id: NodeId, random: &Random) {
        let Some(status) = self.status(id) else { return };
        let disk = Disk::new(random.fork("disk"));
        disk.restore(self.disk(id).copy());
        let cluster = self.clone();
        let life = self.life(id);
        let (process, runtime) = self.foreign_process(random);
        let task = async move {
            let Ok(list) = format!("{id}={COPY}").parse() else { return };
            let mut options = match cluster.is_automatic() {
                true => ServeOptions::auto(&list, id, DATA),
                false => ServeOptions::new(&list, id, DATA, Begin::Again),
            };
            let fs = disk.mount();
            if is_own(&disk) {
                let files = FileStorageOptions::new(DATA, None, id);
                options = options.own_storage(Factory { options: files, fs: Arc::clone(&fs) });
            }
            let original = ToOriginal { cluster: cluster.clone(), id };
            let options = options.own_transport(original).runtime(runtime);
            let started = options.serve_on((), fs, Arc::new(|_, it| it)).await;
            let has_tried_to_listen = matches!(started, Err(ServeError::Bind(_)));
            // The copy must refuse to start, but it can detect the original only if the configuration on the
            // copied disk has the original's address. Without that address, a successful start is no
            // violation.
            let has_address =
                status.configuration.contains(id) && status.durable == status.last.index;
            if has_tried_to_listen && has_address && cluster.life(id) == life {
                cluster.report_unnoticed(format!("a copy of node {id} starts beside its original"));
            }
        };
        self.executor().spawn(process, "copy", task.boxed());
    }

    fn start_foreign(
        &self,
        id: NodeId,
        cluster_id: ClusterId,
        members: Configuration,
        random: &Random,
    ) -> ProcessId {
        let cluster = self.clone();
        let (process, runtime) = self.foreign_process(random);
        let fs = Disk::new(random.fork("disk")).mount();
        let task = async move {
            let files = FileStorageOptions::new(DATA, cluster_id, id);
            let storage = FileStorage::create(files, members, fs, Arc::clone(&runtime)).await?;
            let port = Arc::new(Port { cluster, identity: storage.identity(), process });
            let options = Options::new(id);
            let storage = Arc::new(storage);
            let transport = Arc::clone(&port);
            let clock = Arc::clone(&runtime);
            let node = Raft::start_with_connector(options, (), storage, transport, runtime, port);
            let node = node.await?;
            while node.status().running {
                // Errors are ignored, because the proposal fails at each node but the leader.
                let _ = node.propose(()).await;
                clock.sleep(COMMAND_INTERVAL).await;
            }
            Ok(())
        };
        let task = task.map(|ran: Result<(), StartError>| assert!(ran.is_ok(), "{ran:?}"));
        self.executor().spawn(process, "foreign node", task.boxed());
        process
    }

    fn foreign_process(&self, random: &Random) -> (ProcessId, Arc<dyn Runtime>) {
        let executor = self.executor().clone();
        let process = self.executor().process();
        let random = random.fork("runtime");
        let work_time = Arc::new(|_: &str| Duration::ZERO);
        (process, Arc::new(ProcessRuntime::new(executor, process, Clock::TRUE, random, work_time)))
    }

    /// Returns the node of another cluster at the address of the node `id`, if there is one.
    pub(super) fn other_cluster_at(&self, id: NodeId) -> Option<Endpoint> {
        self.ports()
            .foreign
            .get(&id)
            .filter(|endpoint| endpoint.identity.cluster == OTHER_CLUSTER)
            .cloned()
    }

    /// Returns the endpoint of the foreign node with the id `second`, if that node belongs to a second
    /// founding and the node `id` of the real cluster can reach it.
    ///
    /// The simulator connects the two nodes only if node `id` can tell the two clusters apart, which the
    /// manual does not always promise. Three conditions must hold. First, node `id` knows that at least one
    /// command is committed. Second, its configuration records its own incarnation. Third, if that
    /// configuration has a member with the id `second`, it records this member's incarnation too.
    pub(super) fn second_node(&self, id: NodeId, second: NodeId) -> Option<Endpoint> {
        let endpoint = {
            let ports = self.ports();
            ports.foreign.get(&second).filter(|_| ports.second_is_connected)?.clone()
        };
        let Status { configuration, incarnation, commit, .. } = self.status(id)?;
        let named = |id| configuration.member(id).map(|member| member.incarnation);
        let can_tell = self.shared.ledger.first_command().is_some_and(|first| first <= commit)
            && named(id) == Some(Some(incarnation))
            && named(second).is_none_or(|named| named.is_some_and(|it| it != Incarnation::NOBODY));
        (endpoint.identity.cluster != OTHER_CLUSTER && can_tell && !self.are_apart(id, second))
            .then_some(endpoint)
    }
}

impl Port {
    /// Returns the process that accepts the connection when this node dials the address of the node
    /// `to`.
    fn endpoint(&self, to: NodeId) -> Option<Endpoint> {
        let cluster = &self.cluster;
        let own = self.identity;
        let foreign = cluster.ports().foreign.get(&to).cloned();
        let endpoint = foreign.or_else(|| {
            cluster.second_node(to, own.node)?;
            cluster.ports().nodes.get(&to).cloned()
        });
        endpoint.filter(|endpoint| {
            endpoint.identity.cluster == own.cluster && !cluster.are_apart(own.node, to)
        })
    }
}

#[async_trait]
impl Transport for Port {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        let endpoint = Endpoint { identity: self.identity, process: self.process, inbox, service };
        let mut ports = self.cluster.ports();
        ports.arrivals = ports.arrivals.map(|arrivals| arrivals + 1);
        ports.foreign.insert(self.identity.node, endpoint);
    }

    fn set_peers(&self, _: &[Member]) {}

    fn send(&self, packet: Packet) {
        if let Some(endpoint) = self.endpoint(packet.to()) {
            self.cluster.deliver(endpoint, packet);
        }
    }

    async fn shutdown(&self) {}
}

#[async_trait]
impl Connector for Port {
    async fn call(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        self.cluster.call(self.endpoint(to).ok_or_else(|| unreachable(to))?, request, wait).await
    }

    fn nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }
}

#[async_trait]
impl TransportFactory for ToOriginal {
    fn connector(&self, _: Option<ClusterId>) -> Arc<dyn Connector> {
        Arc::new(self.clone())
    }

    async fn listen(&self, _: Identity) -> Result<Arc<dyn Transport>, BindError> {
        Err(BindError { address: COPY.to_owned(), source: io::ErrorKind::Unsupported.into() })
    }
}

#[async_trait]
impl Connector for ToOriginal {
    async fn call(&self, to: NodeId, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
        Err(unreachable(to))
    }

    fn nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }

    async fn identify(&self, address: &str, _: Duration) -> Result<Identity, IdentifyError> {
        let original = self.cluster.listening(self.id).filter(|_| address != COPY);
        let address = address.to_owned();
        let reason = "no node listens there".to_owned();
        original.map(|(own, _)| own).ok_or(IdentifyError { address, reason })
    }
}
