//! Finds the refused functions that a trigger calls for every ordinary write.
//!
//! Invariant: a call that commands can avoid is not reported, because a report stops an upgrade. So SQL that this
//! module does not understand counts as a condition.

use rusqlite::Connection;

use crate::outline::text_at;
use crate::tokens::{Token, calls, enclosed, statements, tokens, tokens_with_ends};
use crate::{functions, quoted};

/// The clauses with which a statement can skip all its expressions.
const FILTERS: &[&str] = &["FROM", "WHERE", "HAVING", "LIMIT"];

/// The keywords with which an expression can skip a part of itself.
const BRANCHES: &[&str] = &["CASE", "AND", "OR", "IN", "EXISTS", "FILTER"];

/// The functions that can skip each argument but the first.
const LAZY: &[&str] = &["IF", "IIF", "IFNULL", "COALESCE"];

const ROWID: &[&str] = &["rowid", "oid", "_rowid_"];

/// Returns the errors of the refused functions that the triggers of `table` call without a real condition. `event`
/// is the first keyword of the write.
pub(crate) fn unavoidable_refusals(
    connection: &Connection,
    table: &str,
    event: &str,
) -> rusqlite::Result<Vec<String>> {
    let select =
        "SELECT sql FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE";
    let mut found = Vec::new();
    for sql in connection.prepare(select)?.query_map([table], |row| text_at(row, 0))? {
        let sql = sql?;
        let all = Vec::from_iter(tokens(&sql));
        // `RAISE(IGNORE)` also skips the other triggers.
        if calls(&all).any(|(_, arguments)| matches!(arguments, [it] if it.is_keyword("IGNORE"))) {
            return Ok(Vec::new());
        }
        let Some((_, end)) = tokens_with_ends(&sql).find(|(it, _)| it.is_keyword("BEGIN")) else {
            continue;
        };
        let (head, body) = sql.split_at(end);
        let head = Vec::from_iter(tokens(head));
        let (head, when) = split_before(&head, &["WHEN"]);
        let has = |keyword| head.iter().any(|it| it.is_keyword(keyword));
        let names_columns =
            head.windows(2).any(|it| it[0].is_keyword("UPDATE") && it[1].is_keyword("OF"));
        if !has(event) || names_columns {
            continue;
        }
        let row = match (event, has("AFTER")) {
            ("INSERT" | "UPDATE", true) => Some("new"),
            ("UPDATE" | "DELETE", false) => Some("old"),
            _ => None,
        };
        let trigger = Trigger { connection, table, row, is_update: event == "UPDATE" };
        if !when.is_empty() {
            found.extend(trigger.refusals_in(when));
            continue;
        }
        for statement in statements(body) {
            found.extend(trigger.refusals_of_statement(Vec::from_iter(tokens(statement))));
        }
    }
    Ok(found)
}

struct Trigger<'a> {
    connection: &'a Connection,
    table: &'a str,
    /// `new` or `old`, whichever is in the table while the trigger runs.
    row: Option<&'static str>,
    is_update: bool,
}

struct Column {
    name: String,
    default: String,
    is_key: bool,
    is_rowid: bool,
    is_not_null: bool,
}

impl Trigger<'_> {
    fn refusals_of_statement(&self, mut words: Vec<Token<'_>>) -> Vec<String> {
        // Neither the `OR` of `INSERT OR IGNORE` nor an upsert skips the values.
        if words.get(1).is_some_and(|it| it.is_keyword("OR")) {
            words.drain(1..words.len().min(3));
        }
        let upsert =
            words.windows(2).position(|it| it[0].is_keyword("ON") && it[1].is_keyword("CONFLICT"));
        let words = &words[..upsert.unwrap_or(words.len())];
        let mut found = self.refusals_in(words);
        if let [_, into, target, Token::Mark('('), rest @ ..] = words
            && into.is_keyword("INTO")
            && self.has_row(words)
        {
            let is_given =
                |column: &Column| enclosed(rest).iter().any(|it| it.is_named(&column.name));
            let columns = self.columns(target.name().unwrap_or_default());
            for column in columns.iter().filter(|it| !is_given(it)) {
                found.extend(self.refusals_in(&Vec::from_iter(tokens(&column.default))));
            }
        }
        found
    }

    /// `words` is a statement, or a list of expressions.
    fn refusals_in(&self, words: &[Token<'_>]) -> Vec<String> {
        let mut found = Vec::new();
        for item in split(split_before(words, FILTERS).0, ",") {
            if outermost(item).any(|(_, it)| it.is_among(BRANCHES)) {
                continue;
            }
            for (at, _) in outermost(item).filter(|(_, it)| *it == Token::Mark('(')) {
                let name = item[..at].last().and_then(|it| it.name()).unwrap_or_default();
                let inner = enclosed(&item[at + 1..]);
                let (first, others) = split_before(inner, &[","]);
                let is_with_zone = outermost(others).any(|(_, it)| it == Token::Text("localtime"));
                found.extend(functions::refusal(&name.to_ascii_lowercase(), is_with_zone));
                let is_lazy = Token::Word(name).is_among(LAZY);
                found.extend(self.refusals_in(if is_lazy { first } else { inner }));
            }
        }
        if found.is_empty() || self.has_row(words) { found } else { Vec::new() }
    }

    /// Returns whether the statement has no filter, or one that the trigger's own row passes.
    fn has_row(&self, statement: &[Token<'_>]) -> bool {
        let (front, filter) = split_before(statement, FILTERS);
        let (source, condition) = split_before(filter, &["WHERE"]);
        let table = match (front, source) {
            _ if filter.is_empty() => return true,
            ([update, table, ..], []) if update.is_keyword("UPDATE") => table,
            // `UPDATE ... FROM` is a join.
            ([update, ..], _) if update.is_keyword("UPDATE") => return false,
            (_, [from, table] | [from, table, _] | [from, table, _, _])
                if from.is_keyword("FROM") && source[2..].iter().all(|it| it.name().is_some()) =>
            {
                table
            }
            _ => return false,
        };
        let has_more = outermost(filter).any(|(_, it)| it.is_among(&["HAVING", "LIMIT", "JOIN"]));
        let is_passed = || condition.get(1..).is_none_or(|it| self.holds_for_row(it));
        self.row.is_some() && table.is_named(self.table) && !has_more && is_passed()
    }

    /// Understands comparisons such as `id = new.id` and `(a, b) IS (new.a, new.b)`, with `AND` and `OR`.
    fn holds_for_row(&self, condition: &[Token<'_>]) -> bool {
        let condition = without_parentheses(condition);
        // These have an `AND` or an `OR` that does not join two conditions.
        if outermost(condition).any(|(_, it)| it.is_among(&["BETWEEN", "CASE"])) {
            return false;
        }
        if let parts @ [_, _, ..] = &split(condition, "OR")[..] {
            return parts.iter().any(|it| self.holds_for_row(it));
        }
        if let parts @ [_, _, ..] = &split(condition, "AND")[..] {
            return parts.iter().all(|it| self.holds_for_row(it));
        }
        let (left, [operator, right @ ..]) = split_before(condition, &["=", "IS", "IN"]) else {
            return matches!(condition, [it] if it.is_among(&["1", "TRUE"]));
        };
        let right = right.trim_prefix(&[Token::Mark('=')]);
        let [left, right] = [left, right].map(|it| split(without_parentheses(it), ","));
        let accepts_null = operator.is_keyword("IS");
        let is_same = |(left, right): (&&[Token<'_>], &&[Token<'_>])| {
            self.is_same_value(left, right, accepts_null)
                || self.is_same_value(right, left, accepts_null)
        };
        left.len() == right.len() && left.iter().zip(&right).all(is_same)
    }

    /// Returns whether `column` of the trigger's own row equals `value`, such as `new.id`.
    fn is_same_value(&self, column: &[Token<'_>], value: &[Token<'_>], accepts_null: bool) -> bool {
        let is_row = |it: &Token<'_>| it.is_named("new") || it.is_named("old");
        let column = match column {
            [column] => column,
            [table, Token::Mark('.'), column] if !is_row(table) => column,
            _ => return false,
        };
        let [row, Token::Mark('.'), value] = value else { return false };
        let columns = self.columns(self.table);
        let find = |name: &Token<'_>| columns.iter().find(|it| name.is_named(&it.name));
        let is_rowid = |name: &Token<'_>| {
            find(name).map_or(ROWID.iter().any(|it| name.is_named(it)), |it| it.is_rowid)
        };
        // An ordinary update keeps the key, so both `old` and `new` have it.
        let has_key =
            is_row(row) && (self.is_update || self.row.is_some_and(|it| row.is_named(it)));
        if is_rowid(column) && is_rowid(value) {
            return has_key;
        }
        match find(column).filter(|it| value.is_named(&it.name)) {
            Some(column) if column.is_key => has_key,
            Some(column) if self.row.is_some_and(|it| row.is_named(it)) => {
                accepts_null || column.is_not_null || self.is_always_set(column)
            }
            Some(_) | None => false,
        }
    }

    /// `NULL` equals nothing, so commands can avoid a call by leaving a column out. The rows show whether they do.
    fn is_always_set(&self, column: &Column) -> bool {
        let select =
            format!("SELECT min({} NOT NULL) FROM {}", quoted(&column.name), quoted(self.table));
        self.connection.query_row(&select, [], |row| row.get(0)).unwrap_or(false)
    }

    /// Returns no column after an error.
    fn columns(&self, table: &str) -> Vec<Column> {
        let select = "
            SELECT name, coalesce(dflt_value, ''), pk > 0, pk > 0 AND max(pk) OVER () = 1 AND type LIKE 'INTEGER', \"notnull\"
            FROM pragma_table_info(?)";
        let column = |row: &rusqlite::Row<'_>| {
            Ok(Column {
                name: text_at(row, 0)?,
                default: text_at(row, 1)?,
                is_key: row.get(2)?,
                is_rowid: row.get(3)?,
                is_not_null: row.get(4)?,
            })
        };
        let read =
            |mut select: rusqlite::Statement<'_>| select.query_map([table], column)?.collect();
        self.connection.prepare(select).and_then(read).unwrap_or_default()
    }
}

/// Returns the tokens that are not within parentheses, each with its position.
fn outermost<'s>(words: &[Token<'s>]) -> impl Iterator<Item = (usize, Token<'s>)> {
    let mut depth = 0;
    words.iter().copied().enumerate().filter(move |(_, word)| {
        let is_outside = depth == 0;
        depth += i32::from(*word == Token::Mark('(')) - i32::from(*word == Token::Mark(')'));
        is_outside
    })
}

/// Splits `words` before the first of these keywords or marks that is not within parentheses.
fn split_before<'t, 's>(
    words: &'t [Token<'s>],
    ends: &[&str],
) -> (&'t [Token<'s>], &'t [Token<'s>]) {
    let is_end = |word: Token<'_>| {
        word.is_among(ends)
            || ends.iter().any(|it| it.parse().is_ok_and(|mark| word == Token::Mark(mark)))
    };
    words.split_at(outermost(words).find(|(_, it)| is_end(*it)).map_or(words.len(), |(at, _)| at))
}

fn split<'t, 's>(mut words: &'t [Token<'s>], separator: &str) -> Vec<&'t [Token<'s>]> {
    let mut parts = Vec::new();
    while let (part, [_, rest @ ..]) = split_before(words, &[separator]) {
        parts.push(part);
        words = rest;
    }
    parts.push(words);
    parts
}

fn without_parentheses<'t, 's>(words: &'t [Token<'s>]) -> &'t [Token<'s>] {
    match words {
        [Token::Mark('('), inner @ .., Token::Mark(')')]
            if enclosed(&words[1..]).len() == inner.len() =>
        {
            without_parentheses(inner)
        }
        _ => words,
    }
}
