//! A command can remove the free pages of the database.

use std::fs;

use raft_rsm::{Database, SnapshotView, StateMachine};
use tempfile::TempDir;
use test_support::short_or_long;

use crate::sql::assert_fails;
use crate::{Machine, apply, before_version_3, query};

const SHRINK: &str = "PRAGMA incremental_vacuum";

/// Returns a machine that has had this many rows of 1 kB, and has kept each tenth one.
fn thinned(rows: usize, is_on_disk: bool) -> (Machine, TempDir) {
    let mut machine = Machine::default();
    let dir = tempfile::tempdir().unwrap();
    machine.open(is_on_disk.then(|| dir.path())).unwrap();
    let numbers = format!("WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {rows})");
    let lines = format!(
        "CREATE VIEW first AS SELECT 1
        CREATE TABLE words AS SELECT 'lone' || 'ly' AS word
        CREATE TABLE gone (id INTEGER PRIMARY KEY AUTOINCREMENT)
        DROP TABLE gone
        CREATE TABLE big AS {numbers} SELECT zeroblob(1000) AS data FROM n
        DELETE FROM big WHERE rowid % 10"
    );
    apply(&mut machine, &lines).unwrap();
    machine.save(b"saved").unwrap();
    (machine, dir)
}

fn bytes_of(view: Box<dyn SnapshotView>) -> usize {
    let mut image = Vec::new();
    view.write_to(&mut image).unwrap();
    image.len()
}

#[test]
fn shrunk_database_keeps_its_rowids_and_its_schema() {
    let rows = short_or_long(2000, 200_000);
    let content = "SELECT sum(rowid), (SELECT group_concat(name) FROM sqlite_schema) FROM big";
    for is_on_disk in [false, true] {
        let (mut machine, dir) = thinned(rows, is_on_disk);
        let expected = query(&machine, content);
        let earlier = machine.snapshot();
        apply(&mut machine, SHRINK).unwrap();
        machine.commit(b", shrunk").unwrap();
        let bytes = [earlier, machine.snapshot()].map(bytes_of);
        println!("bytes of the snapshot before and after: {bytes:?}");
        assert!(bytes[0] > rows * 1000 && bytes[1] < rows * 150);
        assert_eq!(query(&machine, content), expected);
        machine.commit(b", later").unwrap();
        if is_on_disk {
            assert_eq!(machine.open(Some(dir.path())).unwrap(), b"saved, shrunk, later");
            assert_eq!(
                fs::read(dir.path().join("state.db")).unwrap().len() / 4096,
                bytes[1] / 4096
            );
        }
        machine.verify().unwrap();
    }
}

#[test]
fn database_without_a_free_page_shrinks_too() {
    let (mut machine, _) = thinned(1000, false);
    for lines in [SHRINK.to_owned(), format!("UPDATE big SET data = NULL\n{SHRINK}")] {
        apply(&mut machine, &lines).unwrap();
        machine.commit(b"frame").unwrap();
    }
    assert!(bytes_of(machine.snapshot()) < 50_000);
}

#[test]
fn only_a_successful_command_of_version_3_shrinks() {
    let (mut machine, _) = thinned(100, false);
    before_version_3(|| assert_fails(&mut machine, SHRINK, "not replicated"));
    assert_fails(&mut machine, &format!("{SHRINK}\nSELECT missing"), "no such column");
    apply(&mut machine, "PRAGMA table_info(incremental_vacuum)").unwrap();
    machine.query(SHRINK.to_owned()).unwrap_err();
    machine.commit(b"frame").unwrap();
    assert!(bytes_of(machine.snapshot()) > 100_000);
}

#[test]
fn damaged_page_does_not_enter_the_shrunk_database() {
    let (mut machine, dir) = thinned(100, true);
    machine.open(Some(dir.path())).unwrap();
    crate::damage::change_byte(&dir.path().join("state.db"), |bytes| {
        bytes.windows(6).position(|it| it == b"lonely").unwrap()
    });
    apply(&mut machine, SHRINK).unwrap();
    assert!(machine.commit(b"frame").unwrap_err().to_string().contains("checksum"));
    assert_eq!(machine.open(Some(dir.path())).unwrap_err().kind(), std::io::ErrorKind::InvalidData);
}

#[test]
fn failed_copy_leaves_the_database_usable() {
    let (mut machine, dir) = thinned(100, true);
    // SQLite refuses to overwrite this file.
    fs::write(dir.path().join("restoring.db"), [7; 5000]).unwrap();
    for shrinks in [false, true] {
        apply(&mut machine, SHRINK).unwrap();
        machine.commit(b"frame").unwrap();
        assert_eq!(bytes_of(machine.snapshot()) < 100_000, shrinks);
    }
}
