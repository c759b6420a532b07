//! Begins snapshots of this node's machine, and answers the callers that wait for them.
//!
//! `Driver::begin_snapshot_if_due` begins a snapshot when the log has grown enough
//! (`compaction.rs`) or when a caller has asked for one. The applier then takes the snapshot
//! (`applier/snapshot.rs`).
//!
//! A machine with a database of its own saves its state there, and the snapshot is only a stub. It
//! writes a whole snapshot for a caller or a follower. A stub replaces this snapshot a little later,
//! because the node would have to verify it at each start.

use std::time::Duration;

use raft_core::{Input, LogIndex, SnapshotMeta};

use super::Snapshots;
use super::compaction::LogExtent;
use crate::codec::image::STUB_BYTES;
use crate::error::SnapshotError;
use crate::replica::driver::Driver;
use crate::replica::responder::SnapshotCaller;
use crate::replica::work_queue::Work;

/// The pause after a snapshot that did not fit on the disk.
const FULL_PAUSE: Duration = Duration::from_secs(2);
/// The shortest time between two attempts of a snapshot that seems too large for the disk.
const TRY_EACH: Duration = Duration::from_secs(30);
/// How long a whole snapshot stays after it was written or sent, if the machine has a database. In
/// this time, a follower gets the entries after the snapshot, or a backup begins.
const KEPT: Duration = Duration::from_secs(60);
/// The shortest time between two attempts to replace a whole snapshot by a stub.
const REPLACE_AGAIN: Duration = Duration::from_secs(1);

impl Driver {
    /// Begins a snapshot if the log has grown enough or a caller has asked for one. Only one
    /// snapshot is built at a time.
    pub(crate) fn begin_snapshot_if_due(&mut self) {
        let log = LogExtent {
            bytes: self.log_bytes,
            snapshot: self.snapshots.last().index,
            applied: self.applied,
            last: self.node.last().index,
        };
        match self.snapshots.begin_if_due(&log, self.now) {
            // The snapshot probably does not fit, and an attempt would leave no room for the log.
            Some(Work::Snapshot { .. })
                if self.snapshots.callers[0].is_empty()
                    && self.now < self.snapshots.try_at
                    && self.room.left_bytes()
                        < self.snapshots.image_bytes.max(self.snapshots.unfit_bytes) =>
            {
                self.snapshot_lacks_room(self.snapshots.unfit_bytes);
            }
            Some(work) => {
                self.snapshots.try_at = self.now.saturating_add(TRY_EACH);
                self.work.push(work);
                self.batching.has_urgent_work = true;
            }
            None => {}
        }
    }

    /// Records that the snapshot in progress does not fit on the disk.
    pub(crate) fn snapshot_lacks_room(&mut self, unfit_bytes: u64) {
        tracing::warn!(node = %self.node.id(), "the disk has no room for a snapshot, so the log grows; free some space");
        let snapshots = &mut self.snapshots;
        let took = self.now.saturating_sub(snapshots.building_since);
        snapshots.paused_until = self.now.saturating_add(FULL_PAUSE).saturating_add(took);
        // The node spends at most a tenth of its time on attempts that fail.
        snapshots.try_at = snapshots.try_at.saturating_add(took.saturating_mul(10));
        snapshots.unfit_bytes = unfit_bytes;
        snapshots.compaction.skipped();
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
            self.snapshots.kept_until = self.now.saturating_add(KEPT).saturating_add(took);
            self.snapshots.unfit_bytes = 0;
            if !self.snapshots.callers[0].is_empty() {
                self.snapshots.promised_until = self.snapshots.kept_until;
            }
        }
        self.node.step(Input::SnapshotTaken(meta.clone()));
        self.snapshots.taken(meta, image_bytes);
    }
}

impl Snapshots {
    /// Adds a caller that asks for a snapshot. If a snapshot is being built, the caller waits for
    /// the next one, which also contains the entries that were applied after the current one was
    /// begun.
    pub(crate) fn request(&mut self, caller: SnapshotCaller, deadline: Duration) {
        self.callers[1].push((caller, deadline));
    }

    fn begin_if_due(&mut self, log: &LogExtent, now: Duration) -> Option<Work> {
        if !self.outgoing.is_empty() {
            self.kept_until = now.saturating_add(KEPT);
        }
        let is_wanted = !self.callers[1].is_empty();
        if self.compaction.is_building() || (now < self.paused_until && !is_wanted) {
            return None;
        }
        let is_replaceable = self.newest.is_some()
            && self.image_bytes != STUB_BYTES
            && now >= self.kept_until
            && self.waiting.is_empty()
            && log.applied >= log.snapshot;
        let work = if !self.has_database {
            (is_wanted || self.compaction.is_due(log))
                .then_some(Work::Snapshot { after: log.snapshot })?
        } else if is_wanted || (self.lacks_state() && !self.waiting.is_empty()) {
            Work::Snapshot { after: LogIndex::ZERO }
        } else if now >= self.promised_until && (self.compaction.is_due(log) || is_replaceable) {
            self.kept_until = now.saturating_add(REPLACE_AGAIN);
            Work::Save
        } else {
            return None;
        };
        self.callers.swap(0, 1);
        self.compaction.building(log);
        self.building_since = now;
        Some(work)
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
        if self.has_database {
            // The database may be ahead of the entries that are known to be committed.
            self.paused_until = now.saturating_add(REPLACE_AGAIN);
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
