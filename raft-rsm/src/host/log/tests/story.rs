//! Makes random changes to a few groups, and keeps a model of the state that each group must have.

use std::collections::BTreeMap;
use std::io::{Read, Write as _};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt;
use futures::executor::block_on;
use futures::future::try_join_all;
use raft_core::{
    Configuration, Entry, EntryId, HardState, Incarnation, LogIndex, NodeId, Payload, Restored,
    SnapshotMeta, Term, Vote, Write, WriteId,
};
use test_cluster::mix;

use super::super::{Flushed, ReplicaStorage, SharedLog};
use super::disk::TestDisk;
use crate::identity::{ClusterId, GroupId, Identity};
use crate::storage::{Env, FileStorageOptions, MemoryStorage, StorageError, file};
use crate::sync::lock;
use crate::testing::fakes::{Hooked, Inline};
use crate::{Runtime, Storage};

pub(super) const SEGMENT_BYTES: u64 = super::super::SEGMENT_BYTES_MIN;
pub(super) const LABEL: &[u8] = b"replica";
const GROUPS: u64 = 3;

/// Returns a runtime that runs blocking work at once. Spawning a task or sleeping on it fails the test.
fn inline_runtime() -> Arc<dyn Runtime> {
    let drawn = AtomicU64::new(0);
    let runtime = Hooked::new(Arc::new(Inline::default()))
        .forbid_tasks()
        .with_sleep(|_| panic!("a sleep"))
        .with_random(move || mix(drawn.fetch_add(1, Ordering::Relaxed)));
    Arc::new(runtime)
}

pub(super) fn env(disk: &TestDisk, runtime: Arc<dyn Runtime>) -> Env {
    let options = FileStorageOptions::new("/", ClusterId(7), NodeId(1));
    let options = FileStorageOptions { segment_bytes: SEGMENT_BYTES, ..options };
    Env::new(options, disk.life(), runtime)
}

pub(super) fn identity(node: NodeId) -> Identity {
    Identity { cluster: ClusterId(8), node, incarnation: Incarnation(0) }
}

pub(super) fn members() -> Configuration {
    Configuration::new([1, 2].map(NodeId), [])
}

fn nothing() -> Write {
    Write {
        id: WriteId(0),
        reset: None,
        compact: None,
        entries: Vec::new().into(),
        hard_state: None,
    }
}

pub(super) fn write_of(index: u64, command: &[u8]) -> Write {
    let entry = Entry::command(EntryId::new(Term(1), LogIndex(index)), command.to_vec());
    Write { entries: vec![entry].into(), ..nothing() }
}

/// All data of a replica.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct View {
    pub(super) restored: Restored,
    pub(super) lost: Option<EntryId>,
    pub(super) entries: Vec<Entry>,
    pub(super) image: Option<Vec<u8>>,
}

/// The data of each group, or `None` if the group's replica was deleted.
pub(super) type Views = BTreeMap<GroupId, Option<View>>;

fn view(storage: &dyn Storage) -> View {
    let (restored, lost) = block_on(storage.load_partial()).unwrap();
    let mut entries = Vec::<Entry>::new();
    let last = restored.terms.last().index;
    let next =
        |entries: &[Entry]| entries.last().map_or(restored.start.last, |it| it.id).index.next();
    while next(&entries) <= last {
        entries.extend(block_on(storage.read(next(&entries), last, 150)).unwrap().unwrap());
    }
    let image = storage.open_snapshot().unwrap().map(|mut reader| {
        let mut image = Vec::new();
        reader.read_to_end(&mut image).unwrap();
        image
    });
    View { restored: Restored { incarnation: Incarnation(0), ..restored }, lost, entries, image }
}

/// A shared log without the task that writes its records. `try_run` flushes the log instead.
pub(super) struct Host {
    pub(super) log: Arc<SharedLog>,
}

impl Host {
    pub(super) fn open(disk: &TestDisk) -> Result<Host, StorageError> {
        Host::with_segments_of(disk, SEGMENT_BYTES)
    }

    pub(super) fn with_segments_of(disk: &TestDisk, bytes: u64) -> Result<Host, StorageError> {
        let mut env = env(disk, inline_runtime());
        env.options.segment_bytes = bytes;
        Ok(Host { log: SharedLog::open(&env)? })
    }

    /// Polls `work`, and flushes the log if needed. Returns `None` if the disk is too full for `work`.
    pub(super) fn try_run<F: Future + Unpin>(&self, work: &mut F) -> Option<F::Output> {
        if let Some(result) = work.now_or_never() {
            return Some(result);
        }
        while self.log.flush(&mut lock(&self.log.writer), false) == Flushed::Record {}
        work.now_or_never()
    }

    pub(super) fn run<F: Future>(&self, work: F) -> F::Output {
        self.try_run(&mut pin!(work)).unwrap()
    }

    pub(super) fn create(&self, group: GroupId) -> ReplicaStorage {
        let storage = self.log.storage(group).unwrap();
        self.run(storage.create(LABEL, identity(NodeId(1)), members()).unwrap()).unwrap();
        storage
    }

    /// Appends the entry `index`, and compacts all earlier ones.
    pub(super) fn replace_log(
        &self,
        group: &ReplicaStorage,
        index: u64,
    ) -> Result<(), StorageError> {
        let last = EntryId::new(Term(1), LogIndex(index - 1));
        let meta = SnapshotMeta { last, configuration: members() };
        group.create_snapshot(meta.clone())?.finish()?;
        self.run(group.write(Write { compact: Some(meta), ..write_of(index, &[1; 100]) }))
    }

    pub(super) fn views(&self) -> Views {
        let of = |(group, label): (GroupId, Box<[u8]>)| {
            let storage = (*label == *LABEL).then(|| self.log.storage(group).unwrap());
            assert!(storage.iter().all(|it| it.verify(None).unwrap().is_none()));
            (group, storage.map(|storage| view(&storage)))
        };
        self.log.labels().into_iter().map(of).collect()
    }
}

pub(super) struct Story {
    random: u64,
    /// The state after the latest step.
    models: BTreeMap<GroupId, Option<MemoryStorage>>,
    /// The state before the latest step.
    before: Views,
}

impl Story {
    pub(super) fn new(seed: u64) -> Story {
        Story { random: seed, models: BTreeMap::new(), before: Views::new() }
    }

    fn below(&mut self, end: u64) -> u64 {
        self.random = mix(self.random);
        self.random % end
    }

    fn bytes(&mut self, len_max: u64) -> Vec<u8> {
        (0..self.below(len_max)).map(|_| self.below(256).to_le_bytes()[0]).collect()
    }

    pub(super) fn views(&self) -> Views {
        self.models.iter().map(|(id, model)| (*id, model.as_ref().map(|it| view(it)))).collect()
    }

    /// Checks that the latest step, which a crash has interrupted, has had its whole effect or none.
    /// Returns the state of the host.
    pub(super) fn check_after_crash(&self, host: &Host) -> Views {
        let found = host.views();
        assert!(found == self.before || found == self.views(), "{found:#?}\n{:#?}", self.before);
        found
    }

    /// Makes one change of one group, or writes to all groups in one record.
    pub(super) fn step(&mut self, host: &Host) -> Result<(), StorageError> {
        self.before = self.views();
        let group = GroupId(self.below(GROUPS));
        let Some(View { restored, .. }) = self.before.get(&group).cloned().flatten() else {
            let model = MemoryStorage::new(members());
            block_on(model.write(file::first_write(members())))?;
            self.models.insert(group, Some(model));
            let storage = host.log.storage(group)?;
            return host.run(storage.create(LABEL, identity(NodeId(1)), members())?);
        };
        match self.below(20) {
            0 => {
                self.models.insert(group, None);
                host.run(host.log.delete(group, b"deleted"))
            }
            1..=6 => self.snapshot(&host.log.storage(group)?, group, &restored),
            _ => {
                let mut writes = Vec::new();
                for (id, view) in self.before.clone() {
                    let Some(view) = view.filter(|_| id == group || self.below(2) == 0) else {
                        continue;
                    };
                    let write = self.write(&view.restored);
                    block_on(self.models[&id].as_ref().unwrap().write(write.clone())).unwrap();
                    writes.push((host.log.storage(id)?, write));
                }
                host.run(try_join_all(writes.iter().map(|(to, write)| to.write(write.clone()))))
                    .map(drop)
            }
        }
    }

    fn snapshot(
        &mut self,
        to: &ReplicaStorage,
        group: GroupId,
        log: &Restored,
    ) -> Result<(), StorageError> {
        let mut last =
            log.terms.last().max(log.snapshot.as_ref().map_or(EntryId::ZERO, |it| it.last));
        // The new snapshot must not end at the same entry as the old one. Otherwise both would have the same
        // file name, and the old file would be replaced before the log names the new snapshot.
        if self.below(4) == 0 || log.snapshot.as_ref().is_some_and(|it| it.last == last) {
            last = EntryId::new(last.term.max(log.hard_state.term), LogIndex(last.index.0 + 3));
        }
        let meta = SnapshotMeta { last, configuration: members() };
        let image = self.bytes(70);
        for storage in [self.models[&group].as_ref().unwrap() as &dyn Storage, to] {
            let mut writer = storage.create_snapshot(meta.clone())?;
            writer.write_all(&image).map_err(|_| StorageError::Stopped)?;
            writer.finish()?;
        }
        Ok(())
    }

    fn write(&mut self, log: &Restored) -> Write {
        let mut write = nothing();
        let mut terms = log.terms.clone();
        match log.snapshot.clone() {
            Some(meta) if !terms.contains(meta.last) => {
                terms = raft_core::TermRuns::new(meta.last);
                write.reset = Some(meta);
            }
            Some(meta) if self.below(2) == 0 => write.compact = Some(meta),
            Some(_) | None => {}
        }
        let kept = log.snapshot.as_ref().map_or(1, |it| it.last.index.0);
        let mut term = terms.last().term.max(log.hard_state.term);
        let mut next = terms.last().index.0 + 1;
        if self.below(4) == 0 {
            term = term.next();
            next -= self.below(next - kept);
            let vote = Some(Vote { candidate: NodeId(2), incarnation: Incarnation(self.below(9)) });
            write.hard_state = Some(HardState { term, vote, commit: LogIndex(kept) });
        }
        let entry = |index| {
            let payload = match self.below(10) {
                0 => Payload::Configuration(members()),
                _ => Payload::Command(self.bytes(40).into()),
            };
            Entry { id: EntryId::new(term, LogIndex(index)), payload }
        };
        let count = mix(next) % 4;
        Write { entries: (next..next + count).map(entry).collect(), ..write }
    }
}
