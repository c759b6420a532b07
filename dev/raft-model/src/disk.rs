//! The disk of a server. Its content survives a crash.

use raft_core::{
    Configuration, Entry, EntryId, HardState, Incarnation, LogIndex, Payload, Restored,
    SnapshotMeta, Term, TermRuns, Write,
};

/// The content of one disk: the hard state and the log. The model keeps even the compacted entries.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    pub(crate) entries: Vec<Entry>,
    /// The entries that the snapshot covers. The disk keeps the entries in place of a snapshot, so
    /// that the checks always see whole logs.
    pub(crate) snapshot: Vec<Entry>,
    /// The snapshot that the server has taken of its own state machine.
    pub(crate) taken: Option<SnapshotMeta>,
    /// The start of the compacted log. A restarted node gets only the entries after this point.
    start: Option<SnapshotMeta>,
}

impl Disk {
    pub(crate) fn empty() -> Disk {
        let entries = Vec::new();
        let snapshot = Vec::new();
        Disk { hard_state: HardState::default(), entries, snapshot, taken: None, start: None }
    }

    pub(crate) fn term(&self) -> Term {
        self.hard_state.term
    }

    pub(crate) fn entry(&self, index: LogIndex) -> Option<&Entry> {
        self.entries.get(usize::try_from(index.0.checked_sub(1)?).ok()?)
    }

    pub(crate) fn holds(&self, id: EntryId) -> bool {
        self.entry(id.index).is_some_and(|entry| entry.id == id)
    }

    /// Returns the last index in the server's own snapshot, or 0.
    pub(crate) fn taken_index(&self) -> LogIndex {
        self.taken.as_ref().map_or(LogIndex::ZERO, |meta| meta.last.index)
    }

    /// Returns the entries up to `last`.
    pub(crate) fn entries_to(&self, last: LogIndex) -> Vec<Entry> {
        self.entries.iter().take_while(|entry| entry.id.index <= last).cloned().collect()
    }

    pub(crate) fn terms(&self) -> Vec<Term> {
        self.entries.iter().map(|entry| entry.id.term).collect()
    }

    /// Carries out a write completely. Returns false if the write contradicts the content of the
    /// disk.
    #[must_use]
    pub(crate) fn write(&mut self, write: &Write) -> bool {
        let mut is_sound = true;
        if let Some(reset) = &write.reset {
            self.entries.clone_from(&self.snapshot);
            is_sound &= self.entries.last().is_some_and(|entry| entry.id == reset.last);
        }
        if let Some(start) = &write.compact {
            is_sound &= self.holds(start.last) && start.last.index <= self.taken_index();
            self.start = Some(start.clone());
        }
        if let Some(first) = write.entries.first() {
            let kept = usize::try_from(first.id.index.0.saturating_sub(1)).unwrap_or(usize::MAX);
            is_sound &= kept <= self.entries.len();
            self.entries.truncate(kept);
            self.entries.extend(write.entries.iter().cloned());
        }
        if let Some(state) = write.hard_state {
            let old = self.hard_state;
            let changes_vote =
                state.term == old.term && old.vote.is_some() && state.vote != old.vote;
            is_sound &= state.term >= old.term && state.commit >= old.commit && !changes_vote;
            is_sound &= state.commit.0 <= self.entries.len() as u64;
            self.hard_state = state;
        }
        is_sound
    }

    /// Returns the state from which a node restarts. `first` is the initial configuration of the
    /// cluster.
    pub(crate) fn restored(&self, first: &Configuration) -> Restored {
        let start = self.start.clone();
        let start = start.unwrap_or_else(|| SnapshotMeta::new(EntryId::ZERO, first.clone()));
        let mut terms = TermRuns::new(start.last);
        let kept = self.entries.iter().filter(|entry| entry.id.index > start.last.index);
        for entry in kept.clone() {
            terms.push(entry.id.term);
        }
        let configurations = kept.filter_map(|entry| match &entry.payload {
            Payload::Configuration(configuration) => Some((entry.id.index, configuration.clone())),
            Payload::Empty | Payload::Command(_) => None,
        });
        Restored {
            incarnation: Incarnation(0),
            hard_state: self.hard_state,
            configurations: configurations.collect(),
            start,
            terms,
            snapshot: self.taken.clone(),
        }
    }
}
