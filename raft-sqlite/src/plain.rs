//! Moves a database into a cluster, and out of one.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{FileStorage, FileStorageOptions, Inspection, Recovery};
use raft_rsm::transport::memory::{MemoryNetwork, MemoryOptions};
use raft_rsm::{Cluster, NodeId, Options, Raft, block_on, with_causes};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};
use tempfile::TempDir;

use crate::guard::LAST_ROWID;
use crate::image::Size;
use crate::schema::{Schema, check_tables};
use crate::writer::{check_foreign_keys, deferred_key};
use crate::{SqlError, SqlMachine, Sqlite, migrations, quoted};

/// The timeout for an export's temporary node. It is a week, so that even a very large database can finish.
const WAIT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The tables with their columns, and the names of all other objects.
const OUTLINE: &str = r"
    SELECT own.type || ' ' || lower(own.name) || coalesce(' with the column ' || lower(info.name), '')
    FROM sqlite_schema AS own LEFT JOIN pragma_table_xinfo(iif(own.type = 'table', own.name, NULL)) AS info
    WHERE own.name NOT LIKE 'sqlite\_%' ESCAPE '\' AND own.name <> '_raft_bookmark'";

/// Writes a backup with the content of the SQLite database `file` to the empty or absent directory `backup`.
/// The command `restore` starts a cluster from that backup, and `group restore` a group. A program of
/// `raft_service::run` also takes the file itself for `restore --from`.
///
/// The file must fit some version N of `M`: it must have all tables, columns, indexes, views and triggers
/// that exist after the first N migrations. It may have further objects. The cluster runs only the later
/// migrations. If the file fits several versions equally well, its `user_version` must be one of them.
///
/// The call does not change the file, and other programs may use it meanwhile. The call needs free space for
/// four copies of the database in the parent directory of `backup`.
///
/// # Errors
/// The file is no intact database, has no schema of `M`, or has a violated or a deferred foreign key. Or the backup
/// cannot be written.
pub fn import<M: SqlMachine>(file: &Path, backup: &Path) -> io::Result<()> {
    let scratch = scratch_beside(backup)?;
    let copy = scratch.path().join("copy.db");
    let refused = |error| io::Error::other(format!("cannot import {}: {error}", file.display()));
    let (version, size) = copy_for_import::<M>(file, &copy).map_err(refused)?;
    let view =
        move |image: &mut dyn io::Write| size.copy(&mut File::open(&copy)?, size.begin(image)?);
    Inspection::back_up_image(&view, version, &scratch.path().join("node"), backup)
        .map(drop)
        .map_err(failure)
}

/// Copies `file` to `to`. Returns the version of the service whose schema the copy has, and the copy's size.
fn copy_for_import<M: SqlMachine>(file: &Path, to: &Path) -> Result<(u32, Size), SqlError> {
    let source =
        Connection::open_with_flags(Path::new(".").join(file), OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    let copy = copy_of(&source, &to.with_extension("first"))?;
    M::add_functions(&copy)?;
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
    if let Some(table) = Schema::read(&copy)?.deferred {
        return Err(deferred_key(&table));
    }
    check_foreign_keys(&copy)?;
    // Drops the statistics of `ANALYZE`. A command could change these tables, and only a restarted node would
    // read them again. The nodes would then choose different query plans, and return rows in different
    // orders.
    drop_tables(&copy, r"name LIKE 'sqlite\_stat%' ESCAPE '\'")?;
    let version = version_of::<M>(&copy)?;
    copy.pragma_update(None, "user_version", version)?;
    // Turns `auto_vacuum` off, because the page checksums rely on a database file that never shrinks.
    copy.execute_batch("PRAGMA auto_vacuum = NONE")?;
    write_compacted(&copy, to)?;
    Ok((version, Size::of(&Connection::open(Path::new(".").join(to))?)?))
}

/// Returns the version of the service whose schema the file has.
fn version_of<M: SqlMachine>(file: &Connection) -> Result<u32, SqlError> {
    let outline = |connection: &Connection| -> Result<BTreeSet<String>, SqlError> {
        Ok(connection
            .prepare(OUTLINE)?
            .query_map([], |row| row.get(0))?
            .collect::<Result<_, _>>()?)
    };
    let own = outline(file)?;
    let mut fitting = Vec::new();
    let mut missing = Vec::new();
    migrations::try_all::<M>(|version, trial| {
        let wanted = outline(trial)?;
        missing = Vec::from_iter(wanted.difference(&own).cloned());
        // Several versions can fit, for example if a migration only drops a table. `further` counts the
        // objects that the file has beyond this version's schema. The version with the fewest fits best.
        let further = own.difference(&wanted).count();
        if missing.is_empty() {
            fitting.push((further, version));
        }
        Ok(())
    })?;
    let named: i64 = file.pragma_query_value(None, "user_version", |row| row.get(0))?;
    let fewest = fitting.iter().map(|(further, _)| *further).min();
    let best = Vec::from_iter(
        fitting.iter().filter(|(further, _)| Some(*further) == fewest).map(|(_, it)| *it),
    );
    let lacked = missing.first().map_or("", String::as_str);
    match (&best[..], best.iter().find(|version| i64::from(**version) == named)) {
        ([version], _) | (_, Some(version)) => Ok(*version),
        ([], None) => Err(SqlError::new(format!(
            "it has the schema of no version of this service; for the latest one, it lacks the {lacked}"
        ))),
        (_, None) => Err(SqlError::new(format!(
            "its schema fits the versions {best:?}; set `PRAGMA user_version` to the number of migrations that it has had"
        ))),
    }
}

/// Writes the state in the directory `backup` to the absent `file`, as an SQLite database without the node's
/// bookmark table. The directory may also be that of a stopped node. A program of `raft_service::run` does
/// this for `backup --plain`.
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
    block_on(async {
        let raft = start_alone::<M>(&node).await?;
        let saved = apply_and_save(&raft).await;
        raft.shutdown().await;
        saved
    })?;
    let write = || {
        let source = Connection::open(Path::new(".").join(&node).join("state/state.db"))?;
        M::add_functions(&source)?;
        drop_tables(&source, "name = '_raft_bookmark'")?;
        write_compacted(&source, &copy)
    };
    write().map_err(SqlError::into_io)?;
    File::options().write(true).open(&copy)?.sync_all()?;
    tempfile::TempPath::try_from_path(copy)?.persist_noclobber(file).map_err(|error| error.error)
}

/// Starts the backup in `dir` as the only voter of a new cluster.
async fn start_alone<M: SqlMachine>(dir: &Path) -> io::Result<Raft<Sqlite<M>>> {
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
    Raft::start(options, Sqlite::default(), storage, transport, runtime).await.map_err(failure)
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

/// Copies a database to a new file. The copy uses no write-ahead log, and has no bookmark table.
fn copy_of(source: &Connection, to: &Path) -> Result<Connection, SqlError> {
    let mut copy = Connection::open(Path::new(".").join(to))?;
    if Backup::new(source, &mut copy)?.step(-1)? != StepResult::Done {
        return Err(SqlError::new("another program has locked the database; try again"));
    }
    copy.execute_batch("PRAGMA journal_mode = DELETE")?;
    drop_tables(&copy, "name = '_raft_bookmark'")?;
    Ok(copy)
}

/// Writes a copy of the database. The copy has no free pages, because these may still hold deleted rows.
/// Unlike a plain `VACUUM`, `VACUUM INTO` keeps all rowids.
fn write_compacted(source: &Connection, to: &Path) -> Result<(), SqlError> {
    let to = Path::new(".").join(to);
    let name = to.to_str().ok_or_else(|| SqlError::new("SQLite needs a path in UTF-8"))?;
    Ok(source.execute("VACUUM INTO ?", [name]).map(drop)?)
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
