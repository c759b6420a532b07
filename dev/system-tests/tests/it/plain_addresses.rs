//! Clients that get addresses without ids, on real sockets.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use raft_rsm::raft_core::Member;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::{
    Addresses, Begin, Client, ClientError, ClusterId, ConnectOptions, MembershipChange, NodeId,
    block_on,
};
use test_cluster::{Ahead, Command, Counter, Kind, connect_options, create_by_hand, node_ids};
use test_support::{TIME_LIMIT, assert_contains, member_list};

type Site = test_cluster::Site<Counter>;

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

/// Starts the first `running` of `count` nodes, behind proxies. The addresses of the members are those of the
/// proxies. Unless `is_reachable`, they lead nowhere.
fn behind_proxies(running: u64, count: usize, is_reachable: bool) -> Site {
    let ports: Vec<_> = (0..count).map(|_| port()).collect();
    let listed: Vec<_> = ports.iter().map(|it| it.local_addr().unwrap().to_string()).collect();
    let mut site = Site::stopped(Kind::Files, count, |_| Counter::default());
    site.set_list(member_list(&listed).parse().unwrap());
    for (id, port) in (1..).zip(ports) {
        create_by_hand(&site.path(id), NodeId(id), site.list().default_id(), site.list());
        let own = (id <= running).then(|| serve(&mut site, id, Begin::Again));
        proxy(port, own.into_iter().filter(|_| is_reachable).collect());
    }
    site
}

/// Starts a node, and returns the address on which it listens.
fn serve(site: &mut Site, id: u64, begin: Begin) -> String {
    let mut options = site.begin_options(id, begin).listen("127.0.0.1:0");
    if let Some(address) = site.list().address(NodeId(id)) {
        options = options.advertise(address);
    }
    // A shutdown waits this long for the connections of the proxies.
    let options = options.limits(|limits| limits.connect_timeout = Duration::from_millis(200));
    site.serve(id, options).unwrap();
    site.nodes[&id].local_address().unwrap().to_string()
}

fn listening(site: &Site) -> Vec<String> {
    site.nodes.values().map(|raft| raft.local_address().unwrap().to_string()).collect()
}

/// A client waits at most one second for some answers, whatever its options say. So its clock must leave out stalls.
fn options(list: &str) -> ConnectOptions {
    let list: Addresses = list.parse().unwrap();
    connect_options(list).runtime(Arc::new(Ahead::new(Arc::new(ThreadRuntime::new()))))
}

fn client(list: &str) -> Client<Counter> {
    options(list).connect()
}

#[test]
fn any_one_address_or_a_load_balancer_finds_the_leader() {
    let site = behind_proxies(3, 3, true);
    let balancer = proxy(port(), listening(&site));
    let lists = [site.address(1), site.address(2), site.address(3), &balancer];
    for (count, list) in (1..).zip(lists) {
        let client = client(list);
        assert_eq!(block_on(client.session().propose(&Command::Inc)), Ok(count));
        assert_eq!(client.nodes(), node_ids(&[1, 2, 3]));
    }

    let client = client(site.address(1));
    block_on(client.discover()).unwrap();
    block_on(site.nodes[&1].shutdown());
    assert_eq!(block_on(client.query(&())), Ok(4), "the only listed node is gone");
}

#[test]
fn status_works_without_leader_and_with_nodes_down() {
    let site = behind_proxies(1, 3, true);
    let list = [3, 1, 2].map(|id| site.address(id)).join(",");
    let cluster = site.nodes[&1].cluster_id();
    for options in [options(&list), options(&list).cluster_id(cluster)] {
        let status = block_on(options.connect::<Counter>().status(NodeId(1))).unwrap();
        assert_eq!((status.id, status.leader), (NodeId(1), None));
        let client = options.connect::<Counter>();
        assert_eq!(block_on(client.discover()), Ok(node_ids(&[1, 2, 3])));
        assert_contains(&block_on(client.status(NodeId(3))).unwrap_err(), &[site.address(3)]);
    }
}

#[test]
fn load_balancer_or_tunnels_reach_each_hidden_node() {
    let site = behind_proxies(3, 3, false);
    for list in [proxy(port(), listening(&site)), listening(&site).join(",")] {
        let client = client(&list);
        for id in node_ids(&[3, 2, 1]) {
            assert_eq!(block_on(client.status(id)).map(|status| status.id), Ok(id));
        }
    }
}

#[test]
fn listed_node_that_is_no_member_is_found_and_added() {
    let mut site = behind_proxies(1, 1, true);
    let new = serve(&mut site, 2, Begin::Join);
    let client = client(&format!("{new},{}", site.address(1)));
    assert_eq!(block_on(client.discover()), Ok(node_ids(&[1, 2])));
    let add = MembershipChange::AddLearner(Member::new(NodeId(2), new));
    assert!(block_on(client.change_membership(&add, TIME_LIMIT)).unwrap().contains(NodeId(2)));
}

#[test]
fn node_of_another_cluster_at_plain_address_is_not_used() {
    let ours = behind_proxies(2, 2, true);
    let foreign = behind_proxies(1, 1, true);
    let list = [foreign.address(1), ours.address(1), ours.address(2)].join(",");
    assert_eq!(block_on(client(&list).session().propose(&Command::Inc)), Ok(1));
    let chosen = options(&list).cluster_id(foreign.nodes[&1].cluster_id()).connect::<Counter>();
    assert_eq!(block_on(chosen.query(&())), Ok(0));
    assert_eq!(chosen.nodes(), node_ids(&[1]));

    let tie = client(&[foreign.address(1), ours.address(1)].join(","));
    assert_contains(&block_on(tie.discover()).unwrap_err(), &["different clusters"]);
    let neither = options(&list).cluster_id(ClusterId(1)).connect::<Counter>();
    let error = block_on(neither.discover()).unwrap_err().to_string();
    assert_contains(&error, &[&format!("not {}", ClusterId(1))]);
}

#[test]
fn error_without_any_node_names_each_address() {
    let list = [proxy(port(), Vec::new()), proxy(port(), Vec::new())];
    let options = options(&list.join(",")).deadline(Duration::from_millis(100));
    let client = options.connect::<Counter>();
    for error in [block_on(client.discover()).err(), block_on(client.propose(&Command::Inc)).err()]
    {
        let Some(ClientError::Unavailable { reason, .. }) = error else { panic!("{error:?}") };
        assert!(
            list.iter().all(|it| reason.contains(it)) && !reason.contains("node 0"),
            "{reason}"
        );
    }
}
