//! Checks the foreign keys that SQLite would check too late, or not at all.
//!
//! SQLite counts the violations of deferred keys, and refuses a commit unless the count is zero. But a database
//! commit covers many commands, which already have their responses. So the count must be zero after each command.

use rusqlite::{Connection, StatementStatus, ffi};

use crate::SqlError;
use crate::guard::{prepare_own, run_own};

/// Creates the table for [`check_deferred`].
pub(crate) const SET_UP: &str = "
    CREATE TEMP TABLE _raft_probe (
        id INTEGER PRIMARY KEY, parent REFERENCES _raft_probe DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO temp._raft_probe (id) VALUES (1), (2);";

/// Fails if a deferred key would make the commit fail. The time does not depend on the size of the database.
///
/// Only `unsafe` code could read SQLite's count. But a new parent row can only end violations, so SQLite searches
/// for its children only if the count is not zero. The statistics of the statement show that search.
pub(crate) fn check_deferred(connection: &Connection) -> Result<(), SqlError> {
    let mut insert = prepare_own(connection, "INSERT INTO temp._raft_probe (id) VALUES (0)")?;
    insert.execute([])?;
    let has_searched = insert.reset_status(StatementStatus::FullscanStep) > 0;
    run_own(connection, "DELETE FROM temp._raft_probe WHERE id = 0")?;
    match has_searched {
        true => Err(SqlError {
            code: ffi::SQLITE_CONSTRAINT_FOREIGNKEY,
            message: "FOREIGN KEY constraint failed".to_owned(),
        }),
        false => Ok(()),
    }
}

/// Checks the keys of all rows.
pub(crate) fn check_all(connection: &Connection) -> Result<(), SqlError> {
    let mut check = connection.prepare("PRAGMA main.foreign_key_check")?;
    let mut rows = check.raw_query();
    let Some(row) = rows.next()? else { return Ok(()) };
    let table: String = row.get("table")?;
    let parent: String = row.get("parent")?;
    Err(SqlError::new(format!(
        "a row of {table} violates a foreign key to {parent}, in `PRAGMA foreign_key_check`"
    )))
}
