//! Decides when this node takes a snapshot. The applier then takes it (`applier/snapshot.rs`).
//!
//! A snapshot begins when a caller has asked for one, when the log has grown enough (`snapshots/compaction.rs`), or
//! when a replay would take long (`snapshots/replay_time.rs`). For a machine with a database of its own,
//! `snapshots/database.rs` chooses between a whole snapshot, a stub, and a save without a snapshot. One
//! snapshot is built at a time. `snapshots/pending_compaction.rs` decides when the log is then compacted.
//!
//! A leader's state can be ahead of its disk. A snapshot or a save then waits until the log on disk
//! has all applied entries. Otherwise a crash could leave a database that is ahead of the log.

mod compaction;
mod database;
mod full_voters;
mod pending_compaction;
mod refusal;
mod replay_time;

use std::mem;
use std::time::Duration;

use raft_core::{Entries, EntryId, Input, LogIndex, SnapshotMeta};

use self::compaction::{Compaction, LogExtent};
use self::database::{Database, Situation};
use self::pending_compaction::PendingCompaction;
use self::refusal::Refusal;
use self::replay_time::ReplayTime;
use super::NEVER;
use super::disk_space::DiskSpace;
use super::followers::Followers;
use super::snapshot_sending::SnapshotSending;
use crate::codec::image::STUB_BYTES;
use crate::error::SnapshotError;
use crate::replica::applier::Work;
use crate::replica::driver::callers::Callers;
use crate::replica::driver::state::{Action, State};
use crate::replica::driver::{StateLocation, Stored};
use crate::replica::snapshot_transfer::sending::Answers;
use crate::status::Status;
use crate::user_types::state::UnfitState;

/// The pause after a snapshot that did not fit on the disk.
const FULL_PAUSE: Duration = Duration::from_secs(2);
/// If a snapshot seems too large for the disk, the node attempts it at most once in this time.
const TRY_EACH: Duration = Duration::from_secs(30);
/// The pause after a snapshot was skipped because a machine with a database had nothing new to store.
const SKIP_PAUSE: Duration = Duration::from_secs(1);

/// All times are on the runtime's clock.
pub(super) struct Snapshots {
    pub(super) compaction: Compaction,
    replay_time: ReplayTime,
    /// Whether `replay_time` can cause a snapshot. A [`crate::Database`] needs none, because it commits often.
    limits_replay: bool,
    /// Whether the snapshot in progress only shortens the replay. The log then stays as it is, so no follower needs
    /// a snapshot because of it.
    keeps_log: bool,
    /// The newest snapshot, if it has left the log as it was.
    uncompacted: Option<Box<SnapshotMeta>>,
    /// Set while the compaction after a snapshot waits for followers.
    pending: Option<Box<PendingCompaction>>,
    /// Whether the program may be wrong. A long replay then causes no snapshot, so that the operator has time to
    /// start the previous program.
    pub(super) is_state_suspect: bool,
    /// A new node would refuse an earlier snapshot or log, because the program has changed since.
    pub(super) outdated_before: LogIndex,
    pub(super) location: StateLocation,
    /// A witness stores only stubs. Each of its compactions is pending at first, because it takes no snapshot for
    /// a caller or for a short replay.
    is_witness: bool,
    /// The last entry of the newest snapshot in storage.
    newest: Option<EntryId>,
    /// The size of the newest snapshot's image, which is the serialized state, in bytes. 0 if the
    /// size is not known yet.
    image_bytes: u64,
    /// Whether the machine had applied all entries of the newest snapshot at the last review.
    is_applied: bool,
    building_since: Duration,
    /// Whether the snapshot in progress is a stub.
    builds_stub: bool,
    /// After an attempt that has stored nothing: the earliest time at which the node begins another whole
    /// snapshot, unless a caller asks for one.
    paused_until: Duration,
    /// Set if the machine has a database of its own. The newest snapshot is then usually a stub.
    /// It is boxed, so that replicas without a database do not pay for it.
    database: Option<Box<Database>>,
    /// If the last snapshot did not fit on the disk: the free space, in bytes, that the node waits for before
    /// it tries again. 0 if that snapshot was stored completely.
    unfit_bytes: u64,
    /// From this time on, the node attempts a snapshot even if it seems too large, because the state may have
    /// shrunk.
    try_at: Duration,
    /// Set from a refused snapshot until the node has written an image.
    refusal: Option<Box<Refusal>>,
    /// The last entry of the snapshot that the applier must restore, and when the restore was requested.
    restoring: Option<Box<(EntryId, Duration)>>,
    /// Whether a snapshot or a save has become due while the state was ahead of the disk, and the disk
    /// has not caught up since.
    waits_for_disk: bool,
    /// Whether a snapshot or a stub may become due merely because time passes, without new entries.
    pub(super) has_plans: bool,
}

impl Snapshots {
    pub(super) fn new(stored: &Stored, program_version: u32, state: &State) -> Snapshots {
        let is_new = state.node.last().index == LogIndex::ZERO && state.node.lost().is_none();
        let database = (stored.location != StateLocation::Snapshots)
            .then(|| Box::new(Database::new(&state.options, program_version, is_new, state.now)));
        // A machine with a database usually stores a stub instead of a whole snapshot. A stub costs little,
        // so there is no reason to let the log grow longer between two stubs. The ratio is therefore 1.
        let ratio = if database.is_some() { 1 } else { state.options.snapshot_log_ratio };
        Snapshots {
            compaction: Compaction::new(state.options.snapshot_log_bytes, ratio),
            replay_time: ReplayTime::new(state.node.last().index),
            limits_replay: stored.location != StateLocation::Folder
                && !state.options.witness
                && ReplayTime::applies(&state.options),
            keeps_log: false,
            uncompacted: None,
            pending: None,
            is_state_suspect: false,
            outdated_before: LogIndex::ZERO,
            location: stored.location,
            is_witness: state.options.witness,
            newest: stored.snapshot,
            image_bytes: 0,
            is_applied: false,
            building_since: Duration::ZERO,
            builds_stub: false,
            paused_until: Duration::ZERO,
            database,
            unfit_bytes: 0,
            try_at: Duration::ZERO,
            refusal: None,
            restoring: None,
            waits_for_disk: false,
            has_plans: false,
        }
    }

    /// Compacts the log once a pending compaction is due, or a caller waits for it. The driver calls this before
    /// [`Snapshots::run`].
    pub(super) fn compact(
        &mut self,
        state: &mut State,
        callers: &Callers,
        disk: &DiskSpace,
        followers: &Followers,
    ) -> Duration {
        let Some(mut pending) = self.pending.take() else { return NEVER };
        if self.is_witness
            && let Some(ask_at) =
                pending.full_voters.ask(pending.snapshot.last.index, disk.is_full(), state)
        {
            self.pending = Some(pending);
            return ask_at;
        }
        let log = self.measure_log(state, disk);
        let is_log_long = self.compaction.is_halfway_to_next_snapshot(&log);
        let due_at = pending.due_at(state, disk, followers, is_log_long);
        if state.now < due_at && !callers.wait_for_next_snapshot() {
            self.pending = Some(pending);
            return due_at;
        }
        self.compact_now(pending.snapshot, state);
        NEVER
    }

    pub(super) fn take_status(&mut self, status: &Status, state: &State) {
        if let Some(pending) = &mut self.pending {
            pending.full_voters.take_status(status, pending.snapshot.last.index, state);
        }
    }

    fn compact_now(&mut self, snapshot: SnapshotMeta, state: &mut State) {
        state.node.step(Input::SnapshotTaken(snapshot));
        self.compaction.taken(self.image_bytes);
    }

    /// Begins a snapshot if one is due. Between snapshots, also makes a machine with a database save its
    /// state when a save is due.
    pub(super) fn run(
        &mut self,
        state: &mut State,
        callers: &mut Callers,
        disk: &DiskSpace,
        sending: &SnapshotSending,
    ) -> Duration {
        self.waits_for_disk &= state.is_ahead_of_disk();
        if let Some(refusal) = &mut self.refusal {
            refusal.report.room_bytes = disk.known_free_bytes();
        }
        let mut work = self.begin(state, callers, disk, sending);
        let wants_save = self.database.as_deref().is_some_and(Database::wants_save);
        if work.is_none() && wants_save && self.may_store(state) {
            work = Some(Work::Save);
        }
        if let Some(database) = &mut self.database {
            if work.is_some() {
                database.saving();
            }
            if sending.are_running() && self.location != StateLocation::Folder {
                database.keep(state.now, false);
            }
        }
        state.actions.extend(work.map(|work| Action::Queue(Box::new(work))));
        // The other pauses need no timer: they last seconds, and `has_plans` causes a review every second.
        self.replay_due_at().filter(|at| state.now < *at).unwrap_or(NEVER)
    }

    fn replay_due_at(&self) -> Option<Duration> {
        self.replay_time.due_at().filter(|_| self.limits_replay)
    }

    /// Records the machine's work on the entries that follow `State::applied`. Returns whether the duty must run.
    pub(super) fn machine_worked(&mut self, micros: u32, state: &State) -> bool {
        let due_at = self.replay_due_at();
        if !self.replay_time.add(state.applied, micros) {
            // A snapshot in progress has only waited behind these entries so far.
            self.building_since = state.now;
        }
        due_at != self.replay_due_at()
    }

    /// Returns whether a snapshot or a save may be due, or the applier is restoring a snapshot.
    pub(super) fn has_work(&mut self, state: &State, disk: &DiskSpace) -> bool {
        let log = self.measure_log(state, disk);
        self.has_plans
            || self.waits_for_disk
            || self.pending.is_some()
            || self.is_restoring()
            || self.is_applied != self.is_applied_in(&log)
            || self.compaction.is_due(&log)
            || self.database.as_deref().is_some_and(Database::wants_save)
    }

    fn is_applied_in(&self, log: &LogExtent) -> bool {
        self.newest.is_some() && log.applied >= log.snapshot
    }

    /// Returns the log's size, and the indexes that decide whether a snapshot is due. Also updates the log's
    /// growth limit, because each replica's share of the host's log budget changes over time.
    fn measure_log(&mut self, state: &State, disk: &DiskSpace) -> LogExtent {
        let growth_bytes_max = state.options.snapshot_log_bytes.min(state.settings.log_share_bytes);
        // A stub costs little, and a small disk must not fill up before one is due.
        let room_bytes = if self.is_witness { disk.offered_bytes() } else { u64::MAX };
        self.compaction.set_growth_bytes_max(growth_bytes_max.min(room_bytes));
        LogExtent {
            bytes: state.log_bytes,
            free_bytes: disk.known_free_bytes(),
            snapshot: self.last().index,
            applied: state.applied,
            last: state.node.last().index,
        }
    }

    /// Returns the work for the snapshot or the stub that begins now, if one does.
    fn begin(
        &mut self,
        state: &State,
        callers: &mut Callers,
        disk: &DiskSpace,
        sending: &SnapshotSending,
    ) -> Option<Work> {
        if self.compaction.is_building() {
            return None;
        }
        if state.is_outvoted && callers.wait_for_next_snapshot() {
            callers.snapshot_begun();
            callers.snapshot_ended(&Err(SnapshotError::Outvoted));
        }
        let now = state.now;
        let log = self.measure_log(state, disk);
        self.is_applied = self.is_applied_in(&log);
        let may_fit =
            self.is_witness || disk.free_bytes() >= self.image_bytes.max(self.unfit_bytes);
        let is_sending = sending.are_running() || sending.live_follower_waits(now);
        let wants_short_replay = self.replay_due_at().is_some_and(|at| at <= now);
        let replays_long = wants_short_replay && may_fit && !is_sending && !self.is_state_suspect;
        let is_outdated = log.snapshot < self.outdated_before && !self.is_state_suspect;
        let node = Situation {
            now,
            active_version: state.in_force.machine,
            image_bytes: self.is_applied.then_some(self.image_bytes),
            has_grown: self.compaction.is_due(&log) || replays_long || is_outdated,
            is_awaited: self.location != StateLocation::Folder && sending.live_follower_waits(now),
            log_bytes: log.bytes,
            streamed_bytes: sending.streamed_bytes(),
            free_bytes: if disk.is_full() { 0 } else { disk.free_bytes() },
        };
        let (wants_whole, after) = match &self.database {
            Some(database) => (database.wants_whole(&node), LogIndex::ZERO),
            None => (node.has_grown, log.snapshot),
        };
        // Only another attempt can show that the cause of a refusal is gone. A streamed transfer is such an
        // attempt too.
        let streams = self.location == StateLocation::Folder && is_sending;
        let wants_whole = wants_whole || (self.refusal.is_some() && !streams);
        self.has_plans = wants_whole
            || wants_short_replay
            || self.database.as_ref().is_some_and(|it| it.will_want_stub(&node));
        let mut is_due = wants_whole && now >= self.paused_until.max(self.refuses_until());
        let is_requested = callers.wait_for_next_snapshot();
        if is_due && !is_requested && !may_fit && now < self.try_at {
            // The snapshot probably does not fit, and an attempt would leave no space for the log.
            warn_of_full_disk(None, state);
            is_due = false;
            self.paused_until = state.after(FULL_PAUSE);
        }
        self.builds_stub = !is_due && !is_requested;
        let is_wanted = !self.builds_stub || self.database.as_ref()?.wants_stub(&node);
        if !is_wanted || !self.may_store(state) {
            if is_requested && disk.blocks_write(state) {
                // The log cannot catch up with the state until the disk has room again, so the callers get an
                // error now.
                callers.snapshot_begun();
                callers.snapshot_ended(&Err(SnapshotError::DiskFull));
            }
            return None;
        }
        let work = if self.builds_stub {
            self.database.as_mut()?.replacing(now);
            Work::Stub
        } else {
            self.try_at = state.after(TRY_EACH);
            callers.snapshot_begun();
            Work::Snapshot { after }
        };
        self.compaction.building(&log);
        self.building_since = now;
        self.keeps_log = replays_long && !self.compaction.has_grown(&log) && !is_requested;
        self.replay_time.covered(state.queued);
        Some(work)
    }

    /// Returns whether the applier may store the state that it will have after its queued work. Also
    /// records whether this duty waits for the log on disk to catch up.
    fn may_store(&mut self, state: &State) -> bool {
        self.waits_for_disk = state.is_ahead_of_disk();
        !self.waits_for_disk && !state.checks_replay()
    }

    pub(super) fn waits_for_disk(&self) -> bool {
        self.waits_for_disk
    }

    /// Records that the snapshot in progress is durable.
    pub(super) fn taken(
        &mut self,
        meta: SnapshotMeta,
        image_bytes: u64,
        state: &mut State,
        callers: &mut Callers,
    ) {
        let took = state.now.saturating_sub(self.building_since);
        let node = state.node.id();
        let last = meta.last;
        let was_requested = callers.snapshot_ended(&Ok(last));
        self.compaction.lacks_room = false;
        if image_bytes == STUB_BYTES {
            tracing::debug!(%node, %last, ?took, "saved the state");
        } else {
            tracing::info!(%node, %last, image_bytes, ?took, "took a snapshot");
            self.unfit_bytes = 0;
            self.refusal = None;
            if let Some(database) = &mut self.database {
                database.keep(state.after(took), was_requested);
            }
        }
        self.stored(last, image_bytes);
        if self.keeps_log {
            self.uncompacted = Some(Box::new(meta));
            self.compaction.taken_beside_log(image_bytes);
        } else if was_requested {
            self.compact_now(meta, state);
        } else {
            self.pending = Some(Box::new(PendingCompaction::new(meta, state)));
        }
        self.replay_time.pause(took, state.now);
    }

    /// Records that no snapshot was taken, because there was nothing new to store.
    pub(super) fn skipped(&mut self, state: &mut State, callers: &mut Callers) {
        self.compaction.skipped();
        if let Some(meta) = self.uncompacted.take_if(|_| !self.keeps_log) {
            self.compact_now(*meta, state);
        }
        if let Some(database) = &mut self.database {
            // The applier may have skipped the snapshot because the database is ahead of the entries that are
            // known to be committed. An immediate second attempt would be skipped too, so the node pauses.
            self.paused_until = state.after(SKIP_PAUSE);
            database.pause(self.paused_until);
        } else {
            // The leader's snapshot has replaced any state that was refused.
            self.refusal = None;
        }
        let whole = self.newest.filter(|_| !self.lacks_state());
        callers.snapshot_ended(&whole.ok_or(SnapshotError::NothingApplied));
    }

    /// Records that the snapshot in progress does not fit on the disk. It needs at least `unfit_bytes`.
    pub(super) fn does_not_fit(
        &mut self,
        unfit_bytes: u64,
        error: Option<String>,
        state: &State,
        callers: &mut Callers,
    ) {
        // Without an error, the save of the database did not fit, and the applier has logged that.
        if error.is_some() && !mem::replace(&mut self.compaction.lacks_room, true) {
            warn_of_full_disk(error, state);
        }
        let took = state.now.saturating_sub(self.building_since);
        let paused_until = state.after(FULL_PAUSE.saturating_add(took));
        self.compaction.skipped();
        if let (Some(database), true) = (&mut self.database, self.builds_stub) {
            return database.pause(paused_until);
        }
        self.paused_until = paused_until;
        self.unfit_bytes = unfit_bytes;
        // The node spends at most a tenth of its time on attempts that fail.
        self.try_at = self.try_at.saturating_add(took.saturating_mul(10));
        callers.snapshot_ended(&Err(SnapshotError::DiskFull));
    }

    /// Records that the snapshot in progress was discarded, because the state could not be restored from it.
    pub(super) fn refused(
        &mut self,
        unfit: &UnfitState,
        disk: &DiskSpace,
        state: &State,
        callers: &mut Callers,
    ) {
        self.compaction.skipped();
        callers.snapshot_refused(&self.image_refused(unfit, disk, state).text());
    }

    /// Records that the view has refused an image, for the storage or for a follower.
    fn image_refused(&mut self, unfit: &UnfitState, disk: &DiskSpace, state: &State) -> &Refusal {
        let refusal = Refusal::new(self.refusal.as_deref(), unfit, disk.known_free_bytes(), state);
        self.refusal.insert(Box::new(refusal))
    }

    /// If the transfer was to stream its image from the database, records whether the view has written it.
    pub(super) fn transfer_ended(&mut self, answers: &Answers, disk: &DiskSpace, state: &State) {
        if let Some(unfit) = answers.refusal.get() {
            self.image_refused(unfit, disk, state);
        } else if answers.streamed_bytes().is_some() {
            self.refusal = None;
        }
    }

    /// Returns the end of the pause after a refused image.
    pub(super) fn refuses_until(&self) -> Duration {
        self.refusal.as_ref().map_or(Duration::ZERO, |refusal| refusal.retry_at)
    }

    /// Records that the snapshot up to `last` is durable. `image_bytes` is 0 if it is not known.
    pub(super) fn stored(&mut self, last: EntryId, image_bytes: u64) {
        if last.index >= self.last().index {
            self.newest = Some(last);
            self.uncompacted = None;
            if image_bytes > 0 {
                self.image_bytes = image_bytes;
            }
        }
    }

    /// Records that the applier gets these entries.
    pub(super) fn handed_out(&mut self, entries: &Entries) {
        if let Some(database) = &mut self.database {
            database.handed_out(entries);
        }
    }

    /// Records that the applier must restore the snapshot up to `last`.
    pub(super) fn restoring(&mut self, last: EntryId, now: Duration) {
        let since = self.restoring.as_deref().map_or(now, |(_, since)| *since);
        self.restoring = Some(Box::new((last, since)));
        self.replay_time.covered(last.index);
        if let Some(database) = &mut self.database {
            database.saving();
        }
    }

    /// Records that the applier has restored the snapshot up to `last`. If the applier did not need to
    /// read the image, `image_bytes` is 0, or [`STUB_BYTES`] if the stored snapshot is a stub.
    pub(super) fn restored(&mut self, last: EntryId, image_bytes: u64, state: &State) {
        self.stored(last, image_bytes);
        self.compaction.restored(image_bytes, state.log_bytes);
        let Some((wanted, since)) = self.restoring.take().map(|it| *it) else { return };
        if let (Some(database), STUB_BYTES) = (&mut self.database, image_bytes) {
            database.found_stub();
        } else if image_bytes > STUB_BYTES {
            let node = state.node.id();
            let took = state.now.saturating_sub(since);
            tracing::info!(%node, %last, image_bytes, ?took, "restored the state from a snapshot");
            self.replay_time.pause(took, state.now);
        }
        // The applier may still have to restore a newer snapshot.
        self.restoring = (wanted > last).then(|| Box::new((wanted, state.now)));
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.restoring.is_some()
    }

    /// Whether the newest snapshot is a stub, or may be one because its size is not known.
    fn lacks_state(&self) -> bool {
        self.database.is_some() && self.image_bytes <= STUB_BYTES
    }

    /// Whether a follower must wait until the node has written a whole snapshot, which a witness never does.
    pub(super) fn has_nothing_to_send(&self) -> bool {
        self.is_witness || (self.location != StateLocation::Folder && self.lacks_state())
    }

    /// Returns the last entry in the newest snapshot.
    pub(super) fn last(&self) -> EntryId {
        self.newest.unwrap_or(EntryId::ZERO)
    }

    /// Returns the size of the newest snapshot's image, if it is known.
    pub(super) fn image_bytes(&self) -> Option<u64> {
        Some(self.image_bytes).filter(|bytes| *bytes > 0)
    }

    pub(super) fn publish(&self, status: &mut Status) {
        status.snapshot = self.newest;
        status.snapshot_bytes = self.image_bytes;
        status.snapshot_refusal = self.refusal.as_ref().map(|it| Box::new(it.report.clone()));
    }
}

fn warn_of_full_disk(error: Option<String>, state: &State) {
    tracing::warn!(node = %state.node.id(), error = error.map(tracing::field::display), "the disk has no room for a snapshot; free some space");
}

#[cfg(test)]
mod tests;
