//! Reads the intact part of a damaged replica, for a backup. This is the last resort for a group whose other
//! replicas are lost. All functions block, and none changes the replica.

use std::path::PathBuf;

use raft_core::{Entry, LogIndex};

use super::ReplicaStorage;
use crate::storage::baseline::Baseline;
use crate::storage::data_dir::Owner;
use crate::storage::export::Original;
use crate::storage::log_state::LogState;
use crate::storage::{SnapshotReader, StorageError};

pub(crate) const SALVAGE: &str = "if no other replica is left, recover the intact part: stop the host, and run \
                                  `backup --data DIR --group ID --to BACKUP --accept-loss`";

/// A stopped replica without its first damaged entry and all later ones.
pub(super) struct IntactPart<'s> {
    storage: &'s ReplicaStorage,
    state: LogState,
    has_snapshot: bool,
}

impl ReplicaStorage {
    /// Fails if the snapshot is damaged, and the log no longer has the entries before it.
    pub(super) fn intact_part(&self) -> Result<IntactPart<'_>, StorageError> {
        let mut state = self.with(|_, log| log.state.clone())?;
        let mut has_snapshot = false;
        if let Some(snapshot) = self.snapshot()? {
            match self.verify_image(&snapshot, None) {
                Ok(()) => has_snapshot = true,
                Err(StorageError::Damaged { .. }) if state.start.last.index == LogIndex::ZERO => {}
                Err(error) => {
                    return Err(error
                        .with_advice("no part of the state is intact; restore an earlier backup"));
                }
            }
            // Damage in the entries that the snapshot covers costs nothing.
            if has_snapshot && state.compact(&snapshot.meta).is_err() {
                state.reset(&snapshot.meta);
            }
        }
        if let Some((cut, _)) = self.first_damaged_entry(&state)? {
            state.terms.truncate(cut);
            state.configurations.retain(|(at, _)| *at < cut);
        }
        state.hard_state.commit = state.hard_state.commit.min(state.terms.last().index);
        Ok(IntactPart { storage: self, state, has_snapshot })
    }

    /// Replaces the error of a failed backup, if damage or an unfinished repair explains it.
    pub(super) fn advise_salvage(&self, error: StorageError) -> StorageError {
        if let Ok(Some(damage)) = self.first_damage() {
            return damage.with_advice(SALVAGE);
        }
        self.advise_if_under_repair(error)
    }

    /// The voter that should end the repair may be lost by now.
    pub(super) fn advise_if_under_repair(&self, error: StorageError) -> StorageError {
        match self.stored() {
            Ok((_, Some(_))) => {
                StorageError::refused(&self.dir(), format!("its repair is not complete; {SALVAGE}"))
            }
            Ok((_, None)) | Err(_) => error,
        }
    }
}

impl Original for IntactPart<'_> {
    fn place(&self) -> PathBuf {
        self.storage.place()
    }

    fn log(&self) -> Result<(Owner, LogState), StorageError> {
        let (owner, _) = self.storage.log()?;
        Ok((Owner { lost: None, ..owner }, self.state.clone()))
    }

    fn entries(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.storage.entries(first, last.min(self.state.terms.last().index), bytes_max)
    }

    fn image(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        if self.has_snapshot { self.storage.image() } else { Ok(None) }
    }

    fn baseline(&self) -> Option<Baseline> {
        self.storage.baseline()
    }
}
