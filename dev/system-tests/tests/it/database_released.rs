//! A state machine with a database starts from the files of each earlier release. [`write_data`],
//! compiled with the library of the release, wrote the folders in `database_released`.

use std::fs;
use std::ops::Range;
use std::path::Path;

use futures::StreamExt;
use raft_rsm::{Begin, NodeId, Raft, ServeOptions, block_on};
use test_cluster::patient;
use test_support::copy_dir;

use crate::database_saves::blob;
use crate::database_saves::blobs::Blobs;

/// The database has the first of these blobs, and only the log has the others.
const BLOBS: u64 = 15;

fn start(dir: &Path, begin: Begin) -> Raft<Blobs> {
    let cluster = "1=127.0.0.1:0".parse().unwrap();
    let options =
        ServeOptions::new(&cluster, NodeId(1), dir.join("raft"), begin).options(|options| {
            options.snapshot_log_bytes = 10_000;
            options.core.limits.kept_entries_max = 2;
        });
    let raft =
        block_on(patient(options).serve(Blobs::open(&dir.join("blobs.redb")).unwrap())).unwrap();
    assert!(block_on(raft.status_changes().any(async |status| status.leader.is_some())));
    raft
}

/// Adds these blobs. A blob that was added before keeps its number.
fn add(raft: &Raft<Blobs>, numbers: Range<u64>) {
    for number in numbers {
        assert_eq!(block_on(raft.propose_once(&number.to_le_bytes(), blob(number))), Ok(number));
    }
}

#[track_caller]
fn assert_has_blobs(raft: &Raft<Blobs>, count: u64) {
    for number in 0..count {
        assert_eq!(block_on(raft.query(number)), Ok((count, Some(blob(number)))));
    }
}

#[test]
#[ignore = "it writes the data of a new release to the folder in the variable STORED"]
fn write_data() {
    let dir = tempfile::tempdir().unwrap();
    let folder = std::env::var("STORED").unwrap();
    let raft = start(dir.path(), Begin::Anew);
    add(&raft, 0..BLOBS);
    // The snapshot is a stub, which refers to the database.
    assert!(block_on(raft.status_changes().any(async |status| status.snapshot_bytes == 1)));
    // A copy of the running node has the files that a crash leaves.
    let folder = Path::new(&folder);
    copy_dir(dir.path(), folder);
    // The node needs neither its reserve nor most of the zeroes at the end of its log.
    fs::remove_file(folder.join("raft/reserve")).unwrap();
    for log in fs::read_dir(folder.join("raft/log")).unwrap().map(|entry| entry.unwrap().path()) {
        let bytes = fs::read(&log).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 64;
        fs::write(log, &bytes[..end.min(bytes.len())]).unwrap();
    }
    redb::Database::open(folder.join("blobs.redb"))
        .unwrap()
        .compact(redb::CompactionMode::Maximum)
        .unwrap();
}

#[test]
fn node_opens_database_and_bookmark_of_each_release() {
    let releases =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../raft-rsm/tests/it/database_released");
    for release in fs::read_dir(releases).unwrap() {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(&release.unwrap().path(), dir.path());
        // At the second start, the node has saved the state in its own formats.
        for count in [BLOBS, 2 * BLOBS] {
            let raft = start(dir.path(), Begin::Again);
            assert_has_blobs(&raft, count);
            // The bookmark has the names of the commands, so the node adds no blob twice.
            add(&raft, 0..count + BLOBS);
            assert_has_blobs(&raft, count + BLOBS);
            block_on(raft.shutdown());
        }
    }
}
