//! Clients from `ConnectOptions` that get addresses without ids.

use futures::StreamExt;
use raft_rsm::transport::Tls;
use raft_rsm::{Addresses, Client, ConnectOptions, NodeId, block_on};

use super::harness::{Echo, Harness, PATIENCE, Sockets};

on_both_transports! {
    reader_with_one_plain_address_learns_and_subscribes
}

fn reader_with_one_plain_address_learns_and_subscribes(sockets: Sockets) {
    let harness = Harness::new(sockets, 1, 1);
    let list: Addresses = harness.cluster.address(NodeId(1)).unwrap().parse().unwrap();
    let client = |tls: Option<Tls>| -> Client<Echo> {
        let options = ConnectOptions::new(&list).deadline(PATIENCE).call_timeout(PATIENCE).tls(tls);
        match sockets {
            Sockets::Std => options.connect(),
            Sockets::Tokio => {
                options.tokio(crate::transport_tokio::runtime().handle().clone()).connect()
            }
        }
    };
    let mut counts = client(Some(harness.tls("read"))).subscribe(&());
    assert_eq!(block_on(counts.next()).unwrap().unwrap().answer, 0);
    harness.serves();
    assert_eq!(block_on(counts.next()).unwrap().unwrap().answer, 1);
    assert!(block_on(client(None).discover()).unwrap_err().is_tls_refusal());
}
