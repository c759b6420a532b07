//! Finds statements that read the value of the hidden column of an FTS5 table.
//!
//! This column has the name of its table, and holds a counter of the connection, which a restart resets. The
//! authorizer cannot refuse it, because `docs MATCH 'a'` and `bm25(docs)` use the same column. So this module
//! looks at the text. It reports a name only if the same `SELECT` or `UPDATE` has the table as a source, because
//! a column of another table could have that name too.

use std::sync::LazyLock;

use rusqlite::Connection;

use crate::tokens::{Token, enclosed};

/// An operand can follow these keywords.
const BEFORE_OPERAND: [&str; 10] =
    ["SELECT", "DISTINCT", "ALL", "RETURNING", "WHERE", "AND", "OR", "WHEN", "THEN", "ELSE"];

/// Returns whether SQLite's core has this function. Any other one may be an auxiliary function of FTS5.
fn is_core_function(name: Token<'_>) -> bool {
    static NAMES: LazyLock<rusqlite::Result<Vec<String>>> = LazyLock::new(|| {
        let select = "SELECT name FROM pragma_function_list WHERE builtin UNION SELECT 'cast'";
        Connection::open_in_memory()?.prepare(select)?.query_map([], |row| row.get(0))?.collect()
    });
    NAMES.iter().flatten().any(|it| name.is_keyword(it))
}

#[derive(Copy, Clone, PartialEq)]
enum Clause {
    Sources,
    /// The condition of a join, which further sources may follow.
    Join,
    Values,
    Condition,
    Other,
}

/// The uses of the table's name in one `SELECT`, or in one statement of another kind.
#[derive(Default)]
struct Scope<'s> {
    /// The table's name and its possible aliases, if the table is a source.
    sources: Vec<Token<'s>>,
    /// For each use as a value: its qualifier, or else the name itself.
    reads: Vec<Token<'s>>,
    /// Whether the scope has any table as a source.
    has_tables: bool,
}

/// Returns whether a statement reads the hidden column of an FTS5 table that has one of these shadow tables.
pub(crate) fn is_read_by<'n>(
    tokens: &[Token<'_>],
    shadows: impl Iterator<Item = &'n String>,
) -> bool {
    let mut tables = shadows.filter_map(|it| it.strip_suffix("_config"));
    tables.any(|table| tokens.iter().any(|it| it.is_named(table)) && reads(tokens, table))
}

fn reads(tokens: &[Token<'_>], table: &str) -> bool {
    let mut scopes = vec![Scope::default()];
    let mut scope = 0;
    let mut clause = Clause::Other;
    let mut outer = Vec::new();
    for (at, &token) in tokens.iter().enumerate() {
        if token.is_among(&["SELECT", "INSERT", "UPDATE", "DELETE"]) {
            scope = scopes.len();
            scopes.push(Scope::default());
        }
        clause = clause_after(token).unwrap_or(clause);
        scopes[scope].has_tables |= clause == Clause::Sources;
        if token == Token::Mark('(') {
            outer.push((scope, clause));
            if clause == Clause::Join {
                clause = Clause::Other;
            }
        } else if token == Token::Mark(',') && clause == Clause::Join {
            clause = Clause::Sources;
        } else if token == Token::Mark(')') {
            let inner = scope;
            (scope, clause) = outer.pop().unwrap_or((scope, clause));
            if inner != scope && !scopes[inner].has_tables {
                let reads = std::mem::take(&mut scopes[inner].reads);
                scopes[scope].reads.extend(reads);
            }
        } else if token.is_named(table) {
            match clause {
                Clause::Sources => {
                    scopes[scope].sources.push(token);
                    scopes[scope].sources.extend(alias_in(&tokens[at + 1..]));
                }
                Clause::Values | Clause::Condition => {
                    scopes[scope].reads.extend(read_at(tokens, at, clause))
                }
                Clause::Join | Clause::Other => {}
            }
        }
    }
    scopes.iter().any(|Scope { sources, reads, .. }| {
        reads
            .iter()
            .filter_map(|it| it.name())
            .any(|name| sources.iter().any(|it| it.is_named(name)))
    })
}

/// Returns the token that is the table's alias, if it has one. `after` follows the name of the table.
fn alias_in<'s>(after: &[Token<'s>]) -> Option<Token<'s>> {
    let after = match after {
        [Token::Mark('('), rest @ ..] => rest.get(enclosed(rest).len() + 1..)?,
        _ => after,
    };
    after.iter().copied().find(|it| !it.is_keyword("AS"))
}

fn clause_after(token: Token<'_>) -> Option<Clause> {
    let starts: [(&[&str], Clause); 5] = [
        (&["FROM", "JOIN", "UPDATE"], Clause::Sources),
        (&["SELECT", "SET", "RETURNING"], Clause::Values),
        (&["WHERE", "HAVING"], Clause::Condition),
        (&["ON", "USING"], Clause::Join),
        (&["INSERT", "GROUP", "ORDER"], Clause::Other),
    ];
    starts.into_iter().find(|(words, _)| token.is_among(words)).map(|(_, clause)| clause)
}

/// Returns the item for [`Scope::reads`] if the name at `at` stands for a value.
fn read_at<'s>(tokens: &[Token<'s>], at: usize, clause: Clause) -> Option<Token<'s>> {
    let (before, qualifier) = match &tokens[..at] {
        [before @ .., qualifier, Token::Mark('.')] => (before, *qualifier),
        before => (before, tokens[at]),
    };
    let is_operand = match before {
        _ if matches!(tokens[at], Token::Text(_)) => false,
        [.., name, Token::Mark('('), _, Token::Mark(',')] if name.is_keyword("MATCH") => false,
        [.., name @ Token::Word(_), Token::Mark('(')] => {
            is_core_function(*name) || name.is_among(&BEFORE_OPERAND)
        }
        // `'a' = docs` is a search too.
        [.., Token::Mark('=')] => clause == Clause::Values,
        [.., Token::Mark(mark)] => ![')', '?', ':', '@'].contains(mark),
        [.., word] => word.is_among(&BEFORE_OPERAND),
        [] => false,
    };
    let is_search =
        matches!(tokens[at + 1..], [Token::Mark(')'), next, ..] if next.is_keyword("MATCH"));
    let has_other_use = is_search
        || tokens.get(at + 1).is_some_and(|next| {
            matches!(next, Token::Mark('.' | '(' | '=')) || next.is_among(&["MATCH", "IN", "IS"])
        });
    (is_operand && !has_other_use).then_some(qualifier)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tokens::tokens;

    #[test]
    fn only_a_use_as_a_value_counts() {
        for (sql, expected) in [
            ("SELECT docs FROM docs WHERE docs MATCH 'a'", true),
            ("INSERT INTO t SELECT a, 1 + d.\"docs\" FROM t, docs ('a') AS d", true),
            ("SELECT (SELECT max(docs) FROM main.docs)", true),
            ("SELECT json_array(docs) FROM 'docs'", true),
            ("SELECT (SELECT docs) FROM t JOIN u ON 1, docs", true),
            ("SELECT own_rank(docs) FROM docs WHERE (docs) MATCH 'a' AND match('b', docs)", false),
            ("UPDATE docs SET a = docs", true),
            ("DELETE FROM docs WHERE docs % 2", true),
            (
                "SELECT docs.a, 'docs', :docs, bm25(docs) FROM docs WHERE docs = 'a' AND 'b' = docs",
                false,
            ),
            ("SELECT count(*) docs, t.docs FROM docs JOIN t ORDER BY 1, docs", false),
            ("UPDATE t SET docs = docs + (SELECT count(*) FROM docs)", false),
            ("INSERT INTO docs (rowid, docs) SELECT 1, docs FROM t", false),
        ] {
            assert_eq!(reads(&Vec::from_iter(tokens(sql)), "docs"), expected, "{sql}");
        }
    }
}
