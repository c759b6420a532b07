//! Describes a schema by facts that do not depend on how its SQL is written, so that two schemas can be compared.

use std::collections::BTreeSet;

use rusqlite::{Connection, Row};

use crate::SqlError;
use crate::tokens::{Token, calls, tokens};

/// The user's objects, and the columns of their tables.
const SOURCES: &str = r"
    WITH objects AS (
        SELECT type, name, sql FROM sqlite_schema
        WHERE name NOT LIKE 'sqlite\_%' ESCAPE '\' AND name <> '_raft_bookmark'
    ), tables AS (
        SELECT name FROM objects WHERE type = 'table'
    ), columns AS (
        SELECT tables.name AS owner, info.* FROM tables, pragma_table_xinfo(tables.name) AS info
    )";

/// A command can depend on each of these facts.
const NAMES: &str = "
    SELECT type || ' ' || name FROM objects WHERE type <> 'table'
    UNION SELECT 'table ' || owner || ' with the column ' || name FROM columns";

/// Any unique index on the same columns serves as a key.
const KEYS: &str = "
    SELECT 'unique key of ' || owner || ' on ' || group_concat(name, ', ' ORDER BY lower(name))
        FROM columns WHERE pk GROUP BY owner
    UNION SELECT 'unique key of ' || tables.name || ' on ' || group_concat(info.name, ', ' ORDER BY lower(info.name))
        FROM tables, pragma_index_list(tables.name) AS list, pragma_index_info(list.name) AS info
        WHERE list.\"unique\" AND NOT list.partial GROUP BY list.name HAVING count(info.name) = count(*)";

/// The conditions for the affinity are those of <https://sqlite.org/datatype3.html>.
const DETAILS: &str = "
    SELECT 'column ' || name || ' of ' || owner || ' as ' || CASE
        WHEN type LIKE '%INT%' THEN 'integer'
        WHEN type LIKE '%CHAR%' OR type LIKE '%CLOB%' OR type LIKE '%TEXT%' THEN 'text'
        WHEN type LIKE '%BLOB%' OR type = '' THEN 'blob'
        WHEN type LIKE '%REAL%' OR type LIKE '%FLOA%' OR type LIKE '%DOUB%' THEN 'real'
        ELSE 'numeric' END FROM columns
    UNION SELECT 'not null on ' || name || ' of ' || owner FROM columns WHERE \"notnull\" AND NOT pk
    UNION SELECT 'default ' || dflt_value || ' for ' || name || ' of ' || owner FROM columns WHERE dflt_value NOT NULL
    UNION SELECT 'foreign key from ' || key.\"from\" || ' of ' || tables.name || ' to ' || key.\"table\"
        || ', on delete ' || key.on_delete || ', on update ' || key.on_update
        FROM tables, pragma_foreign_key_list(tables.name) AS key";

/// Without one of these constraints, a command has other effects than under the migrations. A check or a default
/// can be written in many ways, so only its presence counts.
const CONSTRAINTS: &str = "
    SELECT 'not null on ' || name || ' of ' || owner FROM columns WHERE \"notnull\" AND NOT pk
    UNION SELECT 'default for ' || name || ' of ' || owner FROM columns WHERE lower(dflt_value) <> 'null'
    UNION SELECT 'foreign key from ' || key.\"from\" || ' of ' || tables.name || ' to ' || key.\"table\"
        || replace(', on delete ' || key.on_delete || ', on update ' || key.on_update, 'RESTRICT', 'NO ACTION')
        FROM tables, pragma_foreign_key_list(tables.name) AS key";

/// A primary key serves in place of these constraints.
const IMPLIED: &str = "SELECT 'not null on ' || name || ' of ' || owner FROM columns WHERE pk";

/// The facts about one schema, in lower case.
pub(crate) struct Outline {
    /// The names of all objects and columns, and the unique keys.
    pub(crate) required: BTreeSet<String>,
    /// The unique keys among `required`.
    pub(crate) keys: BTreeSet<String>,
    /// The types, defaults and other constraints, and the definitions of indexes, views and triggers.
    pub(crate) details: BTreeSet<String>,
    constraints: BTreeSet<String>,
    implied: BTreeSet<String>,
}

impl Outline {
    pub(crate) fn of(connection: &Connection) -> Result<Outline, SqlError> {
        let facts = |select: &str| -> rusqlite::Result<BTreeSet<String>> {
            let mut select = connection.prepare(&format!("{SOURCES} {select}"))?;
            let texts = select.query_map([], |row| text_at(row, 0))?;
            texts.map(|text| Ok(text?.to_ascii_lowercase())).collect()
        };
        let keys = facts(KEYS)?;
        let mut outline = Outline {
            required: &facts(NAMES)? | &keys,
            keys,
            details: facts(DETAILS)?,
            constraints: facts(CONSTRAINTS)?,
            implied: facts(IMPLIED)?,
        };
        let mut select = connection.prepare(&format!("{SOURCES} SELECT * FROM objects"))?;
        let read = |row: &Row<'_>| Ok((text_at(row, 0)?, text_at(row, 1)?, text_at(row, 2)?));
        for object in select.query_map([], read)? {
            let (kind, name, sql) = object?;
            let tokens = Vec::from_iter(tokens(&sql));
            let name = name.to_ascii_lowercase();
            if kind != "table" {
                outline.details.insert(format!("definition {}", normalized(&tokens)));
                continue;
            }
            for (_, check) in calls(&tokens).filter(|(word, _)| word.is_keyword("CHECK")) {
                outline.details.insert(format!("check {} of {name}", normalized(check)));
                outline.constraints.insert(format!("check of {name}"));
            }
        }
        Ok(outline)
    }

    /// Returns a foreign key, `NOT NULL`, check or default of `wanted` that this schema lacks.
    pub(crate) fn lacked_constraint(&self, wanted: &Outline) -> Option<String> {
        let mut lacked = wanted.constraints.difference(&self.constraints);
        lacked.find(|it| !self.implied.contains(*it)).cloned()
    }
}

/// SQLite stores the text of a schema as it was given, so an old file may have a comment in another encoding.
pub(crate) fn text_at(row: &Row<'_>, column: usize) -> rusqlite::Result<String> {
    Ok(String::from_utf8_lossy(row.get_ref(column)?.as_bytes()?).into_owned())
}

/// Returns SQL without its quotes, comments and layout.
fn normalized(tokens: &[Token<'_>]) -> String {
    let text = |token: &Token<'_>| match token {
        Token::Word(text) | Token::Quoted(text) | Token::Text(text) => text.to_ascii_lowercase(),
        Token::Mark(mark) => mark.to_string(),
    };
    Vec::from_iter(tokens.iter().map(text)).join(" ")
}
