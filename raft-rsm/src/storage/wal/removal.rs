//! Removes compacted segments, which are those before the segment with the log's first remaining entry.
//!
//! These segments are not needed for a restart, because the first record of each segment repeats the hard
//! state and the rest of the log's state. The oldest segment is removed first, and each removal is synced
//! before the next one. Otherwise a crash could leave a gap between the segments, which the next start
//! would report as damage.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::super::background::Freeing;
use super::super::fs::unlinked::Unlinked;
use super::super::reuse::UsedFiles;
use super::super::{Env, StorageError};
use super::{old_bytes, segment};
use crate::runtime::Runtime;
use crate::sync::lock;

pub(super) struct Removal {
    env: Env,
    dir: PathBuf,
    used: Arc<UsedFiles>,
    /// The number of the oldest segment, or `None` after an error. The mutex is held during a removal.
    oldest: Mutex<Option<u64>>,
    /// The number of the first segment that must stay.
    needed: AtomicU64,
    is_stopped: AtomicBool,
    /// The error from a failed removal. A removal on another thread cannot return its error to the caller, so
    /// the error is kept here until `check` returns it.
    error: Mutex<Option<StorageError>>,
}

impl Removal {
    pub(super) fn new(env: &Env, dir: PathBuf, used: Arc<UsedFiles>, oldest: u64) -> Arc<Removal> {
        Arc::new(Removal {
            env: env.clone(),
            dir,
            used,
            oldest: Mutex::new(Some(oldest)),
            needed: AtomicU64::new(oldest),
            is_stopped: AtomicBool::new(false),
            error: Mutex::default(),
        })
    }

    /// Removes the segments before number `needed`. If `runtime` is given, another thread removes them.
    /// Otherwise they are removed before this call returns.
    pub(super) fn begin(
        self: &Arc<Self>,
        needed: u64,
        runtime: Option<&dyn Runtime>,
    ) -> Result<(), StorageError> {
        if self.needed.fetch_max(needed, Ordering::SeqCst) >= needed {
            return Ok(());
        }
        let Some(runtime) = runtime else { return self.finish() };
        let removal = Arc::clone(self);
        runtime.spawn_blocking(
            "remove segments",
            Box::new(move || removal.remove(Some(Freeing::beside(&removal.env.log_traffic)))),
        );
        Ok(())
    }

    /// Whether the segment with this number must stay.
    pub(super) fn is_needed(&self, number: u64) -> bool {
        number >= self.needed.load(Ordering::SeqCst)
    }

    /// Removes all compacted segments that are left, and blocks until that is done.
    pub(super) fn finish(&self) -> Result<(), StorageError> {
        self.remove(None);
        self.check()
    }

    /// Returns an error if a removal has failed.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        lock(&self.error).take().map_or(Ok(()), Err)
    }

    /// Cancels the pending removals, and waits for the one that is in progress. Afterwards it is safe for
    /// another process to use the directory.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.needed.store(0, Ordering::SeqCst);
        drop(lock(&self.oldest));
    }

    /// Runs `work` while no segment is removed, unless the log has stopped. [`Removal::finish`] and [`Removal::stop`]
    /// wait for it, and [`Removal::check`] returns its error.
    pub(super) fn between_removals(&self, work: impl FnOnce() -> Result<(), StorageError>) {
        let _oldest = lock(&self.oldest);
        if !self.is_stopped.load(Ordering::SeqCst)
            && let Err(error) = work()
        {
            *lock(&self.error) = Some(error);
        }
    }

    fn remove_one(&self, number: u64, may_keep: bool) -> Result<Option<Unlinked>, StorageError> {
        if may_keep && old_bytes::keep(&self.used, &self.env, &self.dir, number)? {
            return Ok(None);
        }
        segment::remove(&*self.env.fs, &self.dir, number)
    }

    /// Without `freeing`, the space of each segment is freed at once, and no file is reused.
    fn remove(&self, mut freeing: Option<Freeing>) {
        let mut oldest = lock(&self.oldest);
        while let Some(number) = *oldest
            && number < self.needed.load(Ordering::SeqCst)
        {
            match self.remove_one(number, freeing.is_some()) {
                Ok(unlinked) => {
                    *oldest = Some(number + 1);
                    if let Some((freeing, file)) = freeing.as_mut().zip(unlinked) {
                        freeing.free(file);
                    }
                }
                // The failed removal may not be durable, so this segment may exist after a crash. No later
                // segment is removed, because that could leave a gap.
                Err(error) => {
                    *oldest = None;
                    *lock(&self.error) = Some(error);
                }
            }
        }
    }
}
