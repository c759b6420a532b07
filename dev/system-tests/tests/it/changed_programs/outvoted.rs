//! An outvoted node stays out until its state agrees again.

use std::fs;

use raft_rsm::{NodeId, Role, block_on};
use test_cluster::Kind;
use test_support::eventually;

use super::ledger::LARGE;
use super::ledger::Program::{First, Stricter};
use super::steps::{ALL, OFTEN, Site, Steps, ledgers, ledgers_with_databases, options};

fn with_outvoted_node(kind: Kind) -> Site {
    after_a_stricter_node_3(ledgers(kind, &ALL, First, OFTEN))
}

/// Gives node 3 the stricter program, and waits until it has stopped.
fn after_a_stricter_node_3(mut site: Site) -> Site {
    site.stop(3);
    // Node 3 misses this entry, so it does not become the leader.
    site.add(1);
    site.run(&[3], Stricter);
    site.all_show(2);
    outvote_node_3(&site);
    site
}

fn outvote_node_3(site: &Site) {
    site.add(LARGE);
    eventually("a verdict", || {
        site.compare();
        (!site.nodes[&3].status().running).then_some(())
    });
    site.diverges(3);
}

#[track_caller]
fn all_agree(site: &Site) {
    site.all_show(LARGE + 2);
    let ids = Vec::from_iter(site.nodes.keys().copied());
    site.wait_for(&ids, |status| status.outvoted.is_empty() && status.diverged.is_none());
}

/// The cluster gets no command after the verdict.
fn stays_out_and_returns(kind: Kind) {
    let mut site = with_outvoted_node(kind);
    site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
    for _ in 0..2 {
        site.run(&[3], Stricter);
        site.diverges(3);
    }
    site.run(&[3], First);
    all_agree(&site);
}

#[test]
fn node_stays_out_until_the_previous_program_runs() {
    stays_out_and_returns(Kind::Files);
}

#[test]
fn own_storage_stays_out_until_the_previous_program_runs() {
    stays_out_and_returns(Kind::OwnStorage);
}

#[test]
fn host_stays_out_until_the_previous_program_runs() {
    stays_out_and_returns(Kind::Hosts);
}

#[test]
fn node_in_memory_stays_out_until_the_previous_program_runs() {
    stays_out_and_returns(Kind::Memory);
}

#[test]
fn outvoted_node_stays_out_while_its_peers_are_down() {
    for kind in [Kind::Files, Kind::OwnStorage] {
        let mut site = with_outvoted_node(kind);
        site.stop_all();
        site.run(&[3], Stricter);
        assert_eq!(site.stale_sum(3), None);
        site.wait_for(&[3], |status| {
            status.outvoted == [NodeId(3)] && status.role == Role::Follower
        });
        site.run(&[3], First);
        all_agree(&site);
    }
}

#[test]
fn outvoted_node_takes_no_snapshot() {
    let mut site = with_outvoted_node(Kind::Files);
    site.run(&[3], Stricter);
    assert!(block_on(site.nodes[&3].snapshot()).is_err());
    site.diverges(3);
    assert_eq!(site.nodes[&3].status().snapshot, None);
}

#[test]
fn node_returns_much_later_while_a_peer_is_down() {
    for kind in [Kind::Files, Kind::Memory] {
        let mut site = with_outvoted_node(kind);
        (0..10).for_each(|_| site.compare());
        site.stop(2);
        site.run(&[3], First);
        site.add(0);
        all_agree(&site);
    }
}

#[test]
fn node_returns_through_the_snapshot_of_a_leader() {
    let mut site = with_outvoted_node(Kind::Files);
    site.compare();
    for id in [1, 2] {
        block_on(site.nodes[&id].snapshot()).unwrap();
    }
    site.run(&[3], First);
    all_agree(&site);
}

#[test]
fn node_with_a_database_returns_with_an_empty_disk() {
    let mut site = after_a_stricter_node_3(ledgers_with_databases(OFTEN));
    let database = fs::read(site.path("3/state/sum")).ok();
    site.run(&[3], Stricter);
    assert_eq!(site.stale_sum(3), None);
    site.stop(3);
    assert_eq!(fs::read(site.path("3/state/sum")).ok(), database);
    site.wipe(3);
    site.run(&[3], First);
    all_agree(&site);
}

#[test]
fn rollout_is_refused_at_the_node_after_an_outvoted_one() {
    let mut site = with_outvoted_node(Kind::Files);
    site.wait_for_protection(&[2], Stricter);
    site.run(&[2], Stricter);
    assert_eq!(site.stale_sum(2), None);
    site.run(&[2, 3], First);
    all_agree(&site);
}

#[test]
fn previous_program_returns_after_a_wrong_majority() {
    let mut site = ledgers(Kind::Files, &ALL, First, OFTEN);
    site.run(&[1, 2], Stricter);
    site.add(1);
    site.all_show(2);
    outvote_node_3(&site);
    site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
    site.run(&[1, 2], First);
    site.add(0);
    site.run(&[3], First);
    all_agree(&site);
}

#[test]
fn disabled_check_lets_an_outvoted_node_serve() {
    let mut site = with_outvoted_node(Kind::Files);
    site.set_options(options(0, None));
    site.run(&[3], Stricter);
    site.add(1);
    eventually("the sum", || site.stale_sum(3).filter(|sum| *sum == 3));
}
