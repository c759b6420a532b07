//! Moves a database into a cluster, and out of one.

use std::fs::{File, TryLockError};
use std::io;
use std::mem::ManuallyDrop;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, Inspection, Recovery};
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Cluster, NodeId, Options, Raft, block_on, with_causes};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, OpenFlags, ffi};
use tempfile::TempDir;

use crate::guard::{Clock, LAST_ROWID};
use crate::image::Size;
use crate::outline::Outline;
use crate::plain_version::version_of;
use crate::schema::check_tables;
use crate::writer::Writer;
use crate::{
    SqlError, SqlMachine, Sqlite, keys, lock, migrations, plain_time, private_file, quoted, shrink,
};

/// The timeout for an export's temporary node. It is a week, so that even a very large database can finish.
const WAIT_MAX: Duration = Duration::from_hours(7 * 24);

/// Writes a backup with the content of the SQLite database `file` to the empty or absent directory `backup`.
/// The command `restore` starts a cluster from that backup, and `group restore` a group. A program of
/// `raft_service::run` also takes the file itself for `restore --from`.
///
/// The file must fit some version N of `M`: it must have all tables, columns, unique keys, indexes, views and
/// triggers that exist after the first N migrations. It may have further objects. The cluster runs only the
/// later migrations. If the file fits several versions, its `user_version` decides, unless the later migrations
/// fail on the file. Otherwise the version with the most similar schema is taken. The file may lack a unique key
/// that the later migrations add or remove.
///
/// The call does not change the file, and other programs may use it meanwhile. The call needs free space for
/// four copies of the database in the parent directory of `backup`.
///
/// # Errors
/// The file is no intact database, has no schema of `M`, or has a violated foreign key. Or the backup
/// cannot be written.
pub fn import<M: SqlMachine>(file: &Path, backup: &Path) -> io::Result<()> {
    let scratch = scratch_beside(backup)?;
    let copy = scratch.path().join("copy.db");
    let refused = |error| io::Error::other(format!("cannot import {}: {error}", file.display()));
    let (version, log_time, size) = copy_for_import::<M>(file, &copy).map_err(refused)?;
    let view =
        move |image: &mut dyn io::Write| size.copy(&mut File::open(&copy)?, size.begin(image)?);
    Inspection::back_up_image(&view, version, log_time, &scratch.path().join("node"), backup)
        .map(drop)
        .map_err(failure)
}

/// Copies `file` to `to`. Returns the version of the service whose schema the copy has, its log time and
/// its size.
fn copy_for_import<M: SqlMachine>(
    file: &Path,
    to: &Path,
) -> Result<(u32, Duration, Size), SqlError> {
    let first = to.with_extension("first");
    let copy = copy_of(file, &first)?;
    add_functions::<M>(&copy)?;
    copy.execute_batch("PRAGMA journal_mode = DELETE")?;
    if let Some(problem) = check_tables(&copy)? {
        return Err(SqlError::new(format!("it is damaged: {problem}")));
    }
    let has_last_rowid = |table: &String| {
        let select = format!("SELECT 1 FROM {} WHERE _rowid_ = {}", quoted(table), i64::MAX);
        copy.prepare(&select).and_then(|mut it| it.exists([])).unwrap_or(false)
    };
    if let Some(table) = tables(&copy, "rootpage > 0")?.into_iter().find(has_last_rowid) {
        return Err(SqlError::new(format!("in the table {table}, {LAST_ROWID}")));
    }
    keys::check_all(&copy)?;
    let log_time = plain_time::take(&copy)?;
    // Drops the statistics of `ANALYZE`. A command could change these tables, and only a restarted node would
    // read them again. The nodes would then choose different query plans, and return rows in different
    // orders.
    drop_tables(&copy, r"name LIKE 'sqlite\_stat%' ESCAPE '\'")?;
    let version = version_of::<M>(&copy, &|version| migrated::<M>(&first, version, log_time))?;
    drop_tables(&copy, "name = '_raft_bookmark'")?;
    copy.pragma_update(None, "user_version", version)?;
    // Turns `auto_vacuum` off, because the page checksums rely on a database file that never shrinks.
    copy.execute_batch("PRAGMA auto_vacuum = NONE")?;
    // Free pages may still hold deleted rows.
    Ok((version, log_time, Size::of(&shrink::write_copy(&copy, to)?)?))
}

/// Runs the migrations after `version` on the scratch copy `file`, and rolls them back. Returns the resulting
/// schema, or `None` if a migration fails.
fn migrated<M: SqlMachine>(
    file: &Path,
    version: u32,
    log_time: Duration,
) -> Result<Option<Outline>, SqlError> {
    let mut writer = Writer::new(Connection::open(Path::new(".").join(file))?, M::add_functions)?;
    writer.set_up()?;
    let clock = Clock::new(log_time, Some(SystemTime::now()));
    let mut later = version + 1..=migrations::latest::<M>();
    match later.try_for_each(|to| migrations::run::<M>(&mut writer, clock, to).map(drop)) {
        Err(error) if error.is_local() => Err(error),
        Err(_) => Ok(None),
        Ok(()) => Outline::of(&writer.connection).map(Some),
    }
}

/// Writes the state in the directory `backup` to the absent `file`, as an SQLite database without the node's
/// bookmark table. The directory may also be that of a stopped node. A program of `raft_service::run` does
/// this for `backup --plain`. The file gets the view `_raft_log_time`, from which [`import`] continues the log time.
/// On Unix, only its owner can read it.
///
/// The call replays the log of the backup in a temporary node, which opens no port. The call needs free space
/// for four copies of the database in the parent directory of `file`.
///
/// # Errors
/// The backup is damaged or belongs to another service, or `file` exists or cannot be written.
pub fn export<M: SqlMachine>(backup: &Path, file: &Path) -> io::Result<()> {
    let exists = || {
        io::Error::new(io::ErrorKind::AlreadyExists, format!("{} exists already", file.display()))
    };
    if file.try_exists()? {
        return Err(exists());
    }
    let scratch = scratch_beside(file)?;
    let node = scratch.path().join("node");
    let copy = scratch.path().join("copy.db");
    Inspection::back_up_with(&mut Sqlite::<M>::default(), backup, &node).map_err(failure)?;
    // The temporary node applies at least one entry, which begins its cluster.
    let log_time = Arc::default();
    block_on(async {
        let raft = start_alone(Sqlite::<M>::reporting_time(&log_time), &node).await?;
        let saved = apply_and_save(&raft).await;
        raft.shutdown().await;
        saved
    })?;
    let write = || {
        let source = Connection::open(Path::new(".").join(&node).join("state/state.db"))?;
        add_functions::<M>(&source)?;
        drop_tables(&source, "name = '_raft_bookmark'")?;
        plain_time::put(&source, *lock(&log_time))?;
        shrink::write_copy(&source, &copy).map(drop)
    };
    write().map_err(SqlError::into_io)?;
    File::options().write(true).open(&copy)?.sync_all()?;
    tempfile::TempPath::try_from_path(copy)?.persist_noclobber(file).map_err(|error| error.error)
}

/// Starts the backup in `dir` as the only voter of a new cluster.
async fn start_alone<M: SqlMachine>(machine: Sqlite<M>, dir: &Path) -> io::Result<Raft<Sqlite<M>>> {
    let id = NodeId(1);
    let runtime = Arc::new(ThreadRuntime::new());
    // Node 2 does not exist, and is listed only to keep the temporary node from running later migrations. A
    // version comes into force only when all members offer it, which node 2 never does.
    let members =
        Cluster::new([(id, "localhost:1"), (NodeId(2), "localhost:2")]).map_err(failure)?;
    let recovery =
        Recovery::open(dir, Arc::new(StdFileSystem), runtime.clone()).await.map_err(failure)?;
    recovery.begin_cluster_as(id, &members).await.map_err(failure)?;
    let storage = FileStorage::open(
        FileStorageOptions::new(dir, None, id),
        Arc::new(StdFileSystem),
        runtime.clone(),
    );
    let storage = Arc::new(storage.await.map_err(failure)?);
    let transport = MemoryNetwork::new(runtime.clone(), MemoryOptions::default()).transport(id);
    let mut options = Options::new(id);
    options.request_timeout = WAIT_MAX;
    options.snapshot_timeout = WAIT_MAX;
    Raft::start(options, machine, storage, transport, runtime).await.map_err(failure)
}

/// Returns when the database has all entries of the log.
async fn apply_and_save<M: SqlMachine>(raft: &Raft<Sqlite<M>>) -> io::Result<()> {
    while raft.leadership().is_none() {
        if !raft.status().running {
            return Err(failure(raft.stopped().await));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    raft.snapshot().await.map(drop).map_err(failure)
}

/// Copies a database to a new file, and opens the copy.
fn copy_of(file: &Path, to: &Path) -> Result<Connection, SqlError> {
    let open = |path: &Path, flags| Connection::open_with_flags(Path::new(".").join(path), flags);
    private_file::prepare(to);
    let back_up = || {
        let source = open(file, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        let mut copy = open(to, OpenFlags::default())?;
        if Backup::new(&source, &mut copy)?.step(-1)? != StepResult::Done {
            return Err(reason_for_busy(file, to));
        }
        Ok(copy)
    };
    match back_up() {
        // Before it reads, SQLite must roll back a leftover journal, or create an index for a write-ahead log.
        // Both need write access and a suitable file system, so SQLite does that on copies.
        Err(error)
            if [ffi::SQLITE_READONLY, ffi::SQLITE_CANTOPEN].contains(&error.primary_code())
                || error.lacks_file_system_support() =>
        {
            copy_files(file, to).map_err(|error| SqlError::new(error.to_string()))?;
            Ok(open(to, OpenFlags::default())?)
        }
        copied => copied,
    }
}

/// Finds out why SQLite could not copy `file` to `to`. SQLite reports a file system without locks as
/// `SQLITE_BUSY`, as if another program held a lock.
fn reason_for_busy(file: &Path, to: &Path) -> SqlError {
    let lacks_locks = |file: &File| {
        let locked = file.try_lock_shared().map(|()| file.unlock());
        matches!(locked, Err(TryLockError::Error(_)))
    };
    if File::open(to).is_ok_and(|to| lacks_locks(&to)) {
        return SqlError::new(
            "the target has no locks, as on some network file systems; choose a local disk",
        );
    }
    // The file stays open, because closing it would release the locks of this program's other connections.
    if File::open(file).is_ok_and(|file| lacks_locks(&ManuallyDrop::new(file))) {
        return SqlError { code: ffi::SQLITE_IOERR_LOCK, message: "it has no locks".to_owned() };
    }
    SqlError::new("another program has locked the database; try again")
}

/// Copies the file of a database, and its journal or write-ahead log, without their permissions. No lock protects
/// the files, so this fails if one of them changes meanwhile.
fn copy_files(file: &Path, to: &Path) -> io::Result<()> {
    let files = |database: &Path| {
        ["", "-journal", "-wal"].map(|suffix| {
            let mut name = database.as_os_str().to_owned();
            name.push(suffix);
            name
        })
    };
    let sources = files(&file.canonicalize()?);
    let stamp = |path| std::fs::metadata(path).ok().map(|it| (it.len(), it.modified().ok()));
    let before = sources.each_ref().map(stamp);
    for (from, to) in sources.iter().zip(files(to)) {
        match File::open(from) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            source => {
                private_file::prepare(to.as_ref());
                io::copy(&mut source?, &mut File::create(to)?)?;
            }
        }
    }
    match sources.each_ref().map(stamp) == before {
        true => Ok(()),
        false => Err(io::Error::other("another program writes to it; stop that program first")),
    }
}

/// Adds the functions that a schema can use on a node.
fn add_functions<M: SqlMachine>(connection: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
    connection.create_scalar_function("log_time", 0, flags, |_| Ok(0))?;
    M::add_functions(connection)
}

fn tables(connection: &Connection, condition: &str) -> Result<Vec<String>, SqlError> {
    let mut select = connection
        .prepare(&format!("SELECT name FROM sqlite_schema WHERE type = 'table' AND {condition}"))?;
    Ok(select.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?)
}

fn drop_tables(connection: &Connection, condition: &str) -> Result<(), SqlError> {
    let drop =
        |name: &String| Ok(connection.execute_batch(&format!("DROP TABLE {}", quoted(name)))?);
    tables(connection, condition)?.iter().try_for_each(drop)
}

/// Returns a temporary folder next to `path`, because that disk is expected to have room for the data.
fn scratch_beside(path: &Path) -> io::Result<TempDir> {
    let parent =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    builder.prefix(".raft-sqlite-").tempdir_in(parent)
}

fn failure(error: impl std::error::Error) -> io::Error {
    io::Error::other(with_causes(&error))
}
