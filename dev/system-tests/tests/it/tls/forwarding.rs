//! Forwarded commands, for which a node shows its own certificate and names the original client.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::{Connector, TcpConnector};
use raft_rsm::{Access, ClientError, NodeId, Principal, ProposeError, block_on};
use test_cluster::patient_limits;
use test_support::TIME_LIMIT;

use super::secured::Secured;
use crate::sockets::{Sockets, on_both_transports};

on_both_transports! {
    forwarded_command_has_the_rights_of_its_client
    session_at_a_node_has_the_rights_of_its_client
    ordered_session_has_the_rights_of_its_client
    leader_checks_the_node_and_the_original_client
}

fn forwarded_command_has_the_rights_of_its_client(sockets: Sockets) {
    let site = Secured::stable(sockets, 2);
    site.serves();
    let follower = site.follower();
    let private = |client: Option<(&str, Access)>| {
        let client = client.map(|(name, access)| Principal::new(name, access));
        block_on(follower.forwarding().for_client(client).propose("private".to_owned()))
    };
    let refused = |problem: &str| Err(ProposeError::NotAdmitted { problem: problem.to_owned() });
    assert_eq!(private(Some(("alice", Access::Write))), Ok("private".to_owned()));
    assert_eq!(private(Some(("bob", Access::Operator))), refused("bob is not alice"));
    assert_eq!(private(None), refused("a stranger is not alice"));
    let reader = private(Some(("alice", Access::Read))).unwrap_err().to_string();
    assert!(reader.contains("needs the role write"), "{reader}");
    let own = block_on(follower.forwarding().propose("private".to_owned()));
    assert_eq!(own, Ok("private".to_owned()), "the node's own command needs no authorization");
    assert_eq!(block_on(follower.query(())), Ok(3));
}

fn session_at_a_node_has_the_rights_of_its_client(sockets: Sockets) {
    let site = Secured::stable(sockets, 2);
    site.serves();
    let command = "private".to_owned();
    let refused = |reason: &str| Err(ClientError::NotAdmitted { reason: reason.to_owned() });
    for node in [site.follower(), site.leader()] {
        let private = |client: Option<(&str, Access)>| {
            let client = client.map(|(name, access)| Principal::new(name, access));
            block_on(node.forwarding().for_client(client).session().propose(&command))
        };
        assert_eq!(private(Some(("alice", Access::Write))), Ok(command.clone()));
        assert_eq!(private(Some(("bob", Access::Operator))), refused("bob is not alice"));
        assert_eq!(private(None), refused("a stranger is not alice"));
        let reader = private(Some(("alice", Access::Read))).unwrap_err().to_string();
        assert!(reader.contains("needs the role write"), "{reader}");
        assert_eq!(block_on(node.forwarding().session().propose(&command)), Ok(command.clone()));
    }
    assert_eq!(block_on(site.follower().query(())), Ok(5));
}

fn ordered_session_has_the_rights_of_its_client(sockets: Sockets) {
    let site = Secured::stable(sockets, 2);
    let bob = Some(Principal::new("bob", Access::Write));
    let at_follower = site.follower().forwarding().for_client(bob).session();
    for session in [at_follower.ordered(), site.client(site.tls("write/bob")).session().ordered()] {
        let calls = ["a", "b", "private", "c"].map(|text| session.propose(&text.to_owned()));
        let refused = Err(ClientError::NotAdmitted { reason: "bob is not alice".to_owned() });
        let echo = |text: &str| Ok(text.to_owned());
        assert_eq!(block_on(join_all(calls)), [echo("a"), echo("b"), refused, echo("c")]);
    }
}

fn leader_checks_the_node_and_the_original_client(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    site.serves();
    let forward = |owner: &str, name: &str, role: &str| {
        let nodes = site.list().clone();
        let runtime = Arc::new(ThreadRuntime::new());
        let connector =
            TcpConnector::with_tls(nodes, None, patient_limits(), site.tls(owner), runtime);
        // No incarnation, the origin "client", and the payload of a plain command.
        let body = (0_u8, 2_u8, name, role, 1_u8, [0_u8; 8], "private");
        let request = Bytes::from(postcard::to_extend(&body, vec![1, 16]).unwrap());
        let answer = block_on(connector.call(NodeId(1), request, TIME_LIMIT)).unwrap();
        String::from_utf8_lossy(&answer).into_owned()
    };
    for (owner, name, role, text) in [
        ("operator/bob", "alice", "write", "is no node"),
        ("write/alice", "alice", "write", "is no node"),
        ("node/2", "bob", "write", "bob is not alice"),
        ("node/2", "alice", "read", "needs the role write"),
        ("node/2", "alice", "king", "the leader cannot read"),
        ("node/2", "alice", "write", "private"),
    ] {
        let answer = forward(owner, name, role);
        assert!(answer.contains(text), "{owner} for {name}: {answer}");
    }
    assert_eq!(block_on(site.nodes[&1].query(())), Ok(2));
}
