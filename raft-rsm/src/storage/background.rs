//! Paces the writes that run beside the log: snapshots, and the file of the next segment.
//!
//! A sync of the log waits for earlier writes to the same disk, and all commands wait for that sync.
//! So while the log is being written, a background file is synced in small steps, and the disk is left to the
//! log after each step. Beside an idle log, the file is written at full speed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::fs::File;

/// The shortest step beside a busy log.
const STEP_BYTES_MIN: u64 = 256 * 1024;

/// The step beside an idle log. A single sync at the end of a large file would take long, and the log's next
/// sync would have to wait for it.
const STEP_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The pause after a step is this many times as long as the step's sync, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 2;

/// Limits how much the pauses slow a snapshot down on a slow disk.
const PAUSE_MAX: Duration = Duration::from_millis(4);

/// Counts the bytes that a log has appended. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogTraffic(Arc<AtomicU64>);

impl LogTraffic {
    pub(crate) fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The syncs of one background file.
#[derive(Debug)]
pub(crate) struct Steps {
    traffic: LogTraffic,
    /// The count of `traffic` before the latest sync.
    log_bytes: u64,
    /// The length of the file at the latest sync.
    synced: u64,
}

impl Steps {
    pub(crate) fn beside(traffic: &LogTraffic) -> Steps {
        Steps { traffic: traffic.clone(), log_bytes: traffic.bytes(), synced: 0 }
    }

    /// Syncs `file` if it has grown by a step. `written` is its length in bytes.
    pub(super) fn sync_if_due(&mut self, file: &dyn File, written: u64) -> io::Result<()> {
        let log_bytes = self.traffic.bytes();
        let appended = log_bytes - self.log_bytes;
        if written - self.synced < step_bytes(appended) {
            return Ok(());
        }
        self.log_bytes = log_bytes;
        self.synced = written;
        let began = Instant::now();
        file.sync()?;
        // A simulator runs each piece of blocking work in one step, so there the log is always idle.
        if appended > 0 {
            thread::sleep((began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
        }
        Ok(())
    }
}

/// A step is at least as long as the data that the log has `appended` since the previous step. Otherwise the
/// log could grow faster than the snapshot that is to replace it, and fill the disk.
fn step_bytes(appended: u64) -> u64 {
    match appended {
        0 => STEP_BYTES_MAX,
        _ => appended.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::fs::{FileSystem, StdFileSystem};

    /// Returns after how many bytes the first sync comes, if the log has appended `log_bytes`.
    fn first_step(log_bytes: u64) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let file = StdFileSystem.create(&dir.path().join("file")).unwrap();
        let traffic = LogTraffic::default();
        traffic.add(1 << 30);
        let mut steps = Steps::beside(&traffic);
        traffic.add(log_bytes);
        for written in (0..=STEP_BYTES_MAX).step_by(1024) {
            steps.sync_if_due(&*file, written).unwrap();
            if steps.synced > 0 {
                break;
            }
        }
        steps.synced
    }

    #[test]
    fn steps_are_short_only_beside_a_busy_log() {
        assert_eq!(first_step(0), STEP_BYTES_MAX);
        assert_eq!(first_step(100), STEP_BYTES_MIN);
    }

    #[test]
    fn steps_keep_up_with_the_log() {
        assert_eq!(first_step(3 * STEP_BYTES_MIN), 3 * STEP_BYTES_MIN);
        assert_eq!(first_step(2 * STEP_BYTES_MAX), STEP_BYTES_MAX);
    }
}
