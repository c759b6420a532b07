//! Keeps a database commit from failing after an FTS3 or FTS4 full-text table was dropped.
//!
//! Such a table may merge the segments of its index when a transaction commits. Suppose that a transaction
//! writes to the table, changes the schema, and then drops or renames the table. At the change of the schema,
//! SQLite creates a second instance of the virtual table in memory. At the commit it still lets the first
//! instance merge, which fails because the shadow tables, which hold the table's data, are gone. So the
//! writer repeats such a transaction, and turns the merges off in each instance.

use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension};

use crate::schema::Schema;
use crate::{SqlError, quoted};

/// The row of the shadow table `stat` that has the setting `automerge`.
const AUTOMERGE_ID: u8 = 2;

/// Turns the automatic merges off until the connection reads the schema again. The value of `automerge` that
/// is stored in the database does not change.
pub(crate) fn suspend(connection: &Connection, schema: &Schema) -> Result<(), SqlError> {
    for stat in &schema.shadow_tables {
        let Some(table) = stat.strip_suffix("_stat").map(quoted) else { continue };
        if !connection.table_exists(None, stat.as_str())? {
            continue;
        }
        let stat = quoted(stat);
        let select = format!("SELECT value FROM {stat} WHERE id = {AUTOMERGE_ID}");
        let stored: Option<Value> =
            connection.query_one(&select, [], |row| row.get(0)).optional()?;
        connection.execute_batch(&format!(
            "INSERT INTO {table} ({table}) VALUES ('automerge=0'); DELETE FROM {stat} WHERE id = {AUTOMERGE_ID}"
        ))?;
        if let Some(stored) = stored {
            connection
                .execute(&format!("INSERT INTO {stat} VALUES ({AUTOMERGE_ID}, ?)"), [stored])?;
        }
    }
    Ok(())
}
