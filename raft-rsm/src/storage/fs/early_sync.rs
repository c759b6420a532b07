//! Syncs a large file on another thread while it is being written, so that its last sync is short.
//!
//! A call such as `sync_file_range` would need no thread. But it moves the data only as far as the disk's own
//! cache, which is large on a virtual machine.
//!
//! The operating system reports a failed write only to one sync. So the error of an early sync is kept, and the
//! writer's own sync returns it. Otherwise the writer would take lost data for durable.

use std::io;
use std::thread::{self, JoinHandle};

/// A drop does not wait. The file then stays open until the running sync has ended.
#[derive(Debug, Default)]
pub(super) struct EarlySync {
    thread: Option<JoinHandle<io::Result<()>>>,
    error: Option<io::Error>,
}

impl EarlySync {
    /// Does nothing if an earlier sync still runs or has failed, or if no thread can start.
    pub(super) fn start(&mut self, sync: impl FnOnce() -> io::Result<()> + Send + 'static) {
        if self.thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        self.error = self.finish().err();
        if self.error.is_none() {
            self.thread = thread::Builder::new().name("raft-sync".to_owned()).spawn(sync).ok();
        }
    }

    /// Waits for the running sync. Fails if any sync since the previous call has failed.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread
            .join()
            .map_err(|_| io::Error::other("the thread that syncs the file has panicked"))?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::super::{File, StdFile};
    use super::*;
    use crate::sync::lock;

    #[test]
    fn later_syncs_do_not_hide_an_error() {
        let mut early = EarlySync::default();
        early.start(|| Err(io::ErrorKind::StorageFull.into()));
        while !early.thread.as_ref().unwrap().is_finished() {
            thread::yield_now();
        }
        early.start(|| Ok(()));
        early.start(|| Ok(()));
        assert_eq!(early.finish().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn running_sync_neither_blocks_the_writer_nor_is_replaced() {
        let mut early = EarlySync::default();
        let (release, released) = channel();
        early.start(move || released.recv().unwrap());
        early.start(|| Ok(()));
        release.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
        assert_eq!(early.finish().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    /// This device refuses each sync, so the error shows that one has run.
    #[cfg(target_os = "linux")]
    #[test]
    fn write_back_of_a_file_starts_a_sync() {
        let file = StdFile::shared(std::fs::File::open("/dev/null").unwrap());
        file.start_write_back(0..1);
        let error = lock(&file.early_sync).finish().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }

    #[test]
    fn sync_of_a_file_returns_the_error_of_an_early_sync() {
        let file = StdFile::shared(tempfile::tempfile().unwrap());
        lock(&file.early_sync).start(|| Err(io::ErrorKind::StorageFull.into()));
        assert_eq!(file.sync().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
