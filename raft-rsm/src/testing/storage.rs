//! The conformance suite for [`Storage`] and [`StorageFactory`](crate::storage::StorageFactory). It checks
//! the rules in their documentation, except those for two optional features: repairing a damaged log, and
//! reporting free space. Nor does it test whether a damaged length in a record passes for a torn write.
//! A check panics with the text of its rule if the storage breaks it.
//! [`storage_conformance!`](crate::storage_conformance) turns each check into a test.
//!
//! How much the suite can check depends on its argument. It prints a warning for each part that it leaves out,
//! even if the output of the tests is captured.
//!
//! | argument | factory, damaged files | missing syncs | crashes inside a call, errors of the disk |
//! |---|---|---|---|
//! | `raft_sim::disk::Disk::under_test` | yes | yes | yes |
//! | [`FactoryUnderTest::new`] | yes | no | no |
//! | your own [`StorageUnderTest`] | no | if its `crash` loses unsynced data | no |
//!
//! [Your own storage](crate::guide::own_storage) shows a storage with its tests.

#![allow(clippy::expect_used, reason = "a check fails by a panic")]

mod cluster;
mod factory;
mod faults;
mod log;
mod model;
mod sequences;
mod snapshots;
mod steps;
mod under_test;

use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use raft_core::{
    Configuration, Entries, Entry, EntryId, HardState, Incarnation, LogIndex, Member, NodeId,
    Payload, Restored, SnapshotMeta, Term, Vote, Write, WriteId,
};

#[doc(hidden)]
pub use self::faults::SimulatedDisk;
use self::faults::{Crash, Faults};
use self::model::Model;
pub use self::under_test::FactoryUnderTest;
use super::rules::rules;
use crate::Storage;

/// Creates and restarts the storage that a check tests. If the storage has a factory, use
/// [`FactoryUnderTest`] instead of implementing this trait.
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

    /// Returns `Some` if the suite can use the factory and its folder.
    #[doc(hidden)]
    fn as_factory(&mut self) -> Option<&mut FactoryUnderTest> {
        None
    }
}

/// Turns each check of [`crate::testing::storage`] into a test. The argument is an expression that
/// creates a [`FactoryUnderTest`], or another [`StorageUnderTest`]. Each test evaluates it once.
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
            snapshots_are_finished_beside_other_calls
            old_and_unfinished_snapshots_leave_no_files
            random_changes_are_there_after_a_crash
            a_crash_within_a_change_leaves_all_or_nothing
            an_error_of_the_disk_is_not_hidden
            a_factory_opens_what_it_has_created
            damaged_data_is_not_taken_for_missing_data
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

    /// `SnapshotWriter::finish`: may run at the same time as any other call, including another `finish`. The
    /// snapshot that ends at the greatest index becomes the newest one.
    snapshots::snapshots_are_finished_beside_other_calls;

    /// `SnapshotWriter`: older snapshots are removed. An unfinished snapshot is discarded, also after a crash.
    factory::old_and_unfinished_snapshots_leave_no_files;

    /// `Storage::write` and `SnapshotWriter::finish`: return when the change is durable.
    sequences::random_changes_are_there_after_a_crash;

    /// `Storage::write` and `SnapshotWriter::finish`: after a crash, the disk must have either the whole change
    /// or nothing of it.
    sequences::a_crash_within_a_change_leaves_all_or_nothing;

    /// `Storage`: if the disk reports an error, a call must fail, or still give the right result.
    sequences::an_error_of_the_disk_is_not_hidden;

    /// `StorageFactory::create`: creates a storage for the given identity and configuration, and makes it
    /// durable. `StorageFactory::open` returns it with the identity that was passed to `create`.
    factory::a_factory_opens_what_it_has_created;

    /// `StorageFactory::open`: returns an error if the data cannot be read. Do not return `None` for damaged
    /// data.
    factory::damaged_data_is_not_taken_for_missing_data;

    /// A cluster with a node on this storage adds, restarts, wipes and removes a node, and forwards a command.
    cluster::a_cluster_changes_its_members;
}

/// The storage of a check, with the contents that it must have after the writes so far.
struct Harness<'t> {
    under_test: &'t mut dyn StorageUnderTest,
    /// `None` only during a crash.
    storage: Option<Arc<dyn Storage>>,
    model: Model,
}

impl Harness<'_> {
    fn new(under_test: &mut dyn StorageUnderTest) -> Harness<'_> {
        let configuration = Configuration::new([1, 2, 3].map(NodeId), []);
        let storage = under_test.create(configuration.clone());
        // A storage may rely on `load` being its first call.
        let model = Model::new(load(&*storage).incarnation, configuration);
        Harness { storage: Some(storage), under_test, model }
    }

    fn storage(&self) -> &dyn Storage {
        self.storage.as_deref().expect("the storage is open")
    }

    /// Passes a valid write to the storage, and applies it to the expected contents.
    fn write(&mut self, change: Write) {
        // Like a real node, store the snapshot before the write that compacts or resets the log up to it.
        if let Some(start) = change.compact.as_ref().or(change.reset.as_ref())
            && self.model.snapshot_index() < start.last.index.0
        {
            self.take_snapshot(start, b"a state");
        }
        self.model.write(&change);
        write(self.storage(), change);
    }

    fn take_snapshot(&mut self, meta: &SnapshotMeta, image: &[u8]) {
        snapshots::take(self.storage(), meta, image);
        self.model.finish_snapshot(meta, image);
    }

    fn crash(&mut self) {
        if let Some(factory) = self.under_test.as_factory() {
            factory.restart(Crash::Kill, self.storage.take());
        }
        self.storage = None;
        self.storage = Some(self.under_test.crash());
        load(self.storage());
    }

    /// Checks that the storage holds exactly the expected contents, and that all entries can be read.
    fn check(&self) {
        self.model.compare(self.storage()).unwrap_or_else(|found| panic!("{found}"));
    }

    fn check_across_crash(&mut self) {
        self.check();
        self.crash();
        self.check();
    }
}

/// Returns the faults of the current process, if the storage is on a simulated disk.
fn faults_of(under_test: &mut dyn StorageUnderTest) -> Option<Arc<Faults>> {
    under_test.as_factory()?.process.faults.clone()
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
