//! A node loses its disk again while it returns.

use std::thread;
use std::time::Duration;

use raft_rsm::raft_core::Member;
use raft_rsm::{Incarnation, MembershipChange, Options, block_on};
use test_support::eventually;

use super::departures::{Count, patient};
use super::site::{Kind, Site};

fn wait_long(options: &mut Options) {
    patient(options);
    options.core.catch_up_max = Duration::from_secs(3600);
}

#[test]
fn leader_does_not_wait_for_the_lost_incarnation() {
    let mut site = Site::<Count>::with(Kind::Nodes, wait_long);
    assert_eq!(block_on(site.client.session().propose(&())), Ok(1));
    let id = site.follower().status().id;
    site.wipe(id);
    // The first return has asked for this change, and has then lost its disk too.
    let leader = site.leader().clone();
    let address = leader.status().configuration.member(id).unwrap().address.clone();
    let lost = Member::of_incarnation(id, Incarnation(77), &address);
    let change = MembershipChange::AddVoter(lost.clone());
    let asked = leader.clone();
    let first_return = thread::spawn(move || block_on(asked.change_membership(change)));
    eventually("the learner", || {
        leader.status().configuration.learners().contains(&lost).then_some(())
    });

    site.restart(id, wait_long);
    let returned = &site.replicas[&id];
    eventually("the vote of the node", || {
        let status = returned.status();
        let is_own = |it: &Member| it.id == id && it.incarnation == Some(status.incarnation);
        status.configuration.voters().iter().any(is_own).then_some(())
    });
    assert!(first_return.join().unwrap().is_err());
}
