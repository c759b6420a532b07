//! A state machine with a database starts from the files of each earlier release. [`write_data`],
//! compiled with the library of the release, wrote the folders in `database_released`.
//!
//! The archives in `stored` have copies of three running nodes of [`Numbers`]. The command `n` is the set of the
//! eight numbers from `n` on. A named command and an ordered session take turns, with ten commands each, and each named
//! command was sent again in another order. The file `session` has the id of that session.

use std::collections::HashSet;
use std::fs;
use std::ops::Range;
use std::path::Path;

use futures::StreamExt;
use raft_rsm::rows::{RedbEngine, RowMachine, RowStore, Rows};
use raft_rsm::testing::{NumberedCommands, SessionRequest};
use raft_rsm::{Begin, Context, NodeId, ProposeError, Raft, ServeOptions, SessionId, block_on};
use test_cluster::{Kind, Site, patient};
use test_support::{copy_dir, eventually, released, wait_until};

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

/// Appends the lowest number of each command to a list of rows, and responds with its position.
pub(crate) struct Numbers;

impl RowMachine for Numbers {
    type Command = HashSet<u8>;
    type Response = usize;
    type Query = ();
    type Answer = Vec<u8>;

    fn apply(&self, rows: &mut Rows, _: &Context, numbers: HashSet<u8>) -> usize {
        let position = self.query(rows, ()).len();
        rows.insert(position.to_be_bytes(), Vec::from_iter(numbers.into_iter().min()));
        position
    }

    fn query(&self, rows: &Rows, (): ()) -> Vec<u8> {
        rows.with_prefix([]).flat_map(|(_, value)| value).collect()
    }
}

/// Starts the nodes of an archive, and checks their rows and their session. Node 3 rebuilds its database.
fn open_numbers(archive: &[u8], check_files: fn(&Path)) -> Site<RowStore<Numbers>> {
    let mut site = Site::stopped(Kind::Files, 3, |_| RowStore::new(Numbers, RedbEngine::open));
    released::unpack(archive, &site.path(""));
    check_files(&site.path(1));
    fs::remove_dir_all(site.path("3/state")).unwrap();
    (1..=3).for_each(|id| site.begin(id, Begin::Again));
    site.wait_for(&[1, 2, 3], |status| status.library_version == 5);
    let session = SessionId(fs::read_to_string(site.path("session")).unwrap().parse().unwrap());
    let last = SessionRequest { session, sequence: 29, answered_below: 29 };
    let node = site.nodes[&1].forwarding();
    let repeat = || block_on(node.propose_in_session(last, (59..67).collect())).ok();
    assert_eq!(eventually("the stored response", repeat), 59);
    for node in site.nodes.values() {
        wait_until("all rows", || block_on(node.query(())) == Ok(Vec::from_iter(0..60)));
        assert_eq!(node.status().diverged, None);
    }
    site
}

/// The archive's cluster was at version 4 of the library.
#[test]
fn nodes_open_released_rows_and_reused_segments() {
    let site = open_numbers(include_bytes!("stored/0.2.0-reused.tar.gz"), |dir| {
        let segments = fs::read_dir(dir.join("log")).unwrap().map(|entry| entry.unwrap().path());
        let segment = fs::read(segments.max().unwrap()).unwrap();
        // The first record is padded to one block, and has the checksums of the old blocks: see `formats.md`.
        assert_eq!(segment[72..76], (4096_u32 - 96).to_le_bytes());
        let old = segment.last_chunk::<4096>().unwrap();
        let checksum = crc32fast::hash(old).to_le_bytes();
        assert!(old != &[0; 4096] && segment[..4096].array_windows().any(|it| *it == checksum));
    });
    for number in (0..60).filter(|number| number % 20 < 10) {
        let command = (number..number + 8).collect();
        assert_eq!(block_on(site.client.propose_once(&[number], &command)), Ok(number.into()));
    }
}

/// `version_max` has held the archive's cluster at version 3 of the library. Only the replay of such a log compares
/// the fingerprints of that version, so a later repetition may be refused. It must not be applied.
#[test]
fn nodes_replay_a_released_log_of_library_version_3() {
    let site = open_numbers(include_bytes!("stored/0.2.0-held.tar.gz"), |_| ());
    let node = site.nodes[&1].forwarding();
    for number in [0, 49] {
        wait_until("the name is known", || {
            let outcome = block_on(node.propose_once(&[number], (number..number + 8).collect()));
            outcome == Ok(number.into()) || outcome == Err(ProposeError::NameTaken)
        });
    }
    assert_eq!(site.propose_at(1, &HashSet::from([60])), 60);
}
