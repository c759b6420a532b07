//! An in-memory log for raft-rs.

use std::collections::VecDeque;

use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

/// Replaces the `MemStorage` of raft-rs, whose locks and copies would slow that library down.
pub(crate) struct Log {
    hard_state: HardState,
    /// The log index of `entries[0]`.
    offset: u64,
    /// The entries. The first one counts as compacted, and is kept only for its term.
    pub(super) entries: VecDeque<Entry>,
}

impl Default for Log {
    fn default() -> Log {
        Log { hard_state: HardState::default(), offset: 0, entries: [Entry::default()].into() }
    }
}

impl Log {
    pub(super) fn save(&mut self, entries: Vec<Entry>, hard_state: Option<&HardState>) {
        if let Some(first) = entries.first() {
            self.entries.truncate((first.index - self.offset) as usize);
            self.entries.extend(entries);
        }
        if let Some(hard_state) = hard_state {
            self.hard_state.clone_from(hard_state);
        }
    }

    /// Removes the entries up to `last`.
    pub(super) fn compact(&mut self, last: u64) {
        let count = last.saturating_sub(self.offset);
        self.entries.drain(..count as usize);
        self.offset += count;
    }

    fn position(&self, index: u64) -> raft::Result<usize> {
        match index.checked_sub(self.offset) {
            Some(position) => Ok(position as usize),
            None => Err(StorageError::Compacted.into()),
        }
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), ([1, 2, 3], []).into()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let range = self.entries.range(self.position(low)?..self.position(high)?);
        let bytes_max = bytes_max.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let fitting = range.clone().take_while(|entry| {
            bytes += u64::from(entry.compute_size());
            bytes <= bytes_max
        });
        Ok(range.take(fitting.count().max(1)).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let entry = self.entries.get(self.position(index)?);
        entry.map(|entry| entry.term).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.offset + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.offset + self.entries.len() as u64 - 1)
    }

    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
