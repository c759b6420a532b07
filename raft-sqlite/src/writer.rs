//! The connection that applies commands.
//!
//! All commands between two commits share one transaction, and each has a savepoint. SQLite rolls back the
//! whole transaction if the disk is full, and for `OR ROLLBACK`. The nodes commit at different entries, so
//! the writer then repeats the earlier commands of the transaction.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
use rusqlite::{Connection, ffi};

use crate::guard::{Guard, prepare_own, run_own};
use crate::{SqlError, functions};

/// A transaction stays in memory, so a full disk shows only at its commit.
const SETTINGS: &str = "
    PRAGMA foreign_keys = ON;
    PRAGMA temp_store = MEMORY;
    PRAGMA cache_size = -16384;
    PRAGMA cache_spill = OFF;
    CREATE TEMP TABLE _raft_reset (unused);
    CREATE TABLE IF NOT EXISTS _raft_bookmark (frame BLOB NOT NULL);";

/// Finds foreign keys that SQLite checks only at a commit. A comment may stand between the two words.
const DEFERRED: &str = "
    SELECT name FROM sqlite_schema
    WHERE type = 'table' AND sql LIKE '%REFERENCES%DEFERRABLE%INITIALLY%DEFERRED%'";

const LAST_ROWID: &str =
    "the rowid 9223372036854775807 is refused, because SQLite would pick later ones at random";

/// Makes the changes of a command or a migration.
pub(crate) type Change = Box<dyn Fn(&Connection) -> Result<(), SqlError> + Send>;

pub(crate) struct Writer {
    pub(crate) connection: Connection,
    guard: Arc<Guard>,
    /// The successful changes of the open transaction, each with its log time.
    uncommitted: Vec<(Duration, Change)>,
}

impl Writer {
    /// Call [`Writer::set_up`] before any other method.
    pub(crate) fn new(mut connection: Connection) -> Result<Writer, SqlError> {
        connection.set_prepared_statement_cache_capacity(256);
        let guard = Guard::install(&mut connection)?;
        functions::replace(&connection, &guard)?;
        Ok(Writer { connection, guard, uncommitted: Vec::new() })
    }

    pub(crate) fn set_up(&self) -> Result<(), SqlError> {
        Ok(self.connection.execute_batch(SETTINGS)?)
    }

    pub(crate) fn version(&self) -> Result<u32, SqlError> {
        Ok(self.connection.pragma_query_value(None, "user_version", |row| row.get(0))?)
    }

    pub(crate) fn bookmark(&self) -> Result<Vec<u8>, SqlError> {
        let mut frames =
            self.connection.prepare("SELECT frame FROM _raft_bookmark ORDER BY rowid")?;
        let (mut rows, mut bookmark) = (frames.raw_query(), Vec::new());
        while let Some(row) = rows.next()? {
            // A value of another type shows as a damaged bookmark.
            bookmark.extend_from_slice(row.get_ref(0)?.as_bytes().unwrap_or(b"?"));
        }
        Ok(bookmark)
    }

    /// Runs `work`, and undoes it if it fails. `again` must make the same changes. The outer error means
    /// that the database has failed.
    pub(crate) fn change<T>(
        &mut self,
        time: Duration,
        work: impl FnOnce(&Connection) -> Result<T, SqlError>,
        again: Change,
    ) -> Result<Result<T, SqlError>, SqlError> {
        self.begin()?;
        let flags = [&self.guard.has_changed_schema, &self.guard.has_used_last_rowid];
        flags.iter().for_each(|flag| flag.store(false, Ordering::Relaxed));
        let result = self.guard.run(time, true, || work(&self.connection));
        let [is_new_schema, is_last_rowid] = flags.map(|flag| flag.load(Ordering::Relaxed));
        if is_new_schema {
            // A cached statement reports its old columns, and only some nodes have one.
            self.connection.flush_prepared_statement_cache();
        }
        // A command writes no file, and has the lock. So these codes mean that a table has run out of
        // rowids, and that a statement is in the way of a savepoint.
        let is_own_fault = |code| [ffi::SQLITE_FULL, ffi::SQLITE_BUSY].contains(&code);
        let result = match result {
            Err(error) if error.is_local() && !is_own_fault(error.code) => return Err(error),
            _ if is_last_rowid => Err(SqlError::new(LAST_ROWID)),
            Ok(value) if is_new_schema => self.check_schema()?.map(|()| value),
            result => result,
        };
        let end =
            if result.is_ok() { "RELEASE _raft_command" } else { "ROLLBACK TO _raft_command" };
        match self.run(end) {
            Ok(()) if result.is_ok() => self.uncommitted.push((time, again)),
            Ok(()) => self.run("RELEASE _raft_command")?,
            // The savepoint is gone, because a statement has rolled back the whole transaction. A rollback
            // hook would tell that too, but rusqlite 0.44 calls the freed hook when a connection closes.
            Err(error) if error.code == ffi::SQLITE_ERROR => {
                self.repeat()?;
                return Ok(
                    result.and(Err(SqlError::new("a statement has rolled the command back")))
                );
            }
            Err(error) => return Err(error),
        }
        Ok(result)
    }

    /// Runs a migration, and records that it leads to `version`.
    pub(crate) fn migrate(
        &mut self,
        time: Duration,
        version: u32,
        sql: &'static str,
    ) -> Result<(), SqlError> {
        let guard = Arc::clone(&self.guard);
        let migrate = move |connection: &Connection| {
            // A table can be changed only by a copy. With foreign keys, dropping the original would delete
            // the rows that refer to it, or fail.
            connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
            let migrated = connection.execute_batch(sql);
            connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
            migrated?;
            let mut check = connection.prepare("PRAGMA main.foreign_key_check")?;
            if let Some(table) = check.query_map([], |row| row.get::<_, String>(0))?.next() {
                return Err(SqlError::new(format!("a row of {} violates a foreign key", table?)));
            }
            Ok(guard.exempt(|| connection.pragma_update(None, "user_version", version))?)
        };
        self.change(time, migrate.clone(), Box::new(migrate))?.map_err(|error| SqlError {
            message: format!("the migration to version {version} has failed: {error}"),
            ..error
        })
    }

    /// Answers a query from the open transaction. With `is_compared`, it must be deterministic.
    pub(crate) fn query<T>(
        &self,
        time: Duration,
        is_compared: bool,
        work: impl FnOnce(&Connection) -> Result<T, SqlError>,
    ) -> Result<T, SqlError> {
        self.connection.pragma_update(None, "query_only", true)?;
        // The savepoint also ends those that the query leaves open.
        self.run("SAVEPOINT _raft_query")?;
        // The node runs on after a panic in a query, so the connection must accept commands again.
        let run = || self.guard.run(time, is_compared, || work(&self.connection));
        let answer = catch_unwind(AssertUnwindSafe(run));
        self.run("RELEASE _raft_query")?;
        self.connection.pragma_update(None, "query_only", false)?;
        answer.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Commits, and adds `frame` to the bookmark. With `replaces`, it becomes the whole bookmark. If the
    /// disk is full, the changes stay in a new transaction.
    pub(crate) fn commit(&mut self, frame: &[u8], replaces: bool) -> Result<(), SqlError> {
        match self.try_commit(frame, replaces) {
            Ok(()) => {
                self.uncommitted = Vec::new();
                Ok(())
            }
            Err(error) if error.is_full() => {
                let lost = |cause| SqlError::new(format!("{error}; the changes are lost: {cause}"));
                self.repeat().map_err(lost)?;
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    fn try_commit(&self, frame: &[u8], replaces: bool) -> Result<(), SqlError> {
        self.open_transaction()?;
        if replaces {
            self.run("DELETE FROM _raft_bookmark")?;
        }
        if !frame.is_empty() {
            prepare_own(&self.connection, "INSERT INTO _raft_bookmark VALUES (?)")?
                .execute([frame])?;
        }
        self.run("COMMIT")
    }

    fn open_transaction(&self) -> Result<(), SqlError> {
        match self.connection.is_autocommit() {
            true => self.run("BEGIN IMMEDIATE"),
            false => Ok(()),
        }
    }

    fn begin(&self) -> Result<(), SqlError> {
        self.open_transaction()?;
        // Without this, `last_insert_rowid()` and `changes()` would tell where this node has committed.
        self.run("REPLACE INTO temp._raft_reset (rowid) VALUES (0)")?;
        self.run("SAVEPOINT _raft_command")
    }

    /// Makes the uncommitted changes again, in a new transaction.
    fn repeat(&self) -> Result<(), SqlError> {
        if !self.connection.is_autocommit() {
            self.run("ROLLBACK")?;
        }
        self.uncommitted.iter().try_for_each(|(time, change)| {
            self.begin()?;
            self.guard.run(*time, true, || change(&self.connection))?;
            self.run("RELEASE _raft_command")
        })
    }

    fn check_schema(&self) -> Result<Result<(), SqlError>, SqlError> {
        let mut tables = self.connection.prepare(DEFERRED)?;
        let table = tables.query_map([], |row| row.get::<_, String>(0))?.next().transpose()?;
        Ok(table.map_or(Ok(()), |table| {
            Err(SqlError::new(format!(
                "the table {table} has a deferred foreign key, which would be checked only after the response"
            )))
        }))
    }

    fn run(&self, sql: &str) -> Result<(), SqlError> {
        Ok(run_own(&self.connection, sql)?)
    }
}
