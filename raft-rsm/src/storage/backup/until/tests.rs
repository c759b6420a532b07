use std::fs;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{
    Configuration, EntryId, HardState, Incarnation, Member, NodeId, SnapshotMeta, Term, Write,
    WriteId,
};
use tempfile::{TempDir, tempdir};

use super::*;
use crate::codec::payload::{Deduplicated, Draft};
use crate::runtime::ThreadRuntime;
use crate::storage::data_dir::{DataDir, LOG};
use crate::storage::fs::StdFileSystem;
use crate::storage::wal::Wal;
use crate::storage::{Env, FileStorageOptions, Recovered, Restore, snapshots};
use crate::{ClusterId, Identity, block_on};

/// An index that no plausible clock reaches.
const FAR: u64 = 1 << 54;

/// Returns a directory with four committed entries. Entry 3 skips indexes, and entry 4 is a mistake.
fn source(snapshot: Option<u64>) -> TempDir {
    let dir = tempdir().unwrap();
    let identity = Identity { cluster: ClusterId(1), node: NodeId(1), incarnation: Incarnation(1) };
    let owner = Owner::of(identity);
    let options = FileStorageOptions {
        preallocate_bytes: 0,
        ..FileStorageOptions::new(dir.path(), None, NodeId(1))
    };
    let env = Env::new(options, Arc::new(StdFileSystem), Arc::new(ThreadRuntime::new()));
    let members = Configuration::of_members([Member::new(NodeId(1), "old:1")], [], []);
    let id = |index| EntryId::new(Term(1), LogIndex(index));
    let empty = LogState::first_start(members.clone());
    let create =
        |dir: &Path| Wal::create(&*env.fs, &*env.runtime, &dir.join(LOG), &identity, &empty);
    DataDir::write_files(&*env.fs, dir.path(), &owner, create).unwrap();
    let mistake = Draft::encoded_command(Deduplicated::Not, 1, b"mistake");
    let drafts = (1..).zip([Draft::tick(), Draft::tick(), Draft::recovered(FAR), mistake]);
    let entries =
        Vec::from_iter(drafts.map(|(at, it)| Entry::command(id(at), it.stamp(Duration::ZERO))))
            .into();
    let hard_state = Some(HardState { term: Term(1), vote: None, commit: LogIndex(4) });
    let write = Write { id: WriteId(0), reset: None, compact: None, entries, hard_state };
    Wal::open(&env, dir.path(), &owner, None).unwrap().write(&write).unwrap();
    if let Some(last) = snapshot {
        let meta = SnapshotMeta { last: id(last), configuration: members };
        snapshots::write_to_backup(&*env.fs, dir.path(), &meta, &b"image"[..], &env.log_traffic)
            .unwrap();
    }
    dir
}

fn restore(from: &TempDir, to: &TempDir, until: u64) -> Result<Recovered, StorageError> {
    let runtime = Arc::new(ThreadRuntime::new());
    let recovery = Restore::begin(to.path())?.copy_until(from.path(), LogIndex(until), runtime)?;
    block_on(recovery.begin_cluster(&"1=new:1".parse().unwrap()))
}

#[test]
fn restore_reaches_from_the_snapshot_to_the_last_entry() {
    for (snapshot, range) in [(None, 1..=4), (Some(3), 3..=4), (Some(5), 5..=5)] {
        let from = source(snapshot);
        let mut clusters = vec![ClusterId(1)];
        for until in 0..=6 {
            let to = tempdir().unwrap();
            let restored = restore(&from, &to, until);
            if range.contains(&until) {
                let Recovered { identity, last, commit } = restored.unwrap();
                assert_eq!([last.index, commit], [LogIndex(until); 2]);
                assert!(!clusters.contains(&identity.cluster));
                clusters.push(identity.cluster);
            } else {
                let advice = format!("from {} to {}", range.start(), range.end());
                assert!(restored.unwrap_err().to_string().contains(&advice));
                assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
            }
        }
    }
}

#[test]
fn indexes_stay_above_those_of_an_omitted_recovery() {
    let to = tempdir().unwrap();
    restore(&source(None), &to, 2).unwrap();
    assert!(Until::open(to.path(), LogIndex(1)).unwrap().used_index > FAR + 4);
}

#[test]
fn omitted_entry_is_only_in_the_source_after_a_second_try() {
    let from = source(None);
    let to = tempdir().unwrap();
    let log = |dir: &TempDir| {
        let files = Inspection::of(dir.path()).unwrap().segments;
        Vec::from_iter(files.iter().flat_map(|file| fs::read(&file.path).unwrap()))
    };
    let before = log(&from);
    Restore::begin(to.path()).unwrap().copy(from.path()).unwrap();
    restore(&from, &to, 3).unwrap();
    assert_eq!(log(&from), before);
    assert_eq!(
        [before, log(&to)].map(|it| String::from_utf8_lossy(&it).contains("mistake")),
        [true, false]
    );
}

#[test]
fn files_of_a_database_are_refused() {
    let from = source(None);
    fs::create_dir_all(from.path().join("state")).unwrap();
    fs::write(from.path().join("state/rows"), "later").unwrap();
    assert!(restore(&from, &tempdir().unwrap(), 2).unwrap_err().to_string().contains("database"));
}
