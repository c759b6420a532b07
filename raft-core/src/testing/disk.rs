//! The state of a test cluster's node that survives a crash.

use alloc::vec::Vec;

use crate::{
    Configuration, Entry, EntryId, Fetch, Fetched, HardState, Incarnation, LogIndex, Payload,
    Restored, SnapshotMeta, TermRuns, Write,
};

#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) applied: Vec<Entry>,
}

#[derive(Clone, Debug)]
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    start: SnapshotMeta,
    pub(super) log: Vec<Entry>,
    /// The snapshot with the highest index.
    pub(super) snapshot: Option<Snapshot>,
}

impl Disk {
    pub(super) fn new(configuration: Configuration) -> Disk {
        let start = SnapshotMeta::new(EntryId::ZERO, configuration);
        Disk { hard_state: HardState::default(), start, log: Vec::new(), snapshot: None }
    }

    pub(super) fn write(&mut self, write: &Write) {
        if let Some(start) = &write.reset {
            self.log.clear();
            self.start = start.clone();
        }
        if let Some(start) = &write.compact {
            self.log.drain(..self.count_before(start.last.index.next()));
            self.start = start.clone();
        }
        if let Some(first) = write.entries.first() {
            self.log.truncate(self.count_before(first.id.index));
            self.log.extend_from_slice(&write.entries);
        }
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        let end = self.log.last().map_or(self.start.last, |entry| entry.id);
        assert!(self.hard_state.commit <= end.index, "the stored commit index lies within the log");
    }

    pub(super) fn read(&self, fetch: &Fetch) -> Fetched {
        if fetch.first <= self.start.last.index {
            return Fetched::Compacted;
        }
        let wanted = self.count_before(fetch.first)..self.count_before(fetch.last.next());
        let mut bytes = 0;
        let fitting = self.log[wanted].iter().take_while(|entry| {
            bytes += entry.cost_bytes();
            bytes <= fetch.bytes_max || entry.id.index == fetch.first
        });
        Fetched::Entries(fitting.cloned().collect())
    }

    pub(super) fn store(&mut self, snapshot: Snapshot) {
        if self.snapshot.as_ref().is_none_or(|old| old.meta.last.index < snapshot.meta.last.index) {
            self.snapshot = Some(snapshot);
        }
    }

    /// Returns the state in the snapshot that ends with `last`. A newer snapshot begins with the same entries.
    pub(super) fn state_at(&self, last: EntryId) -> Vec<Entry> {
        let applied = self.snapshot.iter().flat_map(|snapshot| &snapshot.applied);
        applied.take_while(|entry| entry.id.index <= last.index).cloned().collect()
    }

    pub(super) fn restored(&self) -> Restored {
        let mut terms = TermRuns::new(self.start.last);
        let mut configurations = Vec::new();
        for entry in &self.log {
            assert!(terms.push(entry.id.term), "terms never decrease along a log (§5.3)");
            if let Payload::Configuration(configuration) = &entry.payload {
                configurations.push((entry.id.index, configuration.clone()));
            }
        }
        Restored {
            incarnation: Incarnation(0),
            hard_state: self.hard_state,
            start: self.start.clone(),
            terms,
            configurations,
            snapshot: self.snapshot.as_ref().map(|snapshot| snapshot.meta.clone()),
        }
    }

    /// Returns the last entry before `index`, or the start of the log.
    pub(super) fn last_before(&self, index: LogIndex) -> EntryId {
        self.log[..self.count_before(index)].last().map_or(self.start.last, |entry| entry.id)
    }

    fn count_before(&self, index: LogIndex) -> usize {
        self.log.partition_point(|entry| entry.id.index < index)
    }
}
