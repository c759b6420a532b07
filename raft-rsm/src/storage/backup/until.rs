//! The part of a backup up to a chosen entry.
//!
//! Invariant: the later entries never reach the new directory. Suppose that the whole log were copied, and that
//! a further record replaced its end. After damage to that record, a repair would bring the old entries back
//! with their commit index, and the node would apply them.

use std::path::{Path, PathBuf};

use raft_core::{Entry, LogIndex};

use super::super::data_dir::Owner;
use super::super::disaster_recovery::skip;
use super::super::export::Original;
use super::super::fs::ReadOnly;
use super::super::log_state::LogState;
use super::super::{Inspection, SnapshotReader, StorageError};

pub(super) struct Until {
    pub(super) backup: Inspection,
    log: LogState,
    /// The highest [`crate::Context::index`] in the whole backup.
    pub(super) used_index: u64,
}

impl Until {
    pub(super) fn open(dir: &Path, until: LogIndex) -> Result<Until, StorageError> {
        let backup = Inspection::of(dir)?;
        let refuse = |reason: &str| {
            let problem = format!("it cannot be restored until entry {until}, because {reason}");
            Err(StorageError::refused(dir, problem))
        };
        if backup.group.is_some() {
            return refuse("it comes from a host; restore an earlier backup as a whole");
        }
        if !backup.database.is_empty() || backup.has_stub(&ReadOnly, dir) {
            return refuse("its state is in a database; restore an earlier backup as a whole");
        }
        let backup = backup.restorable(&ReadOnly, dir)?;
        let (_, mut log) = backup.log()?;
        let snapshot = backup.state.as_ref().and_then(|state| state.snapshot.as_ref());
        // A snapshot from a leader replaces a log that lacks the snapshot's last entry (§7).
        if let Some(received) = snapshot.filter(|meta| !log.terms.contains(meta.last)) {
            log.reset(received);
        }
        let snapshot = snapshot.map(|meta| meta.last);
        let first = snapshot.map_or(LogIndex(1), |last| last.index);
        let last = log.terms.last();
        let range = format!("choose an index from {first} to {}", last.index);
        if until < first && snapshot.is_some() {
            return refuse(&format!(
                "it reaches back only to its snapshot at entry {first}; {range}, or use an earlier backup"
            ));
        }
        if until < first || until > last.index {
            return refuse(&format!("it has no such entry; {range}"));
        }
        let skipped = skip::so_far(&ReadOnly, dir, snapshot, &backup.log, last.index)?;
        let used_index = last.index.0.saturating_add(skipped.unwrap_or(0));
        log.terms.truncate(until.next());
        log.configurations.retain(|(index, _)| *index <= until);
        if log.configuration().members().is_empty() {
            return refuse("its node knew no members at that entry; use a backup of another node");
        }
        log.hard_state.commit = log.hard_state.commit.min(until);
        Ok(Until { backup, log, used_index })
    }
}

impl Original for Until {
    fn place(&self) -> PathBuf {
        self.backup.place()
    }

    fn log(&self) -> Result<(Owner, LogState), StorageError> {
        let owner =
            Owner { is_unfinished: true, has_file_list: false, ..self.backup.owner.clone() };
        Ok((owner, self.log.clone()))
    }

    fn entries(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.backup.entries(first, last, bytes_max)
    }

    fn image(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.backup.image()
    }
}

#[cfg(test)]
mod tests;
