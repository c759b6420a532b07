//! Inserts the rows of an image of format 1 into one table.
//!
//! A restore must accept every row of the original database. SQLite computes a virtual column for each new
//! row, but not for the existing rows when the column is added. Suppose that the column's expression fails
//! for such an older row. The restore inserts this row as a new one, and would fail.
//!
//! So after a failed insert, this file replaces the expression by `NULL` until the table is filled. That
//! changes no data, because a virtual column is not stored.

use std::io;
use std::ops::Range;

use rusqlite::{Connection, Statement};

use crate::error::to_io;
use crate::tokens::{Token, enclosed, tokens_with_ends};
use crate::{SqlError, quoted};

pub(super) struct Insert<'c> {
    connection: &'c Connection,
    pub(super) statement: Statement<'c>,
    sql: String,
    /// `None` until a row has failed.
    table: Option<Table>,
}

struct Table {
    name: String,
    original: String,
    changed: String,
    /// The expressions of the virtual columns that are not replaced yet.
    expressions: Vec<Range<usize>>,
}

impl<'c> Insert<'c> {
    pub(super) fn new(connection: &'c Connection, sql: &str) -> io::Result<Insert<'c>> {
        let statement = connection.prepare(sql).map_err(to_io)?;
        Ok(Insert { connection, statement, sql: sql.to_owned(), table: None })
    }

    /// Inserts the row whose values are bound.
    pub(super) fn run(&mut self) -> io::Result<()> {
        while let Err(error) = self.statement.raw_execute().map_err(SqlError::from) {
            if error.is_local() || !self.replace_last_expression().map_err(to_io)? {
                return Err(error.into_io());
            }
        }
        Ok(())
    }

    /// Puts back the column expressions that were replaced by `NULL`.
    pub(super) fn end(&mut self) -> io::Result<()> {
        let Some(Table { name, original, .. }) = self.table.take() else { return Ok(()) };
        redefine(self.connection, &name, &original).map_err(to_io)
    }

    /// Replaces the expression of one more virtual column by `NULL`, starting from the table's last column.
    /// Returns `false` if all expressions are replaced already.
    ///
    /// An expression that an index or a stored column needs must never be replaced. Going backwards ensures
    /// this: only columns that were added after the row was written can fail, and they come last in the
    /// table. So the insert succeeds before the method reaches a needed expression.
    fn replace_last_expression(&mut self) -> rusqlite::Result<bool> {
        if self.table.is_none() {
            self.table = self.find_table()?;
        }
        let Some(table) = &mut self.table else { return Ok(false) };
        let Some(expression) = table.expressions.pop() else { return Ok(false) };
        table.changed.replace_range(expression, "NULL");
        redefine(self.connection, &table.name, &table.changed).map(|()| true)
    }

    fn find_table(&self) -> rusqlite::Result<Option<Table>> {
        let mut select =
            self.connection.prepare("SELECT name, sql FROM sqlite_schema WHERE type = 'table'")?;
        let tables: Vec<(String, String)> =
            select.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()?;
        let is_target =
            |name: &str| self.sql.starts_with(&format!("INSERT INTO {} (", quoted(name)));
        Ok(tables.into_iter().find(|(name, _)| is_target(name)).map(|(name, original)| Table {
            name,
            changed: original.clone(),
            expressions: virtual_expressions(&original),
            original,
        }))
    }
}

/// Returns the byte range of each virtual column's expression in a `CREATE TABLE` statement.
fn virtual_expressions(sql: &str) -> Vec<Range<usize>> {
    let (tokens, ends): (Vec<_>, Vec<_>) = tokens_with_ends(sql).unzip();
    let is_opening =
        |at: &usize| tokens[at - 1].is_keyword("AS") && tokens[*at] == Token::Mark('(');
    let expression = |opening: usize| {
        let closing = opening + 1 + enclosed(&tokens[opening + 1..]).len();
        let is_stored = tokens.get(closing + 1).is_some_and(|it| it.is_keyword("STORED"));
        ends.get(closing).filter(|_| !is_stored).map(|end| ends[opening]..end - 1)
    };
    (1..tokens.len()).filter(is_opening).filter_map(expression).collect()
}

fn redefine(connection: &Connection, table: &str, sql: &str) -> rusqlite::Result<()> {
    connection.execute_batch("PRAGMA writable_schema = ON")?;
    connection.execute(
        "UPDATE sqlite_schema SET sql = ? WHERE type = 'table' AND name = ?",
        [sql, table],
    )?;
    connection.execute_batch("PRAGMA writable_schema = RESET")
}
