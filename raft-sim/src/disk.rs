//! A [`Disk`] is the simulated disk of a node. It outlasts the node's processes: each new process
//! sees what the last crash left. The time from the start of a process to its end is called a life.
//!
//! For each file and directory, the disk stores the visible content and a list of the changes that
//! are not durable yet. A sync empties this list. At a power loss, the disk decides at random for
//! each of these changes whether it survives or is undone.
//!
//! - `inode.rs`, `directory.rs`: the content of files, and the names in directories.
//! - `counters.rs`: the counts of operations and faults.
//! - `life.rs`: the file system that a process mounts.
//! - `faults.rs`: failing, slow, stuck and full disks.
//! - `database.rs`: the file in which a state machine keeps its database.
//! - `names.rs`: an operator deletes or replaces files that are open.
//! - `power_loss.rs`: what survives a power loss.
//! - `lie.rs`: disks that break their promises, which test the checkers.
//! - `conformance.rs`: [`Disk::under_test`] runs the conformance suite for storages on this disk.

mod conformance;
mod counters;
mod database;
mod directory;
mod faults;
mod inode;
mod lie;
mod life;
mod names;
mod power_loss;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_rsm::storage::fs::FileSystem;

pub use self::counters::DiskCounters;
pub(crate) use self::database::DatabaseFile;
use self::directory::{Directory, Node};
use self::faults::Faults;
pub use self::faults::{Operation, Speed};
use self::inode::Inode;
pub(crate) use self::lie::Image;
pub use self::lie::Lie;
use self::lie::LieState;
use self::life::Mount;
use crate::event::Crash;
use crate::names::WorkKind;
use crate::random::Random;

/// The disk of a node. All clones refer to the same disk.
#[derive(Clone)]
pub struct Disk {
    state: Arc<Mutex<State>>,
}

/// The content and the faults of a disk.
struct State {
    inodes: BTreeMap<u64, Inode>,
    last_inode: u64,
    /// The directories, by their full path.
    directories: BTreeMap<PathBuf, Directory>,
    locks: BTreeSet<PathBuf>,
    /// Identifies the process that uses the disk. The number increases each time a process ends, so
    /// that files and locks of an earlier process no longer work.
    life: u64,
    is_mounted: bool,
    faults: Faults,
    telling: Option<LieState>,
    /// See [`Disk::set_destroys_sectors`].
    destroys_sectors: bool,
    /// Whether [`FileSystem::rename_to_reuse`] can succeed. It does so only on some real file systems.
    reuses_files: bool,
    packing_delay: Duration,
    /// The inode of the latest write.
    last_written: u64,
    /// The birth time of all files, in seconds. It changes only when they are copied.
    born_at: u64,
    counters: DiskCounters,
    /// The random generator for the effects of faults. Additional disk work or reads must not change these
    /// effects, so they have separate generators: `time_random` for the durations of disk work, and
    /// `read_random` for the lengths of short reads.
    random: Random,
    time_random: Random,
    read_random: Random,
}

impl Disk {
    /// Creates a disk that contains only the directory `/`.
    #[must_use]
    pub fn new(random: Random) -> Disk {
        let state = State {
            inodes: BTreeMap::new(),
            last_inode: 0,
            directories: BTreeMap::from([(PathBuf::from("/"), Directory::default())]),
            locks: BTreeSet::new(),
            life: 0,
            is_mounted: false,
            faults: Faults::default(),
            telling: None,
            destroys_sectors: false,
            reuses_files: false,
            packing_delay: Duration::ZERO,
            last_written: 0,
            born_at: 0,
            counters: DiskCounters::default(),
            time_random: random.fork("time"),
            read_random: random.fork("read"),
            random,
        };
        Disk { state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the file system for a new process. If an earlier process has not ended, it is
    /// killed.
    #[must_use]
    pub fn mount(&self) -> Arc<dyn FileSystem> {
        let mut state = self.lock();
        if state.is_mounted {
            state.end_life(Crash::Killed);
        }
        state.is_mounted = true;
        Arc::new(Mount::new(self.clone(), state.life))
    }

    /// Ends the process that uses this disk. Everything that the process mounted, opened or locked
    /// fails from then on.
    ///
    /// After a kill, everything that the process wrote is still visible, but unsynced changes are
    /// still not durable. At a power loss, the disk decides at random for each unsynced change
    /// whether it survives; a write can also survive in part. The surviving changes are durable. If
    /// [`Disk::cut_within_work`] has already cut the power, the result is that of a power loss,
    /// even if `crash` is [`Crash::Killed`].
    pub fn end_life(&self, crash: Crash) {
        self.lock().end_life(crash);
    }

    /// Lets `changes` further changes to the disk (see [`Operation::is_change`]) proceed, and interrupts the
    /// process in the middle of the next one. The process is killed, or the power fails. From then on, all
    /// operations of the process fail, until [`Disk::end_life`] is called.
    pub fn cut_within_work(&self, changes: u32, crash: Crash) {
        self.lock().faults.cut_after = Some((changes, crash));
    }

    /// Returns how [`Disk::cut_within_work`] has interrupted the current process, if it has.
    #[must_use]
    pub(crate) fn was_cut(&self) -> Option<Crash> {
        self.lock().faults.cut
    }

    /// Makes the next `times` operations of the kind `what` fail with the error `kind`, even if the node
    /// restarts in the meantime. If `times` is 0, cancels the planned failures of this kind of operation.
    ///
    /// A failed write may have written a part of its data. A failed sync of a file makes some of
    /// the unsynced changes durable. The others stay visible but never become durable, because the
    /// operating system considers them clean. A failed sync of a directory makes the oldest changes
    /// durable, and the others wait for the next sync. Any other failed operation changes nothing.
    pub fn fail_next(&self, what: Operation, times: u32, kind: io::ErrorKind) {
        self.lock().faults.fail_next(what, times, kind);
    }

    /// Makes the disk full, or removes its limit.
    pub fn set_full(&self, full: bool) {
        let mut state = self.lock();
        state.faults.capacity_bytes = full.then(|| state.used_bytes());
    }

    /// Limits the total length of all files, in bytes. Operations that would exceed the limit fail
    /// with [`io::ErrorKind::StorageFull`]. `None`: there is no limit.
    pub fn set_capacity_bytes(&self, capacity: Option<u64>) {
        self.lock().faults.capacity_bytes = capacity;
    }

    /// Limits the disk to its present files and `bytes` more.
    pub(crate) fn set_free_bytes(&self, bytes: u64) {
        let mut state = self.lock();
        state.faults.capacity_bytes = Some(state.used_bytes() + bytes);
    }

    /// Sets the speed of the disk.
    pub fn set_speed(&self, speed: Speed) {
        self.lock().faults.speed = speed;
    }

    /// Blocks the disk until the virtual time `time`. Disk work that begins earlier is delayed until then.
    /// `None`: the disk is not blocked.
    pub fn set_stuck_until(&self, time: Option<Duration>) {
        self.lock().faults.stuck_until = time;
    }

    /// Cancels all faults that have not happened yet. The disk is then not slow, stuck or full. A
    /// disk that was told to [lie](Disk::lie) continues to do so.
    pub fn heal(&self) {
        self.lock().faults.heal();
    }

    /// Returns how long the blocking work called `name` takes if it begins at the virtual time
    /// `now`. Work that needs no disk takes no time.
    #[must_use]
    pub(crate) fn work_time(&self, now: Duration, name: &str) -> Duration {
        match WorkKind::of(name) {
            WorkKind::Disk => self.access_time(now),
            WorkKind::Packing => self.access_time(now) + self.lock().packing_delay,
            WorkKind::Apply | WorkKind::Query | WorkKind::Other => Duration::ZERO,
        }
    }

    /// Draws how long work that uses the disk takes if it begins at the virtual time `now`.
    pub(crate) fn access_time(&self, now: Duration) -> Duration {
        let mut guard = self.lock();
        let state = &mut *guard;
        let time = state.time_random.duration(&state.faults.speed.latency);
        let stuck = state.faults.stuck_until.map_or(Duration::ZERO, |end| end.saturating_sub(now));
        state.counters.stuck_works += u64::from(!stuck.is_zero());
        time.saturating_mul(state.faults.speed.factor).saturating_add(stuck)
    }

    /// Flips a random bit in a file without unsynced changes, and returns the bit's position as text. Returns
    /// `None` if there is no such file, or if all such files are empty.
    pub fn rot(&self) -> Option<String> {
        self.flip().map(|flip| flip.to_string())
    }

    /// Like [`Disk::rot`], but returns the flip, so that it can be undone.
    pub(crate) fn flip(&self) -> Option<Flip> {
        self.flip_in(|_| true)
    }

    /// Like [`Disk::flip`], in one of the files that `is_wanted` accepts.
    pub(crate) fn flip_in(&self, is_wanted: impl Fn(&Path) -> bool) -> Option<Flip> {
        self.lock().rot(&is_wanted)
    }

    /// Flips a bit in each occurrence of `text` that is durable.
    pub(crate) fn flip_text(&self, text: &[u8]) {
        for inode in self.lock().inodes.values_mut().filter(|inode| inode.is_at_rest()) {
            while let Some(at) = inode.bytes().windows(text.len()).position(|it| it == text) {
                inode.flip(at, 0);
            }
        }
    }

    /// Simulates a lost sector: zeroes an aligned block of length `bytes` in a file that `is_wanted` accepts.
    /// Returns the file and the offset.
    pub(crate) fn lose_block(
        &self,
        bytes: usize,
        is_wanted: impl Fn(&Path) -> bool,
    ) -> Option<(PathBuf, usize)> {
        let mut state = self.lock();
        let Flip { path, inode, byte, .. } = state.rot(&is_wanted)?;
        let start = byte - byte % bytes;
        state.inodes.get_mut(&inode)?.zero(start, bytes);
        Some((path, start))
    }

    /// Restores a flipped bit, unless its file has changed since.
    pub(crate) fn undo(&self, flip: &Flip) {
        let mut state = self.lock();
        let inode = state.inodes.get_mut(&flip.inode).filter(|inode| inode.bytes() == flip.content);
        if let Some(inode) = inode {
            inode.flip(flip.byte, flip.bit);
        }
    }

    /// Copies the whole disk, as a snapshot of a virtual machine does.
    pub(crate) fn copy(&self) -> Image {
        Image::visible(&self.lock())
    }

    /// Rolls the disk back to a copy. No process may be using the disk.
    pub(crate) fn restore(&self, copy: Image) {
        let mut state = self.lock();
        copy.restore(&mut state);
        state.drop_unreachable();
    }

    /// Makes all files look as after `cp -a`.
    pub(crate) fn renew_birth_times(&self) {
        self.lock().born_at += 1;
    }

    /// Deletes everything, and kills the process that uses the disk.
    pub fn wipe(&self) {
        let mut state = self.lock();
        state.end_life(Crash::Killed);
        state.inodes.clear();
        state.directories = BTreeMap::from([(PathBuf::from("/"), Directory::default())]);
        if let Some(telling) = &mut state.telling {
            telling.image = None;
        }
        state.counters.wipes += 1;
    }

    /// Makes the disk falsely report changes as durable. `None` makes it honest again.
    pub fn lie(&self, lie: Option<Lie>) {
        self.lock().telling = lie.map(LieState::new);
    }

    /// If `destroys` is set, a power loss destroys a sector of 4096 bytes: the one in which the latest write
    /// begins, unless that write is durable. The synced data in this sector is lost too. The power loss also
    /// undoes the unsynced changes of all other files. The checker `durability` reports the loss of synced
    /// data.
    pub fn set_destroys_sectors(&self, destroys: bool) {
        self.lock().destroys_sectors = destroys;
    }

    /// Lets one disk in three destroy sectors. The others keep more combinations of unsynced changes.
    pub(crate) fn draw_destroyed_sectors(&self, random: &mut Random) {
        self.set_destroys_sectors(random.index(3) == 0);
    }

    fn set_reuses_files(&self, reuses: bool) {
        self.lock().reuses_files = reuses;
    }

    /// Lets three disks in four reuse files. Two of these pack their segments late, because a packed segment of
    /// short commands is too small for reuse.
    pub(crate) fn draw_reuse(&self, random: &mut Random) {
        let kind = random.index(4);
        self.set_reuses_files(kind > 0);
        self.lock().packing_delay = Duration::from_secs(if kind > 1 { 10 } else { 0 });
    }

    /// Returns the total length of all files that have a name or are open, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// Returns the visible content of a file, if the file exists.
    #[must_use]
    pub fn read_file(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.lock();
        let inode = state.file(path).ok()?;
        Some(state.inodes.get(&inode)?.bytes().to_vec())
    }

    /// Returns the paths of all visible files, in ascending order.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        self.lock().named_files().into_keys().collect()
    }

    /// Returns the counters of the disk.
    #[must_use]
    pub fn counters(&self) -> DiskCounters {
        self.lock().counters
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No code of a node runs while the lock is held, so a panic of a node cannot leave the
        // state half changed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn end_life(&mut self, crash: Crash) {
        self.life += 1;
        self.is_mounted = false;
        self.locks.clear();
        self.inodes.values_mut().for_each(|inode| inode.handles = 0);
        self.faults.cut_after = None;
        self.faults.names_are_hidden = false;
        self.faults.files_are_replaced = false;
        let cut = self.faults.cut.take();
        if cut == Some(Crash::PowerLost) || crash == Crash::PowerLost {
            self.lose_power();
        }
        if let Some(image) = self.telling.as_ref().and_then(|telling| telling.image.clone()) {
            image.restore(self);
        }
        self.drop_unreachable();
    }

    fn used_bytes(&self) -> u64 {
        self.inodes.values().map(|inode| inode.bytes().len() as u64).sum()
    }

    fn free_bytes(&self) -> u64 {
        let capacity = self.faults.capacity_bytes;
        capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used_bytes()))
    }

    fn add_inode(&mut self) -> u64 {
        self.last_inode += 1;
        self.inodes.insert(self.last_inode, Inode::default());
        self.last_inode
    }

    /// Drops the files that are not open, have no name, and cannot get a name back when a power
    /// loss undoes a change.
    fn drop_unreachable(&mut self) {
        let mut named = BTreeSet::new();
        self.directories.values().for_each(|directory| directory.name_inodes(&mut named));
        self.inodes.retain(|id, inode| inode.handles > 0 || named.contains(id));
    }

    /// Returns the inode of the file with this path.
    fn file(&self, path: &Path) -> io::Result<u64> {
        let (parent, name) = split(path)?;
        match self.directory(parent)?.names().get(name) {
            Some(Node::File(inode)) => Ok(*inode),
            Some(Node::Directory) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn directory(&self, path: &Path) -> io::Result<&Directory> {
        self.directories.get(path).ok_or_else(|| self.no_directory(path))
    }

    fn directory_mut(&mut self, path: &Path) -> io::Result<&mut Directory> {
        if self.directories.contains_key(path) {
            return self.directories.get_mut(path).ok_or_else(|| io::ErrorKind::NotFound.into());
        }
        Err(self.no_directory(path))
    }

    /// Returns the error for a path that is not a directory.
    fn no_directory(&self, path: &Path) -> io::Error {
        let is_file = path.parent().is_some() && self.file(path).is_ok();
        if is_file { io::ErrorKind::NotADirectory } else { io::ErrorKind::NotFound }.into()
    }

    /// Returns the inodes of all files, by path.
    fn named_files(&self) -> BTreeMap<PathBuf, u64> {
        let mut files = BTreeMap::new();
        for (path, directory) in &self.directories {
            for (name, node) in directory.names() {
                if let Node::File(inode) = node {
                    files.insert(path.join(name), *inode);
                }
            }
        }
        files
    }

    fn rot(&mut self, is_wanted: &dyn Fn(&Path) -> bool) -> Option<Flip> {
        let at_rest: Vec<(PathBuf, u64)> = self
            .named_files()
            .into_iter()
            .filter(|(path, _)| is_wanted(path))
            .filter(|(_, id)| {
                self.inodes
                    .get(id)
                    .is_some_and(|inode| inode.is_at_rest() && !inode.bytes().is_empty())
            })
            .collect();
        let (path, id) = at_rest.get(self.random.index(at_rest.len()))?;
        let inode = self.inodes.get_mut(id)?;
        // The zeros at the end of a file are mostly preallocated space, which can be much larger
        // than the data. Nine of ten flips therefore hit the part before these zeros.
        let end = match inode.bytes().iter().rposition(|byte| *byte != 0) {
            Some(last) if self.random.chance(0.9) => last + 1,
            _ => inode.bytes().len(),
        };
        let byte = self.random.index(end);
        let bit = self.random.index(8);
        inode.flip(byte, bit);
        self.counters.rotten_bits += 1;
        Some(Flip { path: path.clone(), inode: *id, byte, bit, content: inode.bytes().to_vec() })
    }
}

/// A flipped bit.
pub(crate) struct Flip {
    path: PathBuf,
    inode: u64,
    byte: usize,
    bit: usize,
    /// The content of the file after the flip.
    content: Vec<u8>,
}

impl Flip {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl fmt::Display for Flip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "bit {} of byte {} of {}", self.bit, self.byte, self.path.display())
    }
}

/// Splits a path into its parent directory and its last component.
fn split(path: &Path) -> io::Result<(&Path, &str)> {
    let parent = path.parent();
    let name = path.file_name().and_then(|name| name.to_str());
    parent.zip(name).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.lock();
        f.debug_struct("Disk")
            .field("life", &state.life)
            .field("counters", &state.counters)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
