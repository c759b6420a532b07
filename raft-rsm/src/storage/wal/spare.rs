//! Fills the file of the next segment with zeroes, on another thread.
//!
//! A sync is fastest if its record has replaced durable zeroes. If the log writes the zeroes itself,
//! they take about a quarter of its time.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::channel::oneshot;

use super::super::fs::{File, FileSystem};
use super::segment;
use crate::runtime::Runtime;

/// Each piece of this size has its own sync, so that no sync of the log waits long for the disk.
const PIECE_BYTES: usize = 1024 * 1024;
/// A disk with room for fewer segments gets no spare file.
const ROOM_SEGMENTS_MIN: u64 = 8;

/// A temporary file, which each start removes. After any error, the log works without it.
pub(super) struct Spare(oneshot::Receiver<(Arc<dyn File>, PathBuf)>);

impl Spare {
    pub(super) fn begin(
        fs: &dyn FileSystem,
        runtime: &dyn Runtime,
        dir: &Path,
        bytes: u64,
    ) -> Spare {
        let (done, spare) = oneshot::channel();
        // No segment has the number 0. The other thread uses no names, so it may outlive the lock of
        // the directory.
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
        Spare(spare)
    }

    /// Returns the file if it is ready. Leaves `spare` in place only if it is still being filled.
    pub(super) fn take(spare: &mut Option<Spare>) -> Option<(Arc<dyn File>, PathBuf)> {
        let ended = spare.as_mut()?.0.try_recv().transpose()?;
        *spare = None;
        ended.ok()
    }
}
