//! Tests of a cluster whose state machines open their databases by themselves.

pub(crate) mod blobs;

use std::fs;
use std::path::PathBuf;

use raft_rsm::storage::Inspection;
use raft_rsm::testing::check_database;
use raft_rsm::{Begin, Client, Cluster, NodeId, Raft, ServeError, ServeOptions, block_on, connect};
use test_support::{eventually, free_members};

use self::blobs::Blobs;

struct Nodes {
    dir: tempfile::TempDir,
    cluster: Cluster,
    client: Client<Blobs>,
}

impl Nodes {
    fn new(count: usize) -> Nodes {
        let cluster = free_members(count).parse().unwrap();
        Nodes { dir: tempfile::tempdir().unwrap(), client: connect(&cluster), cluster }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start(&self, id: u64, begin: Begin) -> Result<Raft<Blobs>, ServeError> {
        let options =
            ServeOptions::new(&self.cluster, NodeId(id), self.path(&id.to_string()), begin)
                .options(|options| {
                    options.snapshot_log_bytes = 10_000;
                    options.core.limits.kept_entries_max = 2;
                    options.divergence_check_entries = 4;
                });
        block_on(options.serve(Blobs::open(&self.path(&format!("{id}.redb"))).unwrap()))
    }

    /// Adds these blobs. A blob that was added before keeps its number.
    fn add(&self, numbers: std::ops::Range<u64>) {
        for number in numbers {
            let added = block_on(self.client.propose_once(&number.to_le_bytes(), &blob(number)));
            assert_eq!(added.unwrap(), number);
        }
    }
}

fn blob(number: u64) -> String {
    format!("{number:1000}")
}

#[track_caller]
fn wait_for_blobs(raft: &Raft<Blobs>, count: u64) {
    let expected = (count, Some(blob(1)));
    eventually("the blobs", || block_on(raft.query(1)).ok().filter(|found| *found == expected));
}

#[track_caller]
fn wait_for_stub(raft: &Raft<Blobs>) {
    eventually("a stub", || (raft.status().snapshot_bytes == 1).then_some(()));
}

fn node_with_saved_state() -> (Nodes, Raft<Blobs>) {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew).unwrap();
    nodes.add(0..15);
    wait_for_stub(&raft);
    (nodes, raft)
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
    let nodes = Nodes::new(1);
    for (begin, count) in [(Begin::Anew, 25), (Begin::Again, 30), (Begin::Again, 45)] {
        let raft = nodes.start(1, begin).unwrap();
        nodes.add(0..count);
        wait_for_blobs(&raft, count);
        wait_for_stub(&raft);
        block_on(raft.shutdown());
    }
}

#[test]
fn lagging_follower_gets_the_whole_state() {
    let nodes = Nodes::new(3);
    let [one, two, three] = [1, 2, 3].map(|id| nodes.start(id, Begin::Anew).unwrap());
    nodes.add(0..15);
    wait_for_blobs(&three, 15);
    block_on(three.shutdown());
    for count in [60, 63] {
        nodes.add(15..count);
        let three = nodes.start(3, Begin::Again).unwrap();
        wait_for_blobs(&three, count);
        wait_for_stub(&three);
        assert_eq!(three.status().diverged, None);
        block_on(three.shutdown());
    }
    block_on(futures::future::join(one.shutdown(), two.shutdown()));
}

#[test]
fn database_ahead_of_its_stub_applies_no_entry_twice() {
    let nodes = Nodes::new(1);
    let raft = nodes.start(1, Begin::Anew).unwrap();
    nodes.add(0..3);
    block_on(raft.propose(blob(3))).unwrap();
    block_on(raft.shutdown());
    // The copy has the same entries, but neither the snapshot nor the last commit index.
    let log = nodes.path("1/log/00000000000000000001.log");
    let raft = nodes.start(1, Begin::Again).unwrap();
    wait_for_blobs(&raft, 4);
    let copies = [log, nodes.path("1/synced")].map(|path| (fs::read(&path).unwrap(), path));
    block_on(raft.snapshot()).unwrap();
    block_on(raft.shutdown());
    copies.iter().for_each(|(content, path)| fs::write(path, content).unwrap());
    fs::remove_dir_all(nodes.path("1/snapshots")).unwrap();
    fs::create_dir(nodes.path("1/snapshots")).unwrap();

    let raft = nodes.start(1, Begin::Again).unwrap();
    nodes.add(4..6);
    block_on(raft.shutdown());
}

#[test]
fn backup_needs_a_whole_snapshot_and_no_database() {
    let (nodes, raft) = node_with_saved_state();
    let back_up = || Inspection::back_up(&nodes.path("1"), &nodes.path("backup"));
    assert!(back_up().unwrap_err().to_string().contains("ask the node for a snapshot"));
    block_on(raft.snapshot()).unwrap();
    nodes.add(15..60);
    back_up().unwrap();
    block_on(raft.shutdown());

    fs::remove_file(nodes.path("1.redb")).unwrap();
    let raft = nodes.start(1, Begin::Again).unwrap();
    wait_for_blobs(&raft, 60);
    block_on(raft.shutdown());
}

#[test]
fn node_refuses_missing_log_or_missing_database() {
    let (nodes, raft) = node_with_saved_state();
    block_on(raft.shutdown());

    let rename = |from, to| fs::rename(nodes.path(from), nodes.path(to)).unwrap();
    rename("1", "log");
    assert!(nodes.start(1, Begin::Anew).unwrap_err().to_string().contains("the log does not have"));
    for (from, to) in [("1", "empty log"), ("log", "1"), ("1.redb", "database")] {
        rename(from, to);
    }
    let reason = block_on(nodes.start(1, Begin::Again).unwrap().stopped());
    assert!(reason.to_string().contains("missing or older; use that database"), "{reason}");
    rename("database", "1.redb");
    let raft = nodes.start(1, Begin::Again).unwrap();
    wait_for_blobs(&raft, 15);
    block_on(raft.shutdown());
}
