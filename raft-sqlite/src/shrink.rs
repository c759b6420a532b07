//! Writes a copy of a database without its free pages.
//!
//! A command asks for this with [`PRAGMA`], which has no effect in SQLite itself, because `auto_vacuum` is off. At
//! its next database commit, each node then replaces its file by such a copy, as it would by a snapshot.
//!
//! Invariant: the copy has the same rows, rowids and schema as the original, apart from `rootpage`. The nodes commit
//! at different entries, and a node with a full disk keeps its old file, so any other change would make them diverge.
//! A plain `VACUUM` would give new rowids to the rows of a table without an index.

use std::path::Path;

use rusqlite::{Connection, params, params_from_iter};

use crate::parameter::parameter_of;
use crate::{SqlError, private_file};

pub(crate) const PRAGMA: &str = "incremental_vacuum";

/// Writes the copy to the absent or empty file `to`, and opens it. `source` must have no open transaction.
pub(crate) fn write_copy(source: &Connection, to: &Path) -> Result<Connection, SqlError> {
    let to = Path::new(".").join(to);
    let name = to.to_str().ok_or_else(|| SqlError::new("SQLite needs a path in UTF-8"))?;
    private_file::prepare(&to);
    source.execute("VACUUM INTO ?", [name])?;
    let copy = Connection::open(to)?;
    copy.execute_batch(
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA writable_schema = ON; BEGIN",
    )?;
    keep_sequences(source, &copy)?;
    keep_order_of_schema(source, &copy)?;
    copy.execute_batch("COMMIT")?;
    Ok(copy)
}

/// `VACUUM INTO` leaves `sqlite_sequence` out if the last table with `AUTOINCREMENT` was dropped.
fn keep_sequences(source: &Connection, copy: &Connection) -> rusqlite::Result<()> {
    if !source.table_exists(Some("main"), "sqlite_sequence")?
        || copy.table_exists(None, "sqlite_sequence")?
    {
        return Ok(());
    }
    copy.execute_batch("CREATE TABLE sqlite_sequence(name,seq)")?;
    let mut insert =
        copy.prepare("INSERT INTO sqlite_sequence (rowid, name, seq) VALUES (?, ?, ?)")?;
    let mut select = source.prepare("SELECT rowid, name, seq FROM main.sqlite_sequence")?;
    let mut rows = select.raw_query();
    while let Some(row) = rows.next()? {
        let values = [row.get_ref(0)?, row.get_ref(1)?, row.get_ref(2)?];
        insert.execute(params_from_iter(values.map(parameter_of)))?;
    }
    Ok(())
}

/// `VACUUM INTO` sorts the schema by kind. But the order decides, for example, which error `ALTER TABLE` reports.
fn keep_order_of_schema(source: &Connection, copy: &Connection) -> rusqlite::Result<()> {
    copy.execute_batch("UPDATE sqlite_schema SET rowid = -rowid")?;
    let rowids = |connection: &Connection| -> rusqlite::Result<Vec<i64>> {
        let mut select =
            connection.prepare("SELECT rowid FROM main.sqlite_schema ORDER BY type, name")?;
        select.query_map([], |row| row.get(0))?.collect()
    };
    let mut update = copy.prepare("UPDATE sqlite_schema SET rowid = ? WHERE rowid = ?")?;
    for (original, copied) in rowids(source)?.into_iter().zip(rowids(copy)?) {
        update.execute(params![original, copied])?;
    }
    Ok(())
}
