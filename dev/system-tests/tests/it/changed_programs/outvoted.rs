//! An outvoted node stays out until its state agrees again.

use std::fs;

use raft_rsm::{NodeId, Role, block_on};
use test_cluster::Kind;
use test_support::{eventually, wait_until};

use super::ledger::LARGE;
use super::ledger::Program::{self, First, Reworded, Stricter};
use super::steps::{
    ALL, OFTEN, Site, Steps, ledgers, ledgers_with_databases, options, todays_value,
};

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
    wait_until("a verdict", || {
        site.compare();
        !site.nodes[&3].status().running
    });
    site.diverges(3);
}

#[track_caller]
fn all_agree(site: &Site) {
    site.all_show(LARGE + 2);
    let ids = Vec::from_iter(site.nodes.keys().copied());
    let takes_part =
        |id| site.nodes.get(id).is_some_and(|it| it.status().responses_compared.is_some());
    let compares = ALL.iter().all(takes_part);
    site.wait_for(&ids, |status| {
        let has_compared = status.responses_compared.is_none_or(|index| index >= status.commit);
        let warns = status.diverged.is_some() || status.replay_differs_at.is_some();
        (has_compared || !compares) && status.outvoted.is_empty() && !warns
    });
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
fn previous_program_returns_after_a_wrong_majority() {
    for restarts_old_node in [false, true] {
        let mut site = ledgers(Kind::Files, &ALL, First, OFTEN);
        site.run(&[1, 2], Stricter);
        site.add(0);
        if restarts_old_node {
            site.run(&[3], First);
        }
        site.add(1);
        site.all_show(2);
        outvote_node_3(&site);
        site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
        site.run(&[1, 2], First);
        site.add(0);
        site.run(&[3], First);
        all_agree(&site);
    }
}

/// The log stays far below the comparison that stops a node.
fn with_differing_node_3(program: Program) -> Site {
    let mut site = ledgers(Kind::Files, &ALL, First, 1024);
    site.run(&[3], program);
    site.add(1);
    site.add(LARGE);
    site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
    site.wait_for(&[3], |status| status.running && status.diverged.is_some());
    site
}

#[test]
fn voter_is_listed_in_a_quiet_log_until_it_is_taken_back() {
    let mut site = with_differing_node_3(Stricter);
    site.run(&[3], First);
    all_agree(&site);
}

#[test]
fn unnoticed_wrong_majority_is_taken_back_without_a_warning() {
    let mut site = with_differing_node_3(Stricter);
    site.run(&[2], Stricter);
    site.wait_for(&[2, 3], |status| status.outvoted == [NodeId(1)]);
    site.run(&[3], First);
    site.run(&[2], First);
    all_agree(&site);
}

#[test]
fn listed_voter_is_released_by_an_acceptance_or_a_disabled_check() {
    for (check_entries, value) in [(1024, Some(todays_value())), (0, None)] {
        let mut site = with_differing_node_3(Reworded);
        site.set_options(options(check_entries, value));
        site.run(&[3], Reworded);
        all_agree(&site);
    }
}

#[test]
fn disabled_check_lets_an_outvoted_node_serve() {
    let mut site = with_outvoted_node(Kind::Files);
    site.set_options(options(0, None));
    site.run(&[3], Stricter);
    site.add(1);
    eventually("the sum", || site.stale_sum(3).filter(|sum| *sum == 3));
}
