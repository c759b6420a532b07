//! Forwarded commands, for which a node shows its own certificate and names the original client.

use std::sync::Arc;

use bytes::Bytes;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::transport::{Connector, TcpConnector};
use raft_rsm::{Access, NodeId, Principal, ProposeError, QueryError, Role, block_on};

use super::harness::{Harness, PATIENCE, Sockets, patient_limits};

on_both_transports! {
    forwarded_command_has_the_rights_of_its_client
    leader_checks_the_node_and_the_original_client
}

fn forwarded_command_has_the_rights_of_its_client(sockets: Sockets) {
    let harness = Harness::with_early_leader(sockets, 2);
    harness.serves();
    let follower = harness.nodes.values().find(|node| node.status().role != Role::Leader).unwrap();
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
    // A follower gives up a read after three election timeouts, which a busy machine can exceed.
    let count = test_support::eventually("an answer", || match block_on(follower.query(())) {
        Err(QueryError::TimedOut) => None,
        result => Some(result),
    });
    assert_eq!(count, Ok(3));
}

fn leader_checks_the_node_and_the_original_client(sockets: Sockets) {
    let harness = Harness::new(sockets, 1, 1);
    harness.serves();
    let forward = |owner: &str, name: &str, role: &str| {
        let nodes = harness.cluster.clone();
        let runtime = Arc::new(ThreadRuntime::new());
        let connector =
            TcpConnector::with_tls(nodes, None, patient_limits(), harness.tls(owner), runtime);
        // No incarnation, the origin "client", and the payload of a plain command.
        let body = (0_u8, 2_u8, name, role, 1_u8, [0_u8; 8], "private");
        let request = Bytes::from(postcard::to_extend(&body, vec![1, 16]).unwrap());
        let answer = block_on(connector.call(NodeId(1), request, PATIENCE)).unwrap();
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
    assert_eq!(block_on(harness.nodes[&1].query(())), Ok(2));
}
