//! Decides when a machine with a database of its own saves its state, and what it then stores as
//! its snapshot.
//!
//! The node usually stores a stub after a save, and compacts its log. It writes a whole snapshot only in
//! three cases: a caller asks for one, a responsive follower needs one, or the node could still be rolled
//! back to an older program that has no database. A little later, the node replaces the whole snapshot with a
//! stub, because a stored snapshot would have to be verified at each start. While the whole snapshot stays,
//! the log is not compacted, but the database is still saved regularly.
//!
//! A [`crate::Database`] in the data directory needs no whole snapshot for a follower, because the leader sends
//! the image straight from a read view. During such a transfer, the leader stores no stub. A stub would compact
//! the log, and so remove the entries that the follower needs after the image.

use std::ops::Range;
use std::time::Duration;

use raft_core::{Entries, Entry};

use crate::codec::image::STUB_BYTES;
use crate::options::Options;
use crate::versions;

/// How long a whole snapshot stays after it was written or sent. This leaves time for a follower to get the
/// entries after the snapshot, or for a backup to begin.
const KEPT: Duration = Duration::from_mins(1);
/// How long a whole snapshot stays after a start. The first use of the database may show damage, and a sole voter
/// then has no other source for the rebuild.
const KEPT_AT_START: Duration = Duration::from_secs(3);
/// The shortest time between two attempts to replace a whole snapshot by a stub.
const REPLACE_AGAIN: Duration = Duration::from_secs(1);
/// A stub replaces a whole snapshot at once if the free space is less than a 16th of the snapshot's size.
const FREE_MIN_PART: u64 = 16;

/// The facts about the node that this file's decisions depend on.
#[derive(Copy, Clone, Debug)]
pub(super) struct Situation {
    pub(super) now: Duration,
    /// The active version of the state machine.
    pub(super) active_version: u32,
    /// The size of the newest snapshot's image, in bytes, or 0 if the size is not known. `None` if the node
    /// has no snapshot, or has not yet applied all entries that the snapshot covers.
    pub(super) image_bytes: Option<u64>,
    /// Whether the log has grown enough for a compaction, or its replay would take long.
    pub(super) has_grown: bool,
    /// Whether a responsive follower is waiting for a snapshot.
    pub(super) is_awaited: bool,
    /// The size of the log, in bytes.
    pub(super) log_bytes: u64,
    /// The result of `SnapshotSending::streamed_bytes`.
    pub(super) streamed_bytes: Option<u64>,
    /// The free space on the disk, in bytes.
    pub(super) free_bytes: u64,
}

#[derive(Debug)]
pub(super) struct Database {
    /// The value of [`Options::snapshot_log_bytes`].
    unsaved_bytes_max: u64,
    /// The size of the payloads that the applier has received since its last save, in bytes.
    unsaved_bytes: u64,
    /// While one of these machine versions is active, the node can be rolled back to an older program. That
    /// program may have no database, so the node stores no stub.
    rollback_versions: Range<u32>,
    /// From this time on, a stub may replace the newest snapshot even if the log has not grown.
    kept_until: Duration,
    /// A snapshot that a caller has requested stays until this time, however long the log grows.
    promised_until: Duration,
    /// The node stores no stub before this time, because the last attempt has stored nothing.
    paused_until: Duration,
}

impl Database {
    /// `version` is the version of the program's state machine. `is_new` tells whether the node has
    /// started without any entry.
    pub(super) fn new(options: &Options, version: u32, is_new: bool, now: Duration) -> Database {
        // A new cluster has the machine version `UNKNOWN` until all members have offered one. For a new node,
        // `UNKNOWN` is left out of `rollback_versions`, because there is no older program to return to.
        // Otherwise one member that never starts would force this node to write whole snapshots for ever.
        let has_no_old_program = is_new && options.version_max >= version;
        let oldest = if has_no_old_program { versions::FIRST } else { versions::UNKNOWN };
        Database {
            unsaved_bytes_max: options.snapshot_log_bytes,
            unsaved_bytes: 0,
            rollback_versions: oldest..version,
            kept_until: now.saturating_add(KEPT_AT_START),
            promised_until: Duration::ZERO,
            paused_until: Duration::ZERO,
        }
    }

    /// Records that the node has found a stub instead of an image to restore. So either the previous program
    /// had a database too, or the upgrade is complete. In both cases, no rollback needs a whole snapshot.
    pub(super) fn found_stub(&mut self) {
        self.rollback_versions = 0..0;
    }

    pub(super) fn wants_whole(&self, node: &Situation) -> bool {
        let lacks_state = node.image_bytes.is_none_or(|bytes| bytes <= STUB_BYTES);
        let is_outdated = node.has_grown || node.image_bytes == Some(STUB_BYTES);
        (node.is_awaited && lacks_state)
            || (self.rollback_versions.contains(&node.active_version) && is_outdated)
    }

    pub(super) fn wants_stub(&self, node: &Situation) -> bool {
        if node.now < self.paused_until || self.rollback_versions.contains(&node.active_version) {
            return false;
        }
        let whole_bytes = node.image_bytes.filter(|bytes| *bytes != STUB_BYTES);
        let is_unused = whole_bytes.is_some() && node.now >= self.kept_until && !node.is_awaited;
        let fills_disk = whole_bytes.is_some_and(|bytes| node.free_bytes <= bytes / FREE_MIN_PART);
        // While a follower gets a streamed image, the leader delays the stub, so that the log keeps the entries
        // after that image. The delay ends once the log is larger than the image, because the follower would
        // then catch up faster with a new image.
        let is_needed =
            |bytes: u64| node.log_bytes / 2 < self.unsaved_bytes_max.saturating_add(bytes / 2);
        let keeps_log = node.streamed_bytes.is_some_and(is_needed)
            && node.free_bytes > node.log_bytes / FREE_MIN_PART;
        fills_disk
            || (!keeps_log && node.now >= self.promised_until && (node.has_grown || is_unused))
    }

    pub(super) fn will_want_stub(&self, node: &Situation) -> bool {
        self.wants_stub(&Situation { now: Duration::MAX, ..*node })
    }

    /// Whether the machine must save its state, although the node begins no snapshot and no stub.
    pub(super) fn wants_save(&self) -> bool {
        self.unsaved_bytes > self.unsaved_bytes_max
    }

    /// Adds the payload bytes of `entries`, which go to the applier, to `unsaved_bytes`. This sum decides
    /// when a save is due. For a stub, the size of the whole log decides, and that size grows faster. So a
    /// stub, which includes a save, is usually due before [`Database::wants_save`] is true.
    pub(super) fn handed_out(&mut self, entries: &Entries) {
        let bytes = entries.cost_bytes().saturating_sub(entries.len() * Entry::OVERHEAD_BYTES);
        self.unsaved_bytes = self.unsaved_bytes.saturating_add(bytes as u64);
    }

    /// Records that work which includes a save was queued for the applier.
    pub(super) fn saving(&mut self) {
        self.unsaved_bytes = 0;
    }

    /// Records that the node begins to store a stub. The stub replaces even a snapshot that a caller has
    /// requested, so `promised_until` is cleared.
    pub(super) fn replacing(&mut self, now: Duration) {
        self.kept_until = now.saturating_add(REPLACE_AGAIN);
        self.promised_until = Duration::ZERO;
    }

    /// Keeps the newest snapshot for a while after the time `used_at`.
    pub(super) fn keep(&mut self, used_at: Duration, is_promised: bool) {
        self.kept_until = used_at.saturating_add(KEPT);
        if is_promised {
            self.promised_until = self.kept_until;
        }
    }

    pub(super) fn pause(&mut self, until: Duration) {
        self.paused_until = until;
    }
}

#[cfg(test)]
mod tests {
    use raft_core::NodeId;

    use super::*;

    const GROWN: Situation = Situation {
        now: Duration::ZERO,
        active_version: 2,
        image_bytes: Some(1600),
        has_grown: true,
        is_awaited: false,
        log_bytes: 0,
        streamed_bytes: None,
        free_bytes: u64::MAX,
    };

    fn database(version_max: u32, is_new: bool) -> Database {
        Database::new(
            &Options { version_max, ..Options::new(NodeId(1)) },
            2,
            is_new,
            Duration::ZERO,
        )
    }

    /// Returns the active versions for which a long log leads to a whole snapshot.
    fn whole_in(database: &Database) -> Vec<u32> {
        let is_whole = |active_version: &u32| {
            let node = Situation { active_version: *active_version, ..GROWN };
            assert_ne!(database.wants_whole(&node), database.wants_stub(&node));
            database.wants_whole(&node)
        };
        (0..=2).filter(is_whole).collect()
    }

    #[test]
    fn snapshots_are_whole_while_an_old_program_may_return() {
        assert_eq!(whole_in(&database(u32::MAX, false)), [0, 1]);
        assert_eq!(whole_in(&database(1, true)), [0, 1]);
        assert_eq!(whole_in(&database(u32::MAX, true)), [1]);
    }

    #[test]
    fn upgrade_from_a_database_needs_no_whole_snapshot() {
        let mut database = database(1, false);
        database.found_stub();
        assert!(whole_in(&database).is_empty());
    }

    #[test]
    fn log_stays_for_a_stream_unless_it_outgrows_image_or_disk() {
        let database = database(u32::MAX, false);
        let streams = Situation { streamed_bytes: Some(1 << 30), log_bytes: 1 << 30, ..GROWN };
        assert!(!database.wants_stub(&streams));
        assert!(database.wants_stub(&Situation { log_bytes: 1 << 31, ..streams }));
        assert!(database.wants_stub(&Situation { free_bytes: 1 << 20, ..streams }));
    }

    #[test]
    fn whole_snapshot_outlasts_the_start() {
        let idle = Situation { has_grown: false, ..GROWN };
        assert!(!database(u32::MAX, false).wants_stub(&idle));
        assert!(database(u32::MAX, false).wants_stub(&Situation { now: KEPT_AT_START, ..idle }));
    }

    #[test]
    fn promised_snapshot_goes_early_only_from_a_full_disk() {
        let mut database = database(u32::MAX, false);
        database.keep(Duration::ZERO, true);
        assert!(!database.wants_stub(&Situation { free_bytes: 101, ..GROWN }));
        assert!(database.wants_stub(&Situation { free_bytes: 100, ..GROWN }));
        assert!(database.wants_stub(&Situation { now: KEPT, ..GROWN }));
        database.replacing(Duration::ZERO);
        assert!(database.wants_stub(&Situation { image_bytes: Some(STUB_BYTES), ..GROWN }));
    }
}
