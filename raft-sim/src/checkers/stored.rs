//! A model of a node's disk, derived from the node's writes and their acknowledgements.

use std::collections::BTreeMap;

use raft_rsm::raft_core::{EntryId, HardState, LogIndex, Vote, WriteId};

use crate::event::{EntrySummary, Event};

/// A log as the node wrote it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    /// The entry before the first one in `entries`. The log is compacted up to and including this
    /// entry.
    pub(crate) start: EntryId,
    /// The entries by index.
    pub(crate) entries: BTreeMap<LogIndex, EntrySummary>,
}

/// The state that a node has written to its disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stored {
    /// The state after all writes that the disk has acknowledged.
    pub(crate) durable: State,
    /// The write in progress. After a crash, the disk holds all of this write or nothing of it.
    pub(crate) writing: Option<Writing>,
    /// The log including the write in progress.
    pub(crate) log: Log,
}

/// The log and the hard state at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    /// The hard state.
    pub(crate) hard_state: HardState,
    /// The log.
    pub(crate) log: Log,
}

/// A write to a node's disk, without the payloads of the entries.
#[derive(Clone, Debug)]
pub(crate) struct Writing {
    /// The ID of the write.
    pub(crate) id: WriteId,
    reset: Option<EntryId>,
    compact: Option<EntryId>,
    entries: Vec<EntrySummary>,
    hard_state: Option<HardState>,
}

/// The state that a node reads from its disk when it starts.
#[derive(Copy, Clone, Debug)]
pub(super) struct Found<'e> {
    hard_state: HardState,
    start: EntryId,
    last: EntryId,
    runs: &'e [EntryId],
}

impl Stored {
    pub(super) fn observe(&mut self, event: &Event) {
        match event {
            Event::Started { .. } => {
                if let Some(found) = Found::of(event) {
                    self.started(found);
                }
            }
            Event::WriteBegan { reset, compact, entries, .. } => {
                self.log.write(*reset, *compact, entries);
                self.writing = Writing::of(event);
            }
            Event::WriteEnded { id, error: None, .. } => {
                if let Some(writing) = self.writing.take_if(|writing| writing.id == *id) {
                    self.durable.write(&writing);
                }
            }
            // A repair removes entries, but must keep the term and the vote.
            Event::Repairing { start, entries, .. } => {
                self.writing = None;
                self.durable.hard_state.commit = LogIndex::ZERO;
                self.durable.log.write(Some(*start), None, entries);
            }
            _ => {}
        }
    }

    /// Returns a lower bound for the log's last entry after a crash. The write in progress might or might not
    /// survive. So this method compares the log's last entry with and without that write, and returns the
    /// less up-to-date one.
    pub(super) fn least_last(&self) -> EntryId {
        let written = self.writing.iter().map(|writing| self.durable.with(writing).log.last());
        written.fold(self.durable.log.last(), EntryId::min)
    }

    /// Checks that the disk holds the acknowledged state, with or without the write that the crash
    /// interrupted.
    pub(super) fn check(&self, found: Found<'_>) -> Result<(), String> {
        let without = self.durable.check(found);
        match &self.writing {
            Some(writing) if without.is_err() => {
                self.durable.with(writing).check(found).or(without)
            }
            Some(_) | None => without,
        }
    }

    /// Replaces the durable state with the state that the node has read from its disk.
    fn started(&mut self, found: Found<'_>) {
        if let Some(writing) = self.writing.take() {
            let with = self.durable.with(&writing);
            let ends = (with.log.start, with.log.end());
            if with.check(found).is_ok() && ends == (found.start, found.last.index) {
                self.durable = with;
            }
        }
        self.durable.hard_state = found.hard_state;
        let log = &mut self.durable.log;
        log.start = found.start;
        log.entries.retain(|index, _| *index > found.start.index && *index <= found.last.index);
        self.log = log.clone();
    }
}

impl State {
    fn write(&mut self, write: &Writing) {
        self.log.write(write.reset, write.compact, &write.entries);
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
    }

    fn with(&self, write: &Writing) -> State {
        let mut with = self.clone();
        with.write(write);
        with
    }

    /// Checks that no part of this state is missing from `found`, which the node has read from its
    /// disk.
    fn check(&self, found: Found<'_>) -> Result<(), String> {
        let old = self.hard_state;
        let new = found.hard_state;
        if new.term < old.term {
            return Err(format!("its term went back from {} to {}", old.term, new.term));
        }
        if new.term == old.term && old.vote.is_some() && new.vote != old.vote {
            let old_vote = name(old.vote);
            let new_vote = name(new.vote);
            return Err(format!("its vote in term {} was {old_vote}, and is {new_vote}", old.term));
        }
        if new.commit < old.commit {
            return Err(format!(
                "its commit index went back from {} to {}",
                old.commit, new.commit
            ));
        }
        if found.last.index < self.log.end() {
            let end = self.log.end();
            return Err(format!("its log was durable up to {end} and ends at {}", found.last));
        }
        for entry in self.log.entries.values() {
            if entry.id.index <= found.start.index {
                continue;
            }
            let run = found.runs.iter().find(|run| run.index >= entry.id.index);
            if run.is_none_or(|run| run.term != entry.id.term) {
                return Err(format!("its durable entry {} is gone", entry.id));
            }
        }
        Ok(())
    }
}

fn name(vote: Option<Vote>) -> String {
    vote.map_or("nobody".to_owned(), |vote| vote.to_string())
}

impl Writing {
    fn of(event: &Event) -> Option<Writing> {
        let Event::WriteBegan { id, reset, compact, entries, hard_state, .. } = event else {
            return None;
        };
        Some(Writing {
            id: *id,
            reset: *reset,
            compact: *compact,
            entries: entries.clone(),
            hard_state: *hard_state,
        })
    }
}

impl Found<'_> {
    pub(super) fn of(event: &Event) -> Option<Found<'_>> {
        let Event::Started { hard_state, start, last, runs, .. } = event else { return None };
        Some(Found { hard_state: *hard_state, start: *start, last: *last, runs })
    }
}

impl Log {
    /// The ID of the entry at `index`. The index can also be that of `start`, the last compacted
    /// entry. Returns `None` if the log has no ID for this index.
    #[must_use]
    pub(crate) fn id(&self, index: LogIndex) -> Option<EntryId> {
        if index == self.start.index {
            return Some(self.start);
        }
        self.entries.get(&index).map(|entry| entry.id)
    }

    /// The last entry, or `start` if there are no entries.
    pub(super) fn last(&self) -> EntryId {
        self.entries.values().next_back().map_or(self.start, |entry| entry.id)
    }

    /// The index of the last entry, or of `start` if there are no entries.
    #[must_use]
    pub(crate) fn end(&self) -> LogIndex {
        self.entries.last_key_value().map_or(self.start.index, |(index, _)| *index)
    }

    fn write(
        &mut self,
        reset: Option<EntryId>,
        compact: Option<EntryId>,
        entries: &[EntrySummary],
    ) {
        if let Some(end) = reset {
            self.start = end;
            self.entries.clear();
        }
        if let Some(end) = compact {
            self.start = end;
            self.entries = self.entries.split_off(&end.index.next());
        }
        if let Some(first) = entries.first() {
            self.entries.split_off(&first.id.index);
            self.entries.extend(entries.iter().map(|entry| (entry.id.index, *entry)));
        }
    }
}
