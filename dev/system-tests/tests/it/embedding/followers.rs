//! What an application learns about its cluster.

use std::sync::Arc;

use futures::{FutureExt, StreamExt};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::{MembershipChange, NodeId, Raft, Status, block_on};
use test_cluster::{Ahead, Elections};
use test_support::{eventually, wait_until};

use super::pipes::Pipes;
use super::sum::{Site, Sum, Sums, address, members, on_pipes, stopped};
use crate::logs::{has_line, record_logs};

/// Returns a site whose node 1 always leads.
fn led_by_one() -> Site {
    // A leader hands over if a write takes an election timeout. This clock leaves out a stop of the process.
    let clock = Arc::new(Ahead::new(Arc::new(ThreadRuntime::new())));
    let plug_in = on_pipes(&Pipes::default());
    let mut site =
        stopped(members(3), move |id, options| plug_in(id, options).runtime(clock.clone()));
    site.set_elections(Elections::OnlyBy(1)).found(&[1, 2, 3]);
    site.add_at(1);
    site
}

/// Runs `cause`, and waits for an event with the status that it should bring about.
#[track_caller]
fn expect_event(raft: &Raft<Sum>, cause: impl FnOnce(), is_expected: impl Fn(&Status) -> bool) {
    let mut changes = raft.status_changes();
    let mut event = || changes.next().now_or_never()?;
    // On a slow machine, a running member may be silent for a while. Its stop would then change nothing.
    eventually("another status", || event().filter(|status| !is_expected(status)));
    cause();
    eventually("an event", || event().filter(&is_expected));
}

#[test]
fn leader_reports_a_member_that_falls_silent_and_returns() {
    let mut site = led_by_one();
    let leader = site.nodes[&1].clone();
    let three = NodeId(3);
    let follower = |id| block_on(leader.followers()).into_iter().find(|it| it.id == id);

    expect_event(&leader, || site.stop(3), |status| status.silent == [three]);
    site.add_at(1);
    let (up, down) = eventually("the followers", || {
        let up = follower(NodeId(2))?;
        let down = follower(three)?;
        (!up.is_silent && down.is_silent && up.matched > down.matched).then_some((up, down))
    });
    assert!(up.since_answer.is_some());
    assert!(down.since_answer.is_none() || down.since_answer > up.since_answer);

    expect_event(&leader, || site.start(3), |status| status.silent.is_empty());
    eventually("the log of node 3", || follower(three).filter(|it| it.matched >= up.matched));
    wait_until("a follower", || block_on(site.nodes[&2].followers()).is_empty());
}

#[test]
fn removal_of_a_member_gives_an_event_on_a_follower_too() {
    let mut site = led_by_one();
    site.stop(3);
    let remove = || block_on(site.leader().change_membership(MembershipChange::Remove(NodeId(3))));
    let has_two = |status: &Status| status.configuration.members().len() == 2;
    expect_event(&site.nodes[&2], || drop(eventually("the removal", || remove().ok())), has_two);
}

#[test]
fn log_lines_of_a_node_are_in_its_span() {
    // No other test has a node with this id.
    const ID: u64 = 27_182;
    record_logs();
    let cluster = raft_rsm::Cluster::new([(NodeId(ID), address(ID))]).unwrap();
    let mut site = stopped(cluster, on_pipes(&Pipes::default()));
    site.start(ID);
    site.add_at(ID);
    for message in ["starting", "role=Leader", "takes part in the cluster"] {
        wait_until(message, || has_line(&["node{id=27182}", message]));
    }
}
