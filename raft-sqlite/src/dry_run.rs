//! Runs the pending migrations on the real data, and undoes them. The leader asks for this before it puts their
//! version in force.

use std::sync::Arc;
use std::{fs, io};

use crate::guard::Clock;
use crate::mistakes::{Cause, columns, in_writes_to, tables, with_triggers};
use crate::schema::Schema;
use crate::store::Store;
use crate::writer::Writer;
use crate::{SqlError, SqlMachine, migrations, private_file};

/// This file exists during a trial, and has the checksum of the migrations. The system may kill a process whose
/// trial needs too much memory. Without the file, the restarted nodes would die of it again and again.
const MARKER: &str = "trial";

const KILLED: &str = "the process has ended during the last trial, perhaps because the migration needs too much memory";

/// The limit for the error of a trial, which is a part of each status. An error can quote a value of any length.
const FAILURE_CHARACTERS_MAX: usize = 1000;

/// Tries the migrations up to `target`. The outer error means that the database has failed.
///
/// In a new cluster, only an error of a migration counts, because the same history may be in force in another cluster.
pub(crate) fn run<M: SqlMachine>(
    store: &Arc<Store>,
    clock: Clock,
    target: u32,
    is_upgrade: bool,
) -> io::Result<Result<(), String>> {
    let migrate = |writer: &mut Writer| {
        let sound = if is_upgrade { writable(writer)? } else { Vec::new() };
        let known = if is_upgrade { Some(failing_triggers(writer)?) } else { None };
        for version in writer.version()? + 1..=target {
            if !migrations::run::<M>(writer, clock, version)? {
                return Err(migrations::failed(version, SqlError::new("it needs the date")));
            }
        }
        known
            .map_or(Ok(()), |known| check_triggers(writer, &known))
            .and_then(|()| check_writes(writer, &sound))
            .map_err(|error| migrations::failed(target, error))
    };
    let checksum = migrations::checksum_of_all::<M>().to_le_bytes();
    let marker = store.folder().filter(|_| is_upgrade).map(|folder| folder.path.join(MARKER));
    let was_killed = marker.iter().any(|path| fs::read(path).is_ok_and(|it| it == checksum));
    // A trial must also work on a full disk, so the errors of the marker are ignored.
    let _ = marker.as_ref().map(|path| private_file::write(path, checksum));
    let result = match was_killed {
        true => Ok(Err(SqlError::new(KILLED))),
        false => store.with_writer(|writer| writer.try_out(migrate)),
    };
    let _ = marker.map(fs::remove_file);
    Ok(result?.map_err(|error| format!("{:.FAILURE_CHARACTERS_MAX$}", error.message)))
}

/// Returns why a trigger fails every ordinary write of its table.
fn failing_triggers(writer: &Writer) -> Result<Vec<String>, SqlError> {
    let schema = Arc::new(Schema::read(&writer.connection)?);
    let tables = with_triggers(&writer.connection)?;
    let mistakes = tables.iter().flat_map(|it| in_writes_to(writer, &schema, it, &[])).flatten();
    Ok(mistakes.filter(|it| it.cause == Cause::UnavoidableCall).map(|it| it.text).collect())
}

/// A `known` mistake is in force already, and must not hold up later migrations. Its text changes if a migration
/// renames its table, so only a longer list counts.
fn check_triggers(writer: &Writer, known: &[String]) -> Result<(), SqlError> {
    let failing = failing_triggers(writer)?;
    let added = failing.iter().find(|it| failing.len() > known.len() && !known.contains(it));
    added.map_or(Ok(()), |problem| Err(SqlError::new(problem.clone())))
}

/// A table whose writes can be prepared before the migrations.
struct Writable {
    table: String,
    /// The commands may always give values for these columns, so their defaults are not checked.
    columns: Vec<String>,
}

fn writable(writer: &Writer) -> Result<Vec<Writable>, SqlError> {
    let connection = &writer.connection;
    let schema = Arc::new(Schema::read(connection)?);
    let if_sound = |table: String| {
        let columns = columns(connection, &table).ok()?;
        let mistakes = in_writes_to(writer, &schema, &table, &columns).ok()?;
        mistakes
            .iter()
            .all(|it| it.cause != Cause::Unprepared)
            .then_some(Writable { table, columns })
    };
    Ok(tables(connection)?.into_iter().filter_map(if_sound).collect())
}

fn check_writes(writer: &Writer, before: &[Writable]) -> Result<(), SqlError> {
    let connection = &writer.connection;
    let schema = Arc::new(Schema::read(connection)?);
    let remaining = tables(connection)?;
    for Writable { table, columns } in before.iter().filter(|it| remaining.contains(&it.table)) {
        for mistake in in_writes_to(writer, &schema, table, columns)? {
            if mistake.cause == Cause::Unprepared {
                return Err(SqlError::new(mistake.text));
            }
            tracing::warn!("after this upgrade, {}", mistake.text);
        }
    }
    Ok(())
}
