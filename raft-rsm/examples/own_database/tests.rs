//! Tests the state machine alone, and on the data of a release.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use raft_rsm::testing::check_database;
use raft_rsm::{Database, block_on};

use crate::blobs::Blobs;

fn blob(number: u64) -> String {
    format!("{number:1000}")
}

#[test]
fn machine_passes_the_conformance_test() {
    check_database(tempfile::tempdir().unwrap().path(), |_| Blobs::default(), blob, || 1);
}

#[test]
fn open_tells_damage_from_a_lock() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Blobs::default().open(Some(dir.path())).map_err(|error| error.kind());
    let mut blobs = Blobs::default();
    blobs.open(Some(dir.path())).unwrap();
    blobs.save(b"unique bytes").unwrap();
    assert_eq!(open(), Err(ErrorKind::ResourceBusy));
    drop(blobs);
    let path = dir.path().join("blobs.redb");
    let mut file = fs::read(&path).unwrap();
    let offset = file.windows(12).position(|bytes| bytes == b"unique bytes").unwrap();
    file[offset] ^= 1;
    fs::write(path, file).unwrap();
    assert_eq!(open(), Err(ErrorKind::InvalidData));
}

#[test]
#[cfg_attr(windows, ignore = "it needs cp")]
fn program_continues_from_the_database_of_a_release() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/database_released/0.1.1");
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("blobs");
    assert!(Command::new("cp").arg("-r").args([&released, &dir]).status().unwrap().success());
    for count in 15..18 {
        let raft = block_on(crate::start(&dir)).unwrap();
        // The bookmark has the names of the commands, so the node adds no blob twice.
        for number in 0..=count {
            assert_eq!(
                block_on(raft.propose_once(&u64::to_le_bytes(number), blob(number))),
                Ok(number)
            );
        }
        assert_eq!(block_on(raft.query(count)), Ok((count + 1, Some(blob(count)))));
        block_on(raft.shutdown());
    }
}

/// Each release has run `fill 18`. The snapshot is a stub, so the node needs both the database and the log.
#[test]
fn program_continues_from_a_released_stub() {
    for archive in
        [&include_bytes!("stored/0.1.6.tar.gz")[..], include_bytes!("stored/0.2.0.tar.gz")]
    {
        let dir = tempfile::tempdir().unwrap();
        test_support::released::unpack(archive, dir.path());
        for count in [288, 289] {
            let raft = block_on(crate::start(dir.path())).unwrap();
            for number in 0..288 {
                assert!(
                    block_on(raft.query(number)) == Ok((count, Some("x".repeat(62_500)))),
                    "{number}"
                );
            }
            assert_eq!(block_on(raft.propose(blob(count))), Ok(count));
            block_on(raft.shutdown());
        }
    }
}
