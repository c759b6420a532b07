//! A transport of a user decides which senders may forward commands.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use raft_rsm::raft_core::Member;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::MemoryStorage;
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::transport::{Connector, Inbox, Packet, Reply, Service, Transport};
use raft_rsm::wire::{Outcome, Request, read_answer, read_request};
use raft_rsm::{
    Access, Authorization, Configuration, Context, NodeId, Options, Principal, ProposeError, Raft,
    Runtime, StateMachine, block_on,
};
use test_cluster::snapshots_of;
use test_support::eventually;

use crate::logs::{has_line, record_logs};

/// Takes no command of a client.
struct Private;

impl StateMachine for Private {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn authorization(&self) -> Authorization<()> {
        Arc::new(|_, ()| Err("it is private".to_owned()))
    }

    fn apply(&mut self, _: &Context, (): ()) {}

    fn query(&self, (): ()) {}

    snapshots_of!(());
}

#[derive(Default)]
struct Own(OnceLock<Arc<dyn Service>>);

#[async_trait]
impl Transport for Own {
    fn start(&self, _: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        self.0.get_or_init(|| service);
    }

    fn set_peers(&self, _: &[Member]) {}

    fn send(&self, _: Packet) {}

    async fn shutdown(&self) {}
}

/// A wrapper that has only the method of the first release.
struct Wrapper(Arc<dyn Service>);

impl Service for Wrapper {
    fn call(&self, request: Bytes, reply: Reply) {
        self.0.call(request, reply);
    }
}

/// Passes a forwarded command to `call`, and returns the answer.
fn forward(call: impl FnOnce(Bytes, Reply)) -> Bytes {
    // No incarnation, the origin "node", and the payload of a plain command.
    let request = postcard::to_extend(&(0_u8, 0_u8, 1_u8, [0_u8; 8]), vec![1, 16]).unwrap();
    assert_eq!(read_request(&request), Some(Request::Forwarded));
    let (sender, answer) = oneshot::channel();
    call(request.into(), Reply::new(move |answer| _ = sender.send(answer)));
    block_on(answer).unwrap().unwrap()
}

#[test]
fn leader_takes_forwarded_commands_only_from_nodes() {
    let id = NodeId(1);
    let transport = Arc::new(Own::default());
    let storage = Arc::new(MemoryStorage::new(Configuration::new([id], [])));
    let runtime = Arc::new(ThreadRuntime::new());
    let started = Raft::start(Options::new(id), Private, storage, transport.clone(), runtime);
    let raft = block_on(started).unwrap();
    let service = transport.0.get().unwrap();
    let wrapper = Wrapper(Arc::clone(service));
    let operator = Principal::new("bob", Access::Operator);
    for (answer, text) in [
        (forward(|it, reply| service.call(it, reply)), "only a node"),
        (forward(|it, reply| wrapper.call_from_node(it, reply)), "only a node"),
        (forward(|it, reply| _ = service.call_as(&operator, it, reply)), "is no node"),
    ] {
        assert!(String::from_utf8_lossy(&answer).contains(text), "{answer:?}");
    }
    // This call waits until the node leads.
    block_on(raft.forwarding().propose(())).unwrap();
    let answer = forward(|it, reply| service.call_from_node(it, reply));
    assert_eq!(read_answer(&answer), Some(Outcome::Answered(&[])));
    block_on(raft.shutdown());
}

/// Gives all requests of its node to [`Service::call`].
struct WithoutNodes(Arc<dyn Transport>);

#[async_trait]
impl Transport for WithoutNodes {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        self.0.start(inbox, Arc::new(Wrapper(service)));
    }

    fn set_peers(&self, peers: &[Member]) {
        self.0.set_peers(peers);
    }

    fn send(&self, packet: Packet) {
        self.0.send(packet);
    }

    fn connector(&self) -> Option<Arc<dyn Connector>> {
        self.0.connector()
    }

    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

#[test]
fn transport_without_call_from_node_refers_to_leader() {
    record_logs();
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let network = MemoryNetwork::new(Arc::clone(&runtime), MemoryOptions::default());
    let [leader, learner] = [1, 2].map(NodeId).map(|id| {
        let storage = Arc::new(MemoryStorage::new(Configuration::new([NodeId(1)], [NodeId(2)])));
        let transport = Arc::new(WithoutNodes(network.transport(id)));
        block_on(Raft::start(Options::new(id), (), storage, transport, runtime.clone())).unwrap()
    });
    eventually("a leader", || learner.status().leader);
    let refused = block_on(learner.forwarding().propose(()));
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(NodeId(1)) }));
    assert!(has_line(&["WARN", "Service::call_from_node"]));
    block_on(learner.shutdown());
    block_on(leader.shutdown());
}
