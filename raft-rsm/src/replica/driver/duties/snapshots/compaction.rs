//! Decides when to take a snapshot, so that the log on disk stays bounded.

use raft_core::{LogIndex, WriteId};

/// The size of the log, and the indexes that matter for a snapshot.
#[derive(Copy, Clone, Debug)]
pub(crate) struct LogExtent {
    /// The size on disk, in bytes.
    pub(crate) bytes: u64,
    /// The free space on the disk, in bytes, if it is known.
    pub(crate) free_bytes: Option<u64>,
    /// The last entry in the newest snapshot.
    pub(crate) snapshot: LogIndex,
    /// The last applied entry, at which a new snapshot would end.
    pub(crate) applied: LogIndex,
    pub(crate) last: LogIndex,
}

impl LogExtent {
    /// Returns whether a snapshot taken now would cover at least half of the entries that the stored snapshot
    /// does not cover. Soon after a restart, a new snapshot would cover almost none of these entries, because
    /// the machine starts from the newest snapshot and has to apply the log again.
    fn is_worth_it(&self) -> bool {
        let gained = self.applied.0.saturating_sub(self.snapshot.0);
        gained > 0 && gained >= self.last.0.saturating_sub(self.applied.0)
    }

    /// Estimates the size of the entries that are not applied yet, in bytes.
    fn backlog_bytes(&self) -> u64 {
        let backlog = u128::from(self.last.0.saturating_sub(self.applied.0));
        let entries = u128::from(self.last.0.saturating_sub(self.snapshot.0).max(1));
        u64::try_from(u128::from(self.bytes) * backlog / entries).unwrap_or(u64::MAX)
    }
}

/// Decides when to take a snapshot, by the size of the log on disk. Each run of the duties checks
/// the size, so growth during a snapshot is not missed.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// How much the log may grow between two snapshots, in bytes.
    growth_bytes_max: u64,
    /// On a disk with enough room, the log may also grow by this many times `image_bytes`.
    ratio: u32,
    /// The size of the newest snapshot's image, in bytes. The log must grow by more than this before the next
    /// snapshot is due. Otherwise a large state would be written again and again for a few new entries.
    image_bytes: u64,
    /// The size, in bytes, of the entries that the last compaction kept for lagging followers although the
    /// snapshot covers them. They do not count as growth of the log.
    floor_bytes: u64,
    /// The size of the applied part of the log when the last snapshot was begun, in bytes.
    built_at_bytes: u64,
    /// The size of the entries after the snapshot, in bytes, measured when the core handed out the
    /// write that compacts the log.
    since_bytes: u64,
    /// Whether the storage has had no room for a snapshot, and has stored none since.
    pub(super) lacks_room: bool,
    state: State,
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    /// A snapshot is being built, or its compaction waits: see `pending_compaction.rs`.
    Building,
    /// The snapshot is durable. The next write will compact the log.
    BeforeWrite,
    /// The write that compacts the log is in progress.
    Writing(WriteId),
}

impl Compaction {
    pub(crate) fn new(growth_bytes_max: u64, ratio: u32) -> Compaction {
        Compaction { growth_bytes_max, ratio, ..Compaction::default() }
    }

    pub(crate) fn set_growth_bytes_max(&mut self, bytes: u64) {
        self.growth_bytes_max = bytes;
    }

    /// Returns whether to begin a snapshot now.
    pub(crate) fn is_due(&self, log: &LogExtent) -> bool {
        self.state == State::Idle && self.has_grown(log) && log.is_worth_it()
    }

    pub(crate) fn has_grown(&self, log: &LogExtent) -> bool {
        log.bytes.saturating_sub(self.floor_bytes) > self.allowed_growth_bytes(log)
    }

    /// Returns whether the log has used half of its allowed growth since the snapshot in progress was begun.
    pub(crate) fn is_halfway_to_next_snapshot(&self, log: &LogExtent) -> bool {
        log.bytes.saturating_sub(self.built_at_bytes) > self.allowed_growth_bytes(log) / 2
    }

    fn allowed_growth_bytes(&self, log: &LogExtent) -> u64 {
        // A high `ratio` lets the log grow long, but the log must leave room for the next image. That image
        // may be as large as the present image and the log together. So `ratio` applies only while the free
        // space is at least twice that sum. Otherwise the ratio is 1, and the disk needs to be only three
        // times as large as the state.
        let used_bytes = self.image_bytes.saturating_add(log.bytes);
        let has_room = log.free_bytes.is_some_and(|free| free / 2 >= used_bytes);
        let ratio = if has_room { self.ratio.into() } else { 1 };
        self.growth_bytes_max.max(self.image_bytes.saturating_mul(ratio))
    }

    pub(crate) fn is_building(&self) -> bool {
        self.state == State::Building
    }

    pub(crate) fn building(&mut self, log: &LogExtent) {
        self.built_at_bytes = log.bytes.saturating_sub(log.backlog_bytes());
        self.state = State::Building;
    }

    /// Records that no snapshot was taken, because there was nothing new to store.
    pub(crate) fn skipped(&mut self) {
        self.state = State::Idle;
    }

    /// Records that a snapshot of this node's machine is durable.
    pub(crate) fn taken(&mut self, image_bytes: u64) {
        self.image_bytes = image_bytes;
        self.state = State::BeforeWrite;
    }

    /// Like [`Compaction::taken`], for a snapshot that leaves the log as it is.
    pub(crate) fn taken_beside_log(&mut self, image_bytes: u64) {
        self.image_bytes = image_bytes;
        self.state = State::Idle;
    }

    /// Records that the machine was restored from a snapshot. `image_bytes` is 0 if no image was
    /// read, because the machine had already applied all entries of the snapshot.
    pub(crate) fn restored(&mut self, image_bytes: u64, log_bytes: u64) {
        if image_bytes > 0 {
            self.image_bytes = image_bytes;
        }
        self.floor_bytes = self.floor_bytes.min(log_bytes);
    }

    /// Records that the driver has collected the effects of the core. `new` is the write that these
    /// effects request, if any. `busy` tells whether a write is in progress.
    pub(crate) fn drained(&mut self, new: Option<WriteId>, busy: bool, log_bytes: u64) {
        if self.state == State::BeforeWrite {
            self.since_bytes = log_bytes.saturating_sub(self.built_at_bytes);
            match new {
                Some(id) => self.state = State::Writing(id),
                // The core had nothing to compact, so there is no write to wait for.
                None if !busy => self.settle(log_bytes),
                None => {}
            }
        }
    }

    pub(crate) fn persisted(&mut self, id: WriteId, log_bytes: u64) {
        if self.state == State::Writing(id) {
            self.settle(log_bytes);
        }
    }

    fn settle(&mut self, log_bytes: u64) {
        self.floor_bytes = log_bytes.saturating_sub(self.since_bytes);
        self.state = State::Idle;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log whose entries are all applied.
    fn log(bytes: u64) -> LogExtent {
        let last = LogIndex(bytes.max(1));
        LogExtent { bytes, free_bytes: None, snapshot: LogIndex::ZERO, applied: last, last }
    }

    /// A log with entries of ten bytes each after a snapshot up to index 100.
    fn backlog(applied: u64, last: u64) -> LogExtent {
        let snapshot = LogIndex(100);
        let bytes = (last - snapshot.0) * 10;
        LogExtent {
            bytes,
            free_bytes: None,
            snapshot,
            applied: LogIndex(applied),
            last: LogIndex(last),
        }
    }

    #[test]
    fn compaction_ignores_entries_that_are_not_applied() {
        let mut compaction = Compaction::new(1000, 3);
        // After a restart, the machine has applied no entry of the log. So a snapshot would contain
        // little or nothing new.
        assert!(!compaction.is_due(&backlog(100, 500)));
        assert!(!compaction.is_due(&backlog(102, 500)));
        assert!(compaction.is_due(&backlog(300, 500)));
        compaction.building(&backlog(300, 500));
        compaction.taken(10);
        compaction.drained(Some(WriteId(1)), true, 4000);
        compaction.persisted(WriteId(1), 2000);
        // All remaining entries are applied, and the last snapshot contains none of them.
        let rest = LogExtent {
            bytes: 2000,
            free_bytes: None,
            snapshot: LogIndex(300),
            applied: LogIndex(500),
            last: LogIndex(500),
        };
        assert!(compaction.is_due(&rest));
    }

    #[test]
    fn snapshot_is_due_when_the_log_has_grown_by_the_limit() {
        let mut compaction = Compaction::new(1000, 3);
        assert!(!compaction.is_due(&log(1000)));
        assert!(compaction.is_due(&log(1001)));
        compaction.building(&log(5000));
        assert!(!compaction.is_due(&log(5000)));
        compaction.taken(10);
        compaction.drained(None, true, 5000);
        assert!(!compaction.is_due(&log(5000)));
        compaction.drained(Some(WriteId(7)), true, 5000);
        compaction.persisted(WriteId(6), 5000);
        assert!(!compaction.is_due(&log(5000)));
        // 800 bytes are kept for followers that lag.
        compaction.persisted(WriteId(7), 800);
        assert!(!compaction.is_due(&log(1800)));
        assert!(compaction.is_due(&log(1801)));
    }

    #[test]
    fn large_image_is_not_written_again_for_few_entries() {
        let mut compaction = Compaction::new(1000, 3);
        compaction.building(&log(0));
        compaction.taken(10_000);
        compaction.drained(None, false, 0);
        assert!(!compaction.is_due(&log(10_000)));
        assert!(compaction.is_due(&log(10_001)));
    }

    #[test]
    fn log_grows_by_the_ratio_only_on_a_disk_with_room() {
        let mut compaction = Compaction::new(1000, 3);
        compaction.restored(10_000, 0);
        let due_after = |disk_bytes: u64| {
            let free_bytes = |bytes| Some(disk_bytes - 10_000 - bytes);
            let log = |bytes| LogExtent { free_bytes: free_bytes(bytes), ..log(bytes) };
            (0..).find(|bytes| compaction.is_due(&log(bytes + 1))).unwrap()
        };
        assert_eq!(
            [30_000, 60_000, 90_000, 120_000, u64::MAX].map(due_after),
            [10_000, 10_000, 20_000, 30_000, 30_000]
        );
    }

    #[test]
    fn empty_restore_does_not_reset_the_image_size() {
        let mut compaction = Compaction::new(1000, 3);
        compaction.restored(10_000, 0);
        compaction.restored(0, 0);
        assert!(!compaction.is_due(&log(10_000)));
        assert!(compaction.is_due(&log(10_001)));
    }

    #[test]
    fn snapshot_is_due_after_a_skipped_one() {
        let mut compaction = Compaction::new(1000, 3);
        compaction.building(&log(0));
        compaction.skipped();
        assert!(compaction.is_due(&log(1001)));
    }

    /// See openraft issue #1829: the log had grown enough for a snapshot while another snapshot was
    /// being built, and this trigger was lost.
    #[test]
    fn growth_during_a_snapshot_makes_the_next_one_due() {
        let mut compaction = Compaction::new(1000, 3);
        compaction.building(&log(1500));
        compaction.taken(10);
        // 4000 bytes were appended during the snapshot. 800 bytes from before the snapshot are kept
        // for followers that lag.
        compaction.drained(Some(WriteId(7)), true, 5500);
        compaction.persisted(WriteId(7), 4800);
        assert!(compaction.is_due(&log(4800)));
        compaction.building(&log(4800));
        compaction.taken(10);
        compaction.drained(Some(WriteId(8)), true, 4800);
        compaction.persisted(WriteId(8), 800);
        assert!(!compaction.is_due(&log(1800)));
        assert!(compaction.is_due(&log(1801)));
    }
}
