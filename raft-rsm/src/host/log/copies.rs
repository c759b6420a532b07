//! Exports a replica for a backup, and imports a restored backup as a replica. A group's backup has the same
//! format as a single node's data directory. All functions block.

use std::mem::DropGuard;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use raft_core::{Entry, LogIndex};

use super::ReplicaStorage;
use super::index::{Log, base};
use super::record::{Change, Sections};
use super::request::IfFull;
use super::space::Purpose;
use crate::host::groups::record::Record;
use crate::host::shapes;
use crate::storage::SharedStorage;
use crate::storage::backup::Source;
use crate::storage::baseline::{BASELINE, Baseline};
use crate::storage::data_dir::{IDENTITY, LOCK, LOG, Owner, SYNC_MARKER};
use crate::storage::export::{Original, STEP_BYTES, export};
use crate::storage::fs::empty_if_missing;
use crate::storage::log_state::LogState;
use crate::storage::service_name::SERVICE;
use crate::storage::{Inspection, SnapshotReader, StateFolder, StorageError};
use crate::with_causes;

impl Original for ReplicaStorage {
    fn place(&self) -> PathBuf {
        self.dir()
    }

    fn log(&self) -> Result<(Owner, LogState), StorageError> {
        let Log { identity, former, state, lost } = self.with(|_, log| log.clone())?;
        Ok((Owner { former, lost, ..Owner::of(identity) }, state))
    }

    fn entries(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.read_now(first, last, bytes_max)
    }

    fn image(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.open_image()
    }

    fn baseline(&self) -> Option<Baseline> {
        let Record::Replica(stored) = Record::decode(&self.log.label(self.claim.group)?)? else {
            return None;
        };
        let env = &self.log.env;
        let commands = shapes::commands_of(&*env.fs, &env.options.dir, &stored.machine)?;
        let incarnation = Some(stored.identity.incarnation);
        Some(Baseline { incarnation, commands, ..Baseline::default() })
    }
}

impl ReplicaStorage {
    /// Writes a temporary copy of the replica, and opens it as the source of a backup. The copy's files are
    /// removed when the result is dropped.
    pub(crate) fn export(&self) -> Result<Source, StorageError> {
        self.export_with(None).map_err(|it| self.advise_if_under_repair(it)).inspect_err(|error| {
            // Damage in a snapshot file may appear as an error of the copy, so verify the original.
            if !matches!(error, StorageError::Refused { .. } | StorageError::Unsuitable { .. }) {
                self.find_damage();
            }
        })
    }

    /// Like [`ReplicaStorage::export`], but for a stopped replica. A snapshot of the replica's database would
    /// need a running state machine, so the database files are copied instead.
    pub(crate) fn export_stopped(&self) -> Result<Source, StorageError> {
        self.export_with(Some(&self.state_folder())).map_err(|it| self.advise_salvage(it))
    }

    fn export_with(&self, database: Option<&StateFolder>) -> Result<Source, StorageError> {
        let image_bytes = self.open_image()?.map_or(0, |image| image.len_bytes());
        let database_bytes = database.map_or(0, StateFolder::len_bytes);
        let log_bytes = self.with(|group, _| group.log_bytes())?;
        let bytes = image_bytes.saturating_add(database_bytes).saturating_add(log_bytes);
        let of_others = self.log.exporting_bytes.fetch_add(bytes, Ordering::Relaxed);
        let _reserved = DropGuard::new((), |()| {
            _ = self.log.exporting_bytes.fetch_sub(bytes, Ordering::Relaxed)
        });
        let wanted_bytes = bytes.saturating_add(of_others).saturating_add(1);
        if self.log.room_now_for(wanted_bytes) < wanted_bytes {
            let problem = format!(
                "a backup needs room for {bytes} bytes on the disk of the host; free some space, take \
                 fewer backups at a time, or stop the host and back up its directory"
            );
            return Err(StorageError::refused(&self.dir(), problem));
        }
        export(self, database, &self.log.env, &self.log.groups_dir())
    }

    /// Turns a restored backup, which must be in the group's folder, into the group's replica. The entries
    /// are copied into the shared log, while the snapshot and the database stay in their files. The base
    /// section (see `log.rs`) is written last, so a crash leaves either a complete replica or no replica.
    pub(crate) fn import(&self, label: &[u8]) -> Result<(), StorageError> {
        // Give `Change::Clear` the purpose of a deletion, so that a later deletion of this group cannot
        // overtake it. On a full disk, the writer stores queued changes with `Purpose::Deletion` before all
        // others. If `Clear` were written after the deletion, it would erase the group label that the
        // deletion has stored.
        let clear = || {
            Sections::default()
                .with(self.claim.group, Change::Clear)
                .with_purpose(Purpose::Deletion)
        };
        self.log.write_now(clear(), &self.claim)?;
        let imported = self.write_imported(label);
        if imported.is_err() {
            // The import may have failed because its own entries have filled the disk, so a second `Clear`
            // discards them. Otherwise these entries would count as live data until the next start, and the
            // log could not free their space.
            drop(self.log.submit(clear(), None, IfFull::Wait));
        }
        imported
    }

    fn write_imported(&self, label: &[u8]) -> Result<(), StorageError> {
        let fs = &self.log.env.fs;
        let group = self.claim.group;
        let dir = self.dir();
        let mut found = Inspection::within(fs, &dir)?;
        if let Some(damage) = found.damage.take() {
            return Err(damage);
        }
        let restored = found.state.take().ok_or(StorageError::Stopped)?;
        let (state, snapshot) = LogState::of(restored);
        let mut next = state.start.last.index.next();
        while let Some(entries) = found.entries(next, LogIndex(u64::MAX), STEP_BYTES)? {
            let sections =
                Sections::default().with_entries(group, Change::Entries(next), &entries)?;
            self.log.write_now(sections, &self.claim)?;
            next = LogIndex(next.0.saturating_add(entries.len() as u64));
        }
        let former = std::mem::take(&mut found.owner.former);
        let log = Log { identity: found.identity, former, state, lost: None };
        let mut sections = Sections::default().with(group, base(label, Some(&log)));
        if let Some(meta) = snapshot {
            sections = sections.with(group, Change::Snapshot(meta));
        }
        self.log.write_now(sections, &self.claim)?;
        // Close the backup's files first, because on Windows a folder with an open file may be impossible to
        // remove.
        drop(found);
        // The import is complete, so a failure to remove the backup's leftover files only causes a warning.
        let remove = |name| empty_if_missing(fs.remove(&dir.join(name)));
        let removed =
            [IDENTITY, SYNC_MARKER, SERVICE, BASELINE, LOCK].into_iter().try_for_each(remove);
        if let Err(error) = removed.and_then(|()| fs.remove_all(&dir.join(LOG))) {
            tracing::warn!(%group, error = %with_causes(&error), "cannot remove the log of a restored backup");
        }
        Ok(())
    }
}
