//! A follower writes the pages of the leader's snapshot straight into its new database.

use std::assert_matches;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovery, Restore};
use raft_rsm::{Begin, Database, NodeId, StateMachine, StopReason, block_on};
use test_cluster::Site;
use test_support::eventually;

use crate::cluster::{Notes, new_cluster, stopped_site};
use crate::{Machine, apply, on_disk, query};

const COUNT: &str = "SELECT count(*) FROM notes";

/// Returns the image of a database with one note.
fn image() -> Vec<u8> {
    let (_folder, mut machine) = on_disk();
    apply(&mut machine, "INSERT INTO notes (text) VALUES ('needle')").unwrap();
    machine.save(b"leader").unwrap();
    let view = machine.snapshot();
    let mut image = Vec::new();
    view.write_to(&mut image).unwrap();
    assert_eq!(view.known_image_bytes(), Some(image.len() as u64));
    image
}

#[test]
fn image_has_no_deleted_row() {
    let (_folder, mut machine) = on_disk();
    apply(
        &mut machine,
        "INSERT INTO notes (text) VALUES ('needle'), (printf('%.9000c', 'x') || 'needle')",
    )
    .unwrap();
    machine.save(b"first").unwrap();
    apply(&mut machine, "DELETE FROM notes").unwrap();
    machine.save(b"second").unwrap();
    let mut image = Vec::new();
    machine.snapshot().write_to(&mut image).unwrap();
    assert!(!image.windows(6).any(|it| it == b"needle"));
}

/// Writes the pages into a new file. Returns the function that makes it the database.
fn stage(
    machine: &Machine,
    mut image: &[u8],
) -> io::Result<impl FnOnce(&mut Machine) -> io::Result<()> + use<>> {
    machine.restorer().unwrap().read(&mut image)
}

fn hidden_files(folder: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(folder).unwrap().map(Result::unwrap);
    files
        .filter(|it| it.file_name().to_string_lossy().starts_with('.'))
        .map(|it| it.path())
        .collect()
}

#[test]
fn staged_image_becomes_the_database_with_right_checksums() {
    let image = image();
    for bookmark in [vec![1], vec![2; 50_000]] {
        let (folder, mut machine) = on_disk();
        let replace = stage(&machine, &image).unwrap();
        assert_eq!(query(&machine, COUNT), "0");
        replace(&mut machine).unwrap();
        machine.save(&bookmark).unwrap();
        assert!(hidden_files(folder.path()).is_empty());
        assert_eq!(machine.open(Some(folder.path())).unwrap(), bookmark);
        machine.verify().unwrap();
        assert_eq!(query(&machine, "SELECT text FROM notes"), "needle");
    }
}

#[test]
fn page_that_changes_during_the_transfer_is_noticed() {
    let (folder, mut machine) = on_disk();
    let replace = stage(&machine, &image()).unwrap();
    let file = hidden_files(folder.path()).remove(0);
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.windows(6).position(|it| it == b"needle").unwrap();
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
    replace(&mut machine).unwrap();
    machine.save(b"follower").unwrap_err();
    assert_eq!(machine.open(Some(folder.path())).unwrap_err().kind(), io::ErrorKind::InvalidData);
}

#[test]
fn incomplete_image_leaves_the_database_and_no_file() {
    let image = image();
    let (folder, mut machine) = on_disk();
    for length in [0, 12, image.len() - 4096, image.len() - 1] {
        assert!(stage(&machine, &image[..length]).is_err());
        assert!(hidden_files(folder.path()).is_empty());
    }
    // A killed process drops nothing.
    std::mem::forget(stage(&machine, &image).unwrap());
    machine.open(Some(folder.path())).unwrap();
    assert!(hidden_files(folder.path()).is_empty());
    assert_eq!(query(&machine, COUNT), "0");
}

/// Returns three stopped nodes. Node 3 has saved the leader's state, but has not stored the stub for it.
fn stopped_before_the_stub() -> Site<Machine> {
    let mut site = new_cluster(3);
    site.add(1..=1);
    site.wait_for_file(3, COUNT, "1");
    site.wait_for(&[3], |status| status.version == 1 && status.library_version >= 3);
    site.stop(3);
    site.add(2..=150);
    site.wait_for_stubs(&[1, 2]);
    site.stop_all();
    interrupt_transfer(&mut site, 1);
    site
}

/// Node 3 has at most `old_count` notes before the transfer.
fn interrupt_transfer(site: &mut Site<Machine>, old_count: u32) {
    // This file keeps the node from storing any snapshot. The next start removes it.
    site.begin(3, Begin::Again);
    fs::write(site.path("3/snapshots/0.tmp"), "").unwrap();
    (1..=2).for_each(|id| site.begin(id, Begin::Again));
    eventually("the leader's state", || {
        site.read(3, COUNT)?.parse::<u32>().ok().filter(|it| *it > old_count)
    });
    assert_matches!(site.stop_reason(3), StopReason::Storage { .. });
    site.stop_all();
}

#[test]
fn follower_that_stops_before_its_stub_is_backed_up_and_recovered() {
    let mut site = stopped_before_the_stub();
    // A backup has the database only if the node has an older stub, so a second transfer is needed.
    site.begin(3, Begin::Again);
    site.wait_for_stubs(&[3]);
    site.stop(3);
    (1..=2).for_each(|id| site.begin(id, Begin::Again));
    let before = site.nodes.values().map(|it| it.status().last.index.0).max().unwrap();
    site.add(151..=300);
    site.wait_for(&[1, 2], |status| status.snapshot.is_some_and(|it| it.index.0 > before + 50));
    site.stop_all();
    interrupt_transfer(&mut site, 150);

    let count: u64 = site.read(3, COUNT).unwrap().parse().unwrap();
    let dir = site.path(3);
    let [verified, unverified] = ["verified", "unverified"].map(|name| site.path(name));
    Inspection::back_up_with(&mut Machine::<1>::default(), &dir, &verified).unwrap();
    Inspection::back_up(&dir, &unverified).unwrap();
    for backup in [verified, unverified] {
        let restored = site.path("restored");
        Restore::begin(&restored).unwrap().copy(&backup).unwrap();
        assert_goes_on_from(recover(&restored), count);
    }
    assert_goes_on_from(recover(&dir), count);
}

/// Moves `survivor` into a new cluster, as the directory of its only node.
fn recover(survivor: &Path) -> Site<Machine> {
    let site = stopped_site(1);
    let dir = site.path(1);
    fs::rename(survivor, &dir).unwrap();
    let recovery = Recovery::open(dir, Arc::new(StdFileSystem), Arc::new(ThreadRuntime::new()));
    block_on(block_on(recovery).unwrap().begin_cluster_as(NodeId(1), site.list())).unwrap();
    site
}

fn assert_goes_on_from(mut site: Site<Machine>, count: u64) {
    site.begin(1, Begin::Again);
    site.wait_for_file(1, COUNT, &count.to_string());
    site.add(count..=count + 1);
    site.wait_for_file(1, COUNT, &(count + 1).to_string());
}

/// The log must go, or new nodes would apply it from its start, and get another state.
#[test]
fn recovery_before_the_first_stub_keeps_the_newer_state() {
    let mut site = recover(&stopped_before_the_stub().path(3));
    let count: u64 = site.read(1, COUNT).unwrap().parse().unwrap();
    site.begin(1, Begin::Again);
    site.wait_for_file(1, COUNT, &count.to_string());
    site.stop(1);
    let log = Inspection::of(&site.path(1)).unwrap().state.unwrap();
    assert!(count > 1 && log.start.last.index.0 > 1, "{count} notes, and {log:?}");
    assert_goes_on_from(site, count);
}

#[test]
fn follower_that_stops_before_its_stub_starts_again() {
    let mut site = stopped_before_the_stub();
    // The node needs no second transfer.
    site.begin(3, Begin::Again);
    site.wait_for_stubs(&[3]);
    (1..=2).for_each(|id| site.begin(id, Begin::Again));
    site.add(150..=151);
    site.wait_for_file(3, COUNT, "151");
}
