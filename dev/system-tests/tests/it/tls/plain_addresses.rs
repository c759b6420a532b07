//! Clients from `ConnectOptions` that get addresses without ids.

use futures::StreamExt;
use raft_rsm::transport::Tls;
use raft_rsm::{Addresses, Client, block_on};
use test_cluster::connect_options;

use super::secured::{Echo, Secured};
use crate::sockets::{Sockets, on_both_transports};

on_both_transports! {
    reader_with_one_plain_address_learns_and_subscribes
}

fn reader_with_one_plain_address_learns_and_subscribes(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let list: Addresses = site.address(1).parse().unwrap();
    let client = |tls: Option<Tls>| -> Client<Echo> {
        sockets.connect(connect_options(&list)).tls(tls).connect()
    };
    let mut counts = client(Some(site.tls("read"))).subscribe(&());
    assert_eq!(block_on(counts.next()).unwrap().unwrap().answer, 0);
    site.serves();
    assert_eq!(block_on(counts.next()).unwrap().unwrap().answer, 1);
    assert!(block_on(client(None).discover()).unwrap_err().is_tls_refusal());
}
