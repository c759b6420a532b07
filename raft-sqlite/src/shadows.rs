//! Finds statements that change a shadow table, in which a virtual table keeps its data.
//!
//! A command must not change such a table directly. A running node would go on with the data that the virtual
//! table has in memory, whereas a restarted node would read the changed table and fail.
//!
//! SQLite's own protection (`SQLITE_DBCONFIG_DEFENSIVE`) does not help, because it judges by names alone. It
//! would also lock the user's table `docs_content` beside `CREATE VIRTUAL TABLE docs USING fts5 (content =
//! docs_content)`.

use crate::tokens::Token;

/// The modules of virtual tables, each with the suffixes of its shadow tables.
const SUFFIXES: [(&[&str], &[&str]); 3] = [
    (&["fts5"], &["config", "content", "data", "docsize", "idx"]),
    (&["fts3", "fts4"], &["content", "docsize", "segdir", "segments", "stat"]),
    (&["rtree", "rtree_i32"], &["node", "parent", "rowid"]),
];

/// The keywords that precede the table which a statement changes. `FROM` is not listed, because it precedes
/// such a table only in `DELETE FROM`.
const BEFORE_TARGET: [&str; 11] = [
    "INTO", "UPDATE", "ABORT", "FAIL", "IGNORE", "REPLACE", "ROLLBACK", "TABLE", "EXISTS", "ON",
    "TO",
];

/// Returns the shadow tables that a statement `CREATE VIRTUAL TABLE` creates. Other statements have none.
pub(crate) fn created_by(tokens: &[Token<'_>]) -> Vec<String> {
    let is_virtual = tokens.get(1).is_some_and(|it| it.is_keyword("VIRTUAL"));
    let using = tokens.windows(3).find(|it| is_virtual && it[1].is_keyword("USING"));
    let Some(&[Token::Word(name) | Token::Quoted(name) | Token::Text(name), _, module]) = using
    else {
        return Vec::new();
    };
    let lacks_content =
        tokens.windows(2).any(|it| it[0].is_named("content") && it[1] == Token::Mark('='));
    let known = SUFFIXES.iter().filter(|(modules, _)| modules.iter().any(|it| module.is_named(it)));
    let suffixes =
        known.flat_map(|(_, suffixes)| *suffixes).filter(|it| **it != "content" || !lacks_content);
    suffixes.map(|suffix| format!("{name}_{suffix}")).collect()
}

/// Returns the virtual table of a shadow table, if the shadow table holds a part of its index. SQLite writes an
/// index when it suits the connection, whereas it writes the other shadow tables with each row.
pub(crate) fn indexed_in(shadow: &str) -> Option<&str> {
    let (table, suffix) = shadow.rsplit_once('_')?;
    (!["content", "docsize"].contains(&suffix)).then_some(table)
}

/// Returns whether a statement, or the trigger that it creates, changes one of these tables.
pub(crate) fn is_changed_by(tokens: &[Token<'_>], shadows: &[String]) -> bool {
    let is_target = |at: usize| {
        let before = match &tokens[..at] {
            [before @ .., _, Token::Mark('.')] | before => before,
        };
        let is_qualifier = tokens.get(at + 1) == Some(&Token::Mark('.'));
        match before {
            [.., delete, from] if from.is_keyword("FROM") => delete.is_keyword("DELETE"),
            [.., last] => !is_qualifier && BEFORE_TARGET.iter().any(|word| last.is_keyword(word)),
            [] => false,
        }
    };
    (0..tokens.len())
        .any(|at| shadows.iter().any(|name| tokens[at].is_named(name)) && is_target(at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tokens::tokens;

    #[test]
    fn only_the_target_of_a_change_counts() {
        let shadows = created_by(&Vec::from_iter(tokens(
            "CREATE VIRTUAL TABLE d USING fts5 (a, content = '')",
        )));
        for (sql, changes) in [
            ("DELETE FROM main.\"D_data\"", true),
            ("UPDATE OR IGNORE d_config SET v = 1", true),
            ("INSERT INTO t SELECT * FROM d_data JOIN u ON d_data.id = u.id", false),
            ("INSERT INTO d_content VALUES ('d_data')", false),
        ] {
            assert_eq!(is_changed_by(&Vec::from_iter(tokens(sql)), &shadows), changes, "{sql}");
        }
    }
}
