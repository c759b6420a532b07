//! Tests of a cluster whose state machines open their databases by themselves.

pub(crate) mod blobs;

use std::fs;
use std::ops::Range;

use raft_rsm::storage::Inspection;
use raft_rsm::testing::check_database;
use raft_rsm::{Begin, block_on};
use test_cluster::{Kind, Site, assert_fails};
use test_support::eventually;

use self::blobs::Blobs;

/// Node 1 has the database `1.redb`.
fn stopped(count: usize) -> Site<Blobs> {
    let site = Site::stopped(Kind::Files, count, |_| ());
    let dir = site.path("");
    let mut site =
        site.for_program(move |id| Blobs::open(&dir.join(format!("{id}.redb"))).unwrap());
    site.set_options(|options| {
        options.snapshot_log_bytes = 10_000;
        options.core.limits.kept_entries_max = 2;
        options.divergence_check_entries = 4;
    });
    site
}

/// Adds these blobs. A blob that was added before keeps its number.
fn add(site: &Site<Blobs>, numbers: Range<u64>) {
    for number in numbers {
        let added = block_on(site.client.propose_once(&number.to_le_bytes(), &blob(number)));
        assert_eq!(added.unwrap(), number);
    }
}

pub(crate) fn blob(number: u64) -> String {
    format!("{number:1000}")
}

#[track_caller]
fn wait_for_blobs(site: &Site<Blobs>, id: u64, count: u64) {
    let expected = (count, Some(blob(1)));
    let found = || block_on(site.nodes[&id].query(1)).ok();
    eventually("the blobs", || found().filter(|found| *found == expected));
}

#[track_caller]
fn wait_for_stub(site: &Site<Blobs>, id: u64) {
    site.wait_for(&[id], |status| status.snapshot_bytes == 1);
}

fn node_with_saved_state() -> Site<Blobs> {
    let mut site = stopped(1);
    site.begin(1, Begin::Anew);
    add(&site, 0..15);
    wait_for_stub(&site, 1);
    site
}

#[test]
fn machine_passes_the_conformance_test() {
    check_database(
        tempfile::tempdir().unwrap().path(),
        |path| Blobs::open(path).unwrap(),
        blob,
        || 1,
    );
}

#[test]
#[should_panic(expected = "a restart must return to the last save")]
fn conformance_test_finds_a_lost_save() {
    let open = |path: &std::path::Path| {
        let _ = fs::remove_file(path);
        Blobs::open(path).unwrap()
    };
    check_database(tempfile::tempdir().unwrap().path(), open, blob, || 1);
}

#[test]
fn restarts_keep_the_state_and_the_names_of_commands() {
    let mut site = stopped(1);
    for (begin, count) in [(Begin::Anew, 25), (Begin::Again, 30), (Begin::Again, 45)] {
        site.begin(1, begin);
        add(&site, 0..count);
        wait_for_blobs(&site, 1, count);
        wait_for_stub(&site, 1);
        site.stop(1);
    }
}

#[test]
fn lagging_follower_gets_the_whole_state() {
    let mut site = stopped(3);
    (1..=3).for_each(|id| site.begin(id, Begin::Anew));
    add(&site, 0..15);
    wait_for_blobs(&site, 3, 15);
    site.stop(3);
    for count in [60, 63] {
        add(&site, 15..count);
        site.begin(3, Begin::Again);
        wait_for_blobs(&site, 3, count);
        wait_for_stub(&site, 3);
        assert_eq!(site.nodes[&3].status().diverged, None);
        site.stop(3);
    }
}

#[test]
fn database_ahead_of_its_stub_applies_no_entry_twice() {
    let mut site = stopped(1);
    site.begin(1, Begin::Anew);
    add(&site, 0..3);
    block_on(site.nodes[&1].propose(blob(3))).unwrap();
    site.stop(1);
    // The copy has the same entries, but neither the snapshot nor the last commit index.
    let log = site.path("1/log/00000000000000000001.log");
    site.begin(1, Begin::Again);
    wait_for_blobs(&site, 1, 4);
    let copies = [log, site.path("1/synced")].map(|path| (fs::read(&path).unwrap(), path));
    block_on(site.nodes[&1].snapshot()).unwrap();
    site.stop(1);
    copies.iter().for_each(|(content, path)| fs::write(path, content).unwrap());
    fs::remove_dir_all(site.path("1/snapshots")).unwrap();
    fs::create_dir(site.path("1/snapshots")).unwrap();

    site.begin(1, Begin::Again);
    add(&site, 4..6);
}

#[test]
fn backup_needs_a_whole_snapshot_and_no_database() {
    let mut site = node_with_saved_state();
    let back_up = || Inspection::back_up(&site.path("1"), &site.path("backup"));
    assert!(back_up().unwrap_err().to_string().contains("ask the node for a snapshot"));
    block_on(site.nodes[&1].snapshot()).unwrap();
    add(&site, 15..60);
    back_up().unwrap();
    site.stop(1);

    fs::remove_file(site.path("1.redb")).unwrap();
    site.begin(1, Begin::Again);
    wait_for_blobs(&site, 1, 60);
}

#[test]
fn node_refuses_missing_log_or_missing_database() {
    let mut site = node_with_saved_state();
    site.stop(1);

    let dir = site.path("");
    let rename = |from, to| fs::rename(dir.join(from), dir.join(to)).unwrap();
    rename("1", "log");
    assert_fails(site.try_begin(1, Begin::Anew), "it belongs to cluster");
    for (from, to) in [("1", "empty log"), ("log", "1"), ("1.redb", "database")] {
        rename(from, to);
    }
    site.begin(1, Begin::Again);
    let reason = site.problem(1);
    site.stop(1);
    assert!(reason.contains("missing or older; use that database"), "{reason}");
    rename("database", "1.redb");
    site.begin(1, Begin::Again);
    wait_for_blobs(&site, 1, 15);
}
