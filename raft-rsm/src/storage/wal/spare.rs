//! Prepares the next segment's file in advance, by filling it with zeroes on another thread.
//!
//! A sync is fastest if its record overwrites zeroes that are already durable (see `append.rs`). Without a
//! prepared file, the thread that appends records must write these zeroes itself, and spends about a quarter
//! of its time on them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures::channel::oneshot;

use super::super::Env;
use super::super::background::{LogTraffic, Steps};
use super::super::fs::{File, create_empty};
use super::segment;
use crate::sync::lock;

/// The number of zeroes in one write.
const PART_BYTES: usize = 256 * 1024;
/// The next segment is prepared only if the disk has room for at least this many segments.
const ROOM_SEGMENTS_MIN: u64 = 8;

/// A file of zeroes, with its path.
pub(super) type Filled = (Arc<dyn File>, PathBuf);

/// The prepared file of the next segment. The file has a temporary name, so a restarting node deletes it as
/// unfinished. If the file is not ready when the next segment begins, the log creates a new file instead.
#[derive(Default)]
pub(in super::super) struct Spare(Mutex<Option<oneshot::Receiver<Filled>>>);

impl Spare {
    /// Starts writing zeroes to the next segment's file, on another thread. Does nothing while an
    /// earlier file is being filled or is still unused.
    pub(super) fn begin(&self, env: &Env, dir: &Path) {
        let fs = &*env.fs;
        let bytes = env.options.segment_bytes;
        let mut spare = lock(&self.0);
        if spare.is_some() {
            return;
        }
        let (done, filled) = oneshot::channel();
        *spare = Some(filled);
        // The temporary name uses segment number 0, which no real segment has. The thread that fills the file
        // might still be running after this node has unlocked the directory. The next process then removes
        // the file, and might create a new file with the same name. The thread cannot harm the new file,
        // because the thread uses only its open handle, and never the path.
        let path = segment::temporary_path(dir, 0);
        let has_room =
            fs.available_bytes(dir).is_some_and(|room| room / ROOM_SEGMENTS_MIN >= bytes);
        if !has_room {
            return;
        }
        let Ok(file) = create_empty(fs, &path) else { return };
        let traffic = env.log_traffic.clone();
        let fill = move || match fill_with_zeroes(&*file, bytes, &traffic, || done.is_canceled()) {
            Ok(()) => drop(done.send((file, path))),
            Err(_) => drop(file.set_len(0)),
        };
        env.runtime.spawn_blocking("spare segment", Box::new(fill));
    }

    /// Returns the file if it is ready.
    pub(super) fn take(&self) -> Option<Filled> {
        take(&mut lock(&self.0))
    }

    /// Empties the prepared file, to free its space. Returns `false` if no file was ready.
    pub(in super::super) fn discard(&self) -> bool {
        // The lock is held until the file is empty, so that `begin` cannot start to refill the same file in
        // the meantime.
        let mut spare = lock(&self.0);
        take(&mut spare).is_some_and(|(file, _)| file.set_len(0).is_ok())
    }
}

/// Writes `bytes` zeroes, and syncs them. Fails as soon as the file `is_unwanted`.
fn fill_with_zeroes(
    file: &dyn File,
    bytes: u64,
    traffic: &LogTraffic,
    is_unwanted: impl Fn() -> bool,
) -> io::Result<()> {
    let bytes = usize::try_from(bytes).unwrap_or(0);
    let zeroes = vec![0; bytes.min(PART_BYTES)];
    let mut steps = Steps::beside(traffic);
    for offset in (0..bytes).step_by(PART_BYTES) {
        if is_unwanted() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        steps.sync_if_due(file, offset as u64)?;
        file.write_at(&zeroes[..PART_BYTES.min(bytes - offset)], offset as u64)?;
    }
    file.sync()
}

fn take(spare: &mut Option<oneshot::Receiver<Filled>>) -> Option<Filled> {
    let ended = spare.as_mut()?.try_recv().transpose()?;
    *spare = None;
    ended.ok()
}
