//! Finds statements that read the value of the hidden column of an FTS5 table.
//!
//! This column has the name of its table, and holds a counter of the connection, which a restart resets. The
//! authorizer cannot refuse it, because `docs MATCH 'a'` and `bm25(docs)` use the same column. So this module
//! looks at the text. It reports a name only if the same `SELECT` or `UPDATE` has the table as a source, because
//! a column of another table could have that name too.

use crate::tokens::{Token, enclosed};

/// An operand can follow these keywords.
const BEFORE_OPERAND: [&str; 10] =
    ["SELECT", "DISTINCT", "ALL", "RETURNING", "WHERE", "AND", "OR", "WHEN", "THEN", "ELSE"];

/// These functions show the value of their argument. Any other one may be an auxiliary function of FTS5.
const PLAIN_FUNCTIONS: [&str; 13] = [
    "abs",
    "avg",
    "cast",
    "coalesce",
    "group_concat",
    "hex",
    "ifnull",
    "length",
    "max",
    "min",
    "quote",
    "sum",
    "total",
];

#[derive(Copy, Clone, PartialEq)]
enum Clause {
    Sources,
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
        if token == Token::Mark('(') {
            outer.push((scope, clause));
        } else if token == Token::Mark(')') {
            (scope, clause) = outer.pop().unwrap_or((scope, clause));
        } else if token.is_named(table) && !matches!(token, Token::Text(_)) {
            match clause {
                Clause::Sources => {
                    scopes[scope].sources.push(token);
                    scopes[scope].sources.extend(alias_in(&tokens[at + 1..]));
                }
                Clause::Values | Clause::Condition => {
                    scopes[scope].reads.extend(read_at(tokens, at, clause))
                }
                Clause::Other => {}
            }
        }
    }
    scopes.iter().any(|Scope { sources, reads }| {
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
    let starts: [(&[&str], Clause); 4] = [
        (&["FROM", "JOIN", "UPDATE"], Clause::Sources),
        (&["SELECT", "SET", "RETURNING"], Clause::Values),
        (&["WHERE", "HAVING"], Clause::Condition),
        (&["INSERT", "ON", "USING", "GROUP", "ORDER"], Clause::Other),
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
        [.., name @ Token::Word(_), Token::Mark('(')] => {
            name.is_among(&PLAIN_FUNCTIONS) || name.is_among(&BEFORE_OPERAND)
        }
        // `'a' = docs` is a search too.
        [.., Token::Mark('=')] => clause == Clause::Values,
        [.., Token::Mark(mark)] => ![')', '?', ':', '@'].contains(mark),
        [.., word] => word.is_among(&BEFORE_OPERAND),
        [] => false,
    };
    let has_other_use = tokens.get(at + 1).is_some_and(|next| {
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
