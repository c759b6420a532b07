//! Keeps disk space in reserve for the writes that a host needs to recover from a full disk.
//!
//! The shared log can shrink only by writing more. Deleting a replica takes a new record, and the live data
//! of a segment must be copied before the segment is removed. Suppose that commands had taken the last free
//! byte. The log would then stay full forever, even if most of its data were dead. Other programs can take
//! free space too, so the log sets space aside for these writes in a file named `reserve`.
//!
//! A write that finds the disk full shortens this file, but only down to the *floor* of its [`Purpose`].
//! The file has the following parts. A write may use the part for its own purpose, and all parts to the
//! right of that one:
//!
//! ```text
//! 0 | deletions | moves | votes and membership changes | commands that were already accepted |
//! ```

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::error::is_full;
use crate::storage::Env;
use crate::storage::fs::{File, FileSystem};
use crate::storage::reserve::{BLOCK_BYTES, incompressible, open_or_create, reserve_bytes};

/// The space reserved for deleting one replica, assuming that the deletion needs its own record. The same
/// amount is also reserved for each replica's writes in one election.
const REPLICA_BYTES: u64 = BLOCK_BYTES + 192;

/// The reason for a write. The variants are ordered by urgency: a later variant may use more of the reserve.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Commands, and any other write that adds live data.
    #[default]
    Commands,
    /// Votes, membership changes, compactions and repairs.
    Upkeep,
    /// Copies of live data, made so that a segment can be removed.
    Moves,
    /// The deletion of a replica, which turns all its data into dead data.
    Deletion,
}

/// Manages a host's `reserve` file. All methods block. All sizes are in bytes.
pub(super) struct Space {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    file: Option<Arc<dyn File>>,
    /// The size that a single node's reserve would have with the same options. The fixed margins in a host's
    /// reserve are defined as fractions of this size.
    unit: u64,
    /// The configured size of a segment.
    pub(super) segment: u64,
    /// The current length of the reserve file.
    held: u64,
    /// The greatest length that the file has had since the host started. If the disk is too small for the
    /// whole reserve, the floors are lowered to fit this length.
    peak: u64,
    /// The part of the reserve that is set aside for deleting all replicas.
    for_deletions: u64,
    /// The part of the reserve that is set aside for moving the live data out of one segment. It is large
    /// enough for the segment with the most live data.
    for_moves: u64,
    /// The number of bytes moved out of the oldest segment so far. These bytes have used up part of the space
    /// that `for_moves` sets aside. So until the oldest segment is removed, the reserve's planned size is
    /// smaller by this amount.
    moved: u64,
    /// Whether the latest attempt to extend the file to its planned size failed with a disk-full error. This
    /// is the only way to detect an exhausted disk quota, because the file system still reports free space.
    is_incomplete: bool,
}

/// Returns the space needed to move `live_bytes` of live data. The extra 50% is an allowance for the third
/// copies of the lists (`lists.rs`).
fn with_copies(live_bytes: u64) -> u64 {
    live_bytes + live_bytes / 2
}

impl Space {
    pub(super) fn new(env: &Env) -> Space {
        Space {
            fs: Arc::clone(&env.fs),
            dir: env.options.dir.clone(),
            file: None,
            unit: reserve_bytes(env),
            segment: env.options.segment_bytes,
            held: 0,
            peak: 0,
            for_deletions: 0,
            for_moves: 0,
            moved: 0,
            is_incomplete: false,
        }
    }

    /// Sets the reserve's planned size. No segment holds more than `movable_bytes` of live data.
    pub(super) fn plan(&mut self, replicas: u64, movable_bytes: u64) {
        self.for_deletions = replicas * REPLICA_BYTES;
        // `unit / 4` is an allowance for the headers and the padding of the records that carry the moved data.
        self.for_moves = with_copies(movable_bytes) + self.unit / 4;
    }

    pub(super) fn count_moves(&mut self, bytes: u64) {
        self.moved += bytes;
        self.shrink();
    }

    pub(super) fn end_moves(&mut self) {
        self.moved = 0;
        self.renew();
    }

    /// Returns the minimum length to which a write for `purpose` may shorten the reserve file.
    fn floor(&self, purpose: Purpose) -> u64 {
        let below_votes = self.for_deletions + self.for_moves.saturating_sub(self.moved);
        let for_votes = self.for_deletions + self.unit / 2;
        // On a small disk, the file may never have reached its planned size. The parts for votes and for
        // deletions could then take up the whole file, and leave nothing for moves. So each of these two
        // parts is limited to a quarter of `peak`.
        let quarter = self.peak / 4;
        match purpose {
            Purpose::Commands => below_votes + for_votes,
            Purpose::Upkeep => below_votes.min(self.peak - for_votes.min(quarter)),
            Purpose::Moves => self.for_deletions.min(quarter),
            Purpose::Deletion => 0,
        }
    }

    /// Returns the planned size of the reserve file. The part above the floor of `Purpose::Commands` is for
    /// commands that were accepted before the disk became full.
    fn whole(&self) -> u64 {
        self.floor(Purpose::Commands) + self.unit / 2
    }

    fn available(&self) -> u64 {
        self.fs.available_bytes(&self.dir).unwrap_or(u64::MAX)
    }

    /// Returns whether a write may begin. Only commands can be refused: they must wait while the file is
    /// shorter than the floor of `Purpose::Commands`, and the disk is too full to extend it. Without this
    /// rule, commands would take any space that becomes free, and the reserve could not grow back.
    pub(super) fn admits(&mut self, purpose: Purpose) -> bool {
        if purpose > Purpose::Commands || self.held >= self.floor(purpose) {
            return true;
        }
        // Only a disk-full error makes the commands wait. After any other error from `fill`, the log carries
        // on with an incomplete reserve.
        let disk_is_full = self.fill().is_err_and(|error| is_full(&error));
        !disk_is_full || self.held >= self.floor(purpose)
    }

    /// On a disk that is nearly full, frees the part of the reserve that the log no longer needs.
    fn shrink(&mut self) {
        if self.held > self.whole() + self.unit && self.available() < 4 * self.segment {
            self.cut(self.whole());
        }
    }

    /// Resizes the file to its planned size, as far as the free disk space allows.
    pub(super) fn renew(&mut self) {
        self.shrink();
        self.is_incomplete = self.fill().is_err_and(|error| is_full(&error));
    }

    fn fill(&mut self) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => Arc::clone(file),
            None => open_or_create(&*self.fs, &self.dir, self.available() >= 2 * self.unit)?,
        };
        self.file = Some(Arc::clone(&file));
        let extended = self.extend(&*file);
        self.held = file.len_bytes()?;
        self.peak = self.peak.max(self.held);
        extended
    }

    fn extend(&self, file: &dyn File) -> io::Result<()> {
        let mut held = file.len_bytes()?;
        let piece = (self.unit / 4).max(BLOCK_BYTES);
        while held < self.whole() {
            let end = (held + piece).min(self.whole());
            file.write_at(&incompressible(held, end), held)?;
            // btrfs allocates a file in contiguous ranges (its "extents"), and frees a range only when all of
            // it has been truncated away. If the whole file became a single range, `release` could not free
            // it in parts. A sync ends the current range, so the file is synced between the writes.
            if end < self.whole() {
                file.sync()?;
            }
            held = end;
        }
        Ok(())
    }

    /// Frees a part of the reserve, because a write has found the disk full. Returns `false` if the file is
    /// already down to the floor of `purpose`. Each call frees only a little, because another program could
    /// take the freed space before the log uses it. The amount is about `bytes` or `unit / 16`, whichever is
    /// larger, as far as the floor allows.
    pub(super) fn release(&mut self, purpose: Purpose, bytes: u64) -> bool {
        let mut kept = self.held.saturating_sub(bytes.max(self.unit / 16));
        // The length is rounded down to whole blocks. Truncating within a block would rewrite that block,
        // which may itself need free space.
        kept -= kept % BLOCK_BYTES;
        let kept = kept.max(self.floor(purpose));
        kept < self.held && self.cut(kept)
    }

    fn cut(&mut self, kept: u64) -> bool {
        let is_cut = self.file.as_ref().is_some_and(|file| file.set_len(kept).is_ok());
        if is_cut {
            self.held = kept;
        }
        is_cut
    }

    /// Returns how many more bytes of commands fit on the disk.
    pub(super) fn room_bytes(&self) -> u64 {
        if self.is_incomplete {
            return 0;
        }
        // Beyond the reserve, a margin of `segment + unit` is not reported as room. This margin is for
        // snapshots, for the zeroes with which the log preallocates its file, and for the commands that
        // leaders on other hosts accept before they learn that this disk is full.
        let kept = self.whole() + self.segment + self.unit;
        let free = self.available().saturating_add(self.held).saturating_sub(kept);
        // Leave space for the reserve to grow. The reserve must suffice to move the live data of one segment,
        // so it grows until the log has a whole segment of live data. Until then, two bytes of new commands
        // take five bytes on the disk: two in the log, and three in the reserve (`with_copies`). So subtract
        // three fifths of the free space, but at most `growth`, the amount by which the reserve can still
        // grow.
        let growth = with_copies(self.segment).saturating_sub(self.for_moves);
        free - growth.min(free / 5 * 3)
    }
}
