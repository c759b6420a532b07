//! An implementation of `Transport`, with the conformance tests that check it.
//!
//! If you have byte streams, `raft_rsm::transport::Streams` needs far less code.
//!
//! All nodes run in one process. Each node has a thread, which receives from a bounded channel of
//! the standard library. Replace the channels with your sockets, message bus or shared memory. The
//! comments and the conformance suite at the end of this file say what must stay true. If you need
//! a binary form of the packets, use `raft_rsm::wire`.
//!
//! ```text
//! cargo run  -p raft-rsm --example own_transport     # three replicas on it
//! cargo test -p raft-rsm --example own_transport     # each sentence of the contract
//! ```

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, Shared, select};
use raft_rsm::raft_core::{Configuration, Member, NodeId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::MemoryStorage;
use raft_rsm::transport::{CallError, Connector, Inbox, Packet, Reply, Service, Transport};
use raft_rsm::{
    Client, ClientOptions, Context, Options, Raft, Runtime, SnapshotView, StateMachine, block_on,
};

/// The maximum number of items in the queue of a node. When the queue is full, packets are dropped
/// and requests are refused.
const WAITING_MAX: usize = 1024;

/// An item in the queue of a node.
enum Item {
    Packet(Box<Packet>),
    Request(Bytes, Reply),
    /// The connection to this peer is closed.
    Disconnected(NodeId),
    Stop,
}

/// A running node.
#[derive(Clone)]
struct Node {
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

/// The transport of one node.
pub struct OwnTransport {
    id: NodeId,
    hub: Arc<Hub>,
    /// The sender is dropped when the node stops, which completes [`Node::gone`]. The receiver
    /// completes when the node's thread has ended.
    running: Mutex<Option<(oneshot::Sender<()>, oneshot::Receiver<()>)>>,
}

impl OwnTransport {
    /// Creates the transport of node `id`. It is not started yet.
    pub fn new(id: NodeId, hub: Arc<Hub>) -> Arc<OwnTransport> {
        Arc::new(OwnTransport { id, hub, running: Mutex::default() })
    }
}

#[async_trait]
impl Transport for OwnTransport {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        let (to, items) = mpsc::sync_channel(WAITING_MAX);
        let (stops, gone) = oneshot::channel();
        let (ends, ended) = oneshot::channel();
        let node = Node { to, gone: gone.shared() };
        self.hub.nodes().insert(self.id, node);
        *self.running.lock().unwrap_or_else(PoisonError::into_inner) = Some((stops, ended));
        // The runtime starts the thread, so that a simulator can control it.
        let deliver = move || {
            while let Ok(item) = items.recv() {
                match item {
                    // These calls never block this thread.
                    Item::Packet(packet) => inbox.deliver(*packet),
                    // All senders in this process are trusted. Pass the requests of other senders to
                    // `call`, which refuses forwarded commands.
                    Item::Request(request, reply) => service.call_from_node(request, reply),
                    Item::Disconnected(peer) => inbox.disconnected(peer),
                    Item::Stop => break,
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
        // A stopped node sends nothing.
        if let (true, Some(node)) = (nodes.contains_key(&self.id), nodes.get(&packet.to())) {
            let _ = node.to.try_send(Item::Packet(Box::new(packet)));
        }
    }

    /// With this, a follower can forward commands to the leader.
    fn connector(&self) -> Option<Arc<dyn Connector>> {
        Some(OwnConnector::new(Arc::clone(&self.hub)))
    }

    async fn shutdown(&self) {
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some((stops, ended)) = running else { return };
        let own = self.hub.nodes().remove(&self.id);
        drop(stops);
        // With this message, peers learn of the stop without waiting for a timeout. If this node
        // was the leader, a follower starts an election at once.
        let others: Vec<Node> = self.hub.nodes().values().cloned().collect();
        for other in others {
            let _ = other.to.try_send(Item::Disconnected(self.id));
        }
        // The thread drops the requests that are still in the queue, and their clients learn that
        // there is no answer. If the queue is full, `Stop` is not needed: the thread ends when the
        // last sender is dropped.
        if let Some(own) = own {
            let _ = own.to.try_send(Item::Stop);
        }
        let _ = ended.await;
    }
}

/// Connects clients to the nodes.
pub struct OwnConnector {
    hub: Arc<Hub>,
}

impl OwnConnector {
    /// Creates a connector to all nodes of `hub`.
    pub fn new(hub: Arc<Hub>) -> Arc<OwnConnector> {
        Arc::new(OwnConnector { hub })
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
        let Some(Node { to: queue, gone }) = node else { return Err(not_sent("it is not there")) };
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
}

/// Runs three replicas of a counter, and stops their leader.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let ids = [1, 2, 3].map(NodeId);
    let hub = Hub::new(&ids, Arc::clone(&runtime));
    let mut replicas = Vec::new();
    for id in ids {
        let storage = Arc::new(MemoryStorage::new(Configuration::new(ids, [])));
        let transport = OwnTransport::new(id, Arc::clone(&hub));
        let options = Options::new(id);
        let runtime = Arc::clone(&runtime);
        replicas.push(block_on(Raft::start(options, Counter(0), storage, transport, runtime))?);
    }
    let connector = OwnConnector::new(Arc::clone(&hub));
    let client: Client<Counter> =
        Client::new(connector, Arc::clone(&runtime), ClientOptions::default());
    println!("the counter is {}", block_on(client.propose(&1))?);
    if let Some(leader) = replicas.iter().find(|replica| {
        let status = replica.status();
        status.leader == Some(status.id)
    }) {
        println!("stopping the leader, node {}", leader.status().id);
        block_on(leader.shutdown());
    }
    println!("the counter is {}", block_on(client.propose(&1))?);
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
            OwnTransport::new(id, Arc::clone(&self.0))
        }

        fn peers(&self) -> Vec<Member> {
            self.0.ids.iter().map(|id| Member::new(*id, "")).collect()
        }

        fn connector(&self) -> Arc<dyn Connector> {
            OwnConnector::new(Arc::clone(&self.0))
        }
    }

    raft_rsm::transport_conformance!(OwnNetwork::new());

    #[test]
    fn the_example_runs() {
        main().unwrap();
    }
}
