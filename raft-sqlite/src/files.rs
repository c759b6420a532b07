//! The files in the folder that the node provides, and the connections that read them.
//!
//! ```text
//! state.db       the database, with state.db-wal and state.db-shm
//! restoring.db   while a snapshot is restored
//! restored.db    the same file once it is saved, until it has replaced the database
//! damaged        SQLite has found the database damaged, so the next start rebuilds it
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_rsm::storage::fs::{FileSystem, StdFileSystem};
use rusqlite::{Connection, OpenFlags, StatementStatus};

use crate::checkpoints::{Checkpoints, WalLength};
use crate::error::to_io;
use crate::guard::{Guard, prepare_own, run_own};
use crate::writer::Writer;
use crate::{SqlError, lock};

const DATABASE: &str = "state.db";
const WAL: &str = "state.db-wal";
const SHARED_MEMORY: &str = "state.db-shm";
const RESTORING: &str = "restoring.db";
const RESTORED: &str = "restored.db";
const DAMAGED: &str = "damaged";

/// A commit does not sync, but a checkpoint does. So a power failure can lose only the latest commits.
const SETTINGS: &str = "
    PRAGMA synchronous = NORMAL;
    PRAGMA checkpoint_fullfsync = ON;
    PRAGMA journal_size_limit = 268435456;";

pub(crate) struct Folder {
    path: PathBuf,
    views: Mutex<Views>,
    wal_length: Arc<WalLength>,
}

#[derive(Default)]
struct Views {
    idle: Vec<View>,
    /// How often a restore has replaced the file.
    generation: u64,
}

/// A connection that can only read.
pub(crate) struct View {
    pub(crate) connection: Connection,
    guard: Arc<Guard>,
    generation: u64,
}

impl Folder {
    pub(crate) fn new(path: &Path) -> Folder {
        Folder { path: path.to_owned(), views: Mutex::default(), wal_length: Arc::default() }
    }

    /// Opens or creates the database. Completes a saved restore first, and discards an unsaved one.
    pub(crate) fn open(&self) -> io::Result<(Writer, Checkpoints)> {
        // No view may open while the database and its WAL do not belong together.
        let mut views = lock(&self.views);
        *views = Views { idle: Vec::new(), generation: views.generation + 1 };
        self.remove(RESTORING)?;
        if self.path.join(RESTORED).try_exists()? {
            [WAL, SHARED_MEMORY, DAMAGED].into_iter().try_for_each(|name| self.remove(name))?;
            self.sync()?;
            self.rename(RESTORED, DATABASE)?;
        }
        if let Ok(problem) = fs::read_to_string(self.path.join(DAMAGED)) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
        }
        let mut writer = Writer::new(self.connect()?).map_err(SqlError::into_io)?;
        let has =
            |sql| writer.connection.prepare(sql).and_then(|mut it| it.exists([])).map_err(to_io);
        if has("SELECT 1 FROM sqlite_schema")?
            && !has("SELECT 1 FROM sqlite_schema WHERE name = '_raft_bookmark'")?
        {
            return Err(io::Error::other(format!(
                "{DATABASE} was not created by a node; move it away, and insert its rows by commands"
            )));
        }
        let mode = writer
            .connection
            .query_one("PRAGMA journal_mode = WAL", [], |row| row.get::<_, String>(0));
        if mode.map_err(to_io)? != "wal" {
            return Err(io::Error::other(
                "SQLite cannot keep a write-ahead log here; use a local disk",
            ));
        }
        writer.set_up().map_err(SqlError::into_io)?;
        // SQLite locks no byte of this file, so closing it releases no lock.
        let wal = File::options().write(true).open(self.path.join(WAL))?;
        self.sync()?;
        let length = Arc::clone(&self.wal_length);
        let checkpoints = Checkpoints::start(&mut writer.connection, self.connect()?, wal, length)?;
        Ok((writer, checkpoints))
    }

    fn connect(&self) -> io::Result<Connection> {
        let connection = Connection::open(self.file(DATABASE)).map_err(to_io)?;
        connection.execute_batch(SETTINGS).map_err(to_io)?;
        Ok(connection)
    }

    /// Creates the file into which a snapshot is restored. A crash discards it, so it needs no journal.
    pub(crate) fn begin_restore(&self) -> io::Result<Connection> {
        self.remove(RESTORING)?;
        let connection = Connection::open(self.file(RESTORING)).map_err(to_io)?;
        let settings =
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -16384";
        connection.execute_batch(settings).map_err(to_io)?;
        Ok(connection)
    }

    /// Makes the closed file of a restore durable. From then on, it is the database.
    pub(crate) fn save_restore(&self) -> io::Result<()> {
        File::options().write(true).open(self.path.join(RESTORING))?.sync_all()?;
        self.rename(RESTORING, RESTORED)
    }

    /// Begins a read transaction, which sees the latest commit.
    pub(crate) fn view(&self) -> Result<View, SqlError> {
        let mut views = lock(&self.views);
        let view = match views.idle.pop() {
            Some(view) => view,
            None => {
                let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
                let mut connection = Connection::open_with_flags(self.file(DATABASE), flags)?;
                connection.set_prepared_statement_cache_capacity(64);
                let guard = Guard::install(&mut connection)?;
                View { connection, guard, generation: views.generation }
            }
        };
        // Only the first read begins the transaction, and opens the WAL.
        run_own(&view.connection, "BEGIN")?;
        let mut read = prepare_own(&view.connection, "SELECT 1 FROM sqlite_schema LIMIT 1")?;
        read.exists([])?;
        let is_new_schema = read.reset_status(StatementStatus::RePrepare) > 0;
        drop(read);
        if is_new_schema {
            // A cached statement would report its old columns.
            view.connection.flush_prepared_statement_cache();
        }
        Ok(view)
    }

    /// Answers a query from the latest commit.
    pub(crate) fn query<T>(
        &self,
        time: Duration,
        work: impl FnOnce(&Connection) -> Result<T, SqlError>,
    ) -> Result<T, SqlError> {
        self.wal_length.wait_if_long();
        let view = self.view()?;
        let answer = view.guard.run(time, false, || work(&view.connection));
        let ended = run_own(&view.connection, "COMMIT");
        let mut views = lock(&self.views);
        if ended.is_ok() && view.generation == views.generation {
            views.idle.push(view);
        }
        answer
    }

    /// Closes the idle views. The writer must be the last connection that closes, to remove the WAL.
    pub(crate) fn close_views(&self) {
        let mut views = lock(&self.views);
        *views = Views { idle: Vec::new(), generation: views.generation + 1 };
    }

    /// If `error` shows damage, makes sure that the next start knows. That start might not notice it.
    pub(crate) fn remember(&self, error: io::Error) -> io::Error {
        if error.kind() != io::ErrorKind::InvalidData {
            return error;
        }
        let marker = self.path.join(DAMAGED);
        let advice = match fs::write(&marker, error.to_string()) {
            Ok(()) => format!(
                "restart the node, which then rebuilds the database; to keep it, delete {} first",
                marker.display()
            ),
            Err(_) => format!("move {} away, and restart the node", self.path.display()),
        };
        io::Error::new(error.kind(), format!("{error}; {advice}"))
    }

    /// SQLite takes a name that begins with `file:` for a URI.
    fn file(&self, name: &str) -> PathBuf {
        Path::new(".").join(&self.path).join(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))?;
        self.sync()
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn sync(&self) -> io::Result<()> {
        StdFileSystem.sync_dir(&self.path)
    }
}
