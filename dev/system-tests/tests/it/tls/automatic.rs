//! Automatic starts, in which each node has only its own certificate.

use std::fs;
use std::sync::Arc;

use bytes::Bytes;
use raft_rsm::raft_core::Member;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::{Connector, TcpConnector};
use raft_rsm::{Incarnation, NodeId, ProposeError, QueryError, StopReason, block_on};
use test_cluster::patient_limits;
use test_support::{TIME_LIMIT, wait_until};

use super::authority::Authority;
use super::secured::Secured;
use crate::sockets::{Sockets, on_both_transports};

on_both_transports! {
    nodes_start_one_after_the_other_and_replace_a_lost_disk
    waiting_node_refuses_requests_and_keeps_its_incarnation
    node_cannot_rejoin_in_the_name_of_another
    waiting_node_names_refusal_by_tls
}

fn nodes_start_one_after_the_other_and_replace_a_lost_disk(sockets: Sockets) {
    let mut site = Secured::new(sockets, 0, 3);
    for id in [2, 1, 3] {
        site.start_auto(id);
    }
    site.serves();
    wait_until("all take part", || site.nodes.values().all(|n| n.status().waits_for.is_none()));
    let before = site.nodes[&1].status().incarnation;

    // The founder loses its files, except hidden ones, as with `rm -r DIR/*`.
    site.stop(1);
    for file in fs::read_dir(site.path(1)).unwrap().map(Result::unwrap) {
        if !file.file_name().to_string_lossy().starts_with('.') {
            fs::remove_file(file.path()).or_else(|_| fs::remove_dir_all(file.path())).unwrap();
        }
    }
    site.start_auto(1);
    wait_until("node 1 takes part", || site.nodes[&1].status().waits_for.is_none());
    let status = site.nodes[&1].status();
    assert_ne!(status.incarnation, before);
    assert!(status.configuration.is_voter_as(NodeId(1), status.incarnation));
    assert_eq!(status.configuration.voters().len(), 3);
    wait_until("node 1 has the command", || block_on(site.nodes[&1].query(())) == Ok(1));

    site.start_auto(1);
    assert_eq!(site.nodes[&1].status().incarnation, status.incarnation, "a restart keeps it");
}

fn waiting_node_refuses_requests_and_keeps_its_incarnation(sockets: Sockets) {
    let mut site = Secured::new(sockets, 0, 2);
    site.start_auto(1);
    let node = site.nodes[&1].clone();
    let names_node_2 = |text: String| text.contains("node 2 does not answer");
    wait_until("the reason", || node.status().waits_for.is_some_and(names_node_2));
    assert!(node.status().tls.is_some());
    assert_eq!(
        block_on(node.propose(String::new())),
        Err(ProposeError::NotLeader { leader: None })
    );
    assert_eq!(block_on(node.query(())), Err(QueryError::NotLeader { leader: None }));

    let hidden = |site: &Secured| fs::read(site.path(1).join(".incarnation")).unwrap();
    let before = hidden(&site);
    site.start_auto(1);
    assert_eq!(block_on(node.stopped()), StopReason::Shutdown);
    assert_eq!(block_on(node.propose(String::new())), Err(ProposeError::Stopped));
    assert_eq!(hidden(&site), before);
}

fn waiting_node_names_refusal_by_tls(sockets: Sockets) {
    let mut site = Secured::new(sockets, 1, 2);
    site.authority = Authority::new("other");
    site.start_auto(2);
    let names_refusal = |text: String| text.contains("node 1: no secure connection");
    wait_until("the reason", || site.nodes[&2].status().waits_for.is_some_and(names_refusal));
}

fn node_cannot_rejoin_in_the_name_of_another(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let asks = |owner: &str, id| {
        let nodes = site.list().clone();
        let runtime = ThreadRuntime::new();
        let limits = patient_limits();
        let tls = site.tls(owner);
        let connector = TcpConnector::with_tls(nodes, None, limits, tls, Arc::new(runtime));
        let member = Member::of_incarnation(NodeId(id), Incarnation(7), "h:1");
        let request = postcard::to_extend(&member, vec![1, 14]).unwrap();
        let answer = block_on(connector.call(NodeId(1), Bytes::from(request), TIME_LIMIT)).unwrap();
        String::from_utf8_lossy(&answer).contains("needs the role operator")
    };
    assert!(asks("node/2", 3));
    assert!(asks("write/2", 2));
    assert!(!asks("node/2", 2));
}
