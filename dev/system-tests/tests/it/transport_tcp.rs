//! [`TcpTransport`] passes the conformance suite.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raft_rsm::raft_core::{Member, NodeId};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::transport::Network;
use raft_rsm::transport::{
    BindError, Connector, TcpConnector, TcpLimits, TcpOptions, TcpTransport, TokioConnector,
    TokioTransport, Transport, TransportFactory,
};
use raft_rsm::{Cluster, ClusterId, Identity, Incarnation, Runtime, block_on};
use test_cluster::{CLUSTER, patient_limits};
use test_support::assert_contains;

use crate::sockets::Sockets;
use crate::transport_tokio::runtime as tokio_runtime;

/// Nodes that listen on free ports of this machine.
#[derive(Clone)]
pub(crate) struct Tcp {
    sockets: Sockets,
    runtime: Arc<dyn Runtime>,
    nodes: Arc<Mutex<BTreeMap<NodeId, Node>>>,
}

struct Node {
    address: String,
    _transport: Arc<dyn Transport>,
}

impl Tcp {
    pub(crate) fn new(sockets: Sockets) -> Tcp {
        let runtime: Arc<dyn Runtime> = match sockets {
            Sockets::Std => Arc::new(ThreadRuntime::new()),
            Sockets::Tokio => tokio_runtime(),
        };
        Tcp { sockets, runtime, nodes: Arc::default() }
    }
}

#[async_trait::async_trait]
impl TransportFactory for Tcp {
    fn connector(&self, id: Option<ClusterId>) -> Arc<dyn Connector> {
        let nodes = self.nodes.lock().unwrap();
        let nodes = cluster(nodes.iter().map(|(id, node)| (*id, &*node.address)));
        match self.sockets {
            Sockets::Std => TcpConnector::new(nodes, id, patient_limits(), self.runtime()),
            Sockets::Tokio => TokioConnector::new(nodes, id, patient_limits(), tokio_runtime()),
        }
    }

    async fn listen(&self, identity: Identity) -> Result<Arc<dyn Transport>, BindError> {
        let id = identity.node;
        let mut nodes = self.nodes.lock().unwrap();
        let address =
            nodes.remove(&id).map_or_else(test_support::free_address, |node| node.address);
        let options = TcpOptions { identity, ..options(id, &address) };
        let transport: Arc<dyn Transport> = match self.sockets {
            Sockets::Std => TcpTransport::bind(options, self.runtime())?,
            Sockets::Tokio => TokioTransport::bind(options, tokio_runtime())?,
        };
        nodes.insert(id, Node { address, _transport: Arc::clone(&transport) });
        Ok(transport)
    }
}

fn cluster<'a>(addresses: impl Iterator<Item = (NodeId, &'a str)>) -> Cluster {
    let parts: Vec<String> = addresses.map(|(id, address)| format!("{id}={address}")).collect();
    parts.join(",").parse().unwrap()
}

pub(crate) fn options(id: NodeId, listen: &str) -> TcpOptions {
    let identity = Identity { cluster: CLUSTER, node: id, incarnation: incarnation(id) };
    let peers = cluster([(id, listen)].into_iter());
    // A shutdown waits this long for an open request. A node repeats a dial that times out.
    let limits =
        TcpLimits { connect_timeout: TcpLimits::default().connect_timeout, ..patient_limits() };
    TcpOptions { identity, listen: listen.to_owned(), advertise: None, peers, limits }
}

fn incarnation(id: NodeId) -> Incarnation {
    Incarnation(id.0 * 100)
}

impl Network for Tcp {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::clone(&self.runtime)
    }

    fn transport(&self, id: NodeId) -> Arc<dyn Transport> {
        block_on(self.listen(Identity { cluster: CLUSTER, node: id, incarnation: incarnation(id) }))
            .unwrap()
    }

    fn peers(&self) -> Vec<Member> {
        let nodes = self.nodes.lock().unwrap();
        nodes
            .iter()
            .map(|(id, node)| Member::of_incarnation(*id, incarnation(*id), node.address.clone()))
            .collect()
    }

    fn connector(&self) -> Arc<dyn Connector> {
        TransportFactory::connector(self, Some(CLUSTER))
    }

    fn factory(&self, _: NodeId) -> Option<Arc<dyn TransportFactory>> {
        Some(Arc::new(self.clone()))
    }

    fn has_connections(&self) -> bool {
        true
    }
}

raft_rsm::transport_conformance!(Tcp::new(Sockets::Std));

#[test]
fn bind_error_names_an_address_in_use() {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    let bind = |listen: &str| TcpTransport::bind(options(NodeId(1), listen), Arc::clone(&runtime));
    let first = bind("127.0.0.1:0").unwrap();
    let address = first.local_address().to_string();
    assert_contains(&bind(&address).unwrap_err(), &[&address]);
}

#[test]
fn transport_without_tls_refuses_a_network() {
    let bound = TcpTransport::bind(options(NodeId(1), "0.0.0.0:0"), Arc::new(ThreadRuntime::new()));
    test_cluster::assert_fails(bound, "raftctl key");
}
