//! The snapshots of a node.
//!
//! - `taking.rs` begins a snapshot of this node's machine: `Driver::begin_snapshot_if_due`.
//! - `compaction.rs` decides when the log has grown enough for a snapshot.
//! - `database.rs` decides when a machine with a database saves, and when its snapshot is a stub.
//! - `transfers.rs` decides which followers get the newest snapshot, and when.
//! - `refusals.rs` keeps the followers that have refused a snapshot because of its length.
//! - `sending.rs` is the task that sends a snapshot to one follower.
//! - `receiving.rs` is the task that receives a snapshot from a leader.

mod compaction;
mod database;
mod receiving;
mod refusals;
mod sending;
mod taking;
mod transfers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raft_core::{Entries, EntryId, NodeId, SnapshotMeta};

use self::compaction::Compaction;
pub(super) use self::database::Database;
use self::receiving::{Chunks, Receiving};
use self::refusals::Refusals;
use self::sending::Pace;
use self::transfers::{Outgoing, Waiting};
use super::Parts;
use crate::codec::image::STUB_BYTES;
use crate::error::SnapshotError;
use crate::options::Options;
use crate::replica::responder::SnapshotCaller;
use crate::status::Status;
use crate::transport::SnapshotChunk;

/// The newest snapshot in storage, the callers that wait for the next one, and the transfers.
pub(super) struct Snapshots {
    pub(super) compaction: Compaction,
    newest: Option<SnapshotMeta>,
    /// The size of the newest snapshot's image, which is the serialized state, in bytes. 0 if the
    /// size is not known yet.
    image_bytes: u64,
    /// When the snapshot in progress was begun, on the runtime's clock.
    building_since: Duration,
    /// Whether the snapshot in progress is a stub.
    builds_stub: bool,
    /// The node begins no whole snapshot by itself before this time, because the last attempt has
    /// stored nothing.
    paused_until: Duration,
    /// Set if the machine has a database of its own. The newest snapshot is then usually a stub.
    database: Option<Database>,
    /// The size at which the last snapshot has filled the disk, in bytes. 0 if it has fitted.
    unfit_bytes: u64,
    /// From this time on, the node tries a snapshot that seems too large: the state may have shrunk.
    try_at: Duration,
    /// The last entry of the snapshot from which the state machine must be restored, and since when
    /// this has been so. `None` if there is no such snapshot.
    restoring: Option<(EntryId, Duration)>,
    /// Two lists of callers, each caller with its deadline: callers that wait for the snapshot in
    /// progress, and callers that wait for the next one.
    callers: [Vec<(SnapshotCaller, Duration)>; 2],
    /// The transfer in progress to each follower.
    outgoing: BTreeMap<NodeId, Outgoing>,
    /// Followers that need a snapshot and wait for their turn.
    waiting: VecDeque<Waiting>,
    /// Followers that have refused a snapshot because of its length.
    refusals: Refusals,
    /// When to offer a snapshot again to a follower in `refusals`. `Duration::MAX` if no follower
    /// waits for that.
    offer_at: Duration,
    pace: Arc<Pace>,
    /// The queue of chunks from a leader, which the receiver takes and writes to disk.
    chunks: Arc<Chunks>,
}

impl Snapshots {
    /// `newest` is the newest snapshot in storage.
    pub(super) fn new(
        options: &Options,
        newest: Option<SnapshotMeta>,
        database: Option<Database>,
    ) -> Snapshots {
        Snapshots {
            compaction: Compaction::new(options.snapshot_log_bytes),
            newest,
            image_bytes: 0,
            building_since: Duration::ZERO,
            builds_stub: false,
            paused_until: Duration::ZERO,
            database,
            unfit_bytes: 0,
            try_at: Duration::ZERO,
            restoring: None,
            callers: [Vec::new(), Vec::new()],
            outgoing: BTreeMap::new(),
            waiting: VecDeque::new(),
            refusals: Refusals::default(),
            offer_at: Duration::MAX,
            pace: Arc::new(Pace::new(options.snapshot_bytes_per_second_max)),
            chunks: Arc::new(Chunks::default()),
        }
    }

    /// Returns the task that receives snapshots from a leader.
    pub(super) fn receiver(&self, id: NodeId, options: &Options, parts: &Parts) -> Receiving {
        Receiving {
            id,
            image_bytes_max: options.snapshot_bytes_max,
            chunks: Arc::clone(&self.chunks),
            intake: Arc::clone(&parts.intake),
            storage: Arc::clone(&parts.storage),
            transport: Arc::clone(&parts.transport),
            runtime: Arc::clone(&parts.runtime),
        }
    }

    /// Passes a chunk from a leader to the receiver.
    pub(super) fn receive(&self, chunk: SnapshotChunk) {
        self.chunks.push(chunk);
    }

    /// Records that a snapshot is durable. `image_bytes` is 0 if the size is not known.
    pub(super) fn stored(&mut self, meta: SnapshotMeta, image_bytes: u64) {
        if meta.last.index >= self.last().index {
            self.newest = Some(meta);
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

    /// Records that the applier must restore the state machine from the snapshot up to `last`.
    pub(super) fn restoring(&mut self, last: EntryId, now: Duration) {
        let since = self.restoring.map_or(now, |(_, since)| since);
        self.restoring = Some((last, since));
        if let Some(database) = &mut self.database {
            database.saving();
        }
    }

    /// Records that the applier has restored the state machine from the snapshot up to `last`.
    /// If the state contained the snapshot already, `image_bytes` is 0 or the size of a stub.
    pub(super) fn restored(
        &mut self,
        node: NodeId,
        last: EntryId,
        image_bytes: u64,
        now: Duration,
    ) {
        let Some((wanted, since)) = self.restoring.take() else { return };
        if let (Some(database), STUB_BYTES) = (&mut self.database, image_bytes) {
            database.found_stub();
        } else if image_bytes > 0 {
            let took = now.saturating_sub(since);
            tracing::info!(%node, %last, image_bytes, ?took, "restored the state from a snapshot");
        }
        // The applier may still have to restore a newer snapshot.
        self.restoring = (wanted > last).then_some((wanted, now));
    }

    pub(super) fn is_restoring(&self) -> bool {
        self.restoring.is_some()
    }

    /// Whether the newest snapshot is a stub, or may be one because its size is not known.
    fn lacks_state(&self) -> bool {
        self.database.is_some() && self.image_bytes <= STUB_BYTES
    }

    /// Returns the last entry in the newest snapshot.
    fn last(&self) -> EntryId {
        self.newest.as_ref().map_or(EntryId::ZERO, |meta| meta.last)
    }

    /// Returns when to offer a snapshot again to a follower that has refused one, or
    /// `Duration::MAX` if there is no such follower.
    pub(super) fn next_deadline(&self) -> Duration {
        self.offer_at
    }

    /// Updates the fields of the node's status that concern snapshots.
    pub(super) fn publish(&self, status: &mut Status) {
        status.snapshot = self.newest.as_ref().map(|meta| meta.last);
        status.snapshot_bytes = self.image_bytes;
        status.refused.chunks_damaged = self.chunks.damaged();
        status.refused.snapshots_too_long = self.chunks.too_long();
    }

    /// Tells all callers that the node has stopped, and ends all transfers.
    pub(super) fn stop(&mut self) {
        for (caller, _) in self.callers.iter_mut().flat_map(|callers| callers.drain(..)) {
            caller.answer(Err(SnapshotError::Stopped));
        }
        self.chunks.close();
        for outgoing in self.outgoing.values() {
            outgoing.cancel();
        }
    }
}
