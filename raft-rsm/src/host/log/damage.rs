//! Verifies the data of a replica before it starts, and removes the damaged part.
//!
//! A repaired replica must remember how far its log once reached, and must not vote again in an old term.
//! Otherwise it could help to elect a leader that lacks an entry which the replica has acknowledged. So a
//! repair records the id of the log's former last entry as `lost`, and begins a new term.
//!
//! `storage/repair.rs` does the same for a single node. The work is simpler here for two reasons. Damage to a
//! piece leaves the record's list of changes intact, so the term and the last entry are known. And the whole
//! repair is a single record, so a crash cannot leave it half done.

use std::sync::atomic::Ordering;

use raft_core::{Configuration, EntryId, HardState, LogIndex, Term};

use super::ReplicaStorage;
use super::index::{Log, Snapshot, base};
use super::record::{Change, Sections};
use super::request::IfFull;
use super::space::Purpose;
use crate::codec::image::STUB_BYTES;
use crate::storage::data_dir::STATE;
use crate::storage::log_state::LogState;
use crate::storage::repair::Loss;
use crate::storage::{SharedStorage, StorageError, snapshots};

/// Damage that the replica usually repairs with data from another voter.
pub(crate) struct Damage {
    pub(crate) loss: Loss,
    /// The change that removes the damaged data.
    repair: Sections,
    /// The change that removes the damaged entries without a loss, if an intact snapshot covers all of them.
    compaction: Option<Sections>,
}

impl Damage {
    /// Returns whether the replica can do without another voter: see [`Damage::by_compaction`].
    pub(crate) fn is_covered(&self) -> bool {
        self.compaction.is_some()
    }

    /// Chooses the repair that drops the entries up to the snapshot, if there is such a repair.
    pub(crate) fn by_compaction(self) -> Damage {
        Damage { repair: self.compaction.unwrap_or(self.repair), compaction: None, ..self }
    }
}

impl ReplicaStorage {
    /// Reads all data of the replica, and returns the damage that needs a repair. If only the snapshot is
    /// damaged and the log still has all entries, this function removes the snapshot, and returns `None`.
    ///
    /// `database` is the index of the last entry that the replica's database has applied, or `None` if the
    /// group's folder has no database. This function blocks.
    pub(crate) fn verify(
        &self,
        database: Option<LogIndex>,
    ) -> Result<Option<Damage>, StorageError> {
        let group = self.claim.group;
        let snapshot = self.snapshot()?;
        let has_files =
            database.is_some() || snapshot.as_ref().is_some_and(|it| it.image.is_none());
        self.claim.flags.has_files.store(has_files, Ordering::Relaxed);
        self.remove_old_images(true)?;
        let mut log = self.with(|_, log| log.clone())?;
        // `cut` is the index of the first damaged entry, and `in_log` describes the damage.
        let (cut, in_log) = self.first_damaged_entry(&log.state)?.unzip();
        let in_snapshot = match snapshot.as_ref().map(|it| self.verify_image(it, database)) {
            Some(Err(damage @ StorageError::Damaged { .. })) => Some(damage),
            Some(Err(error)) => return Err(error),
            Some(Ok(())) | None => None,
        };
        let mut repair = Sections::default().with_purpose(Purpose::Upkeep);
        let has_all_entries = log.state.start.last.index == LogIndex::ZERO;
        if let Some((damage, snapshot)) = in_snapshot.as_ref().zip(snapshot.as_ref()) {
            repair = repair.with(group, Change::NoSnapshot);
            let can_rebuild =
                has_all_entries && cut.is_none() && log.state.terms.contains(snapshot.meta.last);
            if can_rebuild {
                tracing::warn!(%group, %damage, "rebuilding the state from the log");
                self.state_folder().record_if_lost(damage);
                return self.log.write_now(repair, &self.claim).map(|()| None);
            }
        }
        let of_snapshot = snapshot.iter().map(|it| &it.meta.configuration);
        let configurations: Vec<_> =
            of_snapshot.chain([log.state.configuration()]).cloned().collect();
        // The repair may remove the configuration, but the replica must still be able to vote afterwards.
        // Without a configuration, it votes only if `lost` records that it has lost entries. The code below
        // sets `lost` only if `last`, the log's former last entry, lies after the end of the repaired log. So
        // make `last` at least entry 1, even if the log was empty.
        let LogState { hard_state, terms, .. } = &log.state;
        let last = terms.last().max(log.lost.unwrap_or_default());
        let last = last.max(EntryId::new(Term(1), LogIndex(1)));
        let term = hard_state.term.max(last.term).next();
        let commit = hard_state.commit;
        // If the snapshot is damaged and the log is compacted, the remaining entries cannot rebuild the
        // state. The whole log is dropped in that case.
        if in_snapshot.is_some() && !has_all_entries {
            log.state = LogState::first_start(Configuration::default());
        } else if let Some(index) = cut {
            log.state.terms.truncate(index);
            log.state.configurations.retain(|(at, _)| *at < index);
        }
        let has_intact_snapshot = in_snapshot.is_none();
        let Some(error) = in_log.or(in_snapshot) else { return Ok(None) };
        let commit = commit.min(log.state.terms.last().index);
        log.state.hard_state = HardState { term, vote: None, commit };
        let log = Log { lost: Some(last).filter(|last| *last > log.state.terms.last()), ..log };
        let label = self.with(|group, _| group.base.as_ref().map(|base| base.label.clone()))?;
        let repair = repair.with(group, base(&label.unwrap_or_default(), Some(&log)));
        let compaction = snapshot.filter(|_| has_intact_snapshot).map(|it| self.compaction(&it));
        Ok(Some(Damage {
            loss: Loss::new(error, last, &configurations),
            repair,
            compaction: compaction.transpose()?.flatten(),
        }))
    }

    /// Returns the change that compacts the log up to `snapshot`, if the remaining entries are intact.
    fn compaction(&self, snapshot: &Snapshot) -> Result<Option<Sections>, StorageError> {
        let group = self.claim.group;
        let mut log = self.with(|_, log| log.clone())?;
        if log.state.compact(&snapshot.meta).is_err()
            || self.first_damaged_entry(&log.state)?.is_some()
        {
            return Ok(None);
        }
        let change = base(&self.log.label(group).unwrap_or_default(), Some(&log));
        Ok(Some(Sections::default().with_purpose(Purpose::Upkeep).with(group, change)))
    }

    /// Removes the damaged data. The leader then sends that data again.
    pub(crate) fn repair(&self, damage: Damage) -> impl Future<Output = Result<(), StorageError>> {
        self.log.write(damage.repair, Some(&self.claim), IfFull::Wait)
    }

    /// Asks the host to repair this replica.
    pub(super) fn report_damage(&self) {
        self.claim.flags.has_met_damage.store(true, Ordering::Relaxed);
        self.log.report_damage(self.claim.group);
    }

    /// Returns the first damage found in the entries or the snapshot, without repairing it. This function
    /// blocks.
    pub(crate) fn first_damage(&self) -> Result<Option<StorageError>, StorageError> {
        let state = self.with(|_, log| log.state.clone())?;
        if let Some((_, damage)) = self.first_damaged_entry(&state)? {
            return Ok(Some(damage));
        }
        match self.snapshot()?.map_or(Ok(()), |snapshot| self.verify_image(&snapshot, None)) {
            Err(damage @ StorageError::Damaged { .. }) => Ok(Some(damage)),
            verified => verified.map(|()| None),
        }
    }

    /// Returns the index of the first entry that is missing or lies in a damaged piece, and an error that
    /// describes the damage.
    pub(super) fn first_damaged_entry(
        &self,
        state: &LogState,
    ) -> Result<Option<(LogIndex, StorageError)>, StorageError> {
        let mut next = state.start.last.index.next();
        while state.start.last.index < next && next <= state.terms.last().index {
            let found = self.with(|group, _| group.extents_from(next).next())?;
            let Some((key, extent)) = found else {
                let problem = format!("entry {next} of group {} is missing", self.claim.group);
                return Ok(Some((
                    next,
                    StorageError::damaged(&self.log.segments.dir, 0, &problem),
                )));
            };
            match self.log.segments.piece(&extent) {
                Err(damage @ StorageError::Damaged { .. }) => return Ok(Some((next, damage))),
                // `None` means that the piece has just moved to another segment. The loop then looks up the
                // same entry again.
                read => next = read?.map_or(next, |_| extent.end(key)),
            }
            if next.0 == u64::MAX {
                break;
            }
        }
        Ok(None)
    }

    pub(super) fn verify_image(
        &self,
        snapshot: &Snapshot,
        database: Option<LogIndex>,
    ) -> Result<(), StorageError> {
        let last = snapshot.meta.last;
        let dir = self.snapshots_dir();
        if snapshot.image.is_none() {
            let mut verified = snapshots::verify(&*self.log.env.fs, &dir, database)?;
            let problem = format!("the snapshot up to entry {} is missing", last.index);
            return match verified.damaged.pop() {
                Some((_, damage)) => Err(damage),
                None if verified.intact.as_ref() == Some(&snapshot.meta) => Ok(()),
                None => Err(StorageError::damaged(&dir, 0, &problem)),
            };
        }
        let is_stub = self.open_image()?.is_some_and(|image| image.len_bytes() == STUB_BYTES);
        match is_stub && database.is_some_and(|saved| saved < last.index) {
            true => Err(snapshots::lost_database(&dir.with_file_name(STATE))),
            false => Ok(()),
        }
    }
}
