//! A checked membership change is refused if too few voters would answer and keep up to form a majority.

use std::time::Duration;

use raft_core::{ChangeFailed, ChangeOutcome, Configuration, Incarnation, Member, NodeId, Options};

use crate::harness::*;
use crate::members::{configuration, incarnated};

/// Returns a cluster in which node 1 leads `count` voters, and the voters in `dead` have just
/// stopped. Node 9 runs, but is not a member.
fn cluster(count: u64, dead: &[u64]) -> Cluster {
    let mut cluster = Cluster::of(count);
    let spare = Replica::start(Options::new(NodeId(9)), Disk::empty(Configuration::default()));
    cluster.replicas.insert(9, spare);
    cluster.elect(1);
    cluster.run(300);
    dead.iter().for_each(|id| cluster.kill(*id));
    cluster
}

fn begin(cluster: &mut Cluster, target: &Configuration) {
    cluster.at(1).node.change_membership_checked(target).unwrap();
    cluster.at(1).drain();
}

fn outcome(cluster: &mut Cluster) -> ChangeOutcome {
    cluster.run(1_500);
    cluster.at(1).changes.pop().expect("an outcome")
}

/// Asserts that the change was refused because the voters in `silent` did not answer, and that the
/// cluster works as before.
fn assert_refused(cluster: &mut Cluster, count: u64, silent: &[u64]) {
    let silent = silent.iter().copied().map(NodeId).collect();
    let refused = ChangeFailed::NoMajority { silent, configuration: voters(count) };
    assert_eq!(outcome(cluster), Err(refused));
    let command = cluster.at(1).propose("afterwards");
    cluster.settle();
    assert_eq!(cluster.at(1).node.commit(), command.index);
}

#[test]
fn change_without_an_answering_majority_is_refused() {
    let cases: [(u64, &[u64], &str); 5] = [
        (3, &[3], "1 3"),
        (3, &[3], "2 3"),
        (3, &[3], "1 3 +2"),
        (3, &[3], "3 9"),
        (5, &[4, 5], "1 2 4 5"),
    ];
    for (count, dead, target) in cases {
        let mut cluster = cluster(count, dead);
        begin(&mut cluster, &configuration(target));
        assert_refused(&mut cluster, count, dead);
    }
}

#[test]
fn change_with_an_answering_majority_succeeds() {
    let cases: [(u64, &[u64], &str); 6] = [
        (3, &[3], "1 2"),
        (3, &[3], "1 2 9"),
        (3, &[3], "1 2 3 9"),
        (3, &[3, 9], "1 2 3 +9"),
        (5, &[5], "1 2 3 5"),
        (1, &[], "1 9"),
    ];
    for (count, dead, target) in cases {
        let mut cluster = cluster(count, dead);
        begin(&mut cluster, &configuration(target));
        assert_eq!(outcome(&mut cluster), Ok(configuration(target)));
    }
}

#[test]
fn live_voter_is_not_replaced_while_another_is_dead() {
    let mut cluster = cluster(3, &[3]);
    begin(&mut cluster, &voters(3).with_voter(incarnated(2, 7)));
    assert_refused(&mut cluster, 3, &[3]);
}

#[test]
fn wiped_voter_is_replaced_by_its_new_incarnation() {
    let member = || incarnated(3, 7);
    for target in [voters(3).with_voter(member()), voters(3).with_learner(member())] {
        let mut cluster = cluster(3, &[3]);
        let empty = Disk::empty(Configuration::default());
        cluster.at(3).disk = Disk { incarnation: Incarnation(7), ..empty };
        cluster.restart(3);
        begin(&mut cluster, &target);
        assert_eq!(outcome(&mut cluster), Ok(target));
    }
}

#[test]
fn new_voter_that_dies_after_catching_up_is_removed() {
    let mut cluster = cluster(1, &[]);
    begin(&mut cluster, &configuration("1 9"));
    cluster.at(1).node.hold_change(true);
    cluster.run(500);
    assert!(cluster.at(1).node.joining_voters().eq([NodeId(9)]));
    cluster.kill(9);
    cluster.at(1).node.hold_change(false);
    assert_refused(&mut cluster, 1, &[9]);
}

#[test]
fn forgetful_voter_is_no_part_of_the_majority() {
    let mut cluster = cluster(5, &[5]);
    cluster.at(4).disk = Disk::empty(voters(5));
    cluster.restart(4);
    cluster.at(1).tick(100);
    while cluster.deliver() > 0 {}
    begin(&mut cluster, &configuration("1 2 4 5"));
    // No write completes, so the entry that would readmit node 4 is never committed.
    for _ in 0..12 {
        cluster.at(1).tick(100);
        while cluster.deliver() > 0 {}
    }
    assert_refused(&mut cluster, 5, &[4, 5]);
}

#[test]
fn cancelled_change_leaves_the_members_as_they_were() {
    let mut cluster = cluster(3, &[]);
    begin(&mut cluster, &configuration("1 2 3 9"));
    cluster.at(1).node.hold_change(true);
    cluster.run(500);
    assert_eq!(members(cluster.at(2).node.configuration()), "1 2 3 +9");
    assert!(cluster.at(1).node.cancel_change());
    cluster.run(500);
    assert_eq!(members(cluster.at(2).node.configuration()), "1 2 3");
    assert!(!cluster.at(1).node.cancel_change() && cluster.at(1).changes.is_empty());
}

#[test]
fn cancelled_change_restores_the_replaced_learner() {
    let before = configuration("1 2 3 +9");
    let moved = Member { address: "elsewhere:9".into(), ..before.learners()[0].clone() };
    for replacement in [incarnated(9, 7), moved] {
        let mut cluster = cluster(3, &[]);
        begin(&mut cluster, &before);
        assert_eq!(outcome(&mut cluster), Ok(before.clone()));
        begin(&mut cluster, &before.with_voter(replacement.clone()));
        cluster.at(1).node.hold_change(true);
        cluster.run(500);
        assert_eq!(cluster.at(2).node.configuration().learners(), [replacement]);
        assert!(cluster.at(1).node.cancel_change());
        cluster.run(500);
        assert_eq!(*cluster.at(2).node.configuration(), before);
        let command = cluster.at(1).propose("afterwards");
        cluster.run(500);
        assert_eq!(cluster.at(9).node.commit(), command.index);
    }
}

#[test]
fn cancelled_change_leaves_a_silent_learner_unnamed() {
    // Node 9 does not run, so the leader has never learned its incarnation.
    let mut cluster = cluster(3, &[9]);
    let before = configuration("1 2 3").with_learner(Member::new(NodeId(9), ""));
    begin(&mut cluster, &before);
    let before = outcome(&mut cluster).unwrap();
    begin(&mut cluster, &before.with_voter(incarnated(9, 5)));
    cluster.at(1).node.hold_change(true);
    cluster.run(500);
    assert_eq!(cluster.at(2).node.configuration().learners(), [incarnated(9, 5)]);
    let voter = cluster.at(1).peer(2);
    assert!(cluster.at(1).node.cancel_change());
    assert_eq!(cluster.at(1).peer(2), voter, "the leader forgets only the learner");
    cluster.run(500);
    assert_eq!(cluster.at(2).node.configuration().learners(), [Member::new(NodeId(9), "")]);
}

/// Lets time pass while node `slow` answers, but its disk completes no write.
fn run_with_stalled_disk(cluster: &mut Cluster, slow: u64, time: Duration) {
    let ids = [1, 2, 3, 9];
    for _ in 0..time.as_millis() / 50 {
        ids.iter().for_each(|id| cluster.at(*id).tick(50));
        while ids.iter().any(|id| *id != slow && cluster.at(*id).persist()) || cluster.deliver() > 0
        {
            cluster.at(1).read_all();
        }
    }
}

/// Returns a cluster that has been asked for `target` while node `slow` lags, and that still commits.
fn change_while_voter_lags(slow: u64, target: &str, time: Duration) -> Cluster {
    let mut cluster = cluster(3, &[]);
    cluster.at(1).propose("before");
    run_with_stalled_disk(&mut cluster, slow, ms(50));
    begin(&mut cluster, &configuration(target));
    run_with_stalled_disk(&mut cluster, slow, time);
    let command = cluster.at(1).propose("meanwhile");
    run_with_stalled_disk(&mut cluster, slow, ms(50));
    assert_eq!(cluster.at(1).node.commit(), command.index, "{target}");
    cluster
}

#[test]
fn change_waits_for_a_lagging_voter_that_its_majority_needs() {
    for target in ["2 3", "1 3", "1 3 +2", "3 9"] {
        let mut cluster = change_while_voter_lags(3, target, ms(1_500));
        assert_eq!(cluster.at(1).changes, []);
        assert_eq!(outcome(&mut cluster), Ok(configuration(target)));
    }
}

#[test]
fn change_waits_for_the_leaders_own_disk() {
    let mut cluster = change_while_voter_lags(1, "1 2", ms(100));
    assert_eq!(cluster.at(1).changes, []);
    assert_eq!(outcome(&mut cluster), Ok(voters(2)));
}

#[test]
fn change_fails_if_the_needed_voter_lags_for_too_long() {
    let time = Options::new(NodeId(1)).catch_up_max + ms(1_500);
    let mut cluster = change_while_voter_lags(3, "2 3", time);
    let failed = ChangeFailed::NotCaughtUp { id: NodeId(3), configuration: voters(3) };
    assert_eq!(cluster.at(1).changes, [Err(failed)]);
}

#[test]
fn lagging_voter_is_removed_at_once() {
    let mut cluster = change_while_voter_lags(3, "1 2", ms(100));
    assert_eq!(cluster.at(1).changes, [Ok(voters(2))]);
}
