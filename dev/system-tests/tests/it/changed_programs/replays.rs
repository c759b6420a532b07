//! A start compares the responses and the types of its program with those of the first run.

use std::assert_matches;
use std::fs;

use raft_rsm::storage::Inspection;
use raft_rsm::{StopReason, block_on};
use test_cluster::{Kind, assert_fails};
use test_support::{eventually, wait_until};

use super::ledger::Program::{self, First, Panicking, Quiet, Reworded, Stricter, Unordered};
use super::ledger::{LARGE, Ledger, Phase, moved};
use super::steps::{
    ALL, OFTEN, OTHER_RESULTS, Site, Steps, ledgers, ledgers_with_databases, options, todays_value,
};

const MOVED: &str = "`Phase::Sold` would be read as `Paying`";

/// The log has fewer than ten entries, and the last one is an undisputed record.
fn confirmed(check_entries: u64) -> Site {
    confirm(ledgers(Kind::Files, &ALL, First, check_entries))
}

fn confirm(site: Site) -> Site {
    site.add(LARGE);
    site.wait_for_protection(&ALL, Stricter);
    site
}

/// Checks that these nodes refuse `program`. Returns the value that would accept it.
#[track_caller]
fn refuse(site: &mut Site, ids: &[u64], program: Program) -> Option<u64> {
    site.run(ids, program);
    let mut value = None;
    for id in ids {
        assert_eq!(site.stale_sum(*id), None);
        let reason = site.problem(*id);
        assert!(reason.contains(OTHER_RESULTS), "{reason}");
        let (_, rest) = reason.split_once("RAFT_ACCEPT_CHANGE=").unwrap();
        value = rest.split(' ').next().unwrap().parse().ok();
    }
    value
}

#[test]
fn changed_replay_is_refused_at_each_start_and_does_no_harm() {
    let mut site = confirmed(1024);
    site.stop_all();
    let baseline = fs::read(site.path("1/.baseline")).unwrap();
    for _ in 0..3 {
        refuse(&mut site, &ALL, Stricter);
    }
    assert_eq!(fs::read(site.path("1/.baseline")).unwrap(), baseline);
    site.run(&ALL, First);
    site.all_show(LARGE + 1);
    site.wait_for(&ALL, |status| status.snapshot.is_none());
}

#[test]
fn refused_replay_leaves_no_wrong_database() {
    let mut site = confirm(ledgers_with_databases(1024));
    site.stop(3);
    fs::remove_dir_all(site.path("3/state")).unwrap();
    refuse(&mut site, &[3], Stricter);
    site.run(&[3], First);
    site.all_show(LARGE + 1);
}

#[test]
fn changed_replay_of_a_single_voter_is_refused() {
    let mut site = ledgers(Kind::Files, &[1], First, 1024);
    // The node records its last results when it stops.
    site.add(LARGE);
    refuse(&mut site, &[1], Stricter);
    refuse(&mut site, &[1], Quiet);
    let value = refuse(&mut site, &[1], Reworded);
    site.run(&[1], First);
    site.all_show(LARGE + 1);
    site.set_options(options(1024, value));
    site.run(&[1], Reworded);
    site.all_show(LARGE + 1);
}

#[test]
fn changed_replay_is_refused_while_a_voter_is_down() {
    let mut site = ledgers(Kind::Files, &ALL, First, 1024);
    site.stop(3);
    site.add(LARGE);
    site.wait_for_protection(&[1], Stricter);
    refuse(&mut site, &[1], Stricter);
}

#[test]
fn changed_replay_is_refused_on_hosts_and_on_an_own_storage() {
    for kind in [Kind::Hosts, Kind::OwnStorage] {
        let mut site = ledgers(kind, &ALL, First, 1024);
        site.add(LARGE);
        site.all_show(LARGE + 1);
        site.wait_for_record(&ALL);
        site.run(&[3], Quiet);
        assert!(site.problem(3).contains("builds another state"));
        site.run(&[3], First);
        site.all_show(LARGE + 1);
    }
}

#[test]
fn first_stale_answer_after_a_restart_has_the_last_command() {
    for ids in [&[1], &ALL[..]] {
        let mut site = ledgers(Kind::Files, ids, First, 1024);
        site.add(LARGE);
        site.all_show(LARGE + 1);
        site.wait_for_record(ids);
        site.stop_all();
        site.run(&[1], First);
        assert_eq!(site.stale_sum(1), Some(LARGE + 1));
    }
}

#[test]
fn program_with_unordered_responses_starts_again() {
    let mut site = ledgers(Kind::Files, &ALL, Unordered, OFTEN);
    site.add(LARGE);
    for (count, ids) in (2..).zip([&ALL[..], &[2]]) {
        site.compare();
        site.wait_for(&ALL, |status| status.diverged.is_some());
        site.run(ids, Unordered);
        site.add(1);
        site.all_show(LARGE + count);
    }
}

#[test]
fn corrected_program_gets_past_a_panic() {
    let mut site = ledgers(Kind::Files, &ALL, First, OFTEN);
    site.stop(3);
    site.add(LARGE);
    site.run(&[3], Panicking);
    assert!(site.problem(3).contains("a planned panic"));
    site.run(&[3], First);
    site.all_show(LARGE + 1);
}

#[test]
fn disabled_check_refuses_no_replay() {
    let mut site = confirmed(1024);
    refuse(&mut site, &[3], Stricter);
    assert!(site.problem(3).contains("`--divergence-check-entries 0`"));
    site.set_options(options(0, None));
    site.run(&ALL, Stricter);
    site.add(1);
    site.all_show(2);
}

#[test]
fn missing_foreign_or_damaged_baseline_skips_no_comparison() {
    let mut site = confirmed(1024);
    site.stop_all();
    fs::rename(site.path("1/.baseline"), site.path("2/.baseline")).unwrap();
    fs::write(site.path("3/.baseline"), "damaged").unwrap();
    refuse(&mut site, &ALL, Reworded);
    site.run(&ALL, First);
    site.all_show(LARGE + 1);
}

/// Each step restarts some nodes, while the others compare their responses.
fn accepts_one_change(steps: &[&[u64]], snapshots: &[u64]) {
    let mut site = confirmed(OFTEN);
    let value = refuse(&mut site, &[1], Reworded);
    site.run(&[1], First);
    site.all_show(LARGE + 1);
    for id in snapshots {
        block_on(site.nodes[id].snapshot()).unwrap();
    }
    site.set_options(options(OFTEN, value));
    for (count, ids) in (2..).zip(steps) {
        site.run(ids, Reworded);
        // After a snapshot, the checksums agree at first, but that must not end the acceptance.
        site.compare();
        site.add(LARGE);
        site.compare();
        site.all_show(count * LARGE + 1);
        site.wait_for(&ALL, |status| status.outvoted.is_empty() && status.diverged.is_none());
    }
    // A new node must not have to replay the commands of the previous program.
    site.wait_for(&ALL, |status| status.snapshot.is_some());
    // The value is used up, so the next change is checked.
    wait_until("a command after the snapshot", || {
        site.add(LARGE);
        site.wait_for_record(&ALL);
        site.trial(1, Stricter).is_err_and(|it| it.contains(OTHER_RESULTS))
    });
    refuse(&mut site, &[1], Stricter);
}

#[test]
fn value_accepts_one_change_in_a_rollout() {
    accepts_one_change(&[&[1], &[2], &[3]], &[]);
}

#[test]
fn value_accepts_a_change_that_first_shows_during_the_rollout() {
    accepts_one_change(&[&[3], &[2], &[1]], &ALL);
}

#[test]
fn value_accepts_one_change_at_once_on_different_snapshots() {
    accepts_one_change(&[&ALL], &[3]);
}

#[test]
fn repeated_command_from_an_accepted_rollout_outvotes_nobody() {
    let mut site = ledgers_with_databases(OFTEN);
    site.set_options(options(OFTEN, Some(todays_value())));
    // Node 3 stores the response of the previous program.
    for ids in [&[1, 2][..], &[3], &[]] {
        site.run(ids, Reworded);
        eventually("a response", || {
            block_on(site.client.propose_once(b"name", &(LARGE, Phase::Sold))).ok()
        });
        site.all_show(LARGE + 1);
        if ids.len() < 2 {
            site.add(0);
            site.wait_for_record(&ALL);
        }
    }
    site.wait_for(&ALL, |status| status.outvoted.is_empty());
}

#[test]
fn finished_rollout_is_taken_back_as_the_refusal_says() {
    let mut site = ledgers(Kind::Files, &ALL, First, 1024);
    site.run(&ALL, Stricter);
    site.add(LARGE);
    site.wait_for_protection(&ALL, First);
    refuse(&mut site, &[3], First);
    assert!(site.problem(3).contains("start the later program again, stop the clients"));
    site.run(&[3], Stricter);
    site.all_show(1);
    for node in site.nodes.values() {
        block_on(node.snapshot()).unwrap();
    }
    site.run(&ALL, First);
    site.add(LARGE);
    site.all_show(LARGE + 1);
}

#[test]
fn moved_variant_in_the_log_is_refused() {
    let mut site = ledgers(Kind::Files, &[1], First, 0);
    site.stop(1);
    let changed = || Ledger::<moved::Phase>::new(First, Phase::Sold, false);
    assert_fails(Inspection::of(&site.path(1)).unwrap().try_restore(changed()), MOVED);
    for _ in 0..2 {
        assert_fails(block_on(site.serve_options(1).serve(changed())), MOVED);
    }
    site.run(&[1], First);
    site.all_show(1);
}

#[test]
fn moved_variant_in_the_snapshot_is_refused() {
    let mut site = ledgers(Kind::Files, &[1], First, 0);
    block_on(site.nodes[&1].snapshot()).unwrap();
    site.stop(1);
    let changed = || Ledger::<Phase, _>::new(First, moved::Phase::Sold, false);
    assert_fails(Inspection::of(&site.path(1)).unwrap().try_restore(changed()), MOVED);
    for _ in 0..2 {
        let node = block_on(site.serve_options(1).serve(changed())).unwrap();
        wait_until("the stop", || !node.status().running);
        let reason = block_on(node.stopped());
        assert_matches!(&reason, StopReason::Unreadable { problem } if problem.contains(MOVED));
        block_on(node.shutdown());
    }
    site.run(&[1], First);
    site.all_show(1);
}
