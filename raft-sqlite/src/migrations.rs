//! Runs the migrations of a service, and checks them when a node starts.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use rusqlite::Connection;

use crate::guard::Clock;
use crate::tokens::{self, Token, tokens};
use crate::writer::Writer;
use crate::{SqlError, SqlMachine, functions, lock, mistakes, script};

/// The results of a run of the migrations on an empty database.
#[derive(Clone, Default)]
pub(crate) struct Findings {
    /// The function calls that would be refused once the database has rows, such as `random()`. Each item has
    /// the migration's version and the error message.
    pub(crate) refused: Vec<(u32, String)>,
    /// The other mistakes that rows would reveal, each with its version: see `mistakes.rs`.
    pub(crate) mistakes: Vec<(u32, String)>,
}

pub(crate) fn latest<M: SqlMachine>() -> u32 {
    u32::try_from(M::MIGRATIONS.len()).unwrap_or(u32::MAX).max(1)
}

pub(crate) fn failed(version: u32, error: SqlError) -> SqlError {
    SqlError { message: format!("the migration to version {version} has failed: {error}"), ..error }
}

/// Runs the migration to `version`. Returns `false` if it is the first migration and must be postponed until
/// an entry has a date.
pub(crate) fn run<M: SqlMachine>(
    writer: &mut Writer,
    clock: Clock,
    version: u32,
) -> Result<bool, SqlError> {
    let sql = M::migration(version);
    let run = move |connection: &Connection| {
        script::for_each(&sql, version, |it| Ok(connection.execute_batch(it)?))
    };
    match writer.migrate(clock, version, run)? {
        (Ok(()), _) => Ok(true),
        (Err(_), true) if version == 1 && clock.date.is_none() => Ok(false),
        (Err(error), _) => Err(failed(version, error)),
    }
}

pub(crate) fn checksum_of_all<M: SqlMachine>() -> u32 {
    checksum(&M::MIGRATIONS.join("\0"))
}

/// The same source may be checked out with other line ends, so these do not count.
pub(crate) fn checksum(sql: &str) -> u32 {
    crc32fast::hash(sql.replace("\r\n", "\n").as_bytes())
}

/// Like [`checksum`], but comments and white space do not count.
pub(crate) fn checksum_of_tokens(sql: &str) -> u32 {
    let spelled = |token| match token {
        Token::Word(word) => word.to_owned(),
        Token::Quoted(name) => format!("\"{name}\""),
        Token::Text(text) => format!("'{text}'"),
        Token::Mark(mark) => mark.to_string(),
    };
    checksum(&Vec::from_iter(tokens(sql).map(spelled)).join(" "))
}

/// Returns an empty in-memory database without a schema.
pub(crate) fn in_memory<M: SqlMachine>() -> Result<Writer, SqlError> {
    let writer = Writer::new(Connection::open_in_memory()?, M::add_functions)?;
    writer.set_up().map(|()| writer)
}

/// Runs all migrations on an empty database. Calls `after` with each version.
pub(crate) fn try_all<M: SqlMachine>(
    mut after: impl FnMut(u32, &Connection) -> Result<(), SqlError>,
) -> Result<Findings, SqlError> {
    let mut writer = in_memory::<M>()?;
    let findings = Arc::<Mutex<Findings>>::default();
    for version in 1..=latest::<M>() {
        let found = Arc::clone(&findings);
        let old_tables = mistakes::tables(&writer.connection)?;
        let run = move |connection: &Connection| {
            script::for_each(&M::migration(version), version, |sql| {
                // An error of `examine` is ignored. If the statement is wrong, it fails below, when it runs.
                let _ = examine(connection, sql, version, &old_tables, &mut lock(&found));
                Ok(connection.execute_batch(sql)?)
            })
        };
        let (migrated, _) = writer.migrate(Clock::of_check(), version, run)?;
        migrated.map_err(|error| failed(version, error))?;
        // The search only adds warnings, so its own failure must not keep a node from starting.
        let mut mistakes = mistakes::in_foreign_keys(&writer.connection).unwrap_or_default();
        if version == latest::<M>() && mistakes.is_empty() {
            mistakes = mistakes::in_writes(&writer).unwrap_or_default();
        }
        lock(&findings).mistakes.extend(mistakes.into_iter().map(|it| (version, it)));
        after(version, &writer.connection)?;
    }
    Ok(lock(&findings).clone())
}

pub(crate) fn findings<M: SqlMachine>() -> Result<Findings, SqlError> {
    // The result is cached for each type, because a host opens thousands of databases with the same
    // migrations.
    static TRIED: Mutex<BTreeMap<TypeId, Findings>> = Mutex::new(BTreeMap::new());
    let known = lock(&TRIED).get(&TypeId::of::<M>()).cloned();
    if let Some(findings) = known {
        return Ok(findings);
    }
    let findings = try_all::<M>(|_, _| Ok(()))?;
    for (version, problem) in &findings.mistakes {
        tracing::warn!(version, "a migration has a mistake that rows will reveal: {problem}");
    }
    lock(&TRIED).insert(TypeId::of::<M>(), findings.clone());
    Ok(findings)
}

/// Fails if a migration fails on an empty database, or if a migration after `version` would call a refused
/// function. So the first node of a rollout reports such a mistake.
pub(crate) fn check<M: SqlMachine>(version: u32) -> Result<(), SqlError> {
    // The first migration is not checked for refused functions. It always runs on an empty database, and
    // `findings` has shown that it works there.
    findings::<M>()?.refused.into_iter().find(|(to, _)| *to > version.max(1)).map_or(Ok(()), |(to, problem)| {
        Err(SqlError::new(format!(
            "the migration to version {to} would fail for any row: {problem}; if it is in force already, it has met no \
             row, so put a constant in the place of the call"
        )))
    })
}

/// Records a statement's calls of refused functions, such as `random()`, and its other mistakes.
///
/// Running the statement is not enough to find these calls. `try_all` starts from an empty database, so a
/// call that is made for each row may never run. This function therefore searches the statement's *program*,
/// the bytecode that `EXPLAIN` shows. The program includes the defaults, the views and the triggers.
fn examine(
    connection: &Connection,
    statement: &str,
    version: u32,
    old_tables: &[String],
    found: &mut Findings,
) -> rusqlite::Result<()> {
    let steps = program(connection, statement)?;
    let words = Vec::from_iter(tokens(statement));
    found.refused.extend(refusals(&steps, &words).into_iter().map(|problem| (version, problem)));
    let mistake = mistakes::in_added_column(&words, &steps, old_tables);
    found.mistakes.extend(mistake.map(|problem| (version, problem)));
    Ok(())
}

/// Returns the bytecode of a statement: each operation, and its operand `p4`.
pub(crate) fn program(
    connection: &Connection,
    statement: &str,
) -> rusqlite::Result<Vec<(String, String)>> {
    let mut explain = connection.prepare(&format!("EXPLAIN {statement}"))?;
    let steps = explain
        .raw_query()
        .mapped(|row| Ok((row.get("opcode")?, row.get("p4").unwrap_or_default())));
    steps.collect()
}

fn has_text(steps: &[(String, String)], text: &str) -> bool {
    steps.iter().any(|(code, it)| code == "String8" && it.eq_ignore_ascii_case(text))
}

/// Returns the names of the functions that a statement with this program and these tokens calls.
fn called<'a>(steps: &'a [(String, String)], words: &[Token<'a>]) -> Vec<&'a str> {
    let calls = steps.iter().filter(|(code, _)| ["Function", "PureFunc"].contains(&code.as_str()));
    let mut names = Vec::from_iter(calls.filter_map(|(_, call)| Some(call.split_once('(')?.0)));
    // The program of an added column does not show the calls in its default or in its constraint.
    if words.first().is_some_and(|it| it.is_keyword("ALTER")) {
        names.extend(
            tokens::calls(words)
                .filter_map(|(name, _)| name.word())
                .filter(|it| functions::always_differs(it)),
        );
    }
    names
}

/// Returns an error message for each call of a refused function.
pub(crate) fn refusals(steps: &[(String, String)], words: &[Token<'_>]) -> Vec<String> {
    // Looks for a conversion between time zones. The output of `EXPLAIN` shows the statement's string
    // constants, but not which call gets them. For `localtime`, any such constant counts. But `UTC` is also a
    // common value in rows, so `converts_to_utc` examines the statement's text instead.
    let is_with_zone = has_text(steps, "localtime") || functions::converts_to_utc(words);
    let names = called(steps, words).into_iter();
    names.filter_map(|name| functions::refusal(name, is_with_zone)).collect()
}
