//! The [`DiskCounters`] count the operations of a disk, and the faults that took effect.

use serde::Serialize;

/// The operations and faults of one disk, or the sums for several disks. Only faults that took
/// effect count.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DiskCounters {
    /// Writes, including the failed ones.
    pub writes: u64,
    /// The number of written bytes.
    pub written_bytes: u64,
    /// Syncs of files, including the failed ones.
    pub syncs: u64,
    /// How many times the power failed.
    pub power_losses: u64,
    /// Unsynced writes and length changes that survived a power loss completely.
    pub unsynced_kept: u64,
    /// Unsynced writes that survived a power loss in part.
    pub unsynced_torn: u64,
    /// Unsynced writes and length changes that a power loss undid.
    pub unsynced_lost: u64,
    /// Unsynced creations, renames and removals that survived a power loss.
    pub names_kept: u64,
    /// Unsynced creations, renames and removals that a power loss undid.
    pub names_undone: u64,
    /// Unsynced renames that a power loss undid. They are part of `names_undone`.
    pub renames_undone: u64,
    /// Snapshots that were written over an old file.
    pub reused_snapshots: u64,
    /// Segments that were begun in an old file.
    pub reused_segments: u64,
    /// Files of these two kinds, finished or not, that had unsynced changes at a power loss.
    pub reused_at_power_loss: u64,
    /// Writes that failed because of [`Disk::fail_next`](super::Disk::fail_next).
    pub failed_writes: u64,
    /// Syncs of files or directories that failed because of `Disk::fail_next`.
    pub failed_syncs: u64,
    /// Other operations that failed because of `Disk::fail_next`.
    pub failed_others: u64,
    /// Operations that failed because the disk was full.
    pub full: u64,
    /// Pieces of blocking work that had to wait because the disk was stuck.
    pub stuck_works: u64,
    /// Bits that flipped.
    pub rotten_bits: u64,
    /// How many times the whole disk was wiped.
    pub wipes: u64,
    /// Changes that a lying disk ([`Lie`](super::Lie)) had reported as durable, and that a crash
    /// then undid.
    pub forgotten: u64,
    /// How many times a lying disk returned to an earlier state.
    pub fallbacks: u64,
}

impl DiskCounters {
    /// Adds the counters of another disk.
    pub fn add(&mut self, other: &DiskCounters) {
        self.writes += other.writes;
        self.written_bytes += other.written_bytes;
        self.syncs += other.syncs;
        self.power_losses += other.power_losses;
        self.unsynced_kept += other.unsynced_kept;
        self.unsynced_torn += other.unsynced_torn;
        self.unsynced_lost += other.unsynced_lost;
        self.names_kept += other.names_kept;
        self.names_undone += other.names_undone;
        self.renames_undone += other.renames_undone;
        self.reused_snapshots += other.reused_snapshots;
        self.reused_segments += other.reused_segments;
        self.reused_at_power_loss += other.reused_at_power_loss;
        self.failed_writes += other.failed_writes;
        self.failed_syncs += other.failed_syncs;
        self.failed_others += other.failed_others;
        self.full += other.full;
        self.stuck_works += other.stuck_works;
        self.rotten_bits += other.rotten_bits;
        self.wipes += other.wipes;
        self.forgotten += other.forgotten;
        self.fallbacks += other.fallbacks;
    }
}
