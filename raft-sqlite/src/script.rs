//! Turns the script of a migration into the statements that a node runs.

use std::borrow::Cow;

use crate::guard::PREFIX;
use crate::tokens::{self, Token, tokens, tokens_with_ends};
use crate::{SqlError, shadows, shrink};

/// An error quotes at most this many characters of its statement.
const QUOTED_CHARACTERS_MAX: usize = 300;

/// Calls `run` for each statement of the migration to `version`. An error names its statement.
pub(crate) fn for_each(
    script: &str,
    version: u32,
    mut run: impl FnMut(&str) -> Result<(), SqlError>,
) -> Result<(), SqlError> {
    let mut statements = Vec::from_iter(tokens::statements(script).map(without_vacuum));
    if version == 1 {
        statements = without_internal_tables(statements);
    }
    statements.iter().try_for_each(|sql| {
        run(sql).map_err(|error| {
            let line = Vec::from_iter(sql.trim_end_matches(';').split_whitespace()).join(" ");
            SqlError { message: format!("{error}, in `{line:.QUOTED_CHARACTERS_MAX$}`"), ..error }
        })
    })
}

/// Migrations for other tools often end with `VACUUM`, which SQLite refuses in a transaction.
fn without_vacuum(sql: &str) -> Cow<'_, str> {
    let mut words = tokens(sql);
    match words.next().is_some_and(|it| it.is_keyword("VACUUM")) && words.next().is_none() {
        true => format!("PRAGMA {}", shrink::PRAGMA).into(),
        false => sql.into(),
    }
}

/// Adapts the output of the shell's `.schema`, which also lists the tables that SQLite or a node creates by itself.
///
/// A shadow table may be listed before its virtual table, whose creation would then fail. It is moved behind
/// the virtual table and not left out, because FTS3 creates one of its shadow tables only when it needs it.
fn without_internal_tables(statements: Vec<Cow<'_, str>>) -> Vec<Cow<'_, str>> {
    let mut shadows = Vec::new();
    for (at, sql) in statements.iter().enumerate() {
        let created = shadows::created_by(&Vec::from_iter(tokens(sql)));
        shadows.extend(created.into_iter().map(|name| (name, at)));
    }
    let mut placed = Vec::new();
    for (at, sql) in statements.into_iter().enumerate() {
        let Some((name, rest)) = created_object(&sql) else {
            placed.push(((at, 0), sql));
            continue;
        };
        if name.name().is_some_and(|it| it.starts_with("sqlite_") || it.starts_with(PREFIX)) {
            continue;
        }
        // SQLite always quotes the name of a shadow table.
        placed.push(
            match shadows.iter().find(|(it, _)| name.is_named(it) && name.word().is_none()) {
                Some((_, owner)) => {
                    ((at.max(*owner), 1), format!("CREATE TABLE IF NOT EXISTS{rest}").into())
                }
                None => ((at, 0), sql),
            },
        );
    }
    placed.sort_by_key(|(place, _)| *place);
    placed.into_iter().map(|(_, sql)| sql).collect()
}

/// Returns the name of the table or the view that a statement creates, and the statement from that name on.
fn created_object(sql: &str) -> Option<(Token<'_>, &str)> {
    let start = Vec::from_iter(tokens_with_ends(sql).take(6));
    let [(create, _), (kind, _), (third, _), ..] = start[..] else { return None };
    let at = if third.is_keyword("IF") { 5 } else { 2 };
    let (name, _) = start.get(at)?;
    let (_, before) = start[at - 1];
    (create.is_keyword("CREATE") && kind.is_among(&["TABLE", "VIEW"]))
        .then(|| (*name, &sql[before..]))
}
