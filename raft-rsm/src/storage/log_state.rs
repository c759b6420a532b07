//! A log's metadata: its whole state except the contents of the entries. All storages use
//! [`LogState::apply`], so a [`Write`] has the same effect on each of them. [`check_write`] is its public form.

use raft_core::{
    Configuration, EntryId, HardState, Incarnation, LogIndex, Payload, Restored, SnapshotMeta,
    Term, TermRuns, Write,
};
use serde::{Deserialize, Serialize};

use super::StorageError;

/// Checks that `write` follows from the state `stored`, and returns the state after the write.
///
/// Call this function in [`Storage::write`](super::Storage::write), before you change anything. Once the write
/// is durable, keep the result for [`Storage::load`](super::Storage::load) and for the next check.
/// [`Restored::incarnation`] and [`Restored::snapshot`] are only copied. The function needs none of the stored
/// entries.
///
/// The fields of a [`Write`] take effect in their order, so each rule refers to the log as the earlier fields
/// have left it. Any `reset` is allowed.
///
/// 1. A compaction must end within the log, or at its start.
/// 2. A compaction must name the term that its last entry has in the log.
/// 3. Entries must not replace a compacted entry. Index 0 counts as compacted.
/// 4. Entries must leave no gap, neither after the log nor between each other.
/// 5. Terms must not decrease along the log.
/// 6. In a new hard state, the commit index must not be beyond the end of the log.
///
/// ```
/// use raft_rsm::raft_core::{Configuration, Entry, EntryId, LogIndex, Restored, Term, Write, WriteId};
/// use raft_rsm::storage::check_write;
///
/// let append = |index| {
///     let entries = vec![Entry::command(EntryId::new(Term(1), LogIndex(index)), "x")].into();
///     Write { id: WriteId(index), reset: None, compact: None, entries, hard_state: None }
/// };
/// let stored = check_write(&Restored::first_start(Configuration::default()), &append(1))?;
/// assert_eq!(stored.terms.last().index, LogIndex(1));
///
/// let error = check_write(&stored, &append(3)).unwrap_err();
/// assert!(error.to_string().ends_with("entries must leave no gap"));
/// # Ok::<(), raft_rsm::storage::StorageError>(())
/// ```
///
/// # Errors
/// [`StorageError::Inconsistent`], whose text names the broken rule.
pub fn check_write(stored: &Restored, write: &Write) -> Result<Restored, StorageError> {
    let (mut state, snapshot) = LogState::of(stored.clone());
    state.apply(write).map_err(|problem| StorageError::Inconsistent { problem })?;
    Ok(state.restored(stored.incarnation, snapshot))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogState {
    pub(crate) hard_state: HardState,
    /// The last compacted entry, with the configuration at that entry. The log begins after it.
    pub(crate) start: SnapshotMeta,
    pub(crate) terms: TermRuns,
    /// The configurations in the entries after `start`, in ascending order, each with the index of
    /// its entry.
    pub(crate) configurations: Vec<(LogIndex, Configuration)>,
}

/// The on-disk form of a [`LogState`], serialized with postcard.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredState {
    hard_state: HardState,
    start: SnapshotMeta,
    /// The last entry of each term in the log.
    runs: Vec<EntryId>,
    configurations: Vec<(LogIndex, Configuration)>,
}

impl StoredState {
    pub(crate) fn of(state: &LogState) -> StoredState {
        let LogState { hard_state, start, terms, configurations } = state.clone();
        StoredState { hard_state, start, runs: terms.runs().collect(), configurations }
    }

    /// Returns `None` if `runs` describes an impossible log, for example one whose terms decrease.
    pub(crate) fn into_state(self) -> Option<LogState> {
        let StoredState { hard_state, start, runs, configurations } = self;
        let mut terms = TermRuns::new(start.last);
        for last in runs {
            let count = last.index.0.checked_sub(terms.last().index.0)?;
            if count == 0 || !terms.extend(last.term, count) {
                return None;
            }
        }
        Some(LogState { hard_state, start, terms, configurations })
    }
}

/// A node's current term, and the last entry of its log.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogEnd {
    /// The node's current term. The node has neither voted nor acknowledged entries in any later term.
    pub(super) term: Term,
    pub(super) last: EntryId,
}

impl LogState {
    /// Returns the latest configuration.
    pub(crate) fn configuration(&self) -> &Configuration {
        self.configurations.last().map_or(&self.start.configuration, |(_, latest)| latest)
    }

    pub(super) fn end(&self) -> LogEnd {
        LogEnd { term: self.hard_state.term, last: self.terms.last() }
    }

    pub(crate) fn first_start(configuration: Configuration) -> LogState {
        LogState::of(Restored::first_start(configuration)).0
    }

    /// The inverse of [`LogState::restored`].
    pub(crate) fn of(restored: Restored) -> (LogState, Option<SnapshotMeta>) {
        let Restored { incarnation: _, hard_state, start, terms, configurations, snapshot } =
            restored;
        (LogState { hard_state, start, terms, configurations }, snapshot)
    }

    /// Returns the state from which a node restarts.
    pub(crate) fn restored(
        self,
        incarnation: Incarnation,
        snapshot: Option<SnapshotMeta>,
    ) -> Restored {
        let LogState { hard_state, start, terms, configurations } = self;
        Restored { incarnation, hard_state, start, terms, configurations, snapshot }
    }

    /// Returns the result that [`LogState::apply`] would have. The usual write needs no copy of the state.
    pub(super) fn check(&self, write: &Write) -> Result<(), String> {
        if self.is_continued_by(write) { Ok(()) } else { self.clone().apply(write) }
    }

    /// Returns whether `write` is valid, removes nothing, and appends only entries of the log's last term.
    fn is_continued_by(&self, write: &Write) -> bool {
        let Write { id: _, reset: None, compact: None, entries, hard_state } = write else {
            return false;
        };
        let mut last = self.terms.last();
        for entry in entries {
            if entry.id.term != last.term || Some(entry.id.index.0) != last.index.0.checked_add(1) {
                return false;
            }
            last.index = entry.id.index;
        }
        hard_state.is_none_or(|it| it.commit <= last.index)
    }

    /// Applies a whole write.
    ///
    /// # Errors
    /// The reason why the write is not possible in this state. A part of the write may have been
    /// applied.
    pub(super) fn apply(&mut self, write: &Write) -> Result<(), String> {
        let Write { id: _, reset, compact, entries, hard_state } = write;
        if let Some(snapshot) = reset {
            self.reset(snapshot);
        }
        if let Some(snapshot) = compact {
            self.compact(snapshot)?;
        }
        if let Some(first) = entries.first() {
            self.truncate(first.id)?;
        }
        for entry in entries {
            self.append(entry.id)?;
            if let Payload::Configuration(configuration) = &entry.payload {
                self.configurations.push((entry.id.index, configuration.clone()));
            }
        }
        if let Some(hard_state) = hard_state {
            self.set_hard_state(*hard_state)?;
        }
        Ok(())
    }

    /// Removes all entries. The log then starts after `snapshot`.
    pub(crate) fn reset(&mut self, snapshot: &SnapshotMeta) {
        self.start = snapshot.clone();
        self.terms = TermRuns::new(snapshot.last);
        self.configurations.clear();
    }

    /// Removes the entries that `snapshot` contains.
    pub(crate) fn compact(&mut self, snapshot: &SnapshotMeta) -> Result<(), String> {
        if !self.terms.contains(snapshot.last) {
            let rule = match self.terms.term(snapshot.last.index) {
                None => "a compaction must end within the log",
                Some(_) => "a compaction must name the term that its last entry has in the log",
            };
            return Err(format!(
                "it compacts up to entry {}, which is not in the log from {} to {}; {rule}",
                snapshot.last,
                self.start.last,
                self.terms.last(),
            ));
        }
        self.terms.compact(snapshot.last.index);
        self.configurations.retain(|(index, _)| *index > snapshot.last.index);
        self.start = snapshot.clone();
        Ok(())
    }

    /// Removes the entry at the index of `first`, and all later entries.
    pub(crate) fn truncate(&mut self, first: EntryId) -> Result<(), String> {
        if first.index <= self.start.last.index {
            return Err(format!(
                "it replaces entry {}, but everything up to {} is compacted; entries must not \
                 replace a compacted entry",
                first, self.start.last,
            ));
        }
        self.terms.truncate(first.index);
        self.configurations.retain(|(index, _)| *index < first.index);
        Ok(())
    }

    pub(crate) fn append(&mut self, entry: EntryId) -> Result<(), String> {
        let last = self.terms.last();
        if entry.index != last.index.next() || !self.terms.push(entry.term) {
            let rule = match entry.term < last.term {
                true => "terms must not decrease along the log",
                false => "entries must leave no gap",
            };
            return Err(format!("it appends entry {entry} after entry {last}; {rule}"));
        }
        Ok(())
    }

    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) -> Result<(), String> {
        let last = self.terms.last();
        if hard_state.commit > last.index {
            let commit = hard_state.commit;
            return Err(format!(
                "it commits entry {commit}, but the log ends at {last}; the commit index must not \
                 be beyond the end of the log"
            ));
        }
        self.hard_state = hard_state;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Entry, WriteId};

    use super::*;

    fn write(ids: [(u64, u64); 2], commit: u64) -> Write {
        let entry = |(term, index)| Entry::command(EntryId::new(Term(term), LogIndex(index)), "");
        let entries = ids.into_iter().map(entry).collect();
        let hard_state = Some(HardState { commit: LogIndex(commit), ..HardState::default() });
        Write { id: WriteId(1), reset: None, compact: None, entries, hard_state }
    }

    #[test]
    fn check_of_a_write_agrees_with_applying_it() {
        let mut state = LogState::first_start(Configuration::default());
        state.apply(&write([(1, 1), (2, 2)], 0)).unwrap();
        assert!(state.is_continued_by(&write([(2, 3), (2, 4)], 4)));
        let ids = || (1..=3).flat_map(|term| (0..=5).map(move |index| (term, index)));
        for pair in ids().flat_map(|first| ids().map(move |second| [first, second])) {
            for write in (0..=5).map(|commit| write(pair, commit)) {
                assert_eq!(state.check(&write), state.clone().apply(&write), "{write:?}");
            }
        }
    }
}
