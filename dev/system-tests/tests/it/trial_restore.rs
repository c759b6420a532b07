//! `Inspection::try_restore` finds the backups that a machine cannot read.

mod checksums;

use std::io::{self, Read};
use std::marker::PhantomData;

use raft_rsm::storage::Inspection;
use raft_rsm::{
    Context, NodeId, SelfDescribing, ServeOptions, SnapshotView, StateMachine, block_on,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;
use test_cluster::{assert_fails, patient};
use test_support::{assert_contains, eventually, wait_until};

use crate::embedding::pipes::Pipes;
use crate::embedding::sum::{Sum, Sums, members, on_pipes, sums};

#[derive(Copy, Clone, Debug, PartialEq)]
enum Quirk {
    RestoresJson,
    RestorePanics,
    ApplyPanics,
    HasBookmark,
}

/// Counts its commands, which have the type `C`.
#[derive(Debug, Default)]
struct Count<C = u8> {
    count: u64,
    quirk: Option<Quirk>,
    command: PhantomData<C>,
}

impl<C: Serialize + DeserializeOwned + Send + Sync + 'static> StateMachine for Count<C> {
    type Command = C;
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &Context, _: C) {
        assert_ne!(self.quirk, Some(Quirk::ApplyPanics));
        self.count += 1;
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.count)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        assert_ne!(self.quirk, Some(Quirk::RestorePanics));
        match self.quirk == Some(Quirk::RestoresJson) {
            true => raft_rsm::restore_into(&mut serde_json::Value::Null, image),
            false => raft_rsm::restore_into(&mut self.count, image),
        }
    }

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        (self.quirk == Some(Quirk::HasBookmark)).then(Vec::new)
    }
}

fn machine(quirk: impl Into<Option<Quirk>>) -> Count {
    Count { quirk: quirk.into(), ..Count::default() }
}

/// Returns a backup with two commands. The first one is in the log twice.
fn backup(has_snapshot: bool) -> (Inspection, TempDir) {
    let data = tempfile::tempdir().unwrap();
    raft_rsm::init(data.path()).unwrap();
    let options = patient(ServeOptions::auto(&members(1), NodeId(1), data.path()));
    let raft = block_on(on_pipes(&Pipes::default())(1, options).serve(machine(None))).unwrap();
    let propose = |name: &[u8]| {
        eventually("a command", || block_on(raft.forwarding().propose_once(name, 7)).ok());
    };
    propose(b"first");
    if has_snapshot {
        block_on(raft.snapshot()).unwrap();
    }
    propose(b"first");
    propose(b"second");
    block_on(raft.shutdown());
    let dir = tempfile::tempdir().unwrap();
    (Inspection::back_up(data.path(), dir.path()).unwrap(), dir)
}

#[test]
fn trial_applies_each_command_once() {
    for (backup, _dir) in [false, true].map(backup) {
        assert_eq!(backup.try_restore(machine(None)).unwrap().count, 2);
    }
}

#[test]
fn trial_counts_only_the_commands_that_it_applies() {
    let [whole, after_snapshot] =
        [false, true].map(backup).map(|(backup, _dir)| backup.trial(machine(None)).unwrap().1);
    assert_eq!([whole.commands, after_snapshot.commands], [2, 1]);
    assert_eq!(whole.entries, whole.index.0);
    assert!((2..after_snapshot.index.0).contains(&after_snapshot.entries));
    assert_eq!(whole.checksum, after_snapshot.checksum);
}

#[test]
fn trial_names_the_step_that_fails() {
    let (backup, _dir) = backup(true);
    assert_fails(backup.try_restore(machine(Quirk::RestoresJson)), "the snapshot up to");
    assert_fails(backup.try_restore(machine(Quirk::RestorePanics)), "restore` has panicked");
    assert_fails(backup.try_restore(machine(Quirk::ApplyPanics)), "at entry");
    assert_fails(backup.try_restore(Count::<String>::default()), "cannot be read");
}

#[test]
fn trial_finds_a_bad_restore_before_the_first_snapshot() {
    let (backup, _dir) = backup(false);
    assert_fails(backup.try_restore(machine(Quirk::RestoresJson)), "its own snapshot");
}

#[test]
fn trial_and_start_refuse_a_command_with_a_dropped_field() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Sale {
        cents: u32,
        buyer: Option<String>,
    }
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Shorter {
        cents: u32,
    }
    let data = tempfile::tempdir().unwrap();
    raft_rsm::init(data.path()).unwrap();
    let options = patient(ServeOptions::auto(&members(1), NodeId(1), data.path()));
    let first = Count::<SelfDescribing<Sale>>::default;
    let raft = block_on(on_pipes(&Pipes::default())(1, options).serve(first())).unwrap();
    let sale = || SelfDescribing::new(Sale { cents: 5, buyer: Some("Ada".into()) });
    eventually("a command", || block_on(raft.propose(sale())).ok());
    wait_until("the stored shapes", || {
        let baseline = std::fs::read(data.path().join(".baseline")).unwrap_or_default();
        String::from_utf8_lossy(&baseline).contains("buyer")
    });
    block_on(raft.shutdown());
    let found = Inspection::of(data.path()).unwrap();
    found.try_restore(first()).unwrap();
    let second = Count::<SelfDescribing<Shorter>>::default;
    assert_fails(found.try_restore(second()), "buyer");

    let options = || {
        let options = patient(ServeOptions::auto(&members(1), NodeId(1), data.path()));
        on_pipes(&Pipes::default())(1, options)
    };
    for _ in 0..2 {
        let raft = block_on(options().serve(second())).unwrap();
        wait_until("the refusal", || !raft.status().running);
        assert_contains(&block_on(raft.stopped()), &["`Sale.buyer` would be lost"]);
        block_on(raft.shutdown());
    }
    let raft = block_on(options().serve(first())).unwrap();
    eventually("a command", || block_on(raft.propose(sale())).ok());
}

#[test]
fn trial_refuses_a_damaged_backup() {
    let (backup, dir) = backup(true);
    std::fs::write(backup.snapshot.unwrap().path, "damaged").unwrap();
    assert_fails(Inspection::of(dir.path()).unwrap().try_restore(machine(None)), "damaged");
}

#[test]
fn trial_refuses_databases() {
    let mut site = sums(1, on_pipes(&Pipes::default()));
    site.compact();
    site.stop(1);
    let found = Inspection::of(&site.path(1)).unwrap();
    assert_fails(found.try_restore(Sum::default()).map(drop), "needs a state in memory");
    assert_fails(found.trial(Sum::default()).map(drop), "gets no checksum");
    assert_fails(found.try_restore(machine(Quirk::HasBookmark)), "needs a state in memory");
    assert_fails(found.try_restore(machine(None)), "the machine has none");
}
