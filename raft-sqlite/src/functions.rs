//! Replaces the SQL functions whose results can differ between nodes.
//!
//! A command must have the same result on every node. Suppose that a column has the default
//! `CURRENT_TIMESTAMP`. With SQLite's own function, each node would store the time of its own clock, and the
//! databases would diverge.
//!
//! A replacement also applies in defaults, triggers and views. In a command, a date function uses the date of
//! the log entry instead of the node's clock. A function that cannot give the same result on all nodes, such
//! as `random()`, fails. To compute its result, a replacement calls SQLite's own function on a second
//! connection.
//!
//! Stored logs can have entries without a date. A replay must give their responses again, so the texts of the errors
//! for such an entry must not change.

use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, Error, params_from_iter};

use crate::guard::Guard;
use crate::lock;
use crate::parameter::parameter_of;
use crate::tokens::{Token, calls};

const CLOCK: &str =
    "it reads the clock or the time zone; use log_time(), or put the time into the command";
const ZONE: &str = "it reads the time zone; store UTC, and convert it in a query";
const RANDOM: &str = "it is random; put the random value into the command";
const LOCAL: &str = "it describes this node's SQLite";

/// The functions whose results can differ between nodes whatever their arguments, each with the reason.
const DIFFERING: [(&str, &str); 7] = [
    ("random", RANDOM),
    ("randomblob", RANDOM),
    ("sqlite_compileoption_get", LOCAL),
    ("sqlite_compileoption_used", LOCAL),
    ("sqlite_source_id", LOCAL),
    ("sqlite_version", LOCAL),
    ("total_changes", LOCAL),
];

/// The functions that implement keywords such as `CURRENT_DATE`, each with the equivalent date function.
const KEYWORDS: [(&str, &str); 3] =
    [("current_date", "date"), ("current_time", "time"), ("current_timestamp", "datetime")];

const DATES: [&str; 7] =
    ["date", "datetime", "julianday", "strftime", "time", "timediff", "unixepoch"];

/// The time values that mean the present. As a modifier, `subsec` only asks for more digits.
const NOW: [&str; 3] = ["now", "subsec", "subsecond"];
const ZONES: [&str; 2] = ["localtime", "utc"];

/// A set of the functions in [`DATES`].
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DateFunctions(u8);

impl DateFunctions {
    pub(crate) const NONE: DateFunctions = DateFunctions(0);

    fn named(is_named: impl Fn(&str) -> bool) -> DateFunctions {
        DateFunctions(DATES.into_iter().position(is_named).map_or(0, |at| 1 << at))
    }

    pub(crate) fn called_in(tokens: &[Token<'_>]) -> DateFunctions {
        let called = calls(tokens).map(|(name, _)| DateFunctions::named(|it| name.is_named(it)));
        called.fold(DateFunctions::NONE, DateFunctions::with)
    }

    pub(crate) fn with(self, other: DateFunctions) -> DateFunctions {
        DateFunctions(self.0 | other.0)
    }

    pub(crate) fn overlaps(self, other: DateFunctions) -> bool {
        self.0 & other.0 != 0
    }
}

/// Returns why commands must not call the function `name`, or `None` if they can. `is_with_zone` tells
/// whether the call converts to or from the node's time zone.
pub(crate) fn refusal(name: &str, is_with_zone: bool) -> Option<String> {
    let differing = DIFFERING.into_iter().find(|(own, _)| own.eq_ignore_ascii_case(name));
    let zone = (is_with_zone && DATES.contains(&name)).then_some(ZONE);
    differing.map(|(_, reason)| reason).or(zone).map(|reason| differs(name, reason))
}

pub(crate) fn always_differs(name: &str) -> bool {
    DIFFERING.iter().any(|(own, _)| own.eq_ignore_ascii_case(name))
}

/// Returns whether a date function is called without a time value, and so uses the current time. The first
/// argument of `strftime` is its format, and no time value.
fn has_call_without_time(tokens: &[Token<'_>]) -> bool {
    calls(tokens).any(|(name, arguments)| {
        DATES.iter().any(|date| name.is_named(date))
            && arguments.len() <= usize::from(name.is_named("strftime"))
    })
}

/// Returns whether a date function gets the modifier `'utc'` after a time value other than `'now'`. The
/// result then depends on the node's time zone.
pub(crate) fn converts_to_utc(tokens: &[Token<'_>]) -> bool {
    let is_conversion = |it: &[Token<'_>]| {
        !it[0].is_named("now")
            && matches!(it[2], Token::Quoted(word) | Token::Text(word) if word.eq_ignore_ascii_case("utc"))
    };
    calls(tokens).any(|(name, arguments)| {
        DATES.iter().any(|it| name.is_named(it)) && arguments.windows(3).any(is_conversion)
    })
}

/// Returns whether an expression calls a function whose result would differ between nodes without this
/// module's replacements.
pub(crate) fn has_unsteady_call(tokens: &[Token<'_>]) -> bool {
    let is_clock = |token: &Token<'_>| NOW.iter().chain(&ZONES).any(|word| token.is_named(word));
    let has_keyword = tokens.iter().any(|it| KEYWORDS.iter().any(|(word, _)| it.is_keyword(word)));
    has_keyword
        || has_call_without_time(tokens)
        || calls(tokens).any(|(name, arguments)| {
            let is_date = DATES.iter().any(|date| name.is_named(date));
            DIFFERING.iter().any(|(own, _)| name.is_named(own))
                || (is_date && arguments.iter().any(is_clock))
        })
}

fn differs(name: &str, reason: &str) -> String {
    format!("{name}() differs between nodes: {reason}")
}

fn refuse<T>(problem: String) -> rusqlite::Result<T> {
    Err(Error::UserFunctionError(problem.into()))
}

pub(crate) fn replace(connection: &Connection, guard: &Arc<Guard>) -> rusqlite::Result<()> {
    let originals = Arc::<Originals>::default();
    let names = DIFFERING.iter().chain(&KEYWORDS).map(|(name, _)| *name);
    for name in names.chain(DATES) {
        let mut flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        // Only deterministic functions can be a part of an index or a generated column.
        flags.set(FunctionFlags::SQLITE_DETERMINISTIC, DATES.contains(&name));
        let guard = Arc::clone(guard);
        let originals = Arc::clone(&originals);
        connection.create_scalar_function(name, -1, flags, move |call| {
            let mut call = Call::of(name, call);
            if guard.is_command() {
                call.make_steady(&guard)?;
            }
            originals.call(&call)
        })?;
    }
    Ok(())
}

/// A call of one of SQLite's own functions.
struct Call<'a> {
    name: &'static str,
    arguments: Vec<Argument<'a>>,
}

#[derive(Copy, Clone)]
enum Argument<'a> {
    Given(ValueRef<'a>),
    Date(SystemTime),
}

impl Argument<'_> {
    fn is_among(self, words: &[&str]) -> bool {
        let Argument::Given(ValueRef::Text(text) | ValueRef::Blob(text)) = self else {
            return false;
        };
        // SQLite reads the argument as a C string.
        let text = text.split(|byte| *byte == 0).next().unwrap_or(text);
        words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(text))
    }
}

impl<'a> Call<'a> {
    fn of(name: &'static str, call: &'a Context<'_>) -> Call<'a> {
        Call {
            name,
            arguments: (0..call.len()).map(|at| Argument::Given(call.get_raw(at))).collect(),
        }
    }

    /// Changes the call so that it has the same result on all nodes, or fails.
    fn make_steady(&mut self, guard: &Guard) -> rusqlite::Result<()> {
        let name = self.name;
        if let Some(problem) = refusal(name, false) {
            return refuse(problem);
        }
        let keyword = KEYWORDS.into_iter().find(|(keyword, _)| *keyword == name);
        if keyword.is_none() && !self.reads_clock() {
            return Ok(());
        }
        let Some(date) = guard.date() else { return refuse(differs(name, CLOCK)) };
        if let Some((_, function)) = keyword {
            *self = Call { name: function, arguments: vec![Argument::Date(date)] };
            return Ok(());
        }
        let has_date = self.put_date(date);
        if self.times_and_modifiers().iter().any(|it| it.is_among(&ZONES)) {
            return refuse(differs(name, ZONE));
        }
        if has_date && !guard.allows_now_in(DateFunctions::named(|it| it == name)) {
            return refuse(format!(
                "{name}() cannot read the clock, because an index or a generated column has this function; \
                 pass CURRENT_TIMESTAMP to it, and store no text 'now'"
            ));
        }
        Ok(())
    }

    /// Returns the positions of the time values among the arguments. `timediff` has two. The other functions
    /// have one, which a call may leave out.
    fn times(&self) -> std::ops::Range<usize> {
        match self.name {
            "strftime" => 1..2,
            "timediff" => 0..2,
            _ => 0..1,
        }
    }

    fn times_and_modifiers(&self) -> &[Argument<'a>] {
        self.arguments.get(self.times().start..).unwrap_or_default()
    }

    fn reads_clock(&self) -> bool {
        let all = self.times_and_modifiers();
        all.is_empty()
            || all.iter().take(self.times().len()).any(|it| it.is_among(&NOW))
            || all.iter().any(|it| it.is_among(&["now"]) || it.is_among(&ZONES))
    }

    /// Puts `date` in the place of each time value that means the present. Returns whether there was one.
    fn put_date(&mut self, date: SystemTime) -> bool {
        let times = self.times();
        let takes_modifiers = times.len() == 1;
        if takes_modifiers && self.arguments.len() == times.start {
            self.arguments.push(Argument::Date(date));
            return true;
        }
        let is_now = |at: &usize| self.arguments.get(*at).is_some_and(|it| it.is_among(&NOW));
        let present = Vec::from_iter(times.filter(is_now));
        for &at in &present {
            let given = std::mem::replace(&mut self.arguments[at], Argument::Date(date));
            // Removes a modifier `'utc'` that followed `'now'`. SQLite ignores the modifier after `'now'`.
            // But `'now'` has just been replaced by an explicit date, which the modifier would convert from
            // the node's time zone. That zone can differ between nodes.
            if takes_modifiers && self.arguments.get(at + 1).is_some_and(|it| it.is_among(&["utc"]))
            {
                self.arguments.remove(at + 1);
            }
            // The time value `'subsec'` means the present with fractions of a second. To keep the fractions,
            // `'subsec'` is passed as a modifier after the date.
            if takes_modifiers && !given.is_among(&["now"]) {
                self.arguments.insert(at + 1, given);
            }
        }
        !present.is_empty()
    }
}

/// A connection that still has SQLite's own functions. It is opened at the first call.
#[derive(Default)]
struct Originals(Mutex<Option<Connection>>);

impl Originals {
    fn call(&self, Call { name, arguments }: &Call<'_>) -> rusqlite::Result<Value> {
        let connection = &mut *lock(&self.0);
        let connection = match connection {
            Some(connection) => connection,
            None => connection.insert(Connection::open_in_memory()?),
        };
        let places = arguments.iter().map(|argument| match argument {
            Argument::Given(_) => "?",
            Argument::Date(_) => "datetime(? / 1000.0, 'unixepoch', 'subsec')",
        });
        let values = arguments.iter().map(|argument| match *argument {
            Argument::Given(value) => value,
            Argument::Date(date) => {
                let millis = date.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
                ValueRef::Integer(millis.try_into().unwrap_or(i64::MAX))
            }
        });
        let sql = format!("SELECT \"{name}\"({})", Vec::from_iter(places).join(","));
        let parameters = params_from_iter(values.map(parameter_of));
        connection.prepare_cached(&sql)?.query_one(parameters, |row| row.get(0))
    }
}
