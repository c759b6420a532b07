//! Moves SQLite's write-ahead log (WAL) into the database. SQLite would do this in a commit, and commands
//! would wait for its syncs. Here a thread does most of the work.
//!
//! The WAL starts from its beginning only if a transaction finds all its pages moved. Under load the thread
//! never gets that far, so the writer moves the last few pages itself.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::error::to_io;
use crate::lock;

/// The thread runs whenever the WAL has grown by this many pages.
const STEP_PAGES: i32 = 256;
/// From this length on, the writer completes the thread's checkpoints.
const LONG_PAGES: i32 = 4096;
/// From this length on, new queries wait for the WAL to start again.
const TOO_LONG_PAGES: i32 = 16_384;
const WAIT_MAX: Duration = Duration::from_secs(2);

/// A checkpoint never completes while the queries follow each other without a gap. This type makes a gap.
#[derive(Default)]
pub(crate) struct WalLength {
    /// The length after the latest commit.
    pages: AtomicI32,
    /// The length at which a wait was in vain, because of a long read. The next one is at twice that.
    waited_at_pages: Mutex<i32>,
}

impl WalLength {
    /// Must precede each query.
    pub(crate) fn wait_if_long(&self) {
        // The other new queries wait for this lock.
        let mut waited_at = lock(&self.waited_at_pages);
        let (pages, began) = (|| self.pages.load(Ordering::Relaxed), Instant::now());
        if pages() < *waited_at {
            *waited_at = 0;
        }
        while pages() >= TOO_LONG_PAGES.max(waited_at.saturating_mul(2)) {
            if began.elapsed() > WAIT_MAX {
                *waited_at = pages();
            }
            thread::sleep(Duration::from_millis(1));
        }
    }
}

pub(crate) struct Checkpoints {
    shared: Arc<Shared>,
    /// The length of the WAL when the thread was last woken, in pages.
    woken_at_pages: i32,
    /// `None` only while this value is dropped.
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

struct Shared {
    wal: File,
    length: Arc<WalLength>,
    /// Whether the thread has moved all pages that it has found, so no reader is in the way.
    is_nearly_done: AtomicBool,
    failure: Mutex<Option<io::Error>>,
}

impl Checkpoints {
    /// `own` is another connection to the database of `writer`.
    pub(crate) fn start(
        writer: &mut Connection,
        own: Connection,
        wal: File,
        length: Arc<WalLength>,
    ) -> io::Result<Checkpoints> {
        let (is_nearly_done, failure) = Default::default();
        let shared = Arc::new(Shared { wal, length, is_nearly_done, failure });
        let (for_hook, for_thread) = (Arc::clone(&shared), Arc::clone(&shared));
        // The hook replaces SQLite's automatic checkpoints.
        let hook = writer.wal_hook(Some(move |_: &mut rusqlite::hooks::Wal, pages| {
            for_hook.length.pages.store(pages, Ordering::Relaxed);
            Ok(())
        }));
        hook.map_err(to_io)?;
        let (wake, woken) = mpsc::sync_channel(1);
        let thread =
            thread::Builder::new().name("raft-checkpoint".to_owned()).spawn(move || {
                for () in woken {
                    // A long query delays the checkpoint. The sync keeps unwritten pages from piling up.
                    match for_thread.wal.sync_data().and_then(|()| checkpoint(&own)) {
                        Ok(is_complete) => {
                            for_thread.is_nearly_done.store(is_complete, Ordering::Relaxed)
                        }
                        Err(error) => *lock(&for_thread.failure) = Some(error),
                    }
                }
            })?;
        Ok(Checkpoints { shared, woken_at_pages: 0, thread: Some((wake, thread)) })
    }

    /// Must follow each commit of `writer`. With `syncs`, it makes the commit durable.
    pub(crate) fn committed(&mut self, writer: &Connection, syncs: bool) -> io::Result<()> {
        let Shared { wal, length, is_nearly_done, failure } = &*self.shared;
        if syncs {
            wal.sync_data()?;
        }
        lock(failure).take().map_or(Ok(()), Err)?;
        let pages = length.pages.load(Ordering::Relaxed);
        if is_nearly_done.swap(false, Ordering::Relaxed) && pages >= LONG_PAGES {
            checkpoint(writer)?;
        } else if !(self.woken_at_pages..self.woken_at_pages.saturating_add(STEP_PAGES))
            .contains(&pages)
        {
            self.woken_at_pages = pages;
            // A full channel wakes the thread anyway.
            let _ = self.thread.as_ref().map(|(wake, _)| wake.try_send(()));
        }
        Ok(())
    }
}

impl Drop for Checkpoints {
    fn drop(&mut self) {
        if let Some((wake, thread)) = self.thread.take() {
            drop(wake);
            let _ = thread.join();
        }
    }
}

/// Returns whether all pages are moved. On a full disk they stay in the WAL, which loses nothing.
fn checkpoint(connection: &Connection) -> io::Result<bool> {
    let is_complete = |row: &rusqlite::Row<'_>| {
        Ok(row.get::<_, i64>(0)? == 0 && row.get::<_, i64>(1)? == row.get::<_, i64>(2)?)
    };
    match connection
        .query_one("PRAGMA main.wal_checkpoint(PASSIVE)", [], is_complete)
        .map_err(to_io)
    {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(false),
        result => result,
    }
}
