//! Replaces the SQL functions whose results can differ between nodes.
//!
//! A replacement also applies in defaults, triggers and views. In a command it fails if its result would
//! differ. Otherwise it calls SQLite's own function, on a second connection.

use std::sync::{Arc, Mutex};

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, Error, params_from_iter};

use crate::guard::Guard;
use crate::lock;

const CLOCK: &str =
    "it reads the clock or the time zone; use log_time(), or put the time into the command";
const RANDOM: &str = "it is random; put the random value into the command";
const LOCAL: &str = "it describes this node's SQLite";

/// The functions that always differ, each with the reason.
const DIFFERING: [(&str, &str); 10] = [
    ("current_date", CLOCK),
    ("current_time", CLOCK),
    ("current_timestamp", CLOCK),
    ("random", RANDOM),
    ("randomblob", RANDOM),
    ("sqlite_compileoption_get", LOCAL),
    ("sqlite_compileoption_used", LOCAL),
    ("sqlite_source_id", LOCAL),
    ("sqlite_version", LOCAL),
    ("total_changes", LOCAL),
];

/// The functions for dates, each with the position of its first time value.
const DATES: [(&str, usize); 7] = [
    ("date", 0),
    ("datetime", 0),
    ("julianday", 0),
    ("strftime", 1),
    ("time", 0),
    ("timediff", 0),
    ("unixepoch", 0),
];

pub(crate) fn replace(connection: &Connection, guard: &Arc<Guard>) -> rusqlite::Result<()> {
    let original = Arc::new(Mutex::new(None));
    let differing = DIFFERING.map(|(name, reason)| (name, reason, None));
    let dates = DATES.map(|(name, first)| (name, CLOCK, Some(first)));
    for (name, reason, first_time) in differing.into_iter().chain(dates) {
        let mut flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        // Only deterministic functions can be a part of an index or a generated column.
        flags.set(FunctionFlags::SQLITE_DETERMINISTIC, first_time.is_some());
        let (guard, original) = (Arc::clone(guard), Arc::clone(&original));
        connection.create_scalar_function(name, -1, flags, move |call| {
            if guard.is_command() && first_time.is_none_or(|first| reads_clock(name, call, first)) {
                let problem = format!("{name}() differs between nodes: {reason}");
                return Err(Error::UserFunctionError(problem.into()));
            }
            call_original(&mut lock(&original), name, call)
        })?;
    }
    Ok(())
}

fn reads_clock(name: &str, call: &Context<'_>, first_time: usize) -> bool {
    let is_among = |at: usize, words: &[&str]| {
        let (ValueRef::Text(text) | ValueRef::Blob(text)) = call.get_raw(at) else { return false };
        // SQLite reads the argument as a C string.
        let text = text.split(|byte| *byte == 0).next().unwrap_or(text);
        words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(text))
    };
    // As a modifier, `subsec` only asks for more digits.
    let mut times = first_time..call.len().min(first_time + 1 + usize::from(name == "timediff"));
    times.is_empty()
        || times.any(|at| is_among(at, &["subsec", "subsecond"]))
        || (first_time..call.len()).any(|at| is_among(at, &["now", "localtime", "utc"]))
}

fn call_original(
    original: &mut Option<Connection>,
    name: &str,
    call: &Context<'_>,
) -> rusqlite::Result<Value> {
    let connection = match original {
        Some(connection) => connection,
        None => original.insert(Connection::open_in_memory()?),
    };
    let sql = format!("SELECT \"{name}\"({})", vec!["?"; call.len()].join(","));
    let arguments = params_from_iter((0..call.len()).map(|at| call.get_raw(at)));
    connection.prepare_cached(&sql)?.query_one(arguments, |row| row.get(0))
}
