//! A node that starts with damaged files keeps the intact data, and knows what it has lost. Or it
//! names the damage, and changes nothing.

mod full_disk;

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::executor::block_on;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, HardState, LogIndex, Member, Node, NodeId, Options,
    SnapshotMeta, Term, Write,
};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, Recovery, StorageError};
use raft_rsm::transport::{CallError, Connector, IdentifyError};
use raft_rsm::{Begin, Identity, Incarnation, ServeError, Status, Storage};
use test_cluster::{MemoryCluster, assert_fails, simulated};

use crate::storage_disk::{BLOCK_BYTES, TestDisk, offsets};
use crate::storage_stand::{InlineRuntime, create, write_of};

const LAST: u64 = 12;

/// The term of the node, which only the last record holds.
const TERM: Term = Term(9);

fn options() -> FileStorageOptions {
    let options = crate::storage_stand::options();
    FileStorageOptions { segment_bytes: 600, preallocate_bytes: 0, ..options }
}

fn entry(index: u64) -> Entry {
    Entry::command(EntryId::new(Term(1 + index / 5), LogIndex(index)), format!("command {index}"))
}

fn append(index: u64) -> Write {
    write_of(vec![entry(index)])
}

/// Node 2, which answers each request with this status.
pub(crate) struct Peer(Status);

#[async_trait]
impl Connector for Peer {
    async fn call(&self, _: NodeId, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
        // A successful response with a status in form 9: see docs/internals/formats.md.
        let status = raft_rsm::testing::to_bytes_in(9, &self.0).unwrap();
        Ok([vec![1, 3, 9, 0, 0, 0], status].concat().into())
    }

    fn nodes(&self) -> Vec<NodeId> {
        vec![NodeId(1), NodeId(2)]
    }
}

/// Returns a voter that knows the node of `storage`, and whose log ends with `last`.
pub(crate) fn peer_of(storage: &FileStorage, last: EntryId) -> Peer {
    let mut status = MemoryCluster::new(1, simulated::runtime()).status(NodeId(1));
    let configuration = Configuration::new([1, 2, 3].map(NodeId), []).unnamed();
    let own = Member::of_incarnation(NodeId(1), storage.identity().incarnation, "");
    status.id = NodeId(2);
    status.configuration = configuration.with_voter(own);
    status.last = last;
    status.durable = last.index;
    Peer(status)
}

/// Returns the disk of a stopped node with a snapshot and a log in three files, and a voter that
/// has the same entries.
fn stopped() -> (TestDisk, Peer) {
    let disk = TestDisk::new(1);
    let configuration = Configuration::new([1, 2, 3].map(NodeId), []).unnamed();
    let storage = create(&disk, &options(), configuration.clone()).unwrap();
    let meta = SnapshotMeta::new(entry(3).id, configuration.clone());
    let mut snapshot = storage.create_snapshot(meta.clone()).unwrap();
    snapshot.write_all(b"image").unwrap();
    snapshot.finish().unwrap();
    for index in 1..=LAST {
        let term = if index == LAST { TERM } else { entry(index).id.term };
        let hard_state = Some(HardState { term, vote: None, commit: LogIndex(index - 1) });
        let compact = (index == 7).then(|| meta.clone());
        block_on(storage.write(Write { hard_state, compact, ..append(index) })).unwrap();
    }
    let peer = peer_of(&storage, entry(LAST).id);
    drop(storage);
    // The last record has a new term, so the sync marker that names it survives a power failure.
    disk.crash();
    (disk, peer)
}

fn start(disk: &TestDisk, peer: &dyn Connector) -> Result<FileStorage, ServeError> {
    let cluster = "1=a:1".parse().unwrap();
    let runtime = Arc::new(InlineRuntime::default());
    block_on(Begin::Again.storage(&cluster, options(), peer, disk.life(), runtime))
}

fn files(disk: &TestDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut paths = vec![options().dir.join("identity"), options().dir.join("synced")];
    for dir in ["log", "snapshots"].map(|name| options().dir.join(name)) {
        paths.extend(disk.state_of_dir(&dir).iter().map(|name| dir.join(name)));
    }
    paths.into_iter().map(|path| (path.clone(), disk.contents(&path))).collect()
}

fn damage(disk: &TestDisk, text: &str) {
    for (path, mut bytes) in files(disk) {
        if let Some(at) = bytes.windows(text.len()).position(|part| part == text.as_bytes()) {
            bytes[at] ^= 1;
            return disk.put(&path, &bytes);
        }
    }
    panic!("no file contains {text}");
}

/// Checks the data and the promises of a node that has started. Returns the index of its last entry
/// if it is under repair.
fn check(storage: &FileStorage) -> Option<u64> {
    let (restored, lost) = block_on(storage.load_partial()).unwrap();
    let first = restored.start.last.index.next();
    let last = restored.terms.last();
    let entries = block_on(storage.read(first, last.index, usize::MAX)).unwrap();
    assert_eq!(
        entries.unwrap_or_default(),
        (first.0..=last.index.0).map(entry).collect::<Vec<_>>()
    );
    if let Some(mut snapshot) = storage.open_snapshot().unwrap() {
        let mut image = String::new();
        snapshot.read_to_string(&mut image).unwrap();
        assert_eq!(image, "image");
    }
    assert_eq!(lost.unwrap_or(last), entry(LAST).id);
    assert!(restored.hard_state.term >= if lost.is_some() { TERM.next() } else { TERM });
    Node::new(Options::new(NodeId(1)), restored).unwrap();
    lost.map(|_| last.index.0)
}

#[test]
fn every_flip_and_cut_is_harmless_repaired_or_named() {
    let (intact, peer) = stopped();
    let mut outcomes: BTreeMap<_, usize> = BTreeMap::new();
    for (path, good) in files(&intact) {
        for byte in offsets(&good) {
            let mut flipped = good.clone();
            flipped[byte] ^= 1 << (byte % 8);
            for (fault, bad) in [("flip", &flipped[..]), ("cut", &good[..byte])] {
                let disk = intact.copy(0);
                disk.put(&path, bad);
                let before = files(&disk);
                let outcome = match start(&disk, &peer) {
                    Ok(storage) => check(&storage).map_or("harmless", |_| "repaired"),
                    Err(error) => {
                        assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
                        assert!(files(&disk) == before, "{error}");
                        "named"
                    }
                };
                *outcomes.entry((fault, outcome)).or_default() += 1;
            }
        }
    }
    println!("{outcomes:?}");
    assert!(outcomes[&("flip", "repaired")] > 5 * outcomes[&("flip", "named")]);
}

/// The disk fails only once, as if the operator had then followed the remedy.
#[test]
fn start_succeeds_after_the_remedy_for_a_disk_error() {
    use std::io::ErrorKind;

    let (disk, peer) = stopped();
    for (operation, kind, remedy) in [
        ("sync_dir", ErrorKind::ReadOnlyFilesystem, "mount it for writing, or choose another"),
        ("sync_dir", ErrorKind::PermissionDenied, "let this user write to the data directory"),
        ("sync_dir", ErrorKind::Unsupported, "choose a directory on a local disk"),
        ("sync", ErrorKind::ReadOnlyFilesystem, "mount it for writing, and start the node again"),
        ("sync", ErrorKind::PermissionDenied, "let this user read and write the data directory"),
        ("sync", ErrorKind::FileTooLarge, "raise the limit on the size of files"),
        ("sync", ErrorKind::NotFound, "check the path and the mount"),
        ("sync", ErrorKind::Unsupported, "if this is a network file system"),
        ("sync", ErrorKind::StaleNetworkFileHandle, "the mount of this network file system"),
        ("sync", ErrorKind::Other, "check the disk, and start the node again"),
    ] {
        disk.fail(operation, kind);
        assert_fails(start(&disk, &peer), remedy);
        disk.kill();
        assert_eq!(check(&start(&disk, &peer).unwrap()), None, "{kind} at {operation}");
    }
}

#[test]
fn missing_file_is_noticed() {
    let (intact, peer) = stopped();
    for path in files(&intact).keys().filter(|path| path.extension().is_some()) {
        let disk = intact.copy(0);
        disk.life().remove(path).unwrap();
        match start(&disk, &peer) {
            Ok(storage) => assert!(check(&storage).is_some(), "{path:?}"),
            Err(error) => assert!(error.to_string().contains("may have lost a vote"), "{error}"),
        }
    }
}

#[test]
fn repair_survives_crash_at_each_file_operation() {
    let (intact, peer) = stopped();
    for (text, kept) in [("command 2", 1), ("command 9", 8), ("command 12", 11), ("image", 0)] {
        let damaged = intact.copy(0);
        damage(&damaged, text);
        let repaired = damaged.copy(0);
        start(&repaired, &peer).unwrap();
        let after_all = repaired.journal().len() + 1;
        for (operation, seed) in (1..=after_all).flat_map(|it| (0..8).map(move |seed| (it, seed))) {
            let disk = damaged.copy(seed);
            disk.die_after(operation);
            assert!(start(&disk, &peer).is_ok() || operation < after_all);
            disk.crash();
            let found = check(&start(&disk, &peer).unwrap());
            assert!(found >= Some(kept), "{text}, operation {operation}, seed {seed}: {found:?}");
            assert_eq!(disk.rewrites(), 0, "{text}, operation {operation}, seed {seed}");
        }
    }
}

#[test]
fn second_damage_during_repair_keeps_lost_entry() {
    let (disk, peer) = stopped();
    for (text, kept) in [("command 12", 11), ("command 9", 8)] {
        damage(&disk, text);
        assert_eq!(check(&start(&disk, &peer).unwrap()), Some(kept));
    }
}

#[test]
fn directory_is_closed_to_old_programs_until_repaired() {
    let (disk, peer) = stopped();
    let identity = || String::from_utf8(disk.contents(&options().dir.join("identity"))).unwrap();
    let before = identity();
    damage(&disk, "command 11");
    let damaged = files(&disk);
    let storage = start(&disk, &peer).unwrap();
    let copies = options().dir.join("damaged");
    let copy = disk.contents(&copies.join(&disk.state_of_dir(&copies)[0]));
    assert!(damaged.values().any(|file| *file == copy));
    for index in [11, 12] {
        assert!(identity().contains("format 3\n") && identity().contains("\nlost 12 3\n"));
        assert_matches!(block_on(storage.load()), Err(StorageError::Refused { .. }));
        block_on(storage.write(append(index))).unwrap();
    }
    assert_eq!(check(&storage), None);
    assert_eq!(identity(), before);
    assert!(disk.state_of_dir(&copies).is_empty());
}

#[test]
fn recovery_during_repair_needs_accepted_loss() {
    let (disk, peer) = stopped();
    damage(&disk, "command 9");
    drop(start(&disk, &peer).unwrap());
    let runtime = Arc::new(InlineRuntime::default());
    let refused = block_on(Recovery::open(options().dir, disk.life(), runtime.clone()));
    assert!(refused.unwrap_err().to_string().contains("ended with entry 12"));
    let accepted = block_on(Recovery::open_accepting_loss(options().dir, disk.life(), runtime));
    assert_eq!(accepted.unwrap().last(), entry(8).id);
}

#[test]
fn repair_needs_voter_of_same_cluster_with_the_entries() {
    let changes: [fn(&mut Status); 3] = [
        |status| status.durable = LogIndex(LAST - 1),
        |status| status.configuration = status.configuration.without_member(NodeId(2)),
        |status| {
            let other = Member::of_incarnation(NodeId(1), Incarnation(5), "");
            status.configuration = status.configuration.with_voter(other);
        },
    ];
    for change in changes {
        let (disk, mut peer) = stopped();
        change(&mut peer.0);
        damage(&disk, "command 12");
        let before = files(&disk);
        let error = start(&disk, &peer).unwrap_err().to_string();
        assert!(error.contains("has entry 12 of term 3"), "{error}");
        assert!(files(&disk) == before);
    }
}

/// A connector whose calls fail. If it has an identity, that node answers at the address `old:1`.
struct Refusing(Option<Identity>);

#[async_trait]
impl Connector for Refusing {
    async fn call(&self, to: NodeId, _: Bytes, _: Duration) -> Result<Bytes, CallError> {
        Err(CallError::NotSent { to, reason: "the token has expired; renew it".to_owned() })
    }

    fn nodes(&self) -> Vec<NodeId> {
        vec![NodeId(2)]
    }

    async fn identify(&self, address: &str, _: Duration) -> Result<Identity, IdentifyError> {
        let silent = IdentifyError { address: address.to_owned(), reason: "silent".to_owned() };
        self.0.filter(|_| address == "old:1").ok_or(silent)
    }
}

#[test]
fn refused_repair_repeats_the_error_of_the_connector() {
    let (disk, _) = stopped();
    damage(&disk, "command 12");
    assert_fails(start(&disk, &Refusing(None)), "the token has expired; renew it");
}

#[test]
fn damaged_copy_is_refused_before_it_looks_for_a_source() {
    let disk = TestDisk::new(1);
    let members = Configuration::of_members([Member::new(NodeId(1), "old:1")], [], []);
    let storage = create(&disk, &options(), members).unwrap();
    (1..=3).for_each(|index| block_on(storage.write(append(index))).unwrap());
    let original = Refusing(Some(storage.identity()));
    drop(storage);
    damage(&disk, "command 2");
    assert_matches!(start(&disk, &original), Err(ServeError::Copied { .. }));
    assert_fails(start(&disk, &Refusing(None)), "is damaged");
}
