//! The conformance suite for [`Storage`]. It has a check for each rule in the trait's documentation, except
//! the rules for two optional features: repairing a damaged log, and reporting free space. A check panics
//! with the text of its rule if the storage breaks it. [`storage_conformance!`](crate::storage_conformance)
//! turns each check into a test.

#![allow(clippy::expect_used, reason = "a check fails by a panic")]

mod cluster;
mod log;
mod snapshots;

use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use raft_core::{
    Configuration, Entries, Entry, EntryId, HardState, Incarnation, LogIndex, Member, NodeId,
    Payload, Restored, SnapshotMeta, Term, TermRuns, Vote, Write, WriteId,
};

use super::rules::rules;
use crate::Storage;

/// Creates and restarts the storage that a check tests.
pub trait StorageUnderTest {
    /// Returns the storage of a new node, in a cluster with these members. Each check calls this
    /// method once.
    fn create(&mut self, configuration: Configuration) -> Arc<dyn Storage>;

    /// Crashes the node without any clean-up, and returns the storage that a restarted node opens.
    /// Data that was not durable should be lost, as far as the test can simulate this. The check
    /// has dropped the earlier storage before this call.
    fn crash(&mut self) -> Arc<dyn Storage>;

    /// Removes the data of the open storage, as a careless operator would, and returns true. Implement this
    /// method if the storage implements [`Storage::check`]. By default, it does nothing and returns false.
    fn remove_data(&mut self) -> bool {
        false
    }
}

/// Turns each check of [`crate::testing::storage`] into a test. The argument is an expression that
/// creates a [`StorageUnderTest`]. Each test evaluates it once.
///
/// ```
/// use std::sync::Arc;
/// use raft_rsm::raft_core::Configuration;
/// use raft_rsm::storage::{MemoryStorage, Storage};
/// use raft_rsm::testing::storage::StorageUnderTest;
///
/// #[derive(Default)]
/// struct Memory(Option<Arc<MemoryStorage>>);
///
/// impl StorageUnderTest for Memory {
///     fn create(&mut self, configuration: Configuration) -> Arc<dyn Storage> {
///         self.0.insert(Arc::new(MemoryStorage::new(configuration))).clone()
///     }
///     fn crash(&mut self) -> Arc<dyn Storage> {
///         let reopened = self.0.take().expect("created").reopen();
///         self.0.insert(Arc::new(reopened)).clone()
///     }
/// }
///
/// raft_rsm::storage_conformance!(Memory::default());
/// ```
#[macro_export]
macro_rules! storage_conformance {
    ($under_test:expr) => {
        $crate::storage_conformance!(@tests $under_test;
            a_first_start_has_an_empty_log_and_the_first_configuration
            the_incarnation_never_changes
            an_intact_storage_reports_no_damage
            removed_data_is_reported
            what_was_written_is_there_after_a_crash
            entries_replace_those_at_their_index_and_all_after
            a_compaction_drops_what_is_before_and_keeps_what_is_after
            a_compaction_of_everything_leaves_an_empty_log_that_goes_on
            a_reset_replaces_the_whole_log
            a_write_takes_effect_in_the_order_of_its_fields
            a_write_without_a_hard_state_keeps_the_last_one
            a_write_that_does_not_fit_is_an_error_and_the_last
            every_range_is_read_without_a_gap
            a_read_stops_before_the_bytes_exceed_the_limit_but_not_before_the_first_entry
            what_the_log_does_not_hold_is_read_as_none
            entries_come_back_byte_for_byte_whatever_their_length
            a_read_runs_beside_writes
            the_size_of_the_log_grows_with_entries_and_shrinks_with_a_compaction
            a_first_start_has_no_snapshot
            a_finished_snapshot_is_there_after_a_crash
            a_snapshot_is_read_from_any_position
            an_unfinished_snapshot_leaves_nothing
            the_snapshot_that_ends_last_is_the_newest
            several_snapshots_are_written_at_once
            a_snapshot_stays_readable_while_a_newer_one_replaces_it
            a_crash_between_a_snapshot_and_its_reset_leaves_the_log_as_it_was
            a_cluster_changes_its_members
        );
    };
    (@tests $under_test:expr; $($check:ident)*) => {
        $(
            #[test]
            fn $check() {
                $crate::testing::storage::$check(&mut $under_test);
            }
        )*
    };
}

rules! {
    under_test: &mut dyn StorageUnderTest;

    /// `Storage::load`: always returns the same incarnation.
    log::the_incarnation_never_changes;

    /// `Storage::check` and `Storage::load_partial`: report nothing while the data is intact.
    log::an_intact_storage_reports_no_damage;

    /// `Storage::check`: returns an error once the stored data is no longer where a restart would look for it.
    log::removed_data_is_reported;

    /// `Storage::load`: a new node has an empty log, no vote, and the configuration that it was created with.
    log::a_first_start_has_an_empty_log_and_the_first_configuration;

    /// `Storage::write`: returns when the write is durable.
    log::what_was_written_is_there_after_a_crash;

    /// `Write::entries`: the new entries replace the stored entry at their first index and all later
    /// ones.
    log::entries_replace_those_at_their_index_and_all_after;

    /// `Write::compact`: the log then starts after the last entry of the snapshot, with the
    /// configuration of the snapshot. Later entries stay.
    log::a_compaction_drops_what_is_before_and_keeps_what_is_after;

    /// `Write::compact`: may remove all entries. New entries then follow the snapshot.
    log::a_compaction_of_everything_leaves_an_empty_log_that_goes_on;

    /// `Write::reset`: replaces the log by an empty one. The new log may start after the old log's end, or
    /// within the old log.
    log::a_reset_replaces_the_whole_log;

    /// `Write`: all fields take effect, in the order in which the struct declares them.
    log::a_write_takes_effect_in_the_order_of_its_fields;

    /// `Write::hard_state`: `None` keeps the stored hard state.
    log::a_write_without_a_hard_state_keeps_the_last_one;

    /// `Storage::write`: a write that does not fit the stored state fails, for example if it leaves a gap in the
    /// log. Nothing of that write is stored, and later writes fail with `StorageError::Stopped`.
    log::a_write_that_does_not_fit_is_an_error_and_the_last;

    /// `Storage::read`: returns consecutive entries. A range that goes beyond the log ends with the last entry.
    log::every_range_is_read_without_a_gap;

    /// `Storage::read`: stops before the sum of `Entry::cost_bytes` exceeds the limit, but always returns the
    /// first entry.
    log::a_read_stops_before_the_bytes_exceed_the_limit_but_not_before_the_first_entry;

    /// `Storage::read`: returns `None` if the log does not hold the first entry.
    log::what_the_log_does_not_hold_is_read_as_none;

    /// `Storage::read`: returns empty, short and long entries as they were written.
    log::entries_come_back_byte_for_byte_whatever_their_length;

    /// `Storage::read`: may run at the same time as a write, and sees the durable state before or after the
    /// write.
    log::a_read_runs_beside_writes;

    /// `Storage::log_bytes`: the size of the entries that are not compacted.
    log::the_size_of_the_log_grows_with_entries_and_shrinks_with_a_compaction;

    /// `Storage::open_snapshot`: a new node has no snapshot.
    snapshots::a_first_start_has_no_snapshot;

    /// `SnapshotWriter::finish`: makes the snapshot durable. The image may be empty.
    snapshots::a_finished_snapshot_is_there_after_a_crash;

    /// `SnapshotReader`: reads from any position, and returns the length of the image.
    snapshots::a_snapshot_is_read_from_any_position;

    /// `SnapshotWriter`: dropping an unfinished writer discards its snapshot.
    snapshots::an_unfinished_snapshot_leaves_nothing;

    /// `SnapshotWriter::finish`: the snapshot becomes the newest one, unless there is one that ends at a greater index.
    snapshots::the_snapshot_that_ends_last_is_the_newest;

    /// `Storage::create_snapshot`: several snapshots may be written at the same time, even with the same last
    /// entry.
    snapshots::several_snapshots_are_written_at_once;

    /// `Storage::open_snapshot`: an open snapshot stays readable while newer ones replace it.
    snapshots::a_snapshot_stays_readable_while_a_newer_one_replaces_it;

    /// `SnapshotWriter::finish`: does not change the log. Only the `Write::reset` that follows does.
    snapshots::a_crash_between_a_snapshot_and_its_reset_leaves_the_log_as_it_was;

    /// A cluster with a node on this storage adds, restarts, wipes and removes a node, and forwards a command.
    cluster::a_cluster_changes_its_members;
}

/// The storage of a check, with the contents that it must have after the writes so far.
struct Harness<'t> {
    under_test: &'t mut dyn StorageUnderTest,
    /// `None` only during a crash.
    storage: Option<Arc<dyn Storage>>,
    hard_state: HardState,
    start: SnapshotMeta,
    entries: Vec<Entry>,
    snapshot: Option<SnapshotMeta>,
}

impl Harness<'_> {
    fn new(under_test: &mut dyn StorageUnderTest) -> Harness<'_> {
        let configuration = Configuration::new([1, 2, 3].map(NodeId), []);
        let storage = under_test.create(configuration.clone());
        // A storage may rely on `load` being its first call.
        load(&*storage);
        Harness {
            storage: Some(storage),
            under_test,
            hard_state: HardState::default(),
            start: SnapshotMeta { last: EntryId::ZERO, configuration },
            entries: Vec::new(),
            snapshot: None,
        }
    }

    fn storage(&self) -> &dyn Storage {
        self.storage.as_deref().expect("the storage is open")
    }

    /// Passes a valid write to the storage, and applies it to the expected contents.
    fn write(&mut self, change: Write) {
        // Like a real node, store the snapshot before the write that compacts or resets the log up to it.
        if let Some(start) = change.compact.as_ref().or(change.reset.as_ref())
            && self.snapshot.as_ref().is_none_or(|newest| newest.last.index < start.last.index)
        {
            snapshots::take(self.storage(), start, b"a state");
            self.snapshot = Some(start.clone());
        }
        if let Some(snapshot) = &change.reset {
            self.start = snapshot.clone();
            self.entries.clear();
        }
        if let Some(snapshot) = &change.compact {
            self.start = snapshot.clone();
            self.entries.retain(|entry| entry.id.index > snapshot.last.index);
        }
        if let Some(first) = change.entries.first() {
            self.entries.retain(|entry| entry.id.index < first.id.index);
        }
        self.entries.extend_from_slice(&change.entries);
        self.hard_state = change.hard_state.unwrap_or(self.hard_state);
        write(self.storage(), change);
    }

    fn crash(&mut self) {
        self.storage = None;
        self.storage = Some(self.under_test.crash());
        load(self.storage());
    }

    /// Checks that the storage holds exactly the expected contents, and that all entries can be read.
    fn check(&self) {
        let mut terms = TermRuns::new(self.start.last);
        let mut configurations = Vec::new();
        for entry in &self.entries {
            assert!(terms.push(entry.id.term), "the check itself is right");
            if let Payload::Configuration(configuration) = &entry.payload {
                configurations.push((entry.id.index, configuration.clone()));
            }
        }
        let loaded = load(self.storage());
        // The storage chooses its own incarnation.
        let incarnation = loaded.incarnation;
        let hard_state = self.hard_state;
        let start = self.start.clone();
        let snapshot = self.snapshot.clone();
        let expected = Restored { incarnation, hard_state, start, terms, configurations, snapshot };
        assert_eq!(loaded, expected);
        let (Some(first), Some(last)) = (self.entries.first(), self.entries.last()) else { return };
        assert_eq!(read_all(self.storage(), first.id.index.0, last.id.index.0), self.entries);
    }

    fn check_across_crash(&mut self) {
        self.check();
        self.crash();
        self.check();
    }
}

/// A snapshot that ends with the entry at `index` in `term`. Its configuration depends on `index`, so that a
/// check fails if the storage returns another snapshot's configuration.
fn meta(term: u64, index: u64) -> SnapshotMeta {
    let configuration = Configuration::joint(
        [1, 2, 100 + index].map(NodeId),
        [1, 2, 3].map(NodeId),
        [NodeId(1000)],
    );
    SnapshotMeta { last: EntryId::new(Term(term), LogIndex(index)), configuration }
}

fn hard_state(term: u64, vote: Option<u64>, commit: u64) -> HardState {
    let vote =
        vote.map(|id| Vote { candidate: NodeId(id), incarnation: Incarnation(u64::MAX - id) });
    HardState { term: Term(term), vote, commit: LogIndex(commit) }
}

/// Entries of `term` from `first` up to `last`. Each command contains the id of its entry. Every
/// fourth entry holds a configuration.
fn entries(term: u64, first: u64, last: u64) -> Vec<Entry> {
    let entry = |index: u64| {
        let id = EntryId::new(Term(term), LogIndex(index));
        if !index.is_multiple_of(4) {
            return Entry::command(id, Bytes::from(format!("entry {id}")));
        }
        let members = [Member::new(NodeId(index), format!("address of {id}"))];
        Entry { id, payload: Payload::Configuration(Configuration::of_members(members, [], [])) }
    };
    (first..=last).map(entry).collect()
}

/// A write that changes nothing, as a base for other writes.
fn nothing() -> Write {
    Write { id: WriteId(0), reset: None, compact: None, entries: Entries::new(), hard_state: None }
}

fn append(entries: Vec<Entry>) -> Write {
    Write { entries: entries.into(), ..nothing() }
}

fn compact(term: u64, index: u64) -> Write {
    Write { compact: Some(meta(term, index)), ..nothing() }
}

fn reset(term: u64, index: u64) -> Write {
    Write { reset: Some(meta(term, index)), ..nothing() }
}

fn write(storage: &dyn Storage, write: Write) {
    block_on(storage.write(write)).expect("the write is durable");
}

fn load(storage: &dyn Storage) -> Restored {
    block_on(storage.load()).expect("the storage can be loaded")
}

fn read(storage: &dyn Storage, first: u64, last: u64, bytes_max: usize) -> Option<Vec<Entry>> {
    block_on(storage.read(LogIndex(first), LogIndex(last), bytes_max)).expect("the log can be read")
}

/// Reads all entries from `first` up to `last`, in as many calls as the storage needs.
fn read_all(storage: &dyn Storage, first: u64, last: u64) -> Vec<Entry> {
    let mut all = Vec::new();
    let mut next = first;
    while next <= last {
        let piece = read(storage, next, last, usize::MAX).expect("the entry is in the log");
        assert!(!piece.is_empty(), "a read returns at least one entry");
        next += piece.len() as u64;
        all.extend(piece);
    }
    all
}
