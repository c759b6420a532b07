//! A node has founded its cluster alone, and the nodes of another cluster dial it.

use std::assert_matches;

use raft_rsm::raft_core::Member;
use raft_rsm::testing::NumberedCommands;
use raft_rsm::{Begin, Cluster, MembershipChange, NodeId, ProposeError, Raft, block_on};
use test_cluster::{Elections, Kind, Site};
use test_support::eventually;

use crate::hosts::Sum;

/// Returns a stopped site of three nodes, and one whose list has only the first of them.
fn all_and_alone() -> [Site<Sum>; 2] {
    let [mut all, mut alone] =
        [3, 1].map(|count| Site::stopped(Kind::Files, count, |_| Sum::<0>(0)));
    alone.set_list(Cluster::new([(NodeId(1), all.address(1))]).unwrap());
    all.set_elections(Elections::Never);
    alone.set_elections(Elections::Never);
    [all, alone]
}

fn member(site: &Site<Sum>, id: u64) -> Member {
    Member::new(NodeId(id), site.address(id))
}

#[track_caller]
fn assert_refuses_commands(node: &Raft<Sum>) {
    assert_matches!(block_on(node.forwarding().propose(1)), Err(ProposeError::NotAdmitted { .. }));
}

#[test]
fn founder_refuses_commands_once_its_old_cluster_dials_it() {
    let [mut all, mut alone] = all_and_alone();
    alone.start(1);
    alone.propose_at(1, &1);
    for id in [2, 3] {
        all.start(id);
        let change = MembershipChange::AddVoter(member(&all, id));
        block_on(alone.nodes[&1].change_membership(change)).unwrap();
    }
    alone.wipe(1);

    alone.start(1);
    let wiped = &alone.nodes[&1];
    eventually("the claim", || wiped.status().waits_for.filter(|it| it.contains("founded")));
    assert_refuses_commands(wiped);
    assert!(block_on(wiped.open_session()).is_err());
}

#[test]
fn founder_serves_again_once_the_mistaken_nodes_have_joined() {
    let [mut all, mut alone] = all_and_alone();
    alone.begin(1, Begin::Anew);
    alone.propose_at(1, &1);
    let first = &alone.nodes[&1];
    // The message names the lowest id, so this order shows that both claims have arrived.
    for id in [3, 2] {
        all.begin_by_hand(id, all.list().default_id());
        let names_it = |text: &String| text.contains(&format!("node {id} of cluster"));
        let text = eventually("the claim", || first.status().waits_for.filter(names_it));
        assert!(text.contains("--init by mistake"), "{text}");
        all.wipe(id);
    }

    for id in [2, 3] {
        assert_refuses_commands(first);
        all.begin(id, Begin::Join);
        block_on(first.change_membership(MembershipChange::AddLearner(member(&all, id)))).unwrap();
    }
    alone.wait_for(&[1], |status| status.waits_for.is_none());
    assert_eq!(block_on(first.forwarding().propose(1)), Ok(2));
}
