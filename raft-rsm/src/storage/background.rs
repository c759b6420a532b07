//! Paces the disk work that runs beside the log: snapshots, the file of the next segment, and removals.
//!
//! A sync of the log waits for earlier writes to the same disk, and all commands wait for that sync.
//! So while the log is being written, a background file is synced in small steps, and the disk is left to the
//! log after each step. Beside an idle log, the file is written at full speed.
//!
//! Freeing the space of a large file stalls the syncs too, above all if the file system tells the disk to discard
//! the blocks. So a removed file is shortened in steps.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::Env;
use super::fs::File;
use super::fs::unlinked::{self, Unlinked};
use crate::runtime::Job;

/// The shortest step beside a busy log.
const STEP_BYTES_MIN: u64 = 256 * 1024;

/// The step beside an idle log. A single sync at the end of a large file would take long, and the log's next
/// sync would have to wait for it.
const STEP_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The pause after a step is this many times as long as the step's sync, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 2;

/// Limits how much the pauses slow a snapshot down on a slow disk.
const PAUSE_MAX: Duration = Duration::from_millis(4);

/// The pause between two steps that free a removed file.
const FREE_PAUSE: Duration = Duration::from_millis(8);

/// The log counts as idle after this many such pauses without a write.
const QUIET_PAUSES_MAX: u32 = 4;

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

/// Frees the space of removed files, one after the other.
pub(super) struct Freeing {
    traffic: LogTraffic,
    /// The count of `traffic` before the latest step.
    log_bytes: u64,
    quiet_pauses: u32,
}

impl Freeing {
    pub(super) fn beside(traffic: &LogTraffic) -> Freeing {
        Freeing { traffic: traffic.clone(), log_bytes: traffic.bytes(), quiet_pauses: 0 }
    }

    pub(super) fn free(&mut self, mut file: Unlinked) {
        while file.shorten(self.next_step_bytes()) {
            thread::sleep(FREE_PAUSE);
        }
    }

    /// A step frees more than the log has appended since the previous one, so that removed files cannot pile up.
    /// An idle log may be waiting for space, or for a shutdown, so it gets everything at once.
    fn next_step_bytes(&mut self) -> u64 {
        let appended = self.traffic.bytes() - self.log_bytes;
        self.log_bytes += appended;
        self.quiet_pauses = if appended == 0 { self.quiet_pauses + 1 } else { 0 };
        match self.quiet_pauses > QUIET_PAUSES_MAX {
            true => u64::MAX,
            false => unlinked::STEP_BYTES_MIN.max(2 * appended),
        }
    }
}

/// Removes a snapshot that a newer one has replaced, or a temporary file, and frees its space on another thread. A
/// crash may bring a part of the file back, which does no harm beside the newer snapshot.
pub(crate) fn remove_old_snapshot(env: &Env, path: &Path) -> io::Result<()> {
    if let Some(file) = env.fs.unlink_to_free(path)? {
        let mut freeing = Freeing::beside(&env.log_traffic);
        env.runtime.spawn_job(Job::FreeFile, Box::new(move || freeing.free(file)));
    }
    Ok(())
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
    fn freeing_outruns_a_busy_log_and_ends_beside_an_idle_one() {
        let traffic = LogTraffic::default();
        let mut freeing = Freeing::beside(&traffic);
        let steps = [1, 0, 5 << 20, 0, 0, 0, 0, 0, 1].map(|appended| {
            traffic.add(appended);
            freeing.next_step_bytes()
        });
        let short = unlinked::STEP_BYTES_MIN;
        assert_eq!(steps, [short, short, 10 << 20, short, short, short, short, u64::MAX, short]);
    }

    #[test]
    fn steps_keep_up_with_the_log() {
        assert_eq!(first_step(3 * STEP_BYTES_MIN), 3 * STEP_BYTES_MIN);
        assert_eq!(first_step(2 * STEP_BYTES_MAX), STEP_BYTES_MAX);
    }
}
