//! The roles of the clients of hosts.

use raft_rsm::{NodeId, block_on};
use test_cluster::assert_fails;

use super::secured::Secured;
use crate::hosts::{ONE, Sum, stopped};
use crate::sockets::Sockets;

#[test]
fn only_an_operator_changes_groups() {
    let issuer = Secured::new(Sockets::Std, 0, 1);
    let mut site = stopped(2);
    (1..=2).for_each(|id| site.start_host(id, |it| it.tls(issuer.tls(&format!("node/{id}")))));
    let client = |owner| site.connect_options().tls(issuer.tls(owner)).connect_hosts();
    block_on(client("operator/alice").create::<Sum>(ONE, &[NodeId(1), NodeId(2)])).unwrap();
    for owner in ["write/bob", "node/3"] {
        assert_fails(block_on(client(owner).destroy(ONE)), "needs the role operator");
    }
    let add = |owner| block_on(client(owner).group::<Sum>(ONE).propose_once(b"first", &1));
    assert_fails(add("read/carol"), "needs the role write");
    assert_eq!(add("write/dave"), Ok(1));
}
