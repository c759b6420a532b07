//! The database of one state machine. On a host, it closes its files while it is idle, and opens them again
//! when it is used.
//!
//! A node may give up its database only for a fault of its own disk, which `Damage` lists: see `Store::failure`.
//! Suppose that a replicated command leaves data that SQLite reports as damaged. Every node would get that
//! report, and if each one deleted its database, no copy would be left.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, TryLockError};
use std::time::{Duration, Instant};

use raft_rsm::ReadScope;
use rusqlite::Connection;

use crate::bookmark::{self, CommitId};
use crate::checkpoints::Checkpoints;
use crate::checksums::{CHECKSUMS, ChecksumFile};
use crate::damage::Damage;
use crate::error::{refusal, to_io, wait_for_descriptors, wait_for_descriptors_while, wait_while};
use crate::folder::Folder;
use crate::image::{self, Head, statements};
use crate::incoming::Incoming;
use crate::views::{NoView, OpenFile, View};
use crate::writer::{Change, Writer};
use crate::{AddFunctions, SqlError, lock, upkeep};

/// An idle database closes without a checkpoint if its write-ahead log (WAL) has at most this many pages.
/// That avoids a sync.
const KEPT_WAL_PAGES: u32 = 64;

/// Whether a database has the process's resources to itself, or shares them with other databases.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(crate) enum Share {
    /// The database belongs to a single node, and stays open.
    Whole,
    /// The database is one of many on a host, and closes while it is idle.
    Part,
}

impl Share {
    /// The largest size, in bytes, at which all pages of a database are checked when it is opened.
    fn checked_bytes_max(self) -> u64 {
        match self {
            Share::Whole => 256 * 1024 * 1024,
            Share::Part => 1024 * 1024,
        }
    }

    fn idle_views_max(self) -> usize {
        match self {
            Share::Whole => usize::MAX,
            Share::Part => 1,
        }
    }
}

pub(crate) struct Store {
    /// `None` for a database in memory.
    folder: Option<Folder>,
    add_functions: AddFunctions,
    pub(crate) share: Share,
    /// Locked during each command. Code that needs both locks takes this one before that of `file`.
    state: Mutex<State>,
    /// The file that queries read. During a restore, this is still the old one.
    file: Mutex<Option<Arc<OpenFile>>>,
    used_at: Mutex<Instant>,
    /// When `suspect_damage` last checked all pages.
    searched_at: Mutex<Option<Instant>>,
    /// The damage that was found. Each later use of the database fails.
    damage: OnceLock<String>,
    /// Whether the first migration is postponed until an entry has a date.
    pub(crate) lacks_schema: AtomicBool,
    /// The latest result of `Writer::wants_commit`, which the node can read here without the lock of `state`.
    pub(crate) wants_commit: AtomicBool,
}

enum State {
    /// The writer has an in-memory database, or a restored file that is not saved yet. That file is
    /// `restoring.db`, unless it has come straight from the leader.
    Detached(Box<Writer>, Option<Box<Incoming>>),
    Open(Box<Open>),
    /// The files are closed. Holds the id of the latest database commit, and the uncommitted changes, which
    /// are repeated at the next use.
    Idle(CommitId, Vec<Change>),
    Ended,
}

/// The order of the fields matters, because they are dropped from top to bottom. The writer's connection
/// removes the WAL, so it must close after the checkpoints' connection. `file` must outlive both connections:
/// see `raw.rs`.
struct Open {
    checkpoints: Checkpoints,
    writer: Writer,
    file: Arc<OpenFile>,
}

impl Store {
    pub(crate) fn in_memory(writer: Writer, add_functions: AddFunctions) -> Arc<Store> {
        Store::new(None, add_functions, Share::Whole, State::Detached(Box::new(writer), None))
    }

    /// Opens or creates the database in `folder`.
    pub(crate) fn open(folder: Folder, share: Share) -> io::Result<Arc<Store>> {
        let store = Store::new(Some(folder.clone()), folder.add_functions, share, State::Ended);
        let mut state = lock(&store.state);
        wait_for_descriptors(|| folder.recover())?;
        Incoming::remove_all(&folder)?;
        *state = State::Open(store.open_files(&folder)?);
        drop(state);
        Ok(store)
    }

    fn new(
        folder: Option<Folder>,
        add_functions: AddFunctions,
        share: Share,
        state: State,
    ) -> Arc<Store> {
        Arc::new(Store {
            folder,
            add_functions,
            share,
            state: Mutex::new(state),
            file: Mutex::default(),
            used_at: Mutex::new(Instant::now()),
            searched_at: Mutex::default(),
            damage: OnceLock::new(),
            lacks_schema: false.into(),
            wants_commit: false.into(),
        })
    }

    pub(crate) fn folder(&self) -> Option<&Folder> {
        self.folder.as_ref()
    }

    fn open_files(self: &Arc<Store>, folder: &Folder) -> io::Result<Box<Open>> {
        let (mut writer, pages) = wait_for_descriptors(|| {
            upkeep::make_room(self.share);
            folder.open()
        })?;
        let file = OpenFile::new(folder.clone(), pages, self.share.idle_views_max());
        let checkpoints =
            Checkpoints::start(&mut writer.connection, folder.clone(), Arc::clone(&file));
        let open = Box::new(Open { checkpoints, writer, file });
        let is_short = open.file.pages.bytes() <= self.share.checked_bytes_max();
        let is_checked = open.file.pages.are_new || is_short;
        if is_short && !open.file.pages.are_new {
            open.file.pages.check_all().map_err(|error| with_way_out(error, folder))?;
        }
        *lock(&self.file) = Some(Arc::clone(&open.file));
        self.mark_used();
        upkeep::watch(self, &open.file, is_checked);
        Ok(open)
    }

    /// Opens the files again if they are closed, and repeats the uncommitted changes.
    fn wake(self: &Arc<Store>, state: &mut State) -> io::Result<()> {
        self.check_intact()?;
        let (Some(folder), State::Idle(commit, changes)) = (&self.folder, &mut *state) else {
            return Ok(());
        };
        let replaced = || {
            io::Error::other(
                "state.db was removed or replaced while the node ran; restart the node",
            )
        };
        if !folder.has_database() {
            return Err(replaced());
        }
        let mut open = self.open_files(folder).map_err(|error| self.failure(error))?;
        let (found_commit, _) = open.file.pages.position();
        let is_same = found_commit == *commit;
        let redone = match is_same {
            true => open.writer.redo(std::mem::take(changes)).map_err(SqlError::into_io),
            false => Err(replaced()),
        };
        *state = State::Open(open);
        redone.inspect_err(|_| self.close(state))
    }

    /// Like [`Store::wake`], but waits for room on a full disk, because a failure would stop the node. Even
    /// reopening a database needs room: SQLite creates its shared-memory file anew each time, and another
    /// program may have used the room that the old file has freed.
    fn wake_patiently(self: &Arc<Store>, state: &mut State) -> io::Result<()> {
        wait_while(|error| error.kind() == io::ErrorKind::StorageFull, || self.wake(state))
    }

    /// Runs `work` with the writer. An error from `work` means that the database has failed.
    pub(crate) fn with_writer<T>(
        self: &Arc<Store>,
        work: impl FnOnce(&mut Writer) -> Result<T, SqlError>,
    ) -> io::Result<T> {
        let mut state = lock(&self.state);
        self.wake_patiently(&mut state)?;
        let writer = match &mut *state {
            State::Detached(writer, _) => writer,
            State::Open(open) => &mut open.writer,
            State::Idle(..) | State::Ended => return Err(closed()),
        };
        let result = work(writer);
        self.wants_commit.store(writer.wants_commit(), Ordering::Relaxed);
        self.mark_used();
        result.map_err(|error| self.failure(error.into_io()))
    }

    /// Commits, and adds `frame` to the bookmark. A save replaces the bookmark, and syncs.
    pub(crate) fn commit(self: &Arc<Store>, frame: &[u8], is_save: bool) -> io::Result<()> {
        let mut state = lock(&self.state);
        self.wake_patiently(&mut state)?;
        self.mark_used();
        self.wants_commit.store(false, Ordering::Relaxed);
        // Once SQLite has committed, no error may have the kind `StorageFull`. That kind tells the node that
        // the commit has not happened, and that it can try again.
        let after_commit = |error| match self.failure(error) {
            error if error.kind() == io::ErrorKind::InvalidData => error,
            error => io::Error::other(error),
        };
        match &mut *state {
            State::Open(open) => {
                let Open { checkpoints, writer, file } = &mut **open;
                let first_row = is_save.then(|| file.pages.position().0.row_of_next_save());
                let shrinks = writer.wants_to_shrink();
                let commit =
                    || writer.commit(frame, first_row).map(|id| (id, file.wal_length.pages()));
                let committed = file.pages.committed(commit).map_err(after_commit)?;
                committed.map_err(|error| self.failure(error.into_io()))?;
                if is_save {
                    file.pages.wal.file.sync_data().map_err(after_commit)?;
                    file.pages.saved();
                }
                checkpoints.committed(&writer.connection).map_err(after_commit)?;
                if shrinks {
                    self.shrink_file(&mut state).map_err(after_commit)?;
                }
                Ok(())
            }
            State::Detached(writer, incoming) => {
                // An in-memory database gets a fixed rowid, because it may run in a simulation, which must be
                // deterministic. A random rowid is needed only for the page checksums, which it does not have.
                let first_row =
                    is_save.then(|| self.folder.as_ref().map_or(1, |_| bookmark::random_row()));
                let shrinks = writer.wants_to_shrink();
                let commit = writer.commit(frame, first_row).map_err(SqlError::into_io)?;
                let Some(folder) = &self.folder else {
                    if shrinks
                        && let Ok(shrunk) =
                            self.shrunk_in_memory(writer).inspect_err(warn_not_shrunk)
                    {
                        **writer = shrunk;
                    }
                    return Ok(());
                };
                let checksums = incoming.as_ref().map(|it| it.checkpoint(&writer.connection));
                let checksums = checksums.transpose().map_err(io::Error::other)?;
                let incoming = incoming.take();
                self.close(&mut state);
                let replace = || {
                    incoming.map_or(Ok(()), |it| folder.adopt(*it))?;
                    folder.save_restore()?;
                    wait_for_descriptors(|| folder.recover())?;
                    if let Some(checksums) = checksums {
                        ChecksumFile::new(&folder.path).replace(commit, &checksums);
                    }
                    self.open_files(folder)
                };
                *state = State::Open(replace().map_err(io::Error::other)?);
                Ok(())
            }
            State::Idle(..) | State::Ended => Err(closed()),
        }
    }

    /// Replaces the file, which has just been committed, by a copy without free pages: see `shrink.rs`.
    fn shrink_file(self: &Arc<Store>, state: &mut State) -> io::Result<()> {
        let (Some(folder), State::Open(open)) = (&self.folder, &*state) else { return Ok(()) };
        let path = folder.path.display();
        tracing::info!(folder = %path, bytes = open.file.pages.bytes(), "shrinking the database; requests wait meanwhile");
        let written = folder.write_shrunk(&open.writer);
        // The copy gets new checksums, which would hide any damage that it has taken over.
        open.file.pages.check_all()?;
        let Ok(bytes) = written.inspect_err(warn_not_shrunk) else { return Ok(()) };
        let (commit, _) = open.file.pages.position();
        self.close(state);
        folder.save_restore()?;
        wait_for_descriptors(|| folder.recover())?;
        tracing::info!(folder = %path, bytes, "the database has shrunk");
        *state = State::Idle(commit, Vec::new());
        self.wake_patiently(state)
    }

    fn shrunk_in_memory(&self, writer: &Writer) -> io::Result<Writer> {
        let scratch = tempfile::NamedTempFile::new()?;
        let shrink = || {
            let copy = image::copy_into_memory(&writer.write_shrunk(scratch.path())?)?;
            let shrunk = Writer::new(copy, self.add_functions)?;
            shrunk.set_up().map(|()| shrunk)
        };
        shrink().map_err(SqlError::into_io)
    }

    /// Replaces the state by that of an image. Queries see the old state until the next commit.
    pub(crate) fn restore(self: &Arc<Store>, image: &mut dyn Read) -> io::Result<()> {
        let head = Head::read(image)?;
        let connection = match (&self.folder, &head) {
            (Some(folder), Head::Pages(size)) => folder.begin_restore(Some((*size, image)))?,
            (Some(folder), Head::Statements) => folder.begin_restore(None)?,
            (None, Head::Pages(size)) => image::read_into_memory(*size, image)?,
            (None, Head::Statements) => Connection::open_in_memory().map_err(to_io)?,
        };
        let writer = Writer::new(connection, self.add_functions).map_err(SqlError::into_io)?;
        if let Head::Statements = head {
            statements::read(&writer.connection, image)?;
        }
        self.detach(writer, None)
    }

    /// Like [`Store::restore`], for an image that is in a file already.
    pub(crate) fn restore_incoming(self: &Arc<Store>, incoming: Box<Incoming>) -> io::Result<()> {
        let writer = Writer::new(incoming.connect()?, self.add_functions);
        self.detach(writer.map_err(SqlError::into_io)?, Some(incoming))
    }

    fn detach(
        self: &Arc<Store>,
        writer: Writer,
        incoming: Option<Box<Incoming>>,
    ) -> io::Result<()> {
        let version = writer.set_up().and_then(|()| writer.version()).map_err(SqlError::into_io)?;
        let mut state = lock(&self.state);
        self.wake_patiently(&mut state)?;
        *state = State::Detached(Box::new(writer), incoming);
        self.lacks_schema.store(version == 0, Ordering::Relaxed);
        Ok(())
    }

    /// Begins the read transaction of a snapshot, which sees the latest commit.
    pub(crate) fn view(self: &Arc<Store>) -> io::Result<View> {
        self.begin_view(|| true, OpenFile::view)
    }

    /// Begins the read transaction of a query.
    pub(crate) fn view_for_query(self: &Arc<Store>, scope: Option<&ReadScope>) -> io::Result<View> {
        let is_wanted = || !scope.is_some_and(ReadScope::is_abandoned);
        self.begin_view(is_wanted, |file| {
            file.wal_length.wait_if_long();
            scope.map_or_else(|| file.view(), |scope| scope.pin(|| file.view()))
        })
    }

    fn begin_view(
        self: &Arc<Store>,
        is_wanted: impl Fn() -> bool,
        begin: impl Fn(&Arc<OpenFile>) -> Result<View, NoView>,
    ) -> io::Result<View> {
        self.check_intact()?;
        self.mark_used();
        let attempt = || loop {
            match begin(&self.open_file()?) {
                Ok(view) => return Ok(view),
                // A restore has replaced the file.
                Err(NoView::Closed) => {}
                Err(NoView::Failed(error)) => return Err(error.into_io()),
            }
        };
        wait_for_descriptors_while(is_wanted, attempt).map_err(|error| self.failure(error))
    }

    /// Returns the file for queries, and opens it if necessary.
    pub(crate) fn open_file(self: &Arc<Store>) -> io::Result<Arc<OpenFile>> {
        if let Some(file) = lock(&self.file).clone() {
            return Ok(file);
        }
        let mut state = lock(&self.state);
        self.wake(&mut state)?;
        lock(&self.file).clone().ok_or_else(closed)
    }

    /// Returns the error with which the node stops. If SQLite reports damage, the checksums decide whether
    /// the node may give up this database. If they all match, the disk is not at fault. The other nodes may
    /// then have the same problem, and this copy may be the best one, so it is kept.
    pub(crate) fn failure(&self, error: io::Error) -> io::Error {
        if error.kind() != io::ErrorKind::InvalidData || self.damage.get().is_some() {
            return error;
        }
        if Damage::is_cause_of(&error) {
            return self.damaged(&error);
        }
        let file = lock(&self.file).clone();
        match file.map(|file| file.pages.check_all()) {
            Some(Err(found)) if Damage::is_cause_of(&found) => self.damaged(&found),
            Some(Err(failure)) => failure,
            Some(Ok(())) => {
                refusal(format!("{error}; all pages match their checksums, so the files are kept"))
            }
            None => io::Error::other(error),
        }
    }

    fn damaged(&self, error: &io::Error) -> io::Error {
        let problem = self.damage.get_or_init(|| error.to_string());
        io::Error::new(io::ErrorKind::InvalidData, problem.clone())
    }

    /// Looks for damage after a query has failed with SQLite's error for a damaged database. A wrong
    /// full-text index can cause that error at each query, so the search runs at most once a minute.
    pub(crate) fn suspect_damage(&self) {
        let mut searched_at = lock(&self.searched_at);
        if searched_at.is_none_or(|at| at.elapsed() >= Duration::from_mins(1)) {
            self.failure(io::ErrorKind::InvalidData.into());
            *searched_at = Some(Instant::now());
        }
    }

    /// Returns whether `file` is still the file that new queries read.
    pub(crate) fn uses(&self, file: &Arc<OpenFile>) -> bool {
        lock(&self.file).as_ref().is_some_and(|own| Arc::ptr_eq(own, file))
    }

    /// Fails if damage was found.
    pub(crate) fn check_intact(&self) -> io::Result<()> {
        self.damage.get().map_or(Ok(()), |problem| {
            Err(io::Error::new(io::ErrorKind::InvalidData, problem.clone()))
        })
    }

    fn mark_used(&self) {
        if self.share == Share::Part {
            *lock(&self.used_at) = Instant::now();
        }
    }

    pub(crate) fn unused_for(&self) -> Duration {
        lock(&self.used_at).elapsed()
    }

    /// Closes the files unless they are in use. With `drops_changes`, they are closed even if there are
    /// uncommitted changes, which are then made again at the next use. Returns whether the files were closed.
    pub(crate) fn rest(&self, drops_changes: bool) -> bool {
        let mut state = match self.state.try_lock() {
            Ok(state) => state,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return false,
        };
        let State::Open(open) = &*state else { return false };
        let mut file = lock(&self.file);
        // `self.file`, `open` and its checkpoints have one reference each. Any further reference belongs to a
        // reader.
        let is_being_read = Arc::strong_count(&open.file) > 3;
        let must_keep_changes = open.writer.has_changes() && !drops_changes;
        if is_being_read || must_keep_changes {
            return false;
        }
        *file = None;
        drop(file);
        let State::Open(open) = std::mem::replace(&mut *state, State::Ended) else { return false };
        let Open { checkpoints, writer, file } = *open;
        let (commit, wal_pages) = file.pages.position();
        file.close();
        drop(checkpoints);
        // Keeps SQLite from deleting the files of the WAL when the connection closes. On a full disk, they
        // could not be created again, and the database could not be reopened.
        writer.keep_wal();
        if wal_pages > KEPT_WAL_PAGES && self.damage.get().is_none() {
            let _ = writer.connection.busy_timeout(Duration::ZERO);
            let _ = writer.connection.execute_batch("PRAGMA main.wal_checkpoint(TRUNCATE)");
        }
        *state = State::Idle(commit, writer.close());
        true
    }

    /// Closes the database for good. Read transactions that have already begun can still read it.
    pub(crate) fn end(&self) {
        self.close(&mut lock(&self.state));
    }

    fn close(&self, state: &mut State) {
        let file = lock(&self.file).take();
        if let Some(file) = &file {
            file.close();
        }
        if let (State::Open(open), Some(_)) = (&*state, self.damage.get()) {
            open.writer.keep_wal();
        }
        *state = State::Ended;
    }
}

/// Logs how to keep a damaged database, because the node may have no other copy.
fn with_way_out(error: io::Error, folder: &Folder) -> io::Error {
    let checksums = folder.path.join(CHECKSUMS);
    tracing::warn!(%error, "if no other copy exists, delete {} to use the database as it is", checksums.display());
    error
}

fn warn_not_shrunk(error: &io::Error) {
    tracing::warn!(%error, "the database keeps its size; make room for a copy of its rows, and repeat the command");
}

fn closed() -> io::Error {
    io::Error::other("the database is closed")
}
