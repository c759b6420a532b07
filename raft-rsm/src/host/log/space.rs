//! Divides the disk of a host, so that commands never take the room that ends a shortage.
//!
//! A log shrinks only by writing: a deletion is a record, and the live data of a segment is copied before
//! the segment goes. If commands had taken the last byte, the log would stay full however much of it is
//! dead. Other programs can take free space too, so the room for these writes is held in the file `reserve`.
//!
//! A write that finds the disk full shortens this file, but only down to the floor of its [`Purpose`]:
//!
//! ```text
//! 0 | deletions | moves | votes and changes of members | commands that were already accepted |
//! ```

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::error::is_full;
use crate::storage::Env;
use crate::storage::fs::{File, FileSystem};
use crate::storage::reserve::{BLOCK_BYTES, incompressible, open_or_create, reserve_bytes};

/// The room for the deletion of one replica in a record of its own, and also for one election of it.
const REPLICA_BYTES: u64 = 192;

/// Why the log writes. A later purpose may use more of the reserve.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Commands, and all other data by which the live data grows.
    #[default]
    Commands,
    /// Votes, changes of members, compactions and repairs.
    Upkeep,
    Moves,
    Deletion,
}

/// All methods block. All sizes are in bytes.
pub(super) struct Space {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    file: Option<Arc<dyn File>>,
    /// The size of the reserve of a single node. The fixed parts of this reserve are fractions of it.
    unit: u64,
    pub(super) segment: u64,
    /// The length of the file.
    held: u64,
    /// The greatest length of the file so far. On a small disk, the floors shrink with it.
    peak: u64,
    for_deletions: u64,
    for_moves: u64,
    /// The part of `for_moves` that the moves in progress have used. It returns when their segment is removed.
    moved: u64,
    /// Whether the latest attempt to complete the file has found the disk full. Under a quota, the free space
    /// does not show that.
    is_incomplete: bool,
}

/// Returns the room that moves need for this much live data. It includes the copies of the lists.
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

    /// Sets the size of the reserve. No segment has more than `movable_bytes` of live data.
    pub(super) fn plan(&mut self, replicas: u64, movable_bytes: u64) {
        self.for_deletions = replicas * REPLICA_BYTES;
        // The last part is for the headers of the records.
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

    fn floor(&self, purpose: Purpose) -> u64 {
        let below_votes = self.for_deletions + self.for_moves.saturating_sub(self.moved);
        let for_votes = self.for_deletions + self.unit / 2;
        // If the file has never had its whole size, votes and deletions each get at most a quarter of it.
        let quarter = self.peak / 4;
        match purpose {
            Purpose::Commands => below_votes + for_votes,
            Purpose::Upkeep => below_votes.min(self.peak - for_votes.min(quarter)),
            Purpose::Moves => self.for_deletions.min(quarter),
            Purpose::Deletion => 0,
        }
    }

    fn whole(&self) -> u64 {
        self.floor(Purpose::Commands) + self.unit / 2
    }

    fn available(&self) -> u64 {
        self.fs.available_bytes(&self.dir).unwrap_or(u64::MAX)
    }

    /// Returns whether a write may begin. Commands must wait while the reserve is below their floor.
    pub(super) fn admits(&mut self, purpose: Purpose) -> bool {
        purpose > Purpose::Commands
            || self.held >= self.floor(purpose)
            // If the file fails for another reason than a full disk, the log works without a reserve.
            || !self.fill().is_err_and(|error| is_full(&error))
            || self.held >= self.floor(purpose)
    }

    /// On a disk that is nearly full, frees the part of the reserve that the log no longer needs.
    fn shrink(&mut self) {
        if self.held > self.whole() + self.unit && self.available() < 4 * self.segment {
            self.cut(self.whole());
        }
    }

    /// Gives the reserve its size, as far as the disk has room.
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
            // btrfs frees an extent only when all of it is cut off. A sync ends an extent.
            if end < self.whole() {
                file.sync()?;
            }
            held = end;
        }
        Ok(())
    }

    /// Frees a part of the reserve for a write of `bytes` that has found the disk full. Returns `false` if
    /// nothing is left for its purpose. The part is small, because other programs can take the space too.
    pub(super) fn release(&mut self, purpose: Purpose, bytes: u64) -> bool {
        let mut kept = self.held.saturating_sub(bytes.max(self.unit / 16));
        // A cut within a block rewrites that block, which may need space.
        if self.unit >= 16 * BLOCK_BYTES {
            kept -= kept % BLOCK_BYTES;
        }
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

    /// Returns how many bytes of further commands fit on the disk.
    pub(super) fn room_bytes(&self) -> u64 {
        if self.is_incomplete {
            return 0;
        }
        // The margin is for snapshots, for the zeroes ahead of the log, and for the commands that leaders on other
        // hosts accept before they learn that this disk is full.
        let kept = self.whole() + self.segment + self.unit;
        let free = self.available().saturating_add(self.held).saturating_sub(kept);
        // Until the live data fills a segment, each two bytes of commands add three to the reserve. So
        // the reserve takes three fifths of the free space, until it has stopped growing.
        let growth = with_copies(self.segment).saturating_sub(self.for_moves);
        free - growth.min(free / 5 * 3)
    }
}
