//! Real nodes need no more than `Database` demands. A node does not save when it stops, so each stop is like a
//! crash for a database whose commit does nothing.

use std::fs;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovery, Restore};
use raft_rsm::{Begin, block_on};
use test_cluster::{Kind, Site, on_each_kind};
use test_support::{assert_contains, wait_until};

use super::glue::{Numbers, Variant};

/// Also returns the flag that interrupts the next restore.
fn found(kind: Kind, count: usize, variant: Variant) -> (Site<Numbers>, Arc<AtomicBool>) {
    let interrupts = Arc::default();
    let flag = Arc::clone(&interrupts);
    let mut site = Site::stopped(kind, count, move |_| Numbers::new(variant, &interrupts));
    site.set_options(|options| {
        options.snapshot_log_bytes = 1000;
        options.core.limits.kept_entries_max = 2;
    });
    site.found(&site.ids());
    (site, flag)
}

/// The first call applies the commands, and a later one needs their names from the bookmark.
fn add(site: &Site<Numbers>, numbers: RangeInclusive<u32>) {
    for number in numbers {
        let existed = block_on(site.client.propose_once(&number.to_be_bytes(), &number));
        assert_eq!(existed.unwrap(), number > 1, "command {number}");
    }
}

#[track_caller]
fn wait_for_rows(site: &Site<Numbers>, id: u64, last: u32) {
    let expected = Vec::from_iter((1..=last).filter(|number| number % 3 != 2 || *number == last));
    wait_until("the rows", || block_on(site.nodes[&id].query(())).as_ref() == Ok(&expected));
}

fn wait_for_stub(site: &Site<Numbers>, id: u64) {
    site.wait_for(&[id], |status| status.snapshot_bytes == 1);
}

on_each_kind!(empty_commit_survives_a_restart_of_all follower_completes_an_interrupted_restore);

fn empty_commit_survives_a_restart_of_all(kind: Kind) {
    let (mut site, _) = found(kind, 3, Variant::EmptyCommit);
    add(&site, 1..=40);
    (1..=3).for_each(|id| wait_for_stub(&site, id));
    site.stop_all();
    (1..=3).for_each(|id| site.start(id));
    add(&site, 1..=45);
    (1..=3).for_each(|id| wait_for_rows(&site, id, 45));
}

fn follower_completes_an_interrupted_restore(kind: Kind) {
    for variant in [Variant::EmptyCommit, Variant::InterruptionIsDamage] {
        let (mut site, interrupts) = found(kind, 3, variant);
        add(&site, 1..=40);
        wait_for_rows(&site, 3, 40);
        wait_for_stub(&site, 3);
        let stopped_at = site.nodes[&3].status().last.index;
        site.stop(3);
        add(&site, 41..=100);
        site.wait_for(&[1, 2], |status| {
            status.snapshot.is_some_and(|it| it.index.0 > stopped_at.0 + 30)
        });
        // A follower that still restores a snapshot would take the interruption.
        (1..=2).for_each(|id| wait_for_rows(&site, id, 100));

        interrupts.store(true, Ordering::Relaxed);
        site.start(3);
        assert_contains(&site.problem(3), &["interrupted"]);
        // The node needs no other node to get the state back.
        site.stop_all();
        site.start(3);
        site.wait_for(&[3], |status| status.applied > stopped_at && status.lost.is_none());
        (1..=2).for_each(|id| site.start(id));
        wait_for_rows(&site, 3, 100);
    }
}

#[test]
fn sole_voter_completes_an_interrupted_restore() {
    let (mut site, interrupts) = found(Kind::Files, 1, Variant::Plain);
    add(&site, 1..=40);
    block_on(site.nodes[&1].snapshot()).unwrap();
    site.stop(1);
    fs::remove_dir_all(site.path("1/state")).unwrap();

    interrupts.store(true, Ordering::Relaxed);
    site.begin(1, Begin::Again);
    assert_contains(&site.problem(1), &["interrupted"]);
    site.restart(1);
    add(&site, 35..=45);
    wait_for_rows(&site, 1, 45);
}

#[test]
fn backup_of_a_stopped_node_has_the_uncommitted_commands() {
    let (mut site, flag) = found(Kind::Files, 1, Variant::EmptyCommit);
    add(&site, 1..=40);
    wait_for_stub(&site, 1);
    site.stop(1);
    let mut machine = Numbers::new(Variant::EmptyCommit, &flag);
    Inspection::back_up_with(&mut machine, &site.path(1), &site.path("backup")).unwrap();
    site.wipe(1);
    Restore::begin(&site.path(1)).unwrap().copy(&site.path("backup")).unwrap();
    let opened =
        Recovery::open(site.path(1), Arc::new(StdFileSystem), Arc::new(ThreadRuntime::new()));
    block_on(block_on(opened).unwrap().begin_cluster(site.list())).unwrap();
    site.start(1);
    wait_for_rows(&site, 1, 40);
}

#[test]
fn node_without_a_directory_stops_if_open_only_closes() {
    let mut site = Site::stopped(Kind::Memory, 1, |_| Numbers::default());
    site.start(1);
    assert_contains(&site.problem(1), &["no data directory"]);
}
