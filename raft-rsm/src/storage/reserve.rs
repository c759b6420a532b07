//! Disk space that the log can still use when the disk is full.
//!
//! A node with a full disk must still be able to vote. An election needs a few small writes, and without a
//! leader the cluster could not even answer linearizable queries. It is not enough to leave some space free,
//! because another program can take it at any time. So the reserve is a file, which the node shrinks when a
//! write fails because the disk is full.
//!
//! A copy-on-write file system such as btrfs needs new space even to overwrite data. So any write may need
//! the reserve, even one during startup.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::data_dir::{LOG, SNAPSHOTS};
use super::file_check::starts_with;
use super::fs::{File, FileSystem};
use super::reuse::UsedFiles;
use super::wal::{self, Spare};
use super::{Env, StorageError, snapshots};
use crate::error::is_full;
use crate::sync::lock;

pub(super) const NAME: &str = "reserve";

/// The usual size of a file system's block and of a disk's physical sector, in bytes.
pub(crate) const BLOCK_BYTES: u64 = 4096;

pub(super) struct Reserve {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    /// The preallocated file for the log's next segment. On a full disk, the node empties this file before it
    /// shrinks the reserve.
    spare: Arc<Spare>,
    /// These files give way even earlier.
    used: Arc<UsedFiles>,
    /// The full size of the reserve, in bytes. The file is smaller while some of the reserve is in use.
    bytes: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether [`Reserve::room_bytes`] has been called, which a running node does regularly. Until then, the
    /// storage keeps no reserve, and a write fails at once on a full disk.
    is_watched: bool,
    file: Option<Arc<dyn File>>,
    /// Whether a log write has failed on a full disk, and has not yet been retried successfully. While this
    /// is set, the reserve is not refilled.
    is_needed: bool,
}

impl Reserve {
    pub(super) fn new(env: &Env, spare: Arc<Spare>, used: Arc<UsedFiles>) -> Reserve {
        let fs = Arc::clone(&env.fs);
        let dir = env.options.dir.clone();
        Reserve { fs, dir, spare, used, bytes: reserve_bytes(env), state: Mutex::default() }
    }

    pub(super) fn is_watched(&self) -> bool {
        lock(&self.state).is_watched
    }

    /// Refills the reserve to its full size if possible, and returns how many bytes of new entries fit on the
    /// disk.
    pub(super) fn room_bytes(&self) -> u64 {
        let mut state = lock(&self.state);
        state.is_watched = true;
        self.used.discard_if_room_is_short();
        // The free space minus a margin as large as the reserve. The margin is for the zeroes with which the
        // log preallocates its file, and for the file system's own data.
        let room =
            || self.fs.available_bytes(&self.dir).unwrap_or(u64::MAX).saturating_sub(self.bytes);
        // Frees the preallocated next segment when the disk has room for less than about one segment.
        // `16 * self.bytes` stands for the segment size, because the reserve is normally a sixteenth of it.
        if room() < 16 * self.bytes {
            self.spare.discard();
        }
        if state.is_needed {
            return 0;
        }
        // If `fill` fails for any reason other than a full disk, the node works without a reserve.
        let filled = self.fill(&mut state, room);
        if filled.is_err_and(|error| is_full(&error)) {
            return 0;
        }
        room()
    }

    fn fill(&self, state: &mut State, room: impl Fn() -> u64) -> io::Result<()> {
        let file = match &state.file {
            Some(file) => file,
            None => state.file.insert(open_or_create(&*self.fs, &self.dir, room() >= self.bytes)?),
        };
        let held = file.len_bytes()?;
        match self.bytes.saturating_sub(held) {
            0 => Ok(()),
            missing if missing > room() => Err(io::ErrorKind::StorageFull.into()),
            _ => self.extend(&**file, held),
        }
    }

    /// Extends the file from `held` bytes to its full size, one quarter at a time, with syncs in between. On
    /// btrfs, each sync ends an extent (a contiguous range on the disk), and only a fully truncated extent is
    /// freed. With one extent instead of four, the node could not free the reserve in parts.
    fn extend(&self, file: &dyn File, mut held: u64) -> io::Result<()> {
        let quarter = (self.bytes / 4).next_multiple_of(BLOCK_BYTES);
        while held < self.bytes {
            let end = (held + 1).next_multiple_of(quarter).min(self.bytes);
            file.write_at(&incompressible(held, end), held)?;
            if end < self.bytes {
                file.sync()?;
            }
            held = end;
        }
        Ok(())
    }

    /// Frees part of the reserve for a write that has failed on a full disk. Returns `false` if nothing is
    /// left. The function does not free all of the reserve at once, because another program may take the
    /// freed space before the log uses it.
    pub(super) fn release(&self) -> bool {
        if self.used.discard() || self.spare.discard() {
            return true;
        }
        let mut state = lock(&self.state);
        state.is_needed = true;
        state.file.as_ref().is_some_and(|file| shorten(&**file, self.bytes))
    }

    /// Frees part of the reserve if a stub would not fit. The log of a witness is expected to fill the disk, and
    /// only a new stub lets the witness compact it.
    pub(super) fn make_room_for_stub(&self) {
        let is_full = self.fs.available_bytes(&self.dir).is_some_and(|it| it < self.bytes / 16);
        if is_full && let Some(file) = &lock(&self.state).file {
            shorten(&**file, self.bytes);
        }
    }

    /// Records that the write has succeeded after [`Reserve::release`], so the reserve may be refilled.
    pub(super) fn was_enough(&self) {
        lock(&self.state).is_needed = false;
    }
}

/// Leaves out a value near `u64::MAX`, by which [`Reserve::room_bytes`] reports an unknown free space.
pub(crate) fn known_room(bytes: u64) -> Option<u64> {
    Some(bytes).filter(|bytes| *bytes <= u64::MAX / 2)
}

/// Opens or creates the reserve file. If an older release has filled the file with zeroes, this function
/// empties the file, so that the caller refills it with incompressible bytes. The file is emptied only if
/// `has_room` is `true`, which means that a whole new reserve fits on the disk.
pub(crate) fn open_or_create(
    fs: &dyn FileSystem,
    dir: &Path,
    has_room: bool,
) -> io::Result<Arc<dyn File>> {
    let path = dir.join(NAME);
    let file = fs.open(&path).or_else(|_| fs.create(&path))?;
    // Older releases wrote zeroes, which take no space on a compressing file system.
    if has_room && starts_with(&*file, &[0; 8])? {
        file.set_len(0)?;
    }
    Ok(file)
}

/// Returns the full size of the reserve, in bytes. Each write takes at least one block.
pub(crate) fn reserve_bytes(env: &Env) -> u64 {
    (env.options.segment_bytes / 16).clamp(16 * BLOCK_BYTES, 4 * 1024 * 1024)
}

/// Shrinks the file by a sixteenth of `reserve_bytes`. Returns `false` if the file was already empty, or
/// could not be truncated.
fn shorten(file: &dyn File, reserve_bytes: u64) -> bool {
    let held = file.len_bytes().unwrap_or(0);
    let mut kept = held.saturating_sub(reserve_bytes / 16);
    // The length is rounded down to whole blocks. Truncating in the middle of a block would rewrite that
    // block, which may itself need free space.
    if kept >= BLOCK_BYTES {
        kept -= kept % BLOCK_BYTES;
    }
    held > 0 && file.set_len(kept).is_ok()
}

/// Returns filler bytes for the range `start..end` of the reserve file. They are pseudo-random (xorshift), so
/// that they take up their full size even on a compressing file system.
pub(crate) fn incompressible(start: u64, end: u64) -> Vec<u8> {
    let len = usize::try_from(end - start).unwrap_or(0);
    let mut words = vec![[0_u8; 8]; len.div_ceil(8)];
    let mut state = !start;
    for word in &mut words {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *word = state.to_le_bytes();
    }
    let mut bytes = words.into_flattened();
    bytes.truncate(len);
    bytes
}

/// Runs one step of a node's startup. Each time the step fails on a full disk, this function frees some space
/// and retries, until nothing is left to free. The step must be safe to repeat after any error, and the
/// caller must have locked the directory.
pub(crate) fn at_start<T>(
    env: &Env,
    mut step: impl FnMut() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    // Each attempt gets more space than the one before. On a copy-on-write file system, the first write of `step`
    // could otherwise use up each equal share, and the later writes would never fit.
    let release =
        |shares: u64| open(env).is_some_and(|file| shorten(&*file, shares * reserve_bytes(env)));
    let mut attempt = 1;
    loop {
        let error = match step() {
            Err(error) if error.is_full() => error,
            done => return done,
        };
        // Removing unfinished files counts as freeing space only the first time that `step` fails. On later
        // failures, the only unfinished files are those that `step` itself has just created. If their removal
        // counted, the loop would create and remove the same files forever.
        let has_removed_files = remove_unfinished(env);
        let has_freed_space = (has_removed_files && attempt == 1) || release(attempt);
        if !has_freed_space {
            return Err(error);
        }
        attempt += 1;
    }
}

fn open(env: &Env) -> Option<Arc<dyn File>> {
    env.fs.open(&env.options.dir.join(NAME)).ok()
}

/// Removes the unfinished snapshots and log files of the previous run, which may be what fills the
/// disk. Returns whether it has removed any.
fn remove_unfinished(env: &Env) -> bool {
    let remove = |folder: &str, is_temporary: fn(&str) -> bool| {
        let dir = env.options.dir.join(folder);
        let names = env.fs.list(&dir).unwrap_or_default();
        let unfinished = names.iter().filter(|name| is_temporary(name));
        unfinished.filter(|name| env.fs.remove(&dir.join(name)).is_ok()).count()
    };
    remove(LOG, wal::is_temporary) + remove(SNAPSHOTS, snapshots::is_temporary) > 0
}

#[cfg(test)]
mod tests {
    use std::fs;

    use raft_core::NodeId;

    use super::*;
    use crate::ClusterId;
    use crate::runtime::ThreadRuntime;
    use crate::storage::FileStorageOptions;
    use crate::storage::fs::StdFileSystem;

    #[test]
    fn start_uses_reserve_if_its_step_leaves_unfinished_files() {
        let dir = tempfile::tempdir().unwrap();
        let options = FileStorageOptions::new(dir.path(), ClusterId(1), NodeId(1));
        let fs = Arc::new(StdFileSystem);
        let runtime = Arc::new(ThreadRuntime::new());
        let env = Env::new(options, fs, runtime);
        let mut attempts = 0;
        fs::create_dir(dir.path().join(SNAPSHOTS)).unwrap();
        fs::write(dir.path().join(NAME), [1; 100]).unwrap();
        let result: Result<(), _> = at_start(&env, || {
            attempts += 1;
            assert!(attempts <= 3);
            fs::write(dir.path().join(SNAPSHOTS).join("0.tmp"), [1]).unwrap();
            Err(StorageError::io("write", dir.path())(io::ErrorKind::StorageFull.into()))
        });
        assert!(result.unwrap_err().is_full());
        assert_eq!(fs::read(dir.path().join(NAME)).unwrap(), b"");
    }
}
