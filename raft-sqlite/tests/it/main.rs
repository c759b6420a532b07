//! Tests with a machine whose commands and queries are SQL texts.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod cluster;
mod damage;
mod dates;
mod differential;
mod edits;
mod feed;
mod full_disk;
mod hosts;
mod images;
mod incoming;
mod keys;
mod mistakes;
mod ordered;
mod plain_files;
mod reads;
mod released;
mod restarts;
mod shrink;
mod sql;
mod trials;

use std::sync::{Condvar, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use raft_rsm::{Context, Database, LogIndex, Rules, StateMachine, Term};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::rusqlite::functions::FunctionFlags;
use raft_sqlite::rusqlite::types::ValueRef;
use raft_sqlite::{SqlError, SqlMachine, Sqlite, rusqlite};

/// Runs each line as a statement, and returns the rows of the last one. A line that begins with `?`
/// ignores its error.
struct Texts<const VERSION: usize = 1>;

type Machine<const VERSION: usize = 1> = Sqlite<Texts<VERSION>>;

const MIGRATIONS: [&str; 2] = [
    "CREATE TABLE notes (id INTEGER PRIMARY KEY, text TEXT UNIQUE)",
    "ALTER TABLE notes ADD COLUMN length INTEGER; UPDATE notes SET length = length(text)",
];

/// The line `-- wait` sets this value to 1, and waits until it is 2.
static REPORT: (Mutex<u8>, Condvar) = (Mutex::new(0), Condvar::new());

impl<const VERSION: usize> SqlMachine for Texts<VERSION> {
    type Command = String;
    type Response = String;
    type Query = String;
    type Answer = String;

    const MIGRATIONS: &[&str] = MIGRATIONS.split_at(VERSION).0;

    fn service_name() -> Option<&'static str> {
        Some("texts")
    }

    fn apply(transaction: &Connection, _: &Context, lines: String) -> Result<String, SqlError> {
        Self::query(transaction, lines)
    }

    fn query(view: &Connection, lines: String) -> Result<String, SqlError> {
        lines.lines().try_fold(String::new(), |before, line| match line.strip_prefix('?') {
            Some(line) => Ok(rows(view, line).unwrap_or_default()),
            None if line == "-- wait" => {
                let mut step = REPORT.0.lock().unwrap();
                *step = 1;
                drop(REPORT.1.wait_while(step, |step| *step < 2));
                Ok(before)
            }
            // This skips the hook, whose backtrace can take longer than the deadline of a client.
            None if line == "-- panic" => std::panic::resume_unwind(Box::new("planted")),
            None => rows(view, line),
        })
    }

    fn add_functions(connection: &Connection) -> rusqlite::Result<()> {
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
        connection.create_scalar_function("twice", 1, flags, |call| Ok(2 * call.get::<i64>(0)?))?;
        connection.create_scalar_function("sleep_millis", 1, flags, |call| {
            std::thread::sleep(Duration::from_millis(call.get::<u32>(0)?.into()));
            Ok(0)
        })?;
        connection.create_collation("backwards", |one, other| other.cmp(one))
    }

    fn digest_sql(_: &Context) -> Option<String> {
        Some("SELECT text FROM notes WHERE id = 1".to_owned())
    }
}

/// Defines a machine that has only migrations.
macro_rules! schema {
    ($name:ident: $($migration:expr),+) => {
        struct $name;

        impl raft_sqlite::SqlMachine for $name {
            type Command = ();
            type Response = ();
            type Query = ();
            type Answer = ();

            const MIGRATIONS: &[&str] = &[$($migration),+];

            fn apply(_: &Connection, _: &raft_rsm::Context, (): ()) -> Result<(), SqlError> {
                Ok(())
            }

            fn query(_: &Connection, (): ()) -> Result<(), SqlError> {
                Ok(())
            }
        }
    };
}
use schema;

fn rows(connection: &Connection, sql: &str) -> Result<String, SqlError> {
    let mut statement = connection.prepare_cached(sql)?;
    let columns = statement.column_count();
    let mut rows = statement.raw_query();
    let mut lines = vec![];
    while let Some(row) = rows.next()? {
        let text = |at| match row.get_ref_unwrap(at) {
            ValueRef::Null => "null".to_owned(),
            ValueRef::Integer(number) => number.to_string(),
            ValueRef::Real(number) => format!("{number:?}"),
            ValueRef::Text(text) => text.escape_ascii().to_string(),
            ValueRef::Blob(blob) => format!("{blob:?}"),
        };
        lines.push((0..columns).map(text).collect::<Vec<_>>().join("|"));
    }
    Ok(lines.join(" "))
}

/// Returns a new folder, and a machine whose database is in it.
fn on_disk() -> (tempfile::TempDir, Machine) {
    let mut machine = Machine::default();
    let dir = tempfile::tempdir().unwrap();
    machine.open(Some(dir.path())).unwrap();
    (dir, machine)
}

fn apply(machine: &mut Machine, lines: &str) -> Result<String, SqlError> {
    machine.apply(&context_at(Duration::from_millis(1500)), lines.to_owned())
}

/// Returns a context in a cluster whose log began with the year 2025. Its date depends on the rules in force.
fn context_at(time: Duration) -> Context {
    let began = UNIX_EPOCH + Duration::from_secs(1_735_689_600);
    let date = (Rules::current().library >= 2).then_some(began + time);
    Context { index: LogIndex(1), term: Term(1), time, version: u32::MAX, date }
}

fn context_in(version: u32) -> Context {
    Context { version, ..context() }
}

fn context() -> Context {
    context_at(Duration::ZERO)
}

/// Calls `work` as a node does until version 2 of the library is in force.
fn before_version_2<T>(work: impl FnOnce() -> T) -> T {
    Rules { library: 0, date_offset: 0 }.apply_to(work)
}

/// Calls `work` as a node does while version 2 of the library is in force.
fn before_version_3<T>(work: impl FnOnce() -> T) -> T {
    Rules { library: 2, date_offset: 0 }.apply_to(work)
}

#[track_caller]
fn query(machine: &Machine, lines: &str) -> String {
    machine.query(lines.to_owned()).unwrap()
}
