//! Runs checkpoints, which move the pages of SQLite's write-ahead log (WAL) into the database file. SQLite
//! would do this during a commit, and commands would wait for its syncs. Here a thread does most of the work.
//!
//! SQLite reuses the WAL from its beginning only if a new transaction finds that all pages are already in the
//! database file. Under load, commits add pages while the thread works, so the WAL would grow without limit.
//! Therefore the writer, the connection that applies commands, moves the last few pages itself, between two
//! transactions.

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

/// A background checkpoint starts whenever the WAL has grown by this many pages.
const STEP_PAGES: i32 = 256;
/// A background checkpoint leaves behind the pages that were committed while it ran. The writer moves these
/// remaining pages itself if the whole WAL has at least this many pages.
const LONG_PAGES: i32 = 4096;
/// If the WAL has at least this many pages, new queries wait until SQLite reuses it from its beginning.
const TOO_LONG_PAGES: i32 = 16_384;
/// The longest time for which a new query is held back while the WAL is too long.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Tracks the length of the WAL, and holds new queries back while the WAL is too long, so that the running
/// ones can end. This is needed because a checkpoint cannot move pages that were written after a running
/// query began. As long as some query is always running, no checkpoint completes, and the WAL grows.
#[derive(Default)]
pub(crate) struct WalLength {
    /// The length of the WAL after the latest commit, in pages.
    pages: AtomicI32,
    /// The length of the WAL at the last time that a query was held back for the full `WAIT_MAX`, or 0. Such
    /// a timeout means that a long read blocks the checkpoints. New queries are held back again only once the
    /// WAL has twice this length.
    waited_at_pages: Mutex<i32>,
}

impl WalLength {
    pub(crate) fn pages(&self) -> u32 {
        self.pages.load(Ordering::Relaxed).cast_unsigned()
    }

    /// Waits while the WAL is too long. Call this before each query.
    pub(crate) fn wait_if_long(&self) {
        // The lock is held during the whole wait, so all other new queries wait too.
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
    /// The thread's own connection, so that the writer can go on meanwhile. The first checkpoint opens it.
    connection: Mutex<Option<Connection>>,
    folder: Folder,
    /// Whether the thread's latest checkpoint has moved all pages that it found. If so, no query has blocked
    /// that checkpoint, and the writer only has to move the pages of the commits since then.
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

    /// Starts or completes a checkpoint if one is due. Call this after each commit of `writer`. If an earlier
    /// background checkpoint has failed, returns its error.
    pub(crate) fn committed(&mut self, writer: &Connection) -> io::Result<()> {
        let Shared { file, is_nearly_done, failure, .. } = &*self.shared;
        if let Some(error) = lock(failure).take() {
            return Err(error);
        }
        let pages = file.wal_length.pages.load(Ordering::Relaxed);
        let has_grown = !(self.started_at_pages..self.started_at_pages.saturating_add(STEP_PAGES))
            .contains(&pages);
        let was_nearly_done = is_nearly_done.swap(false, Ordering::Relaxed);
        if was_nearly_done && pages >= LONG_PAGES {
            checkpoint(writer, file)?;
        } else if has_grown && self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
            self.started_at_pages = pages;
            let shared = Arc::clone(&self.shared);
            // If the thread cannot be spawned, the pages stay in the WAL until the next attempt.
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
        // Syncs the WAL explicitly, instead of leaving that to the checkpoint. A long query can keep the
        // checkpoint from doing any work, and unsynced pages would then pile up in the cache of the operating
        // system.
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

/// Runs a checkpoint, and returns whether it has moved all pages. A full disk is not an error here, because
/// the pages stay safely in the WAL.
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
