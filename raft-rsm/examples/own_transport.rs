//! A network of your own: `TransportFactory`, `Transport` and `Connector`, with their conformance tests.
//! `docs/own-transport.md` has the rules. The tests need the feature `testing`.
//!
//! ```text
//! cargo run  -p raft-rsm --example own_transport     # three replicas on it
//! cargo test -p raft-rsm --example own_transport     # the conformance suite
//! ```

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{Either, Shared, select};
use futures::{FutureExt, StreamExt};
use raft_rsm::raft_core::{Member, NodeId, Role};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::{
    BindError, CallError, Connector, IdentifyError, Inbox, Packet, Reply, Service, Transport,
    TransportFactory,
};
use raft_rsm::{
    Client, ClientOptions, Cluster, ClusterId, Context, Identity, Runtime, ServeOptions,
    SnapshotView, StateMachine, block_on,
};

/// The maximum number of items in the queue of a node. When the queue is full, packets are dropped
/// and requests are refused.
const WAITING_MAX: usize = 1024;

/// An item in the queue of a node.
enum Item {
    Packet(Box<Packet>),
    Request(Bytes, Reply),
}

/// A running node.
#[derive(Clone)]
struct Node {
    identity: Identity,
    to: SyncSender<Item>,
    /// Completes when the node stops. Callers then stop waiting for an answer.
    gone: Shared<oneshot::Receiver<()>>,
}

/// The queues of all running nodes. The hub replaces a network.
pub struct Hub {
    ids: Vec<NodeId>,
    nodes: Mutex<BTreeMap<NodeId, Node>>,
    runtime: Arc<dyn Runtime>,
}

impl Hub {
    /// Creates a hub for these nodes.
    pub fn new(ids: &[NodeId], runtime: Arc<dyn Runtime>) -> Arc<Hub> {
        Arc::new(Hub { ids: ids.to_vec(), nodes: Mutex::default(), runtime })
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Node>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An address is any text that your network understands.
fn address_of(id: NodeId) -> String {
    format!("queue-{id}")
}

/// The transport of one node.
pub struct OwnTransport {
    identity: Identity,
    hub: Arc<Hub>,
    /// The sender is dropped when the node stops, which completes [`Node::gone`]. The receiver
    /// completes when the node's thread has ended.
    running: Mutex<Option<(oneshot::Sender<()>, oneshot::Receiver<()>)>>,
}

impl OwnTransport {
    /// Creates the transport of a node. It is not started yet.
    pub fn new(identity: Identity, hub: Arc<Hub>) -> Arc<OwnTransport> {
        Arc::new(OwnTransport { identity, hub, running: Mutex::default() })
    }
}

#[async_trait]
impl Transport for OwnTransport {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        let (to, items) = mpsc::sync_channel(WAITING_MAX);
        let (stops, gone) = oneshot::channel();
        let (ends, ended) = oneshot::channel();
        let node = Node { identity: self.identity, to, gone: gone.shared() };
        self.hub.nodes().insert(self.identity.node, node);
        *self.running.lock().unwrap_or_else(PoisonError::into_inner) = Some((stops, ended));
        // The runtime starts the thread, so that a simulator can control it.
        let deliver = move || {
            // Neither `inbox` nor `service` blocks this thread.
            for item in items {
                match item {
                    Item::Packet(packet) => inbox.deliver(*packet),
                    // All senders in this process are trusted. Pass the requests of other senders to
                    // `call`, which refuses forwarded commands.
                    Item::Request(request, reply) => service.call_from_node(request, reply),
                }
            }
            let _ = ends.send(());
        };
        self.hub.runtime.spawn_blocking("own transport", Box::new(deliver));
    }

    /// The hub finds nodes by their ids, so this transport ignores the addresses.
    fn set_peers(&self, _: &[Member]) {}

    /// Never waits, because a hung peer must not delay the loop of this node. A packet that does
    /// not fit into the queue is lost, and the Raft protocol sends it again.
    fn send(&self, packet: Packet) {
        let nodes = self.hub.nodes();
        // A stopped node sends nothing, and no packet may reach another cluster.
        if nodes.get(&self.identity.node).is_some_and(|own| own.identity == self.identity)
            && let Some(node) = nodes.get(&packet.to())
            && node.identity.cluster == self.identity.cluster
        {
            let _ = node.to.try_send(Item::Packet(Box::new(packet)));
        }
    }

    async fn shutdown(&self) {
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some((stops, ended)) = running else { return };
        // This refuses new calls, and closes the queue. The thread ends once the queue is empty.
        self.hub.nodes().remove(&self.identity.node);
        let _ = ended.await;
        // The stopping node has answered its calls by now. Any other caller must stop waiting.
        drop(stops);
    }
}

/// Connects clients to the nodes.
pub struct OwnConnector {
    /// Once this is set, the connector calls only nodes of that cluster.
    cluster: OnceLock<ClusterId>,
    hub: Arc<Hub>,
}

impl OwnConnector {
    /// Creates a connector to the nodes of `cluster`, or to all nodes of `hub`.
    pub fn new(cluster: Option<ClusterId>, hub: Arc<Hub>) -> Arc<OwnConnector> {
        Arc::new(OwnConnector { cluster: cluster.map(OnceLock::from).unwrap_or_default(), hub })
    }
}

#[async_trait]
impl Connector for OwnConnector {
    async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        // `NotSent` promises that the request never takes effect. After the request was sent, every
        // error is `MaybeSent`.
        let not_sent = |reason: &str| CallError::NotSent { to, reason: reason.to_owned() };
        let maybe_sent = |reason: &str| CallError::MaybeSent { to, reason: reason.to_owned() };
        let node = self.hub.nodes().get(&to).cloned();
        let Node { identity, to: queue, gone } = node.ok_or_else(|| not_sent("it is not there"))?;
        if let Some(own) = self.cluster_id().filter(|own| *own != identity.cluster) {
            return Err(not_sent(&format!(
                "it belongs to cluster {}, not {own}",
                identity.cluster
            )));
        }
        let (sender, answer) = oneshot::channel();
        let reply = Reply::new(move |answer| {
            let _ = sender.send(answer);
        });
        queue
            .try_send(Item::Request(request, reply))
            .map_err(|_| not_sent("it is gone, or too much waits for it"))?;
        drop(queue);
        // The call ends with the answer, the stop of the node, or the deadline, whichever comes
        // first.
        let end = select(gone, self.hub.runtime.sleep(deadline));
        match select(answer, end).await {
            Either::Left((Ok(Some(answer)), _)) => Ok(answer),
            Either::Left((Ok(None) | Err(_), _)) => Err(maybe_sent("it gave no answer")),
            Either::Right((Either::Left(_), _)) => Err(maybe_sent("it is gone")),
            Either::Right((Either::Right(_), _)) => Err(maybe_sent("no answer came in time")),
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.hub.ids.clone()
    }

    fn stay_in(&self, cluster: ClusterId) {
        let _ = self.cluster.set(cluster);
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// An automatic start finds its cluster with this method, so it must reach nodes of any cluster.
    async fn identify(&self, address: &str, _: Duration) -> Result<Identity, IdentifyError> {
        let nodes = self.hub.nodes();
        let node = nodes.values().find(|node| address_of(node.identity.node) == address);
        let absent = || IdentifyError { address: address.into(), reason: "it is not there".into() };
        node.map(|node| node.identity).ok_or_else(absent)
    }
}

/// Gives a node its transport and its connectors.
struct Factory(Arc<Hub>);

#[async_trait]
impl TransportFactory for Factory {
    /// A node uses this connector to find its cluster, and to forward commands to the leader.
    fn connector(&self, cluster: Option<ClusterId>) -> Arc<dyn Connector> {
        OwnConnector::new(cluster, Arc::clone(&self.0))
    }

    /// A new node listens twice: first to find its cluster, and then as a member of it.
    async fn listen(&self, identity: Identity) -> Result<Arc<dyn Transport>, BindError> {
        Ok(OwnTransport::new(identity, Arc::clone(&self.0)))
    }
}

/// Runs three replicas of a counter, and stops their leader.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let ids = [1, 2, 3].map(NodeId);
    let hub = Hub::new(&ids, Arc::clone(&runtime));
    let cluster = Cluster::new(ids.map(|id| (id, address_of(id))))?;
    let dir = tempfile::tempdir()?;
    let mut replicas = Vec::new();
    for id in ids {
        let data = dir.path().join(id.to_string());
        std::fs::create_dir(&data)?;
        if id == ids[0] {
            // Your installation does this once, and not at each start.
            raft_rsm::init(&data)?;
        }
        let options =
            ServeOptions::auto(&cluster, id, data).own_transport(Factory(Arc::clone(&hub)));
        replicas.push(block_on(options.serve(Counter(0)))?);
    }
    // The nodes form their cluster in the background.
    for replica in &replicas {
        if !block_on(replica.status_changes().any(async |status| status.leader.is_some())) {
            return Err(block_on(replica.stopped()).into());
        }
    }
    let connector = OwnConnector::new(None, Arc::clone(&hub));
    let mut options = ClientOptions::default();
    options.deadline = Duration::from_secs(120);
    let client: Client<Counter> = Client::new(connector, Arc::clone(&runtime), options);
    // A session can repeat a command after a lost answer, and still applies it only once.
    let session = client.session();
    println!("the counter is {}", block_on(session.propose(&1))?);
    if let Some(leader) = replicas.iter().find(|replica| replica.status().role == Role::Leader) {
        println!("stopping the leader, node {}", leader.status().id);
        block_on(leader.shutdown());
    }
    println!("the counter is {}", block_on(session.propose(&1))?);
    block_on(session.close())?;
    for replica in &replicas {
        block_on(replica.shutdown());
    }
    Ok(())
}

struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, add: u64) -> u64 {
        self.0 += add;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

#[cfg(test)]
mod tests {
    use raft_rsm::Incarnation;
    use raft_rsm::testing::transport::Network;

    use super::*;

    struct OwnNetwork(Arc<Hub>);

    impl OwnNetwork {
        fn new() -> OwnNetwork {
            OwnNetwork(Hub::new(&[1, 2, 3].map(NodeId), Arc::new(ThreadRuntime::new())))
        }
    }

    impl Network for OwnNetwork {
        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::clone(&self.0.runtime)
        }

        fn transport(&self, id: NodeId) -> Arc<dyn Transport> {
            let identity =
                Identity { cluster: ClusterId(1), node: id, incarnation: Incarnation(1) };
            OwnTransport::new(identity, Arc::clone(&self.0))
        }

        fn peers(&self) -> Vec<Member> {
            self.0.ids.iter().map(|id| Member::new(*id, address_of(*id))).collect()
        }

        fn connector(&self) -> Arc<dyn Connector> {
            OwnConnector::new(None, Arc::clone(&self.0))
        }

        fn factory(&self, _: NodeId) -> Option<Arc<dyn TransportFactory>> {
            Some(Arc::new(Factory(Arc::clone(&self.0))))
        }
    }

    raft_rsm::transport_conformance!(OwnNetwork::new());

    #[test]
    fn the_example_runs() {
        main().unwrap();
    }
}
