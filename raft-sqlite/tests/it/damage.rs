//! A changed byte is harmless, repaired or named. Nothing else makes a node give up its database.

use std::assert_matches;
use std::io::ErrorKind;
use std::path::Path;
use std::{fs, io};

use raft_rsm::{Begin, Database, StateMachine};
use raft_sim::Random;
use tempfile::TempDir;
use test_support::short_or_long;

use crate::cluster::{Notes, new_cluster};
use crate::{Machine, apply, on_disk, query};

const DUMP: &str = "SELECT * FROM notes";

/// Returns the position of the last `text` in the bytes of a file.
fn last_position(bytes: &[u8], text: &str) -> usize {
    bytes.windows(text.len()).rposition(|it| it == text.as_bytes()).unwrap()
}

fn filled() -> (Machine, TempDir) {
    let (dir, mut machine) = on_disk();
    machine.save(b"saved").unwrap();
    for number in 0..40 {
        let sql = format!("INSERT INTO notes (text) VALUES (printf('note %0300d', {number}))");
        apply(&mut machine, &sql).unwrap();
        machine.commit(b"frame").unwrap();
    }
    (machine, dir)
}

/// Returns the files as a killed process leaves them.
fn copy_of(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    test_support::copy_dir(dir, copy.path());
    copy
}

pub(crate) fn change_byte(path: &Path, choose: impl FnOnce(&[u8]) -> usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = choose(&bytes);
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

fn open(dir: &TempDir) -> io::Result<(Machine, Vec<u8>)> {
    let mut machine = Machine::default();
    machine.open(Some(dir.path())).map(|bookmark| (machine, bookmark))
}

#[test]
fn each_changed_byte_of_a_closed_database_is_found() {
    let (machine, dir) = filled();
    drop(machine);
    let length = fs::read(dir.path().join("state.db")).unwrap().len();
    let mut random = Random::new(1);
    // The header and the schema have the most ways to mislead SQLite.
    for at in (0..110)
        .chain(3800..4096)
        .step_by(short_or_long(7, 1))
        .chain((0..30).map(|_| random.index(length)))
    {
        let copy = copy_of(dir.path());
        change_byte(&copy.path().join("state.db"), |_| at);
        let kind = open(&copy).map(drop).map_err(|error| (error.kind(), error.to_string()));
        assert_matches!(kind, Err((ErrorKind::InvalidData, _)), "byte {at}: {kind:?}");
    }
}

#[test]
fn database_whose_schema_looks_empty_is_not_taken_for_a_new_one() {
    let (machine, dir) = filled();
    drop(machine);
    let mut bytes = fs::read(dir.path().join("state.db")).unwrap();
    // This byte has the number of rows in the schema.
    bytes[104] = 0;
    fs::write(dir.path().join("state.db"), &bytes).unwrap();
    assert_eq!(open(&dir).unwrap_err().kind(), ErrorKind::InvalidData);
    assert!(fs::read(dir.path().join("state.db")).unwrap() == bytes);
}

#[test]
fn intact_database_opens_whatever_its_checksums_have_lost() {
    let (mut machine, dir) = filled();
    let expected = query(&machine, DUMP);
    let earlier = copy_of(dir.path());
    apply(&mut machine, "DELETE FROM notes").unwrap();
    machine.commit(b"frame").unwrap();
    let later = fs::read(dir.path().join("checksums")).unwrap();
    let flipped = |at: usize| [&later[..at], &[!later[at]], &later[at + 1..]].concat();
    for checksums in [
        later.clone(),
        later[..later.len() / 2].to_vec(),
        Vec::new(),
        flipped(20),
        flipped(later.len() / 2),
    ] {
        let copy = copy_of(earlier.path());
        fs::write(copy.path().join("checksums"), checksums).unwrap();
        assert_eq!(query(&open(&copy).unwrap().0, DUMP), expected);
    }
}

#[test]
fn changed_byte_enters_no_snapshot_and_no_later_page() {
    let damaged = || {
        let (mut machine, dir) = filled();
        apply(&mut machine, "CREATE TABLE words AS SELECT 'lonely'").unwrap();
        machine.commit(b"frame").unwrap();
        machine.open(Some(dir.path())).unwrap();
        change_byte(&dir.path().join("state.db"), |bytes| last_position(bytes, "lonely"));
        (machine, dir)
    };
    let (machine, dir) = damaged();
    assert!(
        machine.snapshot().write_to(&mut io::sink()).unwrap_err().to_string().contains("checksum")
    );
    drop(machine);
    assert_eq!(open(&dir).unwrap_err().kind(), ErrorKind::InvalidData);

    let (mut machine, dir) = damaged();
    apply(&mut machine, "INSERT INTO words VALUES ('second')").unwrap();
    assert!(machine.commit(b"frame").unwrap_err().to_string().contains("checksum"));
    drop(machine);
    assert_eq!(open(&dir).unwrap_err().kind(), ErrorKind::InvalidData);
}

/// Leaves the files as a crash does that comes before the last `commits` have their checksums. Each commit runs
/// `sql`, and is a save if its item is `true`. If `is_damaged`, a byte of the table `words` has changed before.
fn crashed_before_records(sql: &str, commits: &[bool], is_damaged: bool) -> TempDir {
    let (mut machine, dir) = filled();
    apply(&mut machine, "CREATE TABLE words AS SELECT 'lonely'").unwrap();
    machine.commit(b"frame").unwrap();
    machine.open(Some(dir.path())).unwrap();
    let checksums = fs::read(dir.path().join("checksums")).unwrap();
    let database = fs::read(dir.path().join("state.db")).unwrap();
    for is_save in commits {
        apply(&mut machine, sql).unwrap();
        if *is_save { machine.save(b"saved") } else { machine.commit(b"frame") }.unwrap();
    }
    let copy = copy_of(dir.path());
    fs::write(copy.path().join("checksums"), checksums).unwrap();
    if is_damaged {
        change_byte(&copy.path().join("state.db"), |_| last_position(&database, "lonely"));
    }
    copy
}

#[test]
fn crash_before_a_record_neither_hides_nor_invents_damage() {
    let elsewhere = "INSERT INTO notes (text) VALUES (NULL)";
    for (sql, commits) in [
        (elsewhere, &[false][..]),
        (elsewhere, &[true]),
        (elsewhere, &[true, false, false]),
        ("INSERT INTO words VALUES ('in the damaged page')", &[false]),
    ] {
        let intact = crashed_before_records(sql, commits, false);
        open(&intact).unwrap().0.verify().unwrap();
        let damaged = crashed_before_records(sql, commits, true);
        for start in 1..=2 {
            let kind = open(&damaged).map(drop).map_err(|error| error.kind());
            assert_eq!(kind, Err(ErrorKind::InvalidData), "{sql}, {commits:?}, start {start}");
        }
    }
}

#[test]
fn unrecorded_commits_may_have_reached_the_database_file() {
    let dir = crashed_before_records("INSERT INTO words VALUES ('more')", &[false; 3], false);
    let checkpointed = copy_of(dir.path());
    drop(open(&checkpointed).unwrap());
    fs::copy(checkpointed.path().join("state.db"), dir.path().join("state.db")).unwrap();
    assert_eq!(query(&open(&dir).unwrap().0, "SELECT count(*) FROM words"), "4");
}

#[test]
fn database_with_lost_checksums_is_checked_by_sqlite() {
    let (machine, dir) = filled();
    drop(machine);
    fs::write(dir.path().join("checksums"), "").unwrap();
    // The text is in the table and in its index, which then differ.
    change_byte(&dir.path().join("state.db"), |bytes| last_position(bytes, "note 00"));
    // All nodes may have such an index, so this one keeps its database.
    let error = open(&dir).unwrap_err();
    assert!(
        error.kind() == ErrorKind::Unsupported && error.to_string().contains("notes"),
        "{error}"
    );

    // Only this disk can have broken a page's count of its fragments.
    change_byte(&dir.path().join("state.db"), |bytes| {
        bytes.windows(7).position(|it| it == b"note 00").unwrap() / 4096 * 4096 + 7
    });
    assert_eq!(open(&dir).unwrap_err().kind(), ErrorKind::InvalidData);
}

/// A power failure can tear the page that a checkpoint writes, and lose the records of several commits.
#[test]
fn torn_copy_of_a_page_in_the_write_ahead_log_is_no_damage() {
    let dir = crashed_before_records("INSERT INTO words VALUES ('more')", &[false; 3], false);
    change_byte(&dir.path().join("state.db"), |bytes| last_position(bytes, "lonely"));
    let (mut machine, _) = open(&dir).unwrap();
    assert_eq!(query(&machine, "SELECT count(*) FROM words"), "4");
    machine.verify().unwrap();
}

#[test]
fn mark_of_an_earlier_release_counts_as_damage() {
    let (machine, dir) = filled();
    drop(machine);
    fs::write(dir.path().join("damaged"), "page 2 has changed").unwrap();
    assert_eq!(open(&dir).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn scrub_reports_damage_that_another_thread_has_found() {
    let (mut machine, dir) = filled();
    machine.open(Some(dir.path())).unwrap();
    assert!(machine.scrub().unwrap().is_some());
    change_byte(&dir.path().join("state.db"), |bytes| last_position(bytes, "note 00"));
    machine.snapshot().write_to(&mut io::sink()).unwrap_err();
    assert_eq!(machine.scrub().unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn nodes_repair_changed_bytes_one_at_a_time() {
    let mut site = new_cluster(3);
    site.add(1..=100);
    site.wait_for_stubs(&[1, 2, 3]);
    site.wait_for_file(1, "SELECT count(*) FROM notes", "100");
    let expected = site.read(1, DUMP).unwrap();
    let mut random = Random::new(2);
    for _ in 0..short_or_long(3, 200) {
        let id = random.within(1..4);
        site.stop(id);
        change_byte(&site.path(id).join("state/state.db"), |bytes| random.index(bytes.len()));
        site.begin(id, Begin::Again);
        let answer = || raft_rsm::block_on(site.nodes[&id].query(DUMP.to_owned())).ok();
        assert_eq!(test_support::eventually("an answer", answer).unwrap(), expected);
    }
}
