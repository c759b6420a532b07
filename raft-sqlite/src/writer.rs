//! The connection that applies commands.
//!
//! A command must see only the replicated state. But the nodes make their database commits and restart at
//! different entries, and a connection has state of its own besides the database:
//!
//! - All commands between two commits share one transaction, and each has a savepoint. SQLite rolls back the
//!   whole transaction if the disk is full, or if a statement with `OR ROLLBACK` violates a constraint. The
//!   writer then repeats the earlier commands.
//! - A command that goes on after such a rollback would see this node's latest database commit, which differs
//!   between nodes. So the writer runs the command again, and makes all its statements after the rollback
//!   fail.
//! - A cached statement does not notice a new schema until it runs. So a command that turns out to change the schema
//!   runs again, without a cache.
//! - A failed `CREATE VIRTUAL TABLE` leaves its table in the connection, which must then read the schema again.
//! - A virtual table keeps changes in memory. After each command, the writer makes the table write these
//!   changes to the database.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;

use rusqlite::config::DbConfig::{
    SQLITE_DBCONFIG_ENABLE_FKEY, SQLITE_DBCONFIG_LEGACY_ALTER_TABLE,
    SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE,
};
use rusqlite::{Connection, ffi};

use crate::guard::{
    Clock, Guard, ROLLED_BACK, Role, SHADOW_TRIGGER, Seen, TEMPORARY, prepare_own, run_own,
};
use crate::schema::Schema;
use crate::{AddFunctions, SqlError, bookmark, functions, keys, merges, quoted, shrink};

/// These settings keep a transaction's changes in memory, so a full disk causes an error only at the commit.
/// Deleted rows are overwritten, because snapshots and backups copy whole pages.
const SETTINGS: &str = "
    PRAGMA foreign_keys = ON;
    PRAGMA temp_store = MEMORY;
    PRAGMA cache_size = -16384;
    PRAGMA cache_spill = OFF;
    PRAGMA secure_delete = ON;
    CREATE TEMP TABLE _raft_reset (unused);
    CREATE TABLE IF NOT EXISTS _raft_bookmark (frame BLOB NOT NULL);";

/// For the replay of a stored log: finds the tables that seem to have a deferred foreign key. The search is inexact,
/// but a command in an entry without a date must get its earlier result.
const SEEMS_DEFERRED: &str = "
    SELECT name FROM sqlite_schema
    WHERE type = 'table' AND sql LIKE '%REFERENCES%DEFERRABLE%INITIALLY%DEFERRED%'";

const CACHED_STATEMENTS: usize = 256;

/// For this many commands after a rollback of the whole transaction, the writer asks the node for frequent
/// database commits. If another rollback follows, only a few commands then have to be repeated.
const WARY_COMMANDS: u32 = 1000;
/// While `Writer::wary_commands` is above 0, the writer asks for a database commit after this many commands.
/// Repeating that many commands after a rollback costs about as much as one commit.
const SHORT_COMMANDS: usize = 6;

/// Makes the changes of a command or a migration.
type Work = Box<dyn Fn(&Connection) -> Result<(), SqlError> + Send>;

/// A successful change in the open transaction.
pub(crate) struct Change {
    clock: Clock,
    kind: Kind,
    work: Work,
    asks_to_shrink: bool,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Kind {
    /// A command that is not known to change the schema.
    Rows,
    /// A command that is known to change the schema.
    Schema,
    /// The migration to this version.
    Migration(u32),
}

pub(crate) struct Writer {
    pub(crate) connection: Connection,
    guard: Arc<Guard>,
    /// `None` if the schema may have changed.
    schema: Option<Arc<Schema>>,
    /// The version of the library under which the cached statements were prepared. The authorizer depends on
    /// it, so the cache is emptied when it changes.
    library: u32,
    uncommitted: Vec<Change>,
    /// Whether `reload_schema` has run since the latest commit. If so, SQLite no longer reloads the schema by
    /// itself after a rollback, so `repeat` must do that. Otherwise a full-text table would remember segments
    /// that the rollback has removed.
    has_reloaded: bool,
    /// For how many more commands the writer asks for short transactions: see [`WARY_COMMANDS`].
    wary_commands: u32,
    /// Whether the automatic merges of full-text tables are turned off. That is so while the writer repeats
    /// changes whose database commit has failed because of such a table: see `merges.rs`.
    suspends_merges: bool,
}

impl Writer {
    /// Call [`Writer::set_up`] before any other method.
    pub(crate) fn new(
        mut connection: Connection,
        add_functions: AddFunctions,
    ) -> Result<Writer, SqlError> {
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        let guard = Guard::install(&mut connection)?;
        let mut writer = Writer {
            connection,
            guard,
            schema: None,
            library: 0,
            uncommitted: Vec::new(),
            has_reloaded: false,
            wary_commands: 0,
            suspends_merges: false,
        };
        writer.guard.watch_writes(&mut writer.connection)?;
        functions::replace(&writer.connection, &writer.guard)?;
        add_functions(&writer.connection)?;
        Ok(writer)
    }

    pub(crate) fn set_up(&self) -> Result<(), SqlError> {
        self.connection.execute_batch(SETTINGS)?;
        Ok(self.connection.execute_batch(keys::SET_UP)?)
    }

    pub(crate) fn version(&self) -> Result<u32, SqlError> {
        Ok(self.connection.pragma_query_value(None, "user_version", |row| row.get(0))?)
    }

    /// Keeps SQLite from moving the write-ahead log into the database when the connection closes. After damage, that
    /// would overwrite the old pages, by which the next start finds the damage again.
    pub(crate) fn keep_wal(&self) {
        let _ = self.connection.set_db_config(SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
    }

    pub(crate) fn wants_commit(&self) -> bool {
        self.wary_commands > 0 && self.uncommitted.len() >= SHORT_COMMANDS
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.uncommitted.is_empty()
    }

    /// Returns whether an uncommitted change has asked to shrink the database.
    pub(crate) fn wants_to_shrink(&self) -> bool {
        self.uncommitted.iter().any(|it| it.asks_to_shrink)
    }

    /// See [`shrink::write_copy`].
    pub(crate) fn write_shrunk(&self, to: &Path) -> Result<Connection, SqlError> {
        self.guard.allow_attach(|| shrink::write_copy(&self.connection, to))
    }

    /// Closes the connection. Returns the uncommitted changes, which [`Writer::redo`] makes again.
    pub(crate) fn close(mut self) -> Vec<Change> {
        std::mem::take(&mut self.uncommitted)
    }

    /// Runs a command by calling `work`, and undoes the command if it fails. The writer calls `again`
    /// whenever it has to repeat the command, so `again` must do the same as `work`. The outer error means
    /// that the database has failed.
    pub(crate) fn command<T>(
        &mut self,
        clock: Clock,
        work: impl FnOnce(&Connection) -> Result<T, SqlError>,
        again: impl Fn(&Connection) -> Result<T, SqlError> + Send + 'static,
    ) -> Result<Result<T, SqlError>, SqlError> {
        self.wary_commands = self.wary_commands.saturating_sub(1);
        let mut kind = Kind::Rows;
        let (mut result, mut seen) = self.attempt(clock, kind, work)?;
        if must_run_again(clock, kind, &seen) {
            kind = Kind::Schema;
            (result, seen) = self.attempt(clock, kind, &again)?;
        }
        if seen.has_rolled_back && clock.date.is_some() {
            let guard = Arc::clone(&self.guard);
            let until_rollback = |it: &Connection| guard.until_rollback(it, || again(it));
            (result, _) = self.attempt(clock, kind, until_rollback)?;
        }
        if result.is_ok() {
            let work = Box::new(move |connection: &Connection| again(connection).map(drop));
            self.uncommitted.push(Change {
                clock,
                kind,
                work,
                asks_to_shrink: seen.asks_to_shrink,
            });
        }
        Ok(result)
    }

    /// Runs a migration, and records that it leads to `version`. Also returns whether it has asked for the date.
    pub(crate) fn migrate(
        &mut self,
        clock: Clock,
        version: u32,
        run: impl Fn(&Connection) -> Result<(), SqlError> + Send + 'static,
    ) -> Result<(Result<(), SqlError>, bool), SqlError> {
        let work = Box::new(move |connection: &Connection| {
            // For most changes of a table, a migration must copy the table and drop the original. With
            // foreign keys on, that drop would delete the rows that refer to the original, or fail. So the
            // keys are off, and are checked at the end.
            connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
            let migrated = run(connection);
            connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
            // A migration is allowed to turn `legacy_alter_table` on. It is turned off again here, because a
            // restarted node would have it off, and all nodes must behave alike.
            connection.set_db_config(SQLITE_DBCONFIG_LEGACY_ALTER_TABLE, false)?;
            migrated.and_then(|()| keys::check_all(connection))
        });
        let kind = Kind::Migration(version);
        let (result, seen) = self.attempt(clock, kind, &work)?;
        if result.is_ok() {
            self.uncommitted.push(Change {
                clock,
                kind,
                work,
                asks_to_shrink: seen.asks_to_shrink,
            });
        }
        Ok((result, seen.has_asked_date))
    }

    /// Runs `prepare` under the rules for commands. It must change nothing.
    pub(crate) fn as_command<T>(
        &self,
        schema: &Arc<Schema>,
        prepare: impl FnOnce() -> Result<T, SqlError>,
    ) -> Result<T, SqlError> {
        self.guard.run(Role::Command(Arc::clone(schema)), Clock::of_check(), prepare).0
    }

    /// Runs `work`, and undoes its migrations. The outer error means that the database has failed.
    pub(crate) fn try_out(
        &mut self,
        work: impl FnOnce(&mut Writer) -> Result<(), SqlError>,
    ) -> Result<Result<(), SqlError>, SqlError> {
        let kept = self.uncommitted.len();
        let result = match work(self) {
            // `work` has lost earlier commands, because it could not repeat them after a rollback.
            Err(error) if self.uncommitted.len() < kept => return Err(error),
            // The other nodes would probably lack the memory too.
            Err(error) if error.code == ffi::SQLITE_NOMEM => Err(error),
            result => unless_local(result)?,
        };
        self.uncommitted.truncate(kept);
        self.has_reloaded = true;
        self.forget_schema();
        self.repeat().map(|()| result)
    }

    /// Runs `work` within a savepoint, and keeps its changes only if the result is `Ok`.
    fn attempt<T>(
        &mut self,
        clock: Clock,
        kind: Kind,
        work: impl FnOnce(&Connection) -> Result<T, SqlError>,
    ) -> Result<(Result<T, SqlError>, Seen), SqlError> {
        let schema = self.begin(clock, kind)?;
        let role = match kind {
            Kind::Rows => Role::Command(Arc::clone(&schema)),
            Kind::Schema => Role::SchemaCommand(Arc::clone(&schema)),
            Kind::Migration(_) => Role::Migration,
        };
        if kind != Kind::Rows {
            self.connection.set_prepared_statement_cache_capacity(0);
        }
        let (result, seen) = self.guard.run(role, clock, || work(&self.connection));
        self.connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        let has_new_schema =
            seen.has_changed_schema || seen.has_prepared_table || kind != Kind::Rows;
        if has_new_schema {
            self.forget_schema();
        }
        // A fault that the guard has found replaces the command's result, even an error. For example, a
        // forbidden change of a shadow table can make SQLite report damage. If that error were kept, it would
        // stop the node.
        let result = unless_local(seen.fault.map_or(result, |fault| Err(SqlError::new(fault))))?;
        if seen.has_rolled_back {
            self.wary_commands = WARY_COMMANDS;
            self.repeat()?;
            return Ok((Err(result.err().unwrap_or_else(|| SqlError::new(ROLLED_BACK))), seen));
        }
        let result = match result {
            // This error only undoes the command. The caller discards it, and runs the command again.
            Ok(_) if must_run_again(clock, kind, &seen) => Err(SqlError::new(ROLLED_BACK)),
            Ok(value) => unless_local(self.complete(clock, kind, &seen, &schema))?.map(|()| value),
            Err(error) => Err(error),
        };
        if result.is_err() && has_new_schema && self.has_added_virtual_table(&schema) {
            // After `ROLLBACK TO`, the new table would stay in the transaction. SQLite 3.54 would then try to flush
            // it at the next savepoint, and fail.
            self.has_reloaded = true;
            self.forget_schema();
            self.repeat()?;
            return Ok((result, seen));
        }
        if result.is_err() {
            self.run("ROLLBACK TO _raft_command")?;
        }
        self.run("RELEASE _raft_command")?;
        if seen.fault.is_some() {
            self.reload_schema()?;
        }
        if has_new_schema {
            self.forget_schema();
        }
        Ok((result, seen))
    }

    fn has_added_virtual_table(&mut self, before: &Schema) -> bool {
        let is_new = |table| !before.virtual_tables.contains(table);
        self.schema().as_ref().is_ok_and(|now| now.virtual_tables.iter().any(is_new))
    }

    fn begin(&mut self, clock: Clock, kind: Kind) -> Result<Arc<Schema>, SqlError> {
        if kind != Kind::Rows || self.library != clock.library {
            self.library = clock.library;
            self.forget_schema();
        }
        self.open_transaction()?;
        // The migration must find the virtual tables as in its trial, whenever this node has restarted.
        if matches!(kind, Kind::Migration(_)) && clock.has_version_3() {
            self.reload_schema()?;
        }
        let schema = self.schema()?;
        if self.suspends_merges {
            merges::suspend(&self.connection, &schema)?;
        }
        // Gives `last_insert_rowid()` and `changes()` fixed values. Otherwise they would show whether this
        // node has just committed or restarted, which differs between nodes.
        self.run("REPLACE INTO temp._raft_reset (rowid) VALUES (0)")?;
        self.run("SAVEPOINT _raft_command")?;
        Ok(schema)
    }

    /// Does the final checks and steps after the user's command or migration has succeeded. If they fail, the
    /// caller undoes the change. `before` is the schema before the change.
    fn complete(
        &mut self,
        clock: Clock,
        kind: Kind,
        seen: &Seen,
        before: &Schema,
    ) -> Result<(), SqlError> {
        let schema = self.schema()?;
        // In the replay of a log from before version 3, only a migration may create the first deferred key.
        let allows_deferred = clock.has_version_3() || before.deferred.is_some();
        let deferred = match kind {
            _ if allows_deferred => None,
            Kind::Rows if seen.has_prepared_table && clock.date.is_none() => {
                self.first_name(SEEMS_DEFERRED)?
            }
            Kind::Rows | Kind::Migration(_) => None,
            Kind::Schema => {
                let dropped = || seen.has_deferred_key.then(|| "of this command".to_owned());
                schema.deferred.clone().or_else(dropped)
            }
        };
        if let Some(table) = deferred {
            return Err(deferred_key(&table));
        }
        if !schema.virtual_tables.is_empty() {
            // A savepoint makes each full-text table store the new rows that it has in memory. Otherwise a
            // later query would have to store them, but a query may not write.
            self.run("SAVEPOINT _raft_flush").map_err(|error| {
                match (kind, schema.with_shadow_trigger.first()) {
                    (Kind::Migration(_), Some(table)) if !error.is_local() => {
                        SqlError::new(format!("a write to {table} fails: {SHADOW_TRIGGER}"))
                    }
                    _ => error,
                }
            })?;
        }
        if allows_deferred && (before.deferred.is_some() || seen.has_changed_schema) {
            keys::check_deferred(&self.connection)?;
        }
        if self.suspends_merges {
            merges::suspend(&self.connection, &schema)?;
        }
        if kind != Kind::Rows && seen.now_in.overlaps(schema.stored_dates) {
            self.check_stored_dates(clock, &schema)?;
        }
        if let Kind::Migration(version) = kind {
            let temporary = self
                .first_name("SELECT name FROM temp.sqlite_schema WHERE name NOT GLOB '_raft_*'")?;
            if temporary.is_some() {
                return Err(SqlError::new(format!("{TEMPORARY}, or drop it again")));
            }
            self.connection.pragma_update(None, "user_version", version)?;
        }
        if kind != Kind::Rows && clock.date.is_some() {
            self.reload_schema()?;
        }
        Ok(())
    }

    /// Reads the schema as a restarted node would. The virtual tables then read their shadow tables again.
    fn reload_schema(&mut self) -> Result<(), SqlError> {
        self.has_reloaded = true;
        Ok(self.connection.execute_batch("PRAGMA writable_schema = RESET")?)
    }

    /// Fails if an index or a generated column needs the clock for one of the rows.
    fn check_stored_dates(&self, clock: Clock, schema: &Arc<Schema>) -> Result<(), SqlError> {
        self.connection.execute_batch("PRAGMA ignore_check_constraints = ON")?;
        let needs_clock = |table: &&String| {
            let check = || {
                Ok(self
                    .connection
                    .execute_batch(&format!("PRAGMA integrity_check({})", quoted(table)))?)
            };
            let (_, seen) = self.guard.run(Role::Command(Arc::clone(schema)), clock, check);
            seen.now_in.overlaps(schema.stored_dates)
        };
        let table = schema.dated_tables.iter().find(needs_clock);
        self.connection.execute_batch("PRAGMA ignore_check_constraints = OFF")?;
        table.map_or(Ok(()), |table| {
            Err(SqlError::new(format!(
                "an index or a generated column of {table} would read the clock"
            )))
        })
    }

    /// Answers a query from the open transaction. The outer error means that the database has failed.
    pub(crate) fn query<T>(
        &mut self,
        role: Role,
        clock: Clock,
        work: impl FnOnce(&Connection) -> Result<T, SqlError>,
    ) -> Result<Result<T, SqlError>, SqlError> {
        // Releasing this savepoint also releases any savepoints that the query leaves open.
        self.run("SAVEPOINT _raft_query")?;
        self.connection.pragma_update(None, "query_only", true)?;
        let mut write = self.connection.prepare("DELETE FROM temp._raft_reset")?;
        // A panic is caught, and resumed after the cleanup below. The node runs on after a panic in a query,
        // so the connection must accept commands again.
        let run = || self.guard.run(role, clock, || work(&self.connection));
        let ran = catch_unwind(AssertUnwindSafe(run));
        let allow_writes = || self.connection.pragma_update(None, "query_only", false);
        if allow_writes().is_err() {
            // The query has interrupted the connection, so no statement can be prepared. The interrupt lasts
            // while any statement is open, and an R*Tree table keeps one open until the transaction ends. So
            // the transaction must be ended with a statement that is already prepared. `write` does that: it
            // fails because of the interrupt, and SQLite rolls the transaction back after an interrupted
            // write.
            let _ = write.execute([]);
            allow_writes()?;
        }
        drop(write);
        // SQLite rolls back the transaction after some errors, for example if it lacks memory.
        if self.connection.is_autocommit() || self.run("RELEASE _raft_query").is_err() {
            self.repeat()?;
        }
        // Commands use the same statement cache, and a cached statement skips the authorizer. So the cache is
        // emptied if the query may have prepared a statement that a command could not have prepared itself.
        let may_be_shared = |seen: &Seen| !seen.has_prepared_local_read && !seen.has_prepared_table;
        if !ran.as_ref().is_ok_and(|(_, seen)| may_be_shared(seen)) {
            self.connection.flush_prepared_statement_cache();
        }
        Ok(ran.unwrap_or_else(|panic| resume_unwind(panic)).0)
    }

    /// Commits, and adds `frame` to the bookmark. With a `first_row`, the frame becomes the whole bookmark,
    /// in the row with that id. If the disk is full, SQLite rolls back. The writer then repeats the changes
    /// in a new transaction, so that the node can try the commit again.
    pub(crate) fn commit(
        &mut self,
        frame: &[u8],
        first_row: Option<i64>,
    ) -> Result<bookmark::CommitId, SqlError> {
        let try_commit = |writer: &Writer| {
            writer.open_transaction()?;
            let id = bookmark::write(&writer.connection, frame, first_row)?;
            writer.run("COMMIT").map(|()| id)
        };
        let mut committed = try_commit(self);
        if committed.as_ref().is_err_and(|error| error.code == ffi::SQLITE_ERROR) {
            self.suspends_merges = true;
            committed = self.repeat().and_then(|()| try_commit(self));
            self.suspends_merges = false;
            self.reload_schema()?;
        }
        match &committed {
            Ok(_) => {
                self.uncommitted = Vec::new();
                self.has_reloaded = false;
            }
            Err(error) if error.is_full() => {
                let lost = |cause| SqlError::new(format!("{error}; the changes are lost: {cause}"));
                self.repeat().map_err(lost)?;
            }
            Err(_) => {}
        }
        committed
    }

    /// Makes the uncommitted changes again, in a new transaction.
    fn repeat(&mut self) -> Result<(), SqlError> {
        if !self.connection.is_autocommit() {
            self.run("ROLLBACK")?;
        }
        if self.has_reloaded {
            self.reload_schema()?;
        }
        let changes = std::mem::take(&mut self.uncommitted);
        // The cached schema is dropped if a repeated change may alter it. Each command without a date counts
        // as such a change, because it has the kind `Rows` even if it changes the schema.
        if changes.iter().any(|change| change.kind != Kind::Rows || change.clock.date.is_none()) {
            self.forget_schema();
        }
        self.redo(changes)
    }

    /// Repeats changes that have succeeded on the same state before. So any error means that the database has
    /// failed.
    pub(crate) fn redo(&mut self, changes: Vec<Change>) -> Result<(), SqlError> {
        for change in changes {
            let (result, _) = self.attempt(change.clock, change.kind, &change.work)?;
            result?;
            self.uncommitted.push(change);
        }
        Ok(())
    }

    fn schema(&mut self) -> Result<Arc<Schema>, SqlError> {
        match &self.schema {
            Some(schema) => Ok(Arc::clone(schema)),
            None => Ok(Arc::clone(self.schema.insert(Arc::new(Schema::read(&self.connection)?)))),
        }
    }

    fn forget_schema(&mut self) {
        self.schema = None;
        self.connection.flush_prepared_statement_cache();
    }

    fn open_transaction(&self) -> Result<(), SqlError> {
        match self.connection.is_autocommit() {
            true => self.run("BEGIN IMMEDIATE"),
            false => Ok(()),
        }
    }

    fn first_name(&self, sql: &str) -> Result<Option<String>, SqlError> {
        Ok(prepare_own(&self.connection, sql)?
            .query_map([], |row| row.get(0))?
            .next()
            .transpose()?)
    }

    fn run(&self, sql: &str) -> Result<(), SqlError> {
        Ok(run_own(&self.connection, sql)?)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        Guard::release(&mut self.connection);
    }
}

/// Returns whether a command has turned out to change the schema, and so must run again without the statement
/// cache.
fn must_run_again(clock: Clock, kind: Kind, seen: &Seen) -> bool {
    kind == Kind::Rows && seen.has_changed_schema && clock.date.is_some()
}

/// Separates the two kinds of errors. An error that only this node may have becomes the outer one, which
/// stops the node. Any other error stays the inner one, which is the command's response.
fn unless_local<T>(result: Result<T, SqlError>) -> Result<Result<T, SqlError>, SqlError> {
    // In a command, these two errors happen on every node alike. `SQLITE_FULL` cannot mean a full disk,
    // because a command writes only to memory. It means that a table has run out of rowids. `SQLITE_BUSY`
    // cannot mean a locked database, because the writer already holds the lock. It means that an unfinished
    // statement blocks a savepoint.
    let is_own_fault = |code| [ffi::SQLITE_FULL, ffi::SQLITE_BUSY].contains(&code);
    match result {
        Err(error) if error.is_local() && !is_own_fault(error.code) => Err(error),
        result => Ok(result),
    }
}

fn deferred_key(table: &str) -> SqlError {
    SqlError::new(format!(
        "the table {table} has a deferred foreign key, which would be checked only after the response"
    ))
}
