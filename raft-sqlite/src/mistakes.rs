//! Finds the mistakes in a migration that fail for any row, and that an empty database therefore hides.

use std::sync::Arc;

use rusqlite::Connection;

use crate::guard::SHADOW_TRIGGER;
use crate::migrations::{self, program, refusals};
use crate::schema::Schema;
use crate::tokens::{Token, tokens};
use crate::triggers::unavoidable_refusals;
use crate::writer::Writer;
use crate::{SqlError, SqlMachine, quoted};

/// Checks the migrations of `M` for mistakes that do not depend on your data. Call it in a unit test:
///
/// ```
/// # fn test<MyService: raft_sqlite::SqlMachine>() {
/// raft_sqlite::check_migrations::<MyService>().unwrap();
/// # }
/// ```
///
/// The function runs all migrations on an empty database, and also finds these mistakes:
///
/// - A statement calls a function that differs between nodes, such as `random()`.
/// - `ALTER TABLE` adds a column that SQLite accepts only in an empty table, such as one with
///   `DEFAULT CURRENT_TIMESTAMP`, or with `NOT NULL` and no default. The check assumes rows in each table whose
///   name existed before the migration, so it does not follow a rename within that migration.
/// - A foreign key refers to a missing table or key. That happens if a migration renames a table, creates
///   a new one with the old name, and drops the renamed table.
/// - In the latest schema, a trigger or a default calls a refused function, or a trigger uses a missing table
///   or other SQL that commands may not run.
///
/// A node only warns of the last three kinds when it starts, because an earlier migration with such a mistake
/// may have met an empty table. A migration can still fail on real data, for example at a `UNIQUE` constraint.
///
/// # Errors
/// The message has one line for each mistake, with the version of its migration.
pub fn check_migrations<M: SqlMachine>() -> Result<(), SqlError> {
    let findings = migrations::findings::<M>()?;
    let refused = findings.refused.iter().filter(|(version, _)| *version > 1);
    let line = |(version, problem): &(u32, String)| format!("version {version}: {problem}");
    let lines = Vec::from_iter(refused.chain(&findings.mistakes).map(line));
    if lines.is_empty() { Ok(()) } else { Err(SqlError::new(lines.join("\n"))) }
}

/// Returns the problem of an `ALTER TABLE` that adds a column, and would fail if its table had a row. `steps`
/// is the statement's program, which holds the error that SQLite would raise for the first row.
pub(crate) fn in_added_column(
    statement: &[Token<'_>],
    steps: &[(String, String)],
    old_tables: &[String],
) -> Option<String> {
    let table = match statement {
        [alter, _, _, Token::Mark('.'), name, ..] | [alter, _, name, ..]
            if alter.is_keyword("ALTER") =>
        {
            old_tables.iter().find(|table| name.is_named(table))?
        }
        _ => return None,
    };
    let mut texts = steps.iter().map(|(_, text)| text.to_ascii_lowercase());
    let error = texts.find(|text| text.starts_with("cannot add a "))?;
    Some(format!("SQLite {error} to the table {table} once it has a row; copy the table instead"))
}

/// Returns the foreign keys that would fail the check at the end of a migration.
pub(crate) fn in_foreign_keys(connection: &Connection) -> Result<Vec<String>, SqlError> {
    let select = "
        SELECT DISTINCT 'a foreign key of ' || own.name || ' refers to the missing table ' || key.\"table\"
        FROM sqlite_schema AS own, pragma_foreign_key_list(own.name) AS key
        WHERE own.type = 'table'
            AND NOT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = key.\"table\" COLLATE NOCASE)";
    Ok(texts(connection, select)?)
}

/// Returns why writes to the tables would fail.
pub(crate) fn in_writes(writer: &Writer) -> Result<Vec<String>, SqlError> {
    let connection = &writer.connection;
    let schema = Arc::new(Schema::read(connection)?);
    let mut mistakes = Vec::new();
    for table in tables(connection)? {
        mistakes.extend(in_writes_to(writer, &schema, &table, &[])?.into_iter().map(|it| it.text));
    }
    Ok(mistakes)
}

/// Why a write to a table can fail.
pub(crate) struct WriteMistake {
    pub(crate) text: String,
    pub(crate) cause: Cause,
}

#[derive(Copy, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The write cannot be prepared.
    Unprepared,
    /// A trigger calls a refused function for every ordinary write.
    UnavoidableCall,
    /// The write fails only if its values lead to a refused function.
    AvoidableCall,
}

/// The program of a write includes its triggers and defaults. The insert has values for the columns `given`.
pub(crate) fn in_writes_to(
    writer: &Writer,
    schema: &Arc<Schema>,
    table: &String,
    given: &[String],
) -> Result<Vec<WriteMistake>, SqlError> {
    let connection = &writer.connection;
    if schema.virtual_tables.contains(table) {
        let has_trigger = schema.with_shadow_trigger.contains(table);
        let text = format!("a write to {table} fails: {SHADOW_TRIGGER}");
        return Ok(Vec::from_iter(
            has_trigger.then_some(WriteMistake { text, cause: Cause::Unprepared }),
        ));
    }
    let name = quoted(table);
    let mut columns = columns(connection, table)?;
    let sets = Vec::from_iter(columns.iter().map(|it| format!("{it} = {it}"))).join(", ");
    columns.retain(|it| given.contains(it));
    let values = match columns.len() {
        0 => "DEFAULT VALUES".to_owned(),
        count => format!("({}) VALUES ({})", columns.join(", "), vec!["?"; count].join(", ")),
    };
    let writes = [
        ("an insert into", format!("INSERT INTO {name} {values}")),
        ("an update of", format!("UPDATE {name} SET {sets}")),
        ("a deletion from", format!("DELETE FROM {name}")),
    ];
    let mistake = |(write, sql): (&str, String)| {
        let (problem, cause) = match writer.as_command(schema, || Ok(program(connection, &sql)?)) {
            Ok(steps) => {
                let possible = refusals(&steps, &[]);
                let first = possible.first()?;
                let event = tokens(&sql).next()?.word()?;
                let unavoidable =
                    unavoidable_refusals(connection, table, event).unwrap_or_default();
                match possible.iter().find(|it| unavoidable.contains(it)) {
                    Some(problem) => (problem.clone(), Cause::UnavoidableCall),
                    None => (first.clone(), Cause::AvoidableCall),
                }
            }
            Err(error) => (error.message, Cause::Unprepared),
        };
        Some(WriteMistake { text: format!("{write} {table} can fail: {problem}"), cause })
    };
    Ok(writes.into_iter().filter_map(mistake).collect())
}

/// Returns the tables and views that have a trigger.
pub(crate) fn with_triggers(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    texts(connection, "SELECT DISTINCT lower(tbl_name) FROM sqlite_schema WHERE type = 'trigger'")
}

/// Returns the quoted names of the columns that a write can set.
pub(crate) fn columns(connection: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let mut select = connection.prepare("SELECT name FROM pragma_table_info(?)")?;
    select.query_map([table], |row| Ok(quoted(&row.get::<_, String>(0)?)))?.collect()
}

/// Returns the user's tables, without shadow tables.
pub(crate) fn tables(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    let select = r"
        SELECT name FROM pragma_table_list
        WHERE schema = 'main' AND type IN ('table', 'virtual')
            AND name NOT LIKE 'sqlite\_%' ESCAPE '\' AND name <> '_raft_bookmark'
        ORDER BY name";
    texts(connection, select)
}

fn texts(connection: &Connection, select: &str) -> rusqlite::Result<Vec<String>> {
    connection.prepare(select)?.query_map([], |row| row.get(0))?.collect()
}
