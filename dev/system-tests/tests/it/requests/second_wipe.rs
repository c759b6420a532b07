//! A node loses its disk again while it returns.

use std::thread;
use std::time::Duration;

use raft_rsm::raft_core::Member;
use raft_rsm::{Incarnation, MembershipChange, NodeId, block_on};
use test_cluster::{Kind, Site};
use test_support::wait_until;

use crate::hosts::Sum;

#[test]
fn leader_does_not_wait_for_the_lost_incarnation() {
    let mut site = Site::stopped(Kind::Files, 3, |_| Sum::<0>(0));
    site.set_options(|options| options.core.catch_up_max = Duration::from_hours(1));
    site.found_stable(&[1, 2, 3]);
    assert_eq!(block_on(site.client.session().propose(&1)), Ok(1));
    let id = site.follower_ids()[0];
    site.wipe(id);
    // The first return has asked for this change, and has then lost its disk too.
    let leader = site.leader().clone();
    let lost = Member::of_incarnation(NodeId(id), Incarnation(77), site.address(id));
    let change = MembershipChange::AddVoter(lost.clone());
    let asked = leader.clone();
    let first_return = thread::spawn(move || block_on(asked.change_membership(change)));
    wait_until("the learner", || leader.status().configuration.learners().contains(&lost));

    site.start(id);
    site.wait_for_voters(&[id]);
    assert!(first_return.join().unwrap().is_err());
}
