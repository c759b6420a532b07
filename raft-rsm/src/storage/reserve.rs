//! Disk space that the log can still use when the disk is full.
//!
//! An election needs a few small writes, and linearizable reads need a leader. Another program can
//! take all free space at any time, so the reserve is a file of zeroes.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::Env;
use super::fs::{File, FileSystem};
use super::wal::Spare;
use crate::error::is_full;
use crate::sync::lock;

const NAME: &str = "reserve";

pub(super) struct Reserve {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    /// The prepared next file of the log. On a full disk, it is freed before the reserve.
    spare: Arc<Spare>,
    /// The size of the whole reserve, in bytes.
    bytes: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether a node watches the free space. Otherwise there is no reserve.
    is_watched: bool,
    file: Option<Arc<dyn File>>,
    /// Whether a write of the log has found the disk full, and has not succeeded since.
    is_needed: bool,
}

impl Reserve {
    pub(super) fn new(env: &Env, spare: Arc<Spare>) -> Reserve {
        let (fs, dir) = (Arc::clone(&env.fs), env.options.dir.clone());
        let bytes = (env.options.segment_bytes / 16).clamp(1024, 4 * 1024 * 1024);
        Reserve { fs, dir, spare, bytes, state: Mutex::default() }
    }

    pub(super) fn is_watched(&self) -> bool {
        lock(&self.state).is_watched
    }

    /// Completes the reserve if possible, and returns how many bytes of new entries fit on the disk.
    pub(super) fn room_bytes(&self) -> u64 {
        let mut state = lock(&self.state);
        state.is_watched = true;
        // The free space minus a margin as large as the reserve. The margin is for the zeroes that
        // the log writes ahead, and for the file system's own data.
        let room =
            || self.fs.available_bytes(&self.dir).unwrap_or(u64::MAX).saturating_sub(self.bytes);
        // If less than about one log file fits on the disk, the prepared next log file is freed.
        if room() < 16 * self.bytes {
            self.spare.discard();
        }
        // If `fill` fails for another reason than a full disk, the node works without a reserve.
        if state.is_needed || self.fill(&mut state, room).is_err_and(|error| is_full(&error)) {
            return 0;
        }
        room()
    }

    fn fill(&self, state: &mut State, room: impl Fn() -> u64) -> io::Result<()> {
        let file = match &state.file {
            Some(file) => file,
            None => {
                let path = self.dir.join(NAME);
                state.file.insert(self.fs.open(&path).or_else(|_| self.fs.create(&path))?)
            }
        };
        let held = file.len_bytes()?;
        match self.bytes.saturating_sub(held) {
            0 => Ok(()),
            missing if missing > room() => Err(io::ErrorKind::StorageFull.into()),
            missing => file.write_at(&vec![0; usize::try_from(missing).unwrap_or(0)], held),
        }
    }

    /// Frees a part of the reserve for a write that has found the disk full. Returns `false` if
    /// nothing is left. The part is small, because other programs can take the space too.
    pub(super) fn release(&self) -> bool {
        if self.spare.discard() {
            return true;
        }
        let mut state = lock(&self.state);
        state.is_needed = true;
        let Some(file) = &state.file else { return false };
        let held = file.len_bytes().unwrap_or(0);
        held > 0 && file.set_len(held.saturating_sub(self.bytes / 16)).is_ok()
    }

    /// Records that the write that needed [`Reserve::release`] has succeeded.
    pub(super) fn was_enough(&self) {
        lock(&self.state).is_needed = false;
    }
}
