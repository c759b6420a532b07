//! The role that a backup over the network needs.

use raft_rsm::{NodeId, block_on, with_causes};

use super::secured::Secured;
use crate::sockets::{Sockets, on_both_transports};

on_both_transports! {
    only_an_operator_gets_a_backup
}

fn only_an_operator_gets_a_backup(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    site.serves();
    let to = site.folder("backup");
    let back_up = |owner| block_on(site.client(site.tls(owner)).back_up(NodeId(1), &to, |_, _| ()));
    for owner in ["write/bob", "node/2"] {
        let refused = with_causes(&back_up(owner).unwrap_err());
        assert!(refused.contains("needs the role operator") && !to.exists(), "{refused}");
    }
    assert!(back_up("operator/alice").unwrap().is_member());
}
