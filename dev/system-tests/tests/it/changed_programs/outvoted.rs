//! An outvoted node answers nothing until its results agree again.

use std::assert_matches;

use raft_rsm::{BackupError, MembershipChange, NodeId, SnapshotError, block_on};
use test_cluster::Kind;
use test_support::{TIME_LIMIT, eventually, wait_until};

use super::ledger::LARGE;
use super::ledger::Program::{self, First, Quiet, Reworded, Stricter};
use super::steps::{
    ALL, OFTEN, Site, Steps, ledgers, ledgers_with_databases, machines, options, todays_value,
};

fn with_outvoted_node(kind: Kind) -> Site {
    after_a_stricter_node_3(ledgers(kind, &ALL, First, OFTEN))
}

/// Gives node 3 the stricter program, and waits until it is outvoted.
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
    site.is_outvoted(3);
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
        (has_compared || !compares) && status.outvoted.is_empty() && status.diverged.is_none()
    });
}

/// The cluster gets no command after the verdict.
fn stays_out_and_returns(kind: Kind) {
    let mut site = with_outvoted_node(kind);
    site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
    for _ in 0..2 {
        site.run(&[3], Stricter);
        site.is_outvoted(3);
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
fn faulty_leader_outvotes_itself_and_hands_over() {
    for kind in [Kind::Files, Kind::Hosts] {
        let mut site = ledgers(kind, &ALL, First, 1024);
        site.run(&[3], Stricter);
        site.add(1);
        site.lead(3);
        outvote_node_3(&site);
        site.wait_for(&[1, 2], |status| {
            status.outvoted == [NodeId(3)] && status.leader.is_some_and(|it| it != NodeId(3))
        });
        site.add(1);
        for id in [1, 2] {
            eventually("the sum", || site.stale_sum(id).filter(|sum| *sum == LARGE + 3));
        }
    }
}

#[test]
fn outvoted_node_stays_out_while_its_peers_are_down() {
    for kind in [Kind::Files, Kind::OwnStorage] {
        let mut site = with_outvoted_node(kind);
        site.stop_all();
        site.run(&[3], Stricter);
        site.is_outvoted(3);
        site.run(&[3], First);
        all_agree(&site);
    }
}

#[test]
fn outvoted_node_takes_no_snapshot_and_sends_no_backup() {
    let mut site = with_outvoted_node(Kind::Files);
    site.run(&[3], Stricter);
    site.is_outvoted(3);
    assert_eq!(block_on(site.nodes[&3].snapshot()), Err(SnapshotError::Outvoted));
    assert_eq!(site.nodes[&3].status().snapshot, None);
    let backup = block_on(site.client.back_up(NodeId(3), &site.path("backup"), |_, _| ()));
    assert_matches!(backup, Err(BackupError::Outvoted(NodeId(3))));
}

#[test]
fn backup_of_a_node_that_lacks_committed_commands_fails() {
    let site = ledgers(Kind::Files, &ALL, First, 1024);
    let removal = MembershipChange::Remove(NodeId(3));
    eventually("the removal", || {
        block_on(site.client.change_membership(&removal, TIME_LIMIT)).ok()
    });
    site.wait_for(&[3], |status| status.is_removed());
    wait_until("the refusal", || {
        site.add(1);
        let target = tempfile::tempdir().unwrap();
        let backup = block_on(site.client.back_up(NodeId(3), target.path(), |_, _| ()));
        matches!(backup, Err(BackupError::Outdated { .. }))
    });
}

#[test]
fn node_with_a_database_returns_after_a_correction_without_checks() {
    let mut site = ledgers_with_databases(OFTEN);
    site.run(&[3], Reworded);
    site.add(1);
    outvote_node_3(&site);
    for check_entries in [0, OFTEN] {
        site.set_options(options(check_entries, None));
        site.run(&ALL, First);
        site.add(0);
        all_agree(&site);
        site.nodes.values().for_each(|node| _ = block_on(node.snapshot()).unwrap());
    }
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
    site.run(&[3], Stricter);
    site.is_outvoted(3);
    site.stop(3);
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
fn state_that_no_response_shows_is_outvoted_in_a_quiet_log() {
    let mut site = with_differing_node_3(Quiet);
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
fn listed_voter_with_a_disabled_check_is_released_without_a_majority() {
    let mut site = with_differing_node_3(Reworded);
    site.set_options(options(0, None));
    site.run(&[2, 3], Reworded);
    wait_until("the release", || {
        site.lead(1);
        site.add(0);
        site.nodes[&1].status().outvoted.is_empty()
    });
}

#[test]
fn disabled_check_lets_an_outvoted_node_serve() {
    let mut site = with_outvoted_node(Kind::Files);
    site.set_options(options(0, None));
    site.run(&[3], Stricter);
    site.add(1);
    eventually("the sum", || site.stale_sum(3).filter(|sum| *sum == 3));
}

#[test]
fn outvoted_node_still_counts_for_the_quorum() {
    let mut site = with_outvoted_node(Kind::Files);
    site.stop(2);
    site.add(1);
    eventually("the sum", || site.stale_sum(1).filter(|sum| *sum == LARGE + 3));
    site.is_outvoted(3);
}

#[test]
fn leader_lists_a_learner_that_answers_after_the_record() {
    let mut site = ledgers(Kind::Files, &ALL, First, OFTEN);
    let member = site.leader().status().configuration.member(NodeId(3)).cloned().unwrap();
    let demotion = MembershipChange::AddLearner(member);
    eventually("a learner", || block_on(site.client.change_membership(&demotion, TIME_LIMIT)).ok());
    site.stop(3);
    site.add(LARGE);
    site.wait_for_protection(&[1, 2], Stricter);
    site.run(&[3], Stricter);
    site.is_outvoted(3);
    site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
}

/// Returns the site and its outvoted node, after the other full node has stopped.
fn outvoted_beside_a_witness() -> (Site, u64) {
    let mut site = Site::stopped(Kind::Files, ALL.len(), machines(First, false));
    site.set_options(|it| {
        it.witness = it.core.id == NodeId(3);
        it.core.limits.kept_entries_max = 0;
    });
    site.found(&ALL);
    site.add(1);
    for id in [1, 2] {
        eventually("the sum", || site.stale_sum(id).filter(|sum| *sum == 1));
        block_on(site.nodes[&id].snapshot()).unwrap();
    }
    site.run(&[2], Stricter);
    site.add(LARGE);
    let loser = eventually("a verdict", || site.nodes[&1].status().outvoted.first().copied()).0;
    site.is_outvoted(loser);
    site.stop(3 - loser);
    (site, loser)
}

#[test]
fn outvoted_node_beside_a_witness_takes_over_after_the_removal_of_the_other() {
    let (site, loser) = outvoted_beside_a_witness();
    let removal = MembershipChange::Remove(NodeId(3 - loser));
    eventually("the removal", || {
        block_on(site.client.change_membership(&removal, TIME_LIMIT)).ok()
    });
    eventually("an answer", || site.stale_sum(loser));
}

#[test]
fn outvoted_node_beside_a_witness_takes_over_after_the_other_has_lost_its_state() {
    let (mut site, loser) = outvoted_beside_a_witness();
    let winner = 3 - loser;
    for snapshot in std::fs::read_dir(site.path(winner).join("snapshots")).unwrap() {
        std::fs::write(snapshot.unwrap().path(), "damaged").unwrap();
    }
    site.run(&[winner], if loser == 1 { First } else { Stricter });
    let sum = eventually("an answer", || site.stale_sum(loser));
    eventually("the rebuilt state", || site.stale_sum(winner).filter(|it| *it == sum));
}

#[test]
fn outvoted_node_beside_a_witness_does_not_take_over() {
    let (mut site, loser) = outvoted_beside_a_witness();
    site.run(&[loser], if loser == 1 { First } else { Stricter });
    site.is_outvoted(loser);
    site.run(&[1, 2], First);
    for id in [1, 2] {
        eventually("the sum", || site.stale_sum(id).filter(|sum| *sum == LARGE + 1));
    }
}

#[test]
fn changed_programs_on_empty_disks_outvote_nobody() {
    let mut site = ledgers(Kind::Files, &ALL, First, 1024);
    site.add(LARGE);
    site.wait_for_protection(&ALL, Stricter);
    for id in [2, 3] {
        site.stop(id);
        site.wipe(id);
        site.run(&[id], Stricter);
        site.is_outvoted(id);
        site.wait_for_voters(&ALL);
    }
    site.add(1);
    eventually("the sum", || site.stale_sum(1).filter(|sum| *sum == LARGE + 2));
}
