//! Image format 1, which consists of the statements and rows that recreate the database. Release 0.1.2 knows
//! no other format. Numbers are little-endian.
//!
//! ```text
//! image  = 1:u8 record* 0:u8
//! record = 1:u8 bytes           run this statement
//!        | 2:u8 bytes           prepare this statement for the next rows
//!        | 3:u8 value*          run it, with one value for each parameter
//! value  = 0:u8 | 1:u8 i64 | 2:u8 f64 | 3:u8 bytes (text) | 4:u8 bytes (blob)
//! bytes  = length:u32 data
//! ```

use std::io::{self, Read, Write};

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row, Statement};

use super::insert::Insert;
use super::{invalid, read_array};
use crate::error::to_io;
use crate::parameter::parameter_of;
use crate::quoted;

pub(super) const FORMAT: u8 = 1;
const END: u8 = 0;
const RUN: u8 = 1;
const PREPARE: u8 = 2;
const ROW: u8 = 3;

/// Selects the user's tables. For each table, gives its name, its kind, its SQL, and whether it has rowids.
const TABLES: &str = r"
    SELECT own.name, list.type, own.sql, NOT list.wr
    FROM sqlite_schema AS own JOIN pragma_table_list AS list USING (name)
    WHERE own.type = 'table' AND list.schema = 'main' AND own.name <> '_raft_bookmark'
        AND (own.name NOT LIKE 'sqlite\_%' ESCAPE '\' OR own.name = 'sqlite_sequence')
    ORDER BY own.name = 'sqlite_sequence', iif(list.type = 'shadow', own.name, own.rowid)";

/// The SQL of all indexes, views and triggers, in the order of their creation. That order must stay, because
/// it can decide in which order a query returns rows, and in which order triggers run.
const OTHERS: &str =
    "SELECT sql FROM sqlite_schema WHERE type <> 'table' AND sql NOT NULL ORDER BY rowid";

/// Begins a restore. It checks no foreign keys and no `CHECK` constraints: the rows were checked when they
/// were written, and here a row may come before the row to which it refers.
const RESTORE: &str = "PRAGMA foreign_keys = OFF; PRAGMA ignore_check_constraints = ON; BEGIN";
/// Ends a restore. The reset of the schema makes virtual tables read their data again.
const RESTORED: &str =
    "COMMIT; PRAGMA ignore_check_constraints = OFF; PRAGMA writable_schema = RESET";

struct Table {
    name: String,
    kind: String,
    sql: String,
    has_rowids: bool,
}

/// Writes the state that `connection` sees. It must not change meanwhile.
pub(crate) fn write(connection: &Connection, image: &mut dyn Write) -> io::Result<()> {
    let tables = select(connection, TABLES, |row| {
        Ok(Table {
            name: row.get(0)?,
            kind: row.get(1)?,
            sql: row.get(2)?,
            has_rowids: row.get(3)?,
        })
    })?;
    // SQLite creates these tables by itself, and may put rows into them.
    let is_implied = |table: &Table| table.kind == "shadow" || table.name == "sqlite_sequence";
    image.write_all(&[FORMAT])?;
    for version in select(connection, "PRAGMA user_version", |row| row.get::<_, i64>(0))? {
        write_bytes(image, RUN, format!("PRAGMA user_version = {version}").as_bytes())?;
    }
    for table in tables.iter().filter(|table| !is_implied(table)) {
        write_bytes(image, RUN, table.sql.as_bytes())?;
    }
    // A table of the kind `shadow` may or may not exist after the statements above, so it is created with
    // `IF NOT EXISTS`. It can be missing for two reasons. Some virtual tables create a shadow table only on
    // first use. And SQLite recognizes shadow tables only by their names, so the table may really be the
    // user's.
    for table in tables.iter().filter(|table| table.kind == "shadow") {
        let sql = table.sql.replacen("CREATE TABLE", "CREATE TABLE IF NOT EXISTS", 1);
        write_bytes(image, RUN, sql.as_bytes())?;
    }
    // Makes sure that the restored database has `sqlite_sequence` if the original has it. The statements
    // above do not create it if all tables with `AUTOINCREMENT` have been dropped. SQLite forbids creating
    // `sqlite_sequence` directly, so the image creates a table with `AUTOINCREMENT`, and drops that table
    // again.
    let has_sequence = tables.iter().any(|table| table.name == "sqlite_sequence");
    if has_sequence {
        write_bytes(
            image,
            RUN,
            b"CREATE TABLE _raft_sequence (id INTEGER PRIMARY KEY AUTOINCREMENT)",
        )?;
        write_bytes(image, RUN, b"DROP TABLE _raft_sequence")?;
    }
    for table in tables.iter().filter(|table| table.kind != "virtual") {
        if is_implied(table) {
            write_bytes(image, RUN, format!("DELETE FROM {}", quoted(&table.name)).as_bytes())?;
        }
        write_table(connection, table, image)?;
    }
    for sql in select(connection, OTHERS, |row| row.get::<_, String>(0))? {
        write_bytes(image, RUN, sql.as_bytes())?;
    }
    image.write_all(&[END])
}

fn write_table(connection: &Connection, table: &Table, image: &mut dyn Write) -> io::Result<()> {
    let name = quoted(&table.name);
    let all: Vec<(String, bool)> =
        select(connection, &format!("PRAGMA main.table_xinfo({name})"), |row| {
            Ok((row.get("name")?, row.get::<_, i64>("hidden")? == 0))
        })?;
    let is_free = |alias: &&str| all.iter().all(|(name, _)| !name.eq_ignore_ascii_case(alias));
    let rowid = ["rowid", "_rowid_", "oid"].into_iter().find(is_free).filter(|_| table.has_rowids);
    let stored = all.iter().filter(|(_, is_stored)| *is_stored).map(|(name, _)| quoted(name));
    let columns: Vec<String> = rowid.map(str::to_owned).into_iter().chain(stored).collect();
    let list = columns.join(",");
    let parameters = vec!["?"; columns.len()].join(",");
    write_bytes(
        image,
        PREPARE,
        format!("INSERT INTO {name} ({list}) VALUES ({parameters})").as_bytes(),
    )?;
    write_rows(connection, &format!("SELECT {list} FROM main.{name} NOT INDEXED"), image)
}

/// Writes the result of a `SELECT` statement.
pub(crate) fn write_rows(
    connection: &Connection,
    sql: &str,
    image: &mut dyn Write,
) -> io::Result<()> {
    let mut statement = connection.prepare(sql).map_err(to_io)?;
    let columns = statement.column_count();
    let mut rows = statement.raw_query();
    while let Some(row) = rows.next().map_err(to_io)? {
        image.write_all(&[ROW])?;
        for column in 0..columns {
            match row.get_ref(column).map_err(to_io)? {
                ValueRef::Null => image.write_all(&[0])?,
                ValueRef::Integer(number) => write_number(image, 1, number.to_le_bytes())?,
                ValueRef::Real(number) => write_number(image, 2, number.to_le_bytes())?,
                ValueRef::Text(text) => write_bytes(image, 3, text)?,
                ValueRef::Blob(blob) => write_bytes(image, 4, blob)?,
            }
        }
    }
    Ok(())
}

fn write_number(image: &mut dyn Write, tag: u8, number: [u8; 8]) -> io::Result<()> {
    image.write_all(&[tag])?;
    image.write_all(&number)
}

fn write_bytes(image: &mut dyn Write, tag: u8, bytes: &[u8]) -> io::Result<()> {
    let [a, b, c, d] = u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes();
    image.write_all(&[tag, a, b, c, d])?;
    image.write_all(bytes)
}

fn select<T>(
    connection: &Connection,
    sql: &str,
    item: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> io::Result<Vec<T>> {
    connection.prepare(sql).and_then(|mut rows| rows.query_map([], item)?.collect()).map_err(to_io)
}

/// Fills the empty database of `connection` from an image whose format byte has already been read.
pub(crate) fn read(connection: &Connection, image: &mut dyn Read) -> io::Result<()> {
    connection.execute_batch(RESTORE).map_err(to_io)?;
    let mut insert: Option<Insert<'_>> = None;
    let mut buffer = Vec::new();
    loop {
        let [tag] = read_array(image)?;
        if let Some(insert) = insert.as_mut().filter(|_| tag != ROW) {
            insert.end()?;
        }
        match tag {
            END => break,
            RUN => connection.execute_batch(read_sql(image, &mut buffer)?).map_err(to_io)?,
            PREPARE => insert = Some(Insert::new(connection, read_sql(image, &mut buffer)?)?),
            ROW => {
                let insert = insert.as_mut().ok_or_else(|| invalid("a row has no statement"))?;
                bind_row(image, &mut insert.statement, &mut buffer)?;
                insert.run()?;
            }
            _ => return Err(invalid(&format!("a record has the unknown kind {tag}"))),
        }
    }
    drop(insert);
    connection.execute_batch(RESTORED).map_err(to_io)
}

fn bind_row(
    image: &mut dyn Read,
    insert: &mut Statement<'_>,
    buffer: &mut Vec<u8>,
) -> io::Result<()> {
    for parameter in 1..=insert.parameter_count() {
        let value = match read_array(image)? {
            [0] => ValueRef::Null,
            [1] => ValueRef::Integer(i64::from_le_bytes(read_array(image)?)),
            [2] => ValueRef::Real(f64::from_le_bytes(read_array(image)?)),
            [3] => ValueRef::Text(read_bytes(image, buffer)?),
            [4] => ValueRef::Blob(read_bytes(image, buffer)?),
            [tag] => return Err(invalid(&format!("a value has the unknown type {tag}"))),
        };
        insert.raw_bind_parameter(parameter, parameter_of(value)).map_err(to_io)?;
    }
    Ok(())
}

fn read_sql<'b>(image: &mut dyn Read, buffer: &'b mut Vec<u8>) -> io::Result<&'b str> {
    str::from_utf8(read_bytes(image, buffer)?).map_err(|_| invalid("a statement is not UTF-8"))
}

/// Reads a length and that many bytes. The buffer grows as they arrive, so a wrong length cannot cause a huge
/// allocation.
fn read_bytes<'b>(image: &mut dyn Read, buffer: &'b mut Vec<u8>) -> io::Result<&'b [u8]> {
    let length = u32::from_le_bytes(read_array(image)?).into();
    buffer.clear();
    match image.take(length).read_to_end(buffer)? as u64 == length {
        true => Ok(buffer),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
