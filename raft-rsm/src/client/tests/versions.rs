//! Tests of new commands during an upgrade.

use super::*;

/// Sends a new command to nodes with an old program. Node 3 has the new program or is down, and `third` returns
/// its reaction.
fn result_of_new_command(third: fn(NodeId) -> Result<Failure, CallError>) -> ClientError {
    let connector = FnConnector::answering(&NODES, move |to, _| {
        let failure = match to {
            NodeId(3) => third(to)?,
            _ => Failure::Unreadable { problem: "old".to_owned() },
        };
        Ok(protocol::encode_response::<()>(Err(failure)))
    });
    let client = Client::<()>::new(Arc::new(connector), clock(), ClientOptions::default());
    let request = protocol::encode_machine_request(Kind::Propose, 2, &()).unwrap();
    let plan = client.router.plan(RequiredNode::Leader, AfterMaybe::GiveUp);
    let result = client.router.execute(request, plan);
    crate::block_on(result).unwrap_err()
}

fn unreadable_at_node_2() -> ClientError {
    let reason = "node 2 cannot read this request of version 2 of the state machine: old";
    Cause::OtherTypes.because(reason).refused()
}

#[test]
fn new_command_fails_definitely_while_an_old_node_leads() {
    let error = result_of_new_command(|_| Ok(Failure::NotLeader { leader: Some(NodeId(2)) }));
    assert_eq!(error, unreadable_at_node_2());
    assert!(error.to_string().contains(OTHER_SERVICE) && !error.is_busy(), "{error}");
}

#[test]
fn new_command_fails_definitely_if_all_reachable_nodes_are_old() {
    let error = result_of_new_command(|to| {
        Err(CallError::NotSent { to, reason: "the node is down".to_owned() })
    });
    assert_eq!(error, unreadable_at_node_2());
}
