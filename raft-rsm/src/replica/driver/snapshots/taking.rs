//! Begins snapshots of this node's machine, and answers the callers that wait for them.
//!
//! `Driver::begin_snapshot_if_due` begins a snapshot when the log has grown enough
//! (`compaction.rs`) or when a caller has asked for one. The applier then takes the snapshot
//! (`applier/snapshot.rs`).
//!
//! For a machine with a database of its own, `database.rs` chooses between a whole snapshot, a stub
//! and a mere save.

use std::time::Duration;

use raft_core::{Input, LogIndex, NodeId, SnapshotMeta};

use super::Snapshots;
use super::compaction::LogExtent;
use super::database::Situation;
use crate::codec::image::STUB_BYTES;
use crate::error::SnapshotError;
use crate::replica::driver::Driver;
use crate::replica::responder::SnapshotCaller;
use crate::replica::work_queue::Work;

/// The pause after a snapshot that did not fit on the disk.
const FULL_PAUSE: Duration = Duration::from_secs(2);
/// The shortest time between two attempts of a snapshot that seems too large for the disk.
const TRY_EACH: Duration = Duration::from_secs(30);
/// The pause after a machine with a database had nothing to store.
const SKIP_PAUSE: Duration = Duration::from_secs(1);

impl Driver {
    /// Begins a snapshot if the log has grown enough or a caller has asked for one. Only one
    /// snapshot is built at a time. A machine with a database also saves its state meanwhile.
    pub(crate) fn begin_snapshot_if_due(&mut self) {
        let mut work = self.begin_snapshot();
        if let Some(database) = &mut self.snapshots.database {
            work = work.or_else(|| database.wants_save().then_some(Work::Save));
            if work.is_some() {
                database.saving();
            }
            if !self.snapshots.outgoing.is_empty() {
                database.keep(self.now, false);
            }
        }
        if let Some(work) = work {
            self.work.push(work);
            self.batching.has_urgent_work = true;
        }
    }

    /// Returns the work for the snapshot or the stub that begins now, if one does.
    fn begin_snapshot(&mut self) -> Option<Work> {
        let (snapshots, now) = (&mut self.snapshots, self.now);
        if snapshots.compaction.is_building() {
            return None;
        }
        let log = LogExtent {
            bytes: self.log_bytes,
            snapshot: snapshots.last().index,
            applied: self.applied,
            last: self.node.last().index,
        };
        let is_applied = snapshots.newest.is_some() && log.applied >= log.snapshot;
        let node = Situation {
            now,
            in_force: self.versions.in_force,
            image_bytes: is_applied.then_some(snapshots.image_bytes),
            has_grown: snapshots.compaction.is_due(&log),
            is_awaited: snapshots.waiting.iter().any(|waiting| waiting.answers(now)),
            room_bytes: if self.room.is_full { 0 } else { self.room.left_bytes() },
        };
        let (wants_whole, after) = match &snapshots.database {
            Some(database) => (database.wants_whole(&node), LogIndex::ZERO),
            None => (node.has_grown, log.snapshot),
        };
        let mut is_due = wants_whole && now >= snapshots.paused_until;
        let is_requested = !snapshots.callers[1].is_empty();
        let may_fit = self.room.left_bytes() >= snapshots.image_bytes.max(snapshots.unfit_bytes);
        if is_due && !is_requested && !may_fit && now < snapshots.try_at {
            // The snapshot probably does not fit, and an attempt would leave no room for the log.
            warn_of_full_disk(self.node.id());
            (is_due, snapshots.paused_until) = (false, now.saturating_add(FULL_PAUSE));
        }
        snapshots.builds_stub = !is_due && !is_requested;
        let work = if snapshots.builds_stub {
            let database = snapshots.database.as_mut()?;
            database.wants_stub(&node).then(|| database.replacing(now))?;
            Work::Stub
        } else {
            snapshots.try_at = now.saturating_add(TRY_EACH);
            snapshots.callers.swap(0, 1);
            Work::Snapshot { after }
        };
        snapshots.compaction.building(&log);
        snapshots.building_since = now;
        Some(work)
    }

    /// Records that the snapshot in progress does not fit on the disk.
    pub(crate) fn snapshot_lacks_room(&mut self, unfit_bytes: u64) {
        warn_of_full_disk(self.node.id());
        let snapshots = &mut self.snapshots;
        let took = self.now.saturating_sub(snapshots.building_since);
        let paused_until = self.now.saturating_add(FULL_PAUSE).saturating_add(took);
        snapshots.compaction.skipped();
        if let (Some(database), true) = (&mut snapshots.database, snapshots.builds_stub) {
            return database.pause(paused_until);
        }
        snapshots.paused_until = paused_until;
        // The node spends at most a tenth of its time on attempts that fail.
        snapshots.try_at = snapshots.try_at.saturating_add(took.saturating_mul(10));
        snapshots.unfit_bytes = unfit_bytes;
        for (caller, _) in snapshots.callers[0].drain(..) {
            caller.answer(Err(SnapshotError::DiskFull));
        }
    }

    /// Records that the snapshot in progress is durable.
    pub(crate) fn snapshot_taken(&mut self, meta: SnapshotMeta, image_bytes: u64) {
        let took = self.now.saturating_sub(self.snapshots.building_since);
        let (node, last) = (self.node.id(), meta.last);
        if image_bytes == STUB_BYTES {
            tracing::debug!(%node, %last, ?took, "saved the state");
        } else {
            tracing::info!(%node, %last, image_bytes, ?took, "took a snapshot");
            self.snapshots.unfit_bytes = 0;
            if let Some(database) = &mut self.snapshots.database {
                database.keep(self.now.saturating_add(took), !self.snapshots.callers[0].is_empty());
            }
        }
        self.node.step(Input::SnapshotTaken(meta.clone()));
        self.snapshots.taken(meta, image_bytes);
    }
}

fn warn_of_full_disk(node: NodeId) {
    tracing::warn!(%node, "the disk has no room for a snapshot; free some space");
}

impl Snapshots {
    /// Adds a caller that asks for a snapshot. If a snapshot is being built, the caller waits for
    /// the next one, which also contains the entries that were applied after the current one was
    /// begun.
    pub(crate) fn request(&mut self, caller: SnapshotCaller, deadline: Duration) {
        self.callers[1].push((caller, deadline));
    }

    /// Records that the snapshot in progress is durable.
    fn taken(&mut self, meta: SnapshotMeta, image_bytes: u64) {
        self.compaction.taken(image_bytes);
        for (caller, _) in self.callers[0].drain(..) {
            caller.answer(Ok(meta.last));
        }
        self.stored(meta, image_bytes);
    }

    /// Records that no snapshot was taken, because there was nothing new to store.
    pub(crate) fn skipped(&mut self, now: Duration) {
        self.compaction.skipped();
        if let Some(database) = &mut self.database {
            // The database may be ahead of the entries that are known to be committed.
            self.paused_until = now.saturating_add(SKIP_PAUSE);
            database.pause(self.paused_until);
        }
        let newest = self.newest.as_ref().filter(|_| !self.lacks_state());
        for (caller, _) in self.callers[0].drain(..) {
            caller.answer(match newest {
                Some(meta) => Ok(meta.last),
                None => Err(SnapshotError::NothingApplied),
            });
        }
    }

    /// Returns the number of callers that wait for a snapshot.
    pub(crate) fn callers_len(&self) -> usize {
        self.callers.iter().map(Vec::len).sum()
    }

    /// Answers callers whose deadline has passed. Returns the earliest remaining deadline.
    pub(crate) fn sweep(&mut self, now: Duration) -> Option<Duration> {
        for callers in &mut self.callers {
            for (caller, _) in callers.extract_if(.., |(_, deadline)| *deadline <= now) {
                caller.answer(Err(SnapshotError::TimedOut));
            }
        }
        self.callers.iter().flatten().map(|(_, deadline)| *deadline).min()
    }
}
