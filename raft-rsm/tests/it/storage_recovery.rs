//! The last survivor of a cluster starts a new cluster with its data.

use std::assert_matches;
use std::path::Path;
use std::sync::Arc;

use futures::executor::block_on;
use raft_rsm::raft_core::{
    Configuration, Entry, EntryId, HardState, LogIndex, Member, NodeId, Payload, Restored,
    SnapshotMeta, Term, Vote, Write, WriteId,
};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::storage::{
    FileStorage, FileStorageOptions, Inspection, Recovered, Recovery, Restore, StorageError,
};
use raft_rsm::{Cluster, Incarnation, Storage};
use test_support::assert_contains;

use crate::storage_disk::TestDisk;
use crate::storage_stand::{InlineRuntime, create, load, open, options, write_of};

fn old_members() -> Configuration {
    Configuration::of_members(
        (1..=3).map(|id| Member::new(NodeId(id), format!("old:{id}"))),
        [],
        [],
    )
}

fn alone() -> Cluster {
    "1=new:1".parse().unwrap()
}

fn command(term: u64, index: u64) -> Entry {
    let payload = Payload::Command(format!("{term} {index}").into());
    Entry { id: EntryId::new(Term(term), LogIndex(index)), payload }
}

/// Ten entries. The node knows that six of them are committed.
fn written() -> Write {
    let hard_state = HardState {
        term: Term(4),
        vote: Some(Vote { candidate: NodeId(2), incarnation: Incarnation(3) }),
        commit: LogIndex(6),
    };
    let entries = (1..=10).map(|index| command(3, index)).collect();
    Write { id: WriteId(1), hard_state: Some(hard_state), ..write_of(entries) }
}

/// The disk of a node from a cluster of three.
fn survivor(seed: u64) -> TestDisk {
    let disk = TestDisk::new(seed);
    let storage = create(&disk, &options(), old_members()).unwrap();
    block_on(storage.write(written())).unwrap();
    disk
}

fn recovery(disk: &TestDisk) -> Result<Recovery, StorageError> {
    let runtime = Arc::new(InlineRuntime::default());
    block_on(Recovery::open(options().dir, disk.life(), runtime))
}

fn recover(disk: &TestDisk, members: &Cluster) -> Result<Recovered, StorageError> {
    block_on(recovery(disk)?.begin_cluster(members))
}

fn open_whichever(disk: &TestDisk) -> Result<FileStorage, StorageError> {
    open(disk, &FileStorageOptions { cluster: None, ..options() })
}

fn entries(storage: &FileStorage, last: u64) -> Vec<Entry> {
    block_on(storage.read(LogIndex(1), LogIndex(last), 1 << 20)).unwrap().unwrap()
}

#[test]
fn recovery_keeps_all_entries_and_one_voter() {
    let disk = survivor(1);
    let recovered = recover(&disk, &alone()).unwrap();
    assert_eq!(recovered.last, EntryId::new(Term(3), LogIndex(10)));
    assert_eq!(recovered.commit, LogIndex(6));
    let kept = "entries up to 6 are known to have been committed";
    let unknown = "lost, or replaced by what this log holds up to entry 10 of term 3";
    assert_contains(&recovered, &[kept, unknown, "from 7 to 10"]);

    let storage = open_whichever(&disk).unwrap();
    assert_eq!(storage.identity(), recovered.identity);
    let restored = load(&storage);
    assert_eq!(restored.incarnation, recovered.identity.incarnation);
    // The configuration of the new cluster, and the entry that skips the indexes of the lost nodes.
    let id = EntryId::new(Term(5), LogIndex(11));
    let last = EntryId::new(Term(5), LogIndex(12));
    assert_eq!(restored.terms.last(), last);
    assert_eq!(restored.hard_state, HardState { term: id.term, vote: None, commit: last.index });
    let own = Member::of_incarnation(NodeId(1), restored.incarnation, "new:1");
    let configuration = Configuration::of_members([own], [], []);
    assert_eq!(restored.configurations, [(id.index, configuration)]);
    assert_eq!(entries(&storage, 10), written().entries.iter().cloned().collect::<Vec<_>>());
}

/// Node 1 led term 2, and sent entries 51 to 100 only to node 2. Node 3 then led term 3, and
/// committed other entries from 51 to 90. Node 5 is one of the nodes that stored them. Node 2 has
/// the longer log, but only node 5 has the committed entries. Node 5 is therefore the one to
/// recover from (§5.4.1).
#[test]
fn survivor_with_the_later_last_term_is_ahead() {
    let last = |seed, terms: [(u64, std::ops::RangeInclusive<u64>); 2]| {
        let disk = TestDisk::new(seed);
        let storage = create(&disk, &options(), old_members()).unwrap();
        let entries = terms
            .into_iter()
            .flat_map(|(term, indexes)| indexes.map(move |index| command(term, index)));
        let entries = entries.collect::<Vec<_>>().into();
        block_on(storage.write(Write { entries, ..written() })).unwrap();
        drop(storage);
        let last = recovery(&disk).unwrap().last();
        assert_eq!(recover(&disk, &alone()).unwrap().last, last);
        last
    };
    let second = last(1, [(2, 1..=50), (2, 51..=100)]);
    let fifth = last(2, [(2, 1..=50), (3, 51..=90)]);
    assert!(second.index > fifth.index);
    assert_eq!(second.max(fifth), fifth);
}

#[test]
fn recovered_node_leaves_the_old_cluster() {
    let disk = survivor(2);
    let before = recovery(&disk).unwrap().identity();
    let recovered = recover(&disk, &alone()).unwrap();
    assert_ne!(recovered.identity.cluster, before.cluster);
    assert_ne!(recovered.identity.incarnation, before.incarnation);
    assert_eq!(recovered.identity.node, before.node);
    assert_contains(&open(&disk, &options()).unwrap_err(), &["belongs to cluster"]);
}

#[test]
fn recovery_makes_other_members_learners() {
    let disk = survivor(3);
    recover(&disk, &"1=new:1,5=new:5".parse().unwrap()).unwrap();
    let restored = load(&open_whichever(&disk).unwrap());
    let (_, configuration) = restored.configurations.last().unwrap();
    assert_eq!(configuration.voters().len(), 1);
    assert_eq!(configuration.learners(), [Member::new(NodeId(5), "new:5")]);
}

#[test]
fn recovery_refuses_non_members_and_directories_in_use() {
    let disk = survivor(4);
    let error = recover(&disk, &"2=new:2".parse().unwrap()).unwrap_err();
    assert_matches!(error, StorageError::Refused { .. });
    let storage = open(&disk, &options()).unwrap();
    assert_matches!(recovery(&disk), Err(StorageError::InUse { .. }));
    drop(storage);
    recovery(&disk).unwrap();
    open(&disk, &options()).expect("it was only looked at");
}

#[test]
fn recovery_refuses_a_node_that_was_never_a_member() {
    let disk = TestDisk::new(5);
    drop(create(&disk, &options(), Configuration::default()).unwrap());
    assert_contains(&recovery(&disk).unwrap_err(), &["never been a member"]);
}

#[test]
fn recovery_uses_a_snapshot_that_the_log_lacks() {
    let disk = survivor(6);
    let storage = open(&disk, &options()).unwrap();
    let last = EntryId::new(Term(4), LogIndex(40));
    let meta = SnapshotMeta { last, configuration: old_members() };
    storage.create_snapshot(meta.clone()).unwrap().finish().unwrap();
    drop(storage);
    let recovered = recover(&disk, &alone()).unwrap();
    assert_eq!((recovered.last, recovered.commit), (last, last.index));
    let restored = load(&open_whichever(&disk).unwrap());
    assert_eq!(restored.start, meta);
    assert_eq!(restored.terms.last(), EntryId::new(Term(5), LogIndex(42)));
}

#[test]
fn repeated_recovery_reads_files_of_all_identities() {
    let disk = survivor(7);
    let mut options = FileStorageOptions { cluster: None, ..options() };
    // Every write starts a new segment. So each recovery also finds files that were written before
    // the earlier recoveries.
    options.segment_bytes = 1;
    for life in 0..3 {
        recover(&disk, &alone()).unwrap();
        let storage = open(&disk, &options).unwrap();
        let last = load(&storage).terms.last();
        assert_eq!(last.index, LogIndex(12 + 3 * life));
        let entries = vec![command(last.term.0, last.index.0 + 1)].into();
        let write = Write { entries, hard_state: None, ..written() };
        block_on(storage.write(write)).unwrap();
        assert_eq!(entries_len(&storage), 13 + 3 * life);
    }
}

/// Asserts that node 1 is the only voter, with its current incarnation.
#[track_caller]
fn assert_sole_voter(storage: &FileStorage) {
    let Restored { configurations, incarnation, .. } = load(storage);
    let (_, configuration) = configurations.last().unwrap();
    let [voter] = configuration.voters() else { panic!("{configuration:?}") };
    assert!(!configuration.is_joint() && voter.is(NodeId(1), incarnation));
}

fn entries_len(storage: &FileStorage) -> u64 {
    entries(storage, load(storage).terms.last().index.0).len() as u64
}

/// After a crash during a recovery, there are three possible states of the directory. It is
/// unchanged, it is recovered completely, or it is refused until the recovery is repeated.
#[test]
fn interrupted_recovery_can_be_repeated() {
    let mut interrupted = 0;
    for seed in test_support::seeds(0..20) {
        for dies_after in 1..40 {
            let disk = survivor(seed);
            disk.die_after(dies_after);
            let done = recover(&disk, &alone()).ok();
            if seed % 2 == 0 {
                disk.crash()
            } else {
                disk.kill()
            }
            match open_whichever(&disk) {
                Ok(storage) if load(&storage).terms.last().index == LogIndex(10) => {
                    assert!(done.is_none(), "seed {seed}, {dies_after}: it was done");
                    open(&disk, &options()).expect_err("it is in use");
                }
                Ok(storage) => {
                    assert_sole_voter(&storage);
                    continue;
                }
                Err(StorageError::Refused { problem, .. }) => {
                    assert_contains(&problem, &["once more"]);
                    interrupted += 1;
                }
                Err(error) => panic!("seed {seed}, {dies_after}: {error}"),
            }
            recover(&disk, &alone())
                .unwrap_or_else(|error| panic!("seed {seed}, {dies_after}: {error}"));
            disk.crash();
            let storage = open_whichever(&disk).unwrap();
            assert_sole_voter(&storage);
            assert_eq!(entries(&storage, 10).len(), 10);
        }
    }
    assert!(interrupted > 0);
}

/// Stops `copy` at each of its file operations, by a kill or a power failure. Unless the copy is
/// complete or has not begun, no node may use the directory, and a second `copy` must succeed.
/// `check` gets each disk with a complete copy.
fn interrupt_copy(copy: impl Fn(&TestDisk) -> Result<(), StorageError>, check: impl Fn(&TestDisk)) {
    let dir = options().dir;
    let mut refused = 0;
    let is_incomplete = |error: StorageError| error.to_string().contains("the copy is incomplete");
    let refuses_creation =
        |disk: &TestDisk| create(disk, &options(), old_members()).is_err_and(is_incomplete);
    for seed in 0..test_support::short_or_long(2, 6) {
        for dies_after in 1.. {
            let disk = TestDisk::new(seed);
            let case = format!("seed {seed}, {dies_after}");
            disk.die_after(dies_after);
            let is_done = copy(&disk).is_ok();
            if seed == 0 {
                disk.kill()
            } else {
                disk.crash()
            }
            let names = disk.life().list(&dir).unwrap_or_default();
            if names.iter().any(|name| name == "copy-incomplete") {
                assert!(!is_done, "{case}");
                assert!(open_whichever(&disk).is_err_and(is_incomplete), "{case}");
                assert!(refuses_creation(&disk), "{case}");
                assert!(back_up(&disk, &TestDisk::new(0)).is_err_and(is_incomplete), "{case}");
                refused += 1;
                // The second attempt is interrupted too, while it replaces the first one.
                disk.die_after(1 + dies_after % 16);
                copy(&disk).unwrap_err();
                disk.crash();
                assert!(refuses_creation(&disk), "{case}");
                copy(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
                disk.crash();
            } else if !is_done && names.iter().all(|name| name == "lock") {
                copy(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
                disk.crash();
            }
            check(&disk);
            if is_done {
                break;
            }
        }
    }
    assert!(refused > 0);
}

fn back_up(from: &TestDisk, to: &TestDisk) -> Result<Inspection, StorageError> {
    let dir: &Path = &options().dir;
    Inspection::back_up_between(from.life(), dir, to.life(), dir)
}

fn copy_back(backup: &TestDisk, to: &TestDisk) -> Result<(), StorageError> {
    let dir = options().dir;
    Restore::between(backup.life(), &dir, to.life(), &dir)
}

#[test]
fn interrupted_backup_is_refused_and_can_be_repeated() {
    let node = survivor(0);
    interrupt_copy(
        |disk| back_up(&node, disk).map(drop),
        |disk| assert_eq!(back_up(disk, &TestDisk::new(0)).unwrap().last().index, LogIndex(10)),
    );
}

#[test]
fn restore_from_a_bad_source_keeps_the_earlier_copy() {
    let backup = TestDisk::new(0);
    let disk = TestDisk::new(0);
    back_up(&survivor(0), &backup).unwrap();
    copy_back(&backup, &disk).unwrap();
    copy_back(&TestDisk::new(0), &disk).unwrap_err();
    recover(&disk, &alone()).unwrap();
    assert_eq!(entries(&open_whichever(&disk).unwrap(), 10), written().entries.to_vec());
}

#[test]
fn interrupted_restore_is_refused_and_can_be_repeated() {
    let backup = TestDisk::new(0);
    back_up(&survivor(0), &backup).unwrap();
    let restore = |disk: &TestDisk| {
        copy_back(&backup, disk)?;
        recover(disk, &alone()).map(drop)
    };
    interrupt_copy(restore, |disk| {
        assert!(restore(disk).unwrap_err().to_string().contains("stop all nodes"));
        let storage = open_whichever(disk).unwrap();
        assert_sole_voter(&storage);
        assert_eq!(entries(&storage, 10), written().entries.to_vec());
    });
}
