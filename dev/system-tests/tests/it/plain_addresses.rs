//! Clients that get addresses without ids, on real sockets.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;
use std::{io, thread};

use futures::future::join_all;
use raft_rsm::raft_core::Member;
use raft_rsm::{
    Addresses, Begin, Client, ClientError, Cluster, ClusterId, ConnectOptions, MembershipChange,
    NodeId, Raft, ServeOptions, block_on,
};
use test_cluster::{Command, Counter};

/// A test that hangs fails after this time.
const PATIENCE: Duration = Duration::from_secs(60);

/// Passes each connection to the next of `targets`, as a load balancer does. Without targets, it closes
/// each connection. Returns its address.
fn proxy(listener: TcpListener, targets: Vec<String>) -> String {
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let mut targets = targets.iter().cycle();
        for near in listener.incoming().flatten() {
            let Some(Ok(far)) = targets.next().map(TcpStream::connect) else { continue };
            for (from, to) in [(&near, &far), (&far, &near)] {
                let mut from = from.try_clone().unwrap();
                let mut to = to.try_clone().unwrap();
                to.set_nodelay(true).unwrap();
                thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        }
    });
    address
}

fn port() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

/// Nodes that listen behind proxies. The addresses of the members are those of the proxies.
struct Nodes {
    cluster: Cluster,
    running: Vec<Raft<Counter>>,
    dir: tempfile::TempDir,
}

impl Nodes {
    /// Starts the first `running` of `count` nodes. Unless `is_reachable`, the members' addresses lead
    /// nowhere.
    fn start(running: usize, count: usize, is_reachable: bool) -> Nodes {
        let ports: Vec<_> = (0..count).map(|_| port()).collect();
        let listed = (1..).zip(&ports).map(|(id, it)| format!("{id}={}", it.local_addr().unwrap()));
        let cluster: Cluster = listed.collect::<Vec<_>>().join(",").parse().unwrap();
        let mut nodes = Nodes { cluster, running: Vec::new(), dir: tempfile::tempdir().unwrap() };
        for (place, port) in ports.into_iter().enumerate() {
            let own = (place < running).then(|| nodes.serve(place as u64 + 1, Begin::Anew));
            proxy(port, own.into_iter().filter(|_| is_reachable).collect());
        }
        nodes
    }

    /// Starts a node, and returns the address on which it listens.
    fn serve(&mut self, id: u64, begin: Begin) -> String {
        let dir = self.dir.path().join(id.to_string());
        let mut options = ServeOptions::new(&self.cluster, NodeId(id), dir, begin)
            .listen("127.0.0.1:0")
            .limits(|limits| limits.connect_timeout = Duration::from_millis(200));
        if let Some(address) = self.cluster.address(NodeId(id)) {
            options = options.advertise(address);
        }
        self.running.push(block_on(options.serve(Counter::default())).unwrap());
        self.running.last().unwrap().local_address().unwrap().to_string()
    }

    fn member(&self, id: u64) -> &str {
        self.cluster.address(NodeId(id)).unwrap()
    }

    fn listening(&self) -> Vec<String> {
        self.running.iter().map(|raft| raft.local_address().unwrap().to_string()).collect()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        block_on(join_all(self.running.iter().map(Raft::shutdown)));
    }
}

fn options(list: &str) -> ConnectOptions {
    let list: Addresses = list.parse().unwrap();
    ConnectOptions::new(list).deadline(PATIENCE).call_timeout(PATIENCE)
}

fn client(list: &str) -> Client<Counter> {
    options(list).connect()
}

fn ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[test]
fn any_one_address_or_a_load_balancer_finds_the_leader() {
    let nodes = Nodes::start(3, 3, true);
    let balancer = proxy(port(), nodes.listening());
    let lists = [nodes.member(1), nodes.member(2), nodes.member(3), &balancer];
    for (count, list) in (1..).zip(lists) {
        let client = client(list);
        assert_eq!(block_on(client.session().propose(&Command::Inc)), Ok(count));
        assert_eq!(client.nodes(), ids(&[1, 2, 3]));
    }

    let client = client(nodes.member(1));
    block_on(client.discover()).unwrap();
    block_on(nodes.running[0].shutdown());
    assert_eq!(block_on(client.query(&())), Ok(4), "the only listed node is gone");
}

#[test]
fn status_works_without_leader_and_with_nodes_down() {
    let nodes = Nodes::start(1, 3, true);
    let list = [3, 1, 2].map(|id| nodes.member(id)).join(",");
    let cluster = nodes.running[0].cluster_id();
    for options in [options(&list), options(&list).cluster_id(cluster)] {
        let status = block_on(options.connect::<Counter>().status(NodeId(1))).unwrap();
        assert_eq!((status.id, status.leader), (NodeId(1), None));
        let client = options.connect::<Counter>();
        assert_eq!(block_on(client.discover()), Ok(ids(&[1, 2, 3])));
        let error = block_on(client.status(NodeId(3))).unwrap_err().to_string();
        assert!(error.contains(nodes.member(3)), "{error}");
    }
}

#[test]
fn load_balancer_or_tunnels_reach_each_hidden_node() {
    let nodes = Nodes::start(3, 3, false);
    for list in [proxy(port(), nodes.listening()), nodes.listening().join(",")] {
        let client = client(&list);
        for id in ids(&[3, 2, 1]) {
            assert_eq!(block_on(client.status(id)).map(|status| status.id), Ok(id));
        }
    }
}

#[test]
fn listed_node_that_is_no_member_is_found_and_added() {
    let mut nodes = Nodes::start(1, 1, true);
    let new = nodes.serve(2, Begin::Join);
    let client = client(&format!("{new},{}", nodes.member(1)));
    assert_eq!(block_on(client.discover()), Ok(ids(&[1, 2])));
    let add = MembershipChange::AddLearner(Member::new(NodeId(2), new));
    assert!(block_on(client.change_membership(&add, PATIENCE)).unwrap().contains(NodeId(2)));
}

#[test]
fn node_of_another_cluster_at_plain_address_is_not_used() {
    let ours = Nodes::start(2, 2, true);
    let foreign = Nodes::start(1, 1, true);
    let list = [foreign.member(1), ours.member(1), ours.member(2)].join(",");
    assert_eq!(block_on(client(&list).session().propose(&Command::Inc)), Ok(1));
    let chosen = options(&list).cluster_id(foreign.running[0].cluster_id()).connect::<Counter>();
    assert_eq!(block_on(chosen.query(&())), Ok(0));
    assert_eq!(chosen.nodes(), ids(&[1]));

    let tie = client(&[foreign.member(1), ours.member(1)].join(","));
    let error = block_on(tie.discover()).unwrap_err().to_string();
    assert!(error.contains("different clusters"), "{error}");
    let neither = options(&list).cluster_id(ClusterId(1)).connect::<Counter>();
    let error = block_on(neither.discover()).unwrap_err().to_string();
    assert!(error.contains(&format!("not {}", ClusterId(1))), "{error}");
}

#[test]
fn error_without_any_node_names_each_address() {
    let list = [proxy(port(), Vec::new()), proxy(port(), Vec::new())];
    let client = options(&list.join(",")).deadline(Duration::from_millis(100)).connect::<Counter>();
    for error in [block_on(client.discover()).err(), block_on(client.propose(&Command::Inc)).err()]
    {
        let Some(ClientError::Unavailable { reason }) = error else { panic!("{error:?}") };
        assert!(
            list.iter().all(|it| reason.contains(it)) && !reason.contains("node 0"),
            "{reason}"
        );
    }
}
