//! Collects the facts about a schema that are needed to decide what a command is allowed to do.

use rusqlite::Connection;

use crate::functions::DateFunctions;
use crate::guard::prepare_own;
use crate::tokens::{Token, calls, tokens};
use crate::{SqlError, hidden_column, quoted, shadows};

#[derive(Debug, Default)]
pub(crate) struct Schema {
    pub(crate) virtual_tables: Vec<String>,
    pub(crate) shadow_tables: Vec<String>,
    /// The virtual tables that keep their index in a shadow table with a trigger.
    pub(crate) with_shadow_trigger: Vec<String>,
    /// The views and the triggers that read the hidden column of an FTS5 table.
    pub(crate) hidden_column_readers: Vec<String>,
    /// The date functions that occur in indexes and generated columns. There, their results must never
    /// change.
    pub(crate) stored_dates: DateFunctions,
    /// The tables with such an index or column.
    pub(crate) dated_tables: Vec<String>,
    /// A table with a foreign key that SQLite checks only at a commit.
    pub(crate) deferred: Option<String>,
}

impl Schema {
    pub(crate) fn read(connection: &Connection) -> Result<Schema, SqlError> {
        // All virtual tables must be known before the first trigger or view.
        let select = "SELECT type, tbl_name, sql, name FROM sqlite_schema WHERE sql NOT NULL
            ORDER BY type IN ('trigger', 'view'), name";
        let mut select = prepare_own(connection, select)?;
        let mut rows = select.raw_query();
        let mut schema = Schema::default();
        while let Some(row) = rows.next()? {
            let text = |at| {
                Ok::<_, SqlError>(String::from_utf8_lossy(
                    row.get_ref(at)?.as_bytes().unwrap_or_default(),
                ))
            };
            schema.add(&text(0)?, &text(1)?, &text(2)?, &text(3)?);
        }
        Ok(schema)
    }

    /// Returns the virtual table whose index is in `table`.
    fn indexed_in(&self, table: &str) -> Option<String> {
        let table = table.to_ascii_lowercase();
        let owner = shadows::indexed_in(&table)?;
        // Of a name with a quote in it, `shadow_tables` has only the end.
        let is_shadow =
            self.shadow_tables.iter().any(|it| table.ends_with(&it.to_ascii_lowercase()));
        self.virtual_tables.iter().find(|it| is_shadow && it.eq_ignore_ascii_case(owner)).cloned()
    }

    fn add(&mut self, kind: &str, table: &str, sql: &str, name: &str) {
        let tokens = Vec::from_iter(tokens(sql));
        let stored = match kind {
            "index" => DateFunctions::called_in(&tokens),
            "table" if tokens.get(1).is_some_and(|it| it.is_keyword("VIRTUAL")) => {
                self.virtual_tables.push(table.to_owned());
                self.shadow_tables.extend(shadows::created_by(&tokens));
                return;
            }
            "table" => {
                if has_deferred_key(&tokens) {
                    self.deferred.get_or_insert_with(|| table.to_owned());
                }
                let generated = calls(&tokens).filter(|(before, _)| before.is_keyword("AS"));
                generated
                    .map(|(_, it)| DateFunctions::called_in(it))
                    .fold(DateFunctions::NONE, DateFunctions::with)
            }
            _ => {
                if kind == "trigger" {
                    self.with_shadow_trigger.extend(self.indexed_in(table));
                }
                if hidden_column::is_read_by(&tokens, self.shadow_tables.iter()) {
                    self.hidden_column_readers.push(name.to_owned());
                }
                return;
            }
        };
        if stored != DateFunctions::NONE {
            self.stored_dates = self.stored_dates.with(stored);
            self.dated_tables.push(table.to_owned());
        }
    }
}

pub(crate) fn has_deferred_key(tokens: &[Token<'_>]) -> bool {
    let Some(first) = tokens.iter().position(|it| it.is_keyword("REFERENCES")) else {
        return false;
    };
    tokens[first..].windows(4).any(|words| {
        let rest = words[1..].iter().zip(["DEFERRABLE", "INITIALLY", "DEFERRED"]);
        !words[0].is_keyword("NOT")
            && rest.into_iter().all(|(word, wanted)| word.is_keyword(wanted))
    })
}

/// Returns the first damage that SQLite finds in the tables and their indexes. For a virtual table, only its
/// shadow tables are checked. The virtual table's own check would also report a full-text index that leaves
/// out rows on purpose.
pub(crate) fn check_tables(connection: &Connection) -> Result<Option<String>, SqlError> {
    let tables =
        "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type IN ('table', 'shadow')";
    let tables: Vec<String> = prepare_own(connection, tables)?
        .query_map([], |row| row.get(0))?
        .collect::<Result<_, _>>()?;
    // Skips `CHECK` constraints. They may use the log time, so an intact row need not satisfy them any more.
    connection.execute_batch("PRAGMA ignore_check_constraints = ON")?;
    let check = |table: &String| {
        let sql = format!("PRAGMA main.integrity_check({})", quoted(table));
        match connection.query_row(&sql, [], |row| row.get::<_, String>(0)).map_err(SqlError::from)
        {
            Ok(found) => (found != "ok").then(|| Ok(found.replace('\n', " "))),
            // Only an error that depends on this node, such as a disk error, is returned. Other errors prove
            // no damage: a generated column may fail for an intact row, and an index may use a function that
            // this connection lacks.
            Err(error) => error.is_local().then_some(Err(error)),
        }
    };
    let found = tables.iter().find_map(check).transpose();
    connection.execute_batch("PRAGMA ignore_check_constraints = OFF")?;
    found
}
