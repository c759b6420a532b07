//! Moves SQLite's write-ahead log (WAL) into the database. SQLite would do this in a commit, and commands
//! would wait for its syncs. Here a thread does most of the work.
//!
//! The WAL starts from its beginning only if a transaction finds all its pages moved. Under load the thread
//! never gets that far, so the writer moves the last few pages itself.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::error::{lacks_descriptors, to_io};
use crate::folder::Folder;
use crate::views::OpenFile;
use crate::{SqlError, lock};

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
    pub(crate) fn pages(&self) -> u32 {
        self.pages.load(Ordering::Relaxed).cast_unsigned()
    }

    /// Must precede each query.
    pub(crate) fn wait_if_long(&self) {
        // The other new queries wait for this lock.
        let mut waited_at = lock(&self.waited_at_pages);
        let pages = || self.pages.load(Ordering::Relaxed);
        let began = Instant::now();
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
    /// The length of the WAL when the latest thread was started, in pages.
    started_at_pages: i32,
    /// Each checkpoint has a thread of its own, so an idle database has none.
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    /// Another connection than that of the writer. The first checkpoint opens it.
    connection: Mutex<Option<Connection>>,
    folder: Folder,
    /// Whether the thread has moved all pages that it has found, so no reader is in the way.
    is_nearly_done: AtomicBool,
    failure: Mutex<Option<io::Error>>,
    file: Arc<OpenFile>,
}

impl Checkpoints {
    pub(crate) fn start(
        writer: &mut Connection,
        folder: Folder,
        file: Arc<OpenFile>,
    ) -> Checkpoints {
        let length = Arc::clone(&file.wal_length);
        // The hook replaces SQLite's automatic checkpoints. It fails only for a borrowed connection.
        let _ = writer.wal_hook(Some(move |_: &mut rusqlite::hooks::Wal, pages| {
            length.pages.store(pages, Ordering::Relaxed);
            Ok(())
        }));
        let shared = Shared {
            connection: Mutex::default(),
            folder,
            is_nearly_done: false.into(),
            failure: Mutex::default(),
            file,
        };
        Checkpoints { shared: Arc::new(shared), started_at_pages: 0, thread: None }
    }

    /// Must follow each commit of `writer`.
    pub(crate) fn committed(&mut self, writer: &Connection) -> io::Result<()> {
        let Shared { file, is_nearly_done, failure, .. } = &*self.shared;
        lock(failure).take().map_or(Ok(()), Err)?;
        let pages = file.wal_length.pages.load(Ordering::Relaxed);
        let has_grown = !(self.started_at_pages..self.started_at_pages.saturating_add(STEP_PAGES))
            .contains(&pages);
        if is_nearly_done.swap(false, Ordering::Relaxed) && pages >= LONG_PAGES {
            checkpoint(writer, file)?;
        } else if has_grown && self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
            self.started_at_pages = pages;
            let shared = Arc::clone(&self.shared);
            // Without a thread, the pages stay in the WAL until the next attempt.
            self.thread = thread::Builder::new()
                .name("raft-checkpoint".to_owned())
                .spawn(move || shared.run())
                .ok();
        }
        Ok(())
    }
}

impl Shared {
    fn run(&self) {
        // A long query delays the checkpoint. The sync keeps unwritten pages from piling up.
        let moved = self.file.pages.wal.file.sync_data().and_then(|()| {
            match &mut *lock(&self.connection) {
                Some(connection) => checkpoint(connection, &self.file),
                none => checkpoint(
                    none.insert(self.folder.connect().map_err(SqlError::into_io)?),
                    &self.file,
                ),
            }
        });
        match moved {
            Ok(is_complete) => self.is_nearly_done.store(is_complete, Ordering::Relaxed),
            Err(error) if lacks_descriptors(&error) => {}
            Err(error) => *lock(&self.failure) = Some(error),
        }
    }
}

impl Drop for Checkpoints {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Returns whether all pages are moved. On a full disk they stay in the WAL, which loses nothing.
fn checkpoint(connection: &Connection, file: &OpenFile) -> io::Result<bool> {
    let mut is_complete = false;
    let moved = file.pages.moved_by(|| {
        let counts =
            connection.query_one("PRAGMA main.wal_checkpoint(PASSIVE)", [], |row| row.try_into());
        let (is_busy, frames, moved): (bool, i64, i64) = counts.map_err(to_io)?;
        is_complete = !is_busy && frames == moved;
        Ok(u32::try_from(moved).unwrap_or(0))
    });
    match moved {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(false),
        moved => moved.map(|()| is_complete),
    }
}
