//! The roles of the clients of hosts.

use raft_rsm::{NodeId, block_on};
use test_cluster::assert_fails;

use super::harness::{Harness, Sockets};
use crate::hosts::{ONE, Site, Sum, connect_options};

#[test]
fn only_an_operator_changes_groups() {
    let harness = Harness::new(Sockets::Std, 0, 1);
    let mut site = Site::stopped(2);
    (1..=2).for_each(|id| site.start(id, |it| it.tls(harness.tls(&format!("node/{id}")))));
    let client = |owner| connect_options(&site.list).tls(harness.tls(owner)).connect_hosts();
    block_on(client("operator/alice").create::<Sum>(ONE, &[NodeId(1), NodeId(2)])).unwrap();
    for owner in ["write/bob", "node/3"] {
        assert_fails(block_on(client(owner).destroy(ONE)), "needs the role operator");
    }
    let add = |owner| block_on(client(owner).group::<Sum>(ONE).propose_once(b"first", &1));
    assert_fails(add("read/carol"), "needs the role write");
    assert_eq!(add("write/dave"), Ok(1));
}
