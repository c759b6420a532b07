//! Fills the file of the next segment with zeroes, on another thread.
//!
//! A sync is fastest if its record has replaced durable zeroes. If the log writes the zeroes itself,
//! they take about a quarter of its time.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures::channel::oneshot;

use super::super::fs::{File, FileSystem};
use super::segment;
use crate::runtime::Runtime;
use crate::sync::lock;

/// Each piece of this size has its own sync, so that no sync of the log waits long for the disk.
const PIECE_BYTES: usize = 1024 * 1024;
/// The next segment is prepared only if the disk has room for at least this many segments.
const ROOM_SEGMENTS_MIN: u64 = 8;

/// A file of zeroes, with its path.
pub(super) type Filled = (Arc<dyn File>, PathBuf);

/// The prepared file of the next segment. Each start removes it. If it cannot be
/// prepared, the log creates a new file instead.
#[derive(Default)]
pub(in super::super) struct Spare(Mutex<Option<oneshot::Receiver<Filled>>>);

impl Spare {
    /// Begins to fill a file. Does nothing while an earlier file is being filled or is still unused.
    pub(super) fn begin(&self, fs: &dyn FileSystem, runtime: &dyn Runtime, dir: &Path, bytes: u64) {
        let mut spare = lock(&self.0);
        if spare.is_some() {
            return;
        }
        let (done, filled) = oneshot::channel();
        *spare = Some(filled);
        // The number 0 is free, because no segment has it. The filling thread uses only the open file,
        // not its name. So the thread does no harm if it runs on after the directory is unlocked.
        let path = segment::temporary_path(dir, 0);
        if fs.available_bytes(dir).is_some_and(|room| room / ROOM_SEGMENTS_MIN >= bytes)
            && let Ok(file) = segment::create_empty(fs, &path)
        {
            let fill = move || {
                let bytes = usize::try_from(bytes).unwrap_or(0);
                let zeroes = vec![0; bytes.min(PIECE_BYTES)];
                for offset in (0..bytes).step_by(PIECE_BYTES) {
                    let piece = &zeroes[..PIECE_BYTES.min(bytes - offset)];
                    if done.is_canceled()
                        || file.write_at(piece, offset as u64).and_then(|()| file.sync()).is_err()
                    {
                        return drop(file.set_len(0));
                    }
                }
                let _ = done.send((file, path));
            };
            runtime.spawn_blocking("spare segment", Box::new(fill));
        }
    }

    /// Returns the file if it is ready.
    pub(super) fn take(&self) -> Option<Filled> {
        take(&mut lock(&self.0))
    }

    /// Frees the space of the file if it is ready, and returns whether it was.
    pub(in super::super) fn discard(&self) -> bool {
        // The lock keeps `begin` from using the same file meanwhile.
        let mut spare = lock(&self.0);
        take(&mut spare).is_some_and(|(file, _)| file.set_len(0).is_ok())
    }
}

fn take(spare: &mut Option<oneshot::Receiver<Filled>>) -> Option<Filled> {
    let ended = spare.as_mut()?.try_recv().transpose()?;
    *spare = None;
    ended.ok()
}
