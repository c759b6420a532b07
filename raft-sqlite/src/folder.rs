//! The files in the folder that the node provides.
//!
//! A crash during a restore must leave either the old database or the whole new one. The new database must
//! also never be opened with the old write-ahead log (WAL), because SQLite would apply the old pages to it.
//! So the rename to `restored.db` is the moment at which a restore takes effect. `Folder::recover` then
//! deletes the old WAL, and syncs the folder, before it gives the file its final name.
//!
//! ```text
//! state.db       the database, with state.db-wal and state.db-shm
//! checksums      the checksums of the database's pages
//! migrations     the checksums of the migrations that have run
//! trial          while the node tries a migration
//! .incoming-*    while the leader's snapshot arrives; it then becomes restoring.db
//! restoring.db   while a snapshot is restored, or the database shrinks
//! restored.db    the same file once it is saved, until it has replaced the database
//! damaged        written by earlier releases after a page had changed on this disk
//! ```

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use raft_rsm::storage::fs::{FileSystem, StdFileSystem};
use rusqlite::{Connection, OpenFlags};

use crate::bookmark::{self, CommitId};
use crate::checksums::CHECKSUMS;
use crate::damage::Damage;
use crate::error::{refusal, to_io, wait_for_descriptors};
use crate::image::Size;
use crate::incoming::Incoming;
use crate::pages::{Found, Pages};
use crate::writer::Writer;
use crate::{AddFunctions, SqlError, private_file};

const DATABASE: &str = "state.db";
const WAL: &str = "state.db-wal";
const SHARED_MEMORY: &str = "state.db-shm";
const RESTORING: &str = "restoring.db";
const RESTORING_JOURNAL: &str = "restoring.db-journal";
const RESTORED: &str = "restored.db";
const DAMAGED: &str = "damaged";

/// A commit does not sync, but a checkpoint does. So a power failure can lose only the latest commits.
const SETTINGS: &str = "
    PRAGMA synchronous = NORMAL;
    PRAGMA checkpoint_fullfsync = ON;
    PRAGMA journal_size_limit = 268435456;";

#[derive(Clone)]
pub(crate) struct Folder {
    pub(crate) path: PathBuf,
    pub(crate) add_functions: AddFunctions,
}

impl Folder {
    /// Cleans up after a restore: `restoring.db` is deleted, and `restored.db` replaces the database. Then
    /// fails if an earlier release has marked the database as damaged.
    pub(crate) fn recover(&self) -> io::Result<()> {
        self.remove(RESTORING)?;
        self.remove(RESTORING_JOURNAL)?;
        if self.path.join(RESTORED).try_exists()? {
            [WAL, SHARED_MEMORY, CHECKSUMS].into_iter().try_for_each(|name| self.remove(name))?;
            self.sync()?;
            self.rename(RESTORED, DATABASE)?;
        }
        match fs::read_to_string(self.path.join(DAMAGED)) {
            Ok(problem) => Err(io::Error::new(io::ErrorKind::InvalidData, problem)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Opens or creates the database. The returned `Pages` must outlive the writer, because closing their
    /// file releases the writer's locks: see `raw.rs`.
    pub(crate) fn open(&self) -> io::Result<(Writer, Pages)> {
        self.check_access()?;
        let had_wal = self.path.join(WAL).try_exists()?;
        private_file::prepare(&self.path.join(DATABASE));
        let connection = self.connect().map_err(|error| self.diagnose(error))?;
        let writer = Writer::new(connection, self.add_functions).map_err(io::Error::other)?;
        let prepared = self.prepare(writer).map_err(|error| self.diagnose(error))?;
        let Some((writer, found)) = prepared else {
            let error = self.diagnose(SqlError::new(format!(
                "{DATABASE} was not created by a node; move it away, and pass it to the command `restore`"
            )));
            return Err(if error.kind() == io::ErrorKind::Other { refusal(error) } else { error });
        };
        let wal = File::options().read(true).write(true).open(self.path.join(WAL))?;
        if !had_wal {
            self.sync()?;
        }
        let pages = Pages::open(&self.path.join(DATABASE), wal, &found, &writer.connection);
        if pages.as_ref().is_err_and(Damage::is_cause_of) {
            writer.keep_wal();
        }
        Ok((writer, pages?))
    }

    /// Fails with the error of the operating system if the database cannot be opened, for example because a
    /// permission is missing. The function only checks the permissions. If it opened and closed the file, it
    /// could release the locks of a view that still reads the database: see `raw.rs`.
    fn check_access(&self) -> io::Result<()> {
        #[cfg(unix)]
        for path in [
            self.path.clone(),
            self.path.join(DATABASE),
            self.path.join(WAL),
            self.path.join(SHARED_MEMORY),
        ] {
            use rustix::fs::Access;
            match rustix::fs::access(&path, Access::READ_OK | Access::WRITE_OK) {
                Err(rustix::io::Errno::NOENT) if path != self.path => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns `None` if the database is not that of a node.
    fn prepare(&self, mut writer: Writer) -> Result<Option<(Writer, Found)>, SqlError> {
        let has = |sql| writer.connection.prepare(sql).and_then(|mut it| it.exists([]));
        // One damaged byte can make the schema look empty. So a database counts as new only if it also has at
        // most one page.
        let is_new =
            !has("SELECT 1 FROM sqlite_schema")? && Size::of(&writer.connection)?.pages <= 1;
        if !is_new && !has("SELECT 1 FROM sqlite_schema WHERE name = '_raft_bookmark'")? {
            return Ok(None);
        }
        let mode = writer
            .connection
            .query_one("PRAGMA journal_mode = WAL", [], |row| row.get::<_, String>(0))?;
        if mode != "wal" {
            return Err(SqlError::new(
                "SQLite cannot keep a write-ahead log here; use a local disk",
            ));
        }
        if is_new {
            self.remove(CHECKSUMS).map_err(|error| SqlError::new(error.to_string()))?;
        }
        writer.set_up()?;
        let commit = match CommitId::read(&writer.connection)? {
            Some(commit) => commit,
            // The bookmark has no row. The file `checksums` is only created after the first row, so its
            // existence shows that the bookmark has been lost.
            None if self.path.join(CHECKSUMS).exists() && writer.version()? > 0 => {
                return Err(SqlError::new("the bookmark of the database is gone"));
            }
            None => writer.commit(&[], Some(bookmark::random_row()))?,
        };
        let Size { page_bytes, pages } = Size::of(&writer.connection)?;
        // Asks for the length of the WAL. SQLite before 3.51 does not know `NOOP`, and runs a real checkpoint
        // instead. That checkpoint can fail, so an error is ignored.
        let frames =
            writer.connection.query_one("PRAGMA wal_checkpoint(NOOP)", [], |row| row.get(1)).ok();
        let is_checkpointed = rusqlite::version_number() < 3_051_000;
        Ok(Some((writer, Found { commit, page_bytes, pages, frames, is_checkpointed })))
    }

    /// Returns the error for a database that does not open. The checksums decide whether the database is
    /// damaged, because SQLite's error code is unreliable. SQLite reports an intact file as damaged if it
    /// cannot accept the file's schema. Conversely, some real damage causes other error codes.
    fn diagnose(&self, error: SqlError) -> io::Error {
        let may_hide_damage = !error.is_local()
            || error.is_damage()
            || error.primary_code() == rusqlite::ffi::SQLITE_READONLY;
        if !may_hide_damage {
            return error.into_io();
        }
        if !self.path.join(CHECKSUMS).exists() {
            return error.into_io();
        }
        private_file::prepare(&self.path.join(WAL));
        let wal = File::options().read(true).append(true).create(true).open(self.path.join(WAL));
        let differences =
            match wal.and_then(|wal| Pages::differences(&self.path.join(DATABASE), wal)) {
                Ok(differences) => differences,
                Err(failure) => return failure,
            };
        match differences.as_deref() {
            Some([]) => refusal(format!("{error}; all pages match their checksums")),
            Some([page]) => Damage::Page(*page).into(),
            // Several differing pages do not prove that the database is damaged, because the checksums may
            // belong to another database file.
            Some(_) | None => error.into_io(),
        }
    }

    pub(crate) fn has_database(&self) -> bool {
        self.path.join(DATABASE).exists()
    }

    pub(crate) fn connect(&self) -> Result<Connection, SqlError> {
        let connection = Connection::open(self.file(DATABASE))?;
        connection.execute_batch(SETTINGS)?;
        Ok(connection)
    }

    pub(crate) fn connect_to_read(&self) -> Result<Connection, SqlError> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        Ok(Connection::open_with_flags(self.file(DATABASE), flags)?)
    }

    /// Creates `restoring.db`, into which a snapshot is restored, and fills it with `pages` if they are
    /// given. The file needs no journal, because it is deleted after a crash.
    pub(crate) fn begin_restore(
        &self,
        pages: Option<(Size, &mut dyn Read)>,
    ) -> io::Result<Connection> {
        self.remove(RESTORING)?;
        private_file::prepare(&self.path.join(RESTORING));
        if let Some((size, image)) = pages {
            let mut file = wait_for_descriptors(|| File::create(self.path.join(RESTORING)))?;
            size.copy(image, |block| file.write_all(block))?;
        }
        wait_for_descriptors(|| {
            let connection = Connection::open(self.file(RESTORING)).map_err(to_io)?;
            let settings =
                "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -16384";
            connection.execute_batch(settings).map_err(to_io).map(|()| connection)
        })
    }

    /// Renames the received file to `restoring.db`. Its connection must be closed.
    pub(crate) fn adopt(&self, incoming: Incoming) -> io::Result<()> {
        fs::rename(&incoming.path, self.path.join(RESTORING))
    }

    /// Writes `restoring.db` as a copy without free pages, and returns its size in bytes. A failure leaves no file.
    pub(crate) fn write_shrunk(&self, writer: &Writer) -> io::Result<u64> {
        let path = self.path.join(RESTORING);
        // Some file systems report a full disk only at the sync.
        let sync = |()| File::options().write(true).open(&path)?.sync_all();
        if let Err(error) =
            writer.write_shrunk(&path).map(drop).map_err(SqlError::into_io).and_then(sync)
        {
            self.remove(RESTORING)?;
            return Err(error);
        }
        Ok(path.metadata()?.len())
    }

    /// Syncs `restoring.db`, which must be closed, and renames it to `restored.db`. From then on, that file
    /// counts as the database.
    pub(crate) fn save_restore(&self) -> io::Result<()> {
        wait_for_descriptors(|| File::options().write(true).open(self.path.join(RESTORING)))?
            .sync_all()?;
        self.rename(RESTORING, RESTORED)
    }

    /// Returns the path of a file for SQLite. A relative path gets the prefix `./`, because SQLite would read
    /// a path that begins with `file:` as a URI.
    fn file(&self, name: &str) -> PathBuf {
        Path::new(".").join(&self.path).join(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))?;
        self.sync()
    }

    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        match fs::remove_file(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn sync(&self) -> io::Result<()> {
        wait_for_descriptors(|| StdFileSystem.sync_dir(&self.path))
    }
}
