//! A simulated disk with a log and snapshots.

use std::collections::BTreeMap;

use raft_core::{
    Configuration, Entry, EntryId, Fetch, Fetched, HardState, Incarnation, LogIndex, Payload,
    Restored, SnapshotMeta, Term, TermRuns, Write,
};

use super::{configurations, entries};

/// The state that survives a crash.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) incarnation: Incarnation,
    pub(crate) hard_state: HardState,
    pub(crate) start: SnapshotMeta,
    pub(crate) entries: Vec<Entry>,
    /// The newest complete snapshot.
    pub(crate) snapshot: Option<SnapshotMeta>,
    /// The state in each complete snapshot, by the index of its last entry. Only the random tests
    /// have a state machine.
    pub(crate) states: BTreeMap<LogIndex, MachineState>,
}

/// A state machine that keeps only a checksum of all applied entries. Different histories give
/// different checksums.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct MachineState {
    pub(crate) applied: LogIndex,
    pub(crate) check: u64,
}

impl Disk {
    pub(crate) fn empty(configuration: Configuration) -> Disk {
        Disk {
            incarnation: Incarnation(0),
            hard_state: HardState::default(),
            start: SnapshotMeta::new(EntryId::ZERO, configuration),
            entries: Vec::new(),
            snapshot: None,
            states: BTreeMap::new(),
        }
    }

    /// A disk whose log has one entry for each term in `terms`, and is committed up to index
    /// `commit`. The node's current term is `term`.
    pub(crate) fn with_log(
        configuration: Configuration,
        terms: &[u64],
        term: u64,
        commit: u64,
    ) -> Disk {
        let hard_state = HardState { term: Term(term), vote: None, commit: LogIndex(commit) };
        Disk { hard_state, entries: entries(0, terms), ..Disk::empty(configuration) }
    }

    pub(crate) fn save_snapshot(&mut self, meta: &SnapshotMeta, state: MachineState) {
        self.states.insert(meta.last.index, state);
        if self.snapshot.as_ref().is_none_or(|newest| newest.last.index <= meta.last.index) {
            self.snapshot = Some(meta.clone());
        }
    }

    pub(crate) fn last(&self) -> EntryId {
        self.entries.last().map_or(self.start.last, |entry| entry.id)
    }

    /// The entry at `index`, or `None` if it is compacted or not written yet.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<&Entry> {
        let at = index.0.checked_sub(self.start.last.index.0 + 1)?;
        self.entries.get(usize::try_from(at).unwrap())
    }

    /// Whether the disk holds this entry, or has compacted the entry at its index. A compacted
    /// entry was committed, so it counts as the same entry.
    pub(crate) fn holds(&self, id: EntryId) -> bool {
        id.index <= self.start.last.index
            || self.entry(id.index).is_some_and(|entry| entry.id == id)
    }

    pub(crate) fn write(&mut self, write: &Write) {
        if let Some(meta) = &write.reset {
            self.start = meta.clone();
            self.entries.clear();
        }
        if let Some(meta) = &write.compact {
            let gone = meta.last.index.0 - self.start.last.index.0;
            self.entries.drain(..usize::try_from(gone).unwrap());
            self.start = meta.clone();
        }
        if let Some(first) = write.entries.first() {
            assert!(first.id.index > self.start.last.index, "nothing compacted is written again");
            assert!(first.id.index <= self.last().index.next(), "the log has no gap");
            let kept = first.id.index.0 - self.start.last.index.0 - 1;
            self.entries.truncate(usize::try_from(kept).unwrap());
            self.entries.extend(write.entries.iter().cloned());
        }
        if let Some(state) = write.hard_state {
            let old = self.hard_state;
            assert!(state.term >= old.term, "the term on disk never goes back (§5.1)");
            assert!(state.commit >= old.commit, "the commit index on disk never goes back");
            let changed = state.term == old.term && old.vote.is_some() && state.vote != old.vote;
            assert!(!changed, "one vote a term (§5.2)");
            self.hard_state = state;
        }
        assert!(self.hard_state.commit <= self.last().index, "the commit index is in the log");
    }

    pub(crate) fn restored(&self) -> Restored {
        let mut terms = TermRuns::new(self.start.last);
        for entry in &self.entries {
            assert!(terms.push(entry.id.term));
        }
        Restored {
            incarnation: self.incarnation,
            hard_state: self.hard_state,
            start: self.start.clone(),
            terms,
            configurations: configurations(&self.entries),
            snapshot: self.snapshot.clone(),
        }
    }

    /// Returns the entries that `fetch` asks for, up to `bytes_max`. As the core requires of every
    /// driver, the result has at least the first entry, even if that entry alone exceeds the limit.
    pub(crate) fn read(&self, fetch: &Fetch) -> Fetched {
        if fetch.first <= self.start.last.index {
            return Fetched::Compacted;
        }
        let mut bytes = 0;
        let mut entries = Vec::new();
        let mut index = fetch.first;
        while let Some(entry) = self.entry(index).filter(|_| index <= fetch.last) {
            bytes += entry.cost_bytes();
            if !entries.is_empty() && bytes > fetch.bytes_max {
                break;
            }
            entries.push(entry.clone());
            index = index.next();
        }
        if entries.is_empty() { Fetched::Compacted } else { Fetched::Entries(entries) }
    }

    /// The configurations that the disk holds at or after `index`, including the one at the start
    /// of the log.
    pub(crate) fn configurations_since(&self, index: LogIndex) -> Vec<Configuration> {
        let later = self.entries.iter().filter(|entry| entry.id.index >= index);
        let later = later.filter_map(|entry| match &entry.payload {
            Payload::Configuration(configuration) => Some(configuration.clone()),
            Payload::Empty | Payload::Command(_) => None,
        });
        let start = (self.start.last.index >= index).then(|| self.start.configuration.clone());
        start.into_iter().chain(later).collect()
    }

    /// The index of the latest configuration entry in the log.
    pub(crate) fn configuration_index(&self) -> LogIndex {
        configurations(&self.entries).last().map_or(LogIndex::ZERO, |(index, _)| *index)
    }
}
