//! A cluster has grown from one node, and that node loses its disk while it still lists only itself.

use raft_rsm::raft_core::Member;
use raft_rsm::{Cluster, MembershipChange, NodeId, ProposeError, ServeOptions, block_on};
use test_support::{eventually, free_members};

use super::departures::Count;
use crate::teardown::shut_down_all;

#[test]
fn founder_refuses_commands_once_its_old_cluster_dials_it() {
    let dir = tempfile::tempdir().unwrap();
    let all: Cluster = free_members(3).parse().unwrap();
    let member = |id| Member::new(NodeId(id), all.address(NodeId(id)).unwrap());
    let alone = Cluster::new([(NodeId(1), member(1).address)]).unwrap();
    let start = |list: &Cluster, id, folder: &str| {
        let data = dir.path().join(folder);
        std::fs::create_dir(&data).unwrap();
        block_on(ServeOptions::auto(list, NodeId(id), data).serve(Count::default())).unwrap()
    };
    let first = start(&alone, 1, "1");
    block_on(first.forwarding().propose(())).unwrap();
    let others = [(2, "2"), (3, "3")].map(|(id, folder)| {
        let raft = start(&all, id, folder);
        block_on(first.change_membership(MembershipChange::AddVoter(member(id)))).unwrap();
        raft
    });
    block_on(first.shutdown());

    let wiped = start(&alone, 1, "empty");
    eventually("the claim", || wiped.status().waits_for.filter(|it| it.contains("founded")));
    let refused = block_on(wiped.forwarding().propose(()));
    assert!(matches!(refused, Err(ProposeError::NotAdmitted { .. })), "{refused:?}");
    assert!(block_on(wiped.open_session()).is_err());
    shut_down_all(others.iter().chain([&wiped]));
}
