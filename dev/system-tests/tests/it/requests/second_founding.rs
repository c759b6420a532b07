//! A node has founded its cluster alone, and the nodes of another cluster dial it.

use raft_rsm::raft_core::Member;
use raft_rsm::{Begin, Cluster, MembershipChange, NodeId, ProposeError, ServeOptions, block_on};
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

#[test]
fn founder_serves_again_once_the_mistaken_nodes_have_joined() {
    let dir = tempfile::tempdir().unwrap();
    let all: Cluster = free_members(3).parse().unwrap();
    let member = |id| Member::new(NodeId(id), all.address(NodeId(id)).unwrap());
    let alone = Cluster::new([(NodeId(1), member(1).address)]).unwrap();
    let start = |list: &Cluster, id, begin| {
        let data = dir.path().join(format!("{id}-{begin:?}"));
        block_on(ServeOptions::new(list, NodeId(id), data, begin).serve(Count::default())).unwrap()
    };
    let first = start(&alone, 1, Begin::Anew);
    block_on(first.forwarding().propose(())).unwrap();
    // The message names the lowest id, so this order shows that both claims have arrived.
    for id in [3, 2] {
        let mistaken = start(&all, id, Begin::Anew);
        let names_it = |text: &String| text.contains(&format!("node {id} of cluster"));
        let text = eventually("the claim", || first.status().waits_for.filter(names_it));
        assert!(text.contains("--init by mistake"), "{text}");
        block_on(mistaken.shutdown());
    }

    let others = [2, 3].map(|id| {
        let refused = block_on(first.forwarding().propose(()));
        assert!(matches!(refused, Err(ProposeError::NotAdmitted { .. })), "{refused:?}");
        let raft = start(&all, id, Begin::Join);
        block_on(first.change_membership(MembershipChange::AddLearner(member(id)))).unwrap();
        raft
    });
    eventually("the end of the claim", || first.status().waits_for.is_none().then_some(()));
    assert_eq!(block_on(first.forwarding().propose(())), Ok(2));
    shut_down_all(others.iter().chain([&first]));
}
