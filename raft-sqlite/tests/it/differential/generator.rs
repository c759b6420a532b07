//! Draws schemas, commands and queries.
//!
//! There are few names and few values. So statements often meet the objects of earlier ones, repeat an earlier text,
//! and violate constraints. The generator only guesses which objects exist, and a wrong guess is a test too.

use raft_sim::Random;

use super::Step;
use super::plain::NOW;

/// The beginning of each migration. No generated statement drops or alters these tables, so this part never fails.
pub(super) const MIGRATIONS: [&str; 4] = [
    "CREATE TABLE fixed (a INTEGER PRIMARY KEY, b TEXT UNIQUE ON CONFLICT ROLLBACK, c);
     CREATE TABLE spare (a, b, c);
     CREATE VIRTUAL TABLE search USING fts5 (a, b, c)",
    "ALTER TABLE fixed ADD COLUMN kind TEXT AS (c ->> 'kind')",
    "DROP TABLE spare; INSERT INTO search (search) VALUES ('optimize')",
    "CREATE TABLE spare (c, b, a, d DEFAULT 4); INSERT INTO spare (a, b, c) SELECT a, b, c FROM search",
];

const TABLES: [&str; 5] = ["t", "u", "\"odd \"\"name\"", "[order]", "v_content"];
const VIRTUAL_TABLES: [&str; 2] = ["v", "w"];
const OF_MIGRATIONS: [&str; 3] = ["fixed", "spare", "search"];
const COLUMNS: [&str; 3] = ["a", "b", "c"];
const CONFLICTS: [&str; 5] = ["ROLLBACK", "ABORT", "FAIL", "IGNORE", "REPLACE"];
const TYPES: [&str; 6] = ["", "INTEGER", "TEXT", "REAL", "BLOB", "TEXT COLLATE NOCASE"];
const SHADOWS: [&str; 8] =
    ["data", "idx", "config", "docsize", "content", "segdir", "node", "rowid"];

const VALUES: [&str; 16] = [
    "1",
    "2",
    "3",
    "-7",
    "0.5",
    "NULL",
    "''",
    "'red'",
    "'RED'",
    "'red bolt'",
    "x'00ff'",
    "'2024-02-29'",
    "'{\"kind\": \"sale\"}'",
    "printf('%.3000c', 'x')",
    "last_insert_rowid()",
    "changes()",
];

const REFUSED: [&str; 15] = [
    "SELECT random() NOT NULL",
    "SELECT date(0, 'unixepoch', 'localtime') NOT NULL",
    "SELECT total_changes() NOT NULL",
    "PRAGMA recursive_triggers = ON",
    "PRAGMA data_version",
    "CREATE TEMP TABLE scratch (a)",
    "EXPLAIN SELECT * FROM search",
    "EXPLAIN QUERY PLAN SELECT * FROM fixed WHERE b = 1",
    "SELECT search FROM search",
    "INSERT INTO spare (a) SELECT s.search FROM search ('red') s",
    "CREATE TRIGGER early AFTER INSERT ON t BEGIN DELETE FROM w_data; END",
    "VACUUM",
    "ALTER TABLE t ADD CHECK (random() NOT NULL)",
    "ALTER TABLE u ADD CHECK (c < datetime('now'))",
    "INSERT INTO spare (rowid) VALUES (9223372036854775807)",
];

/// These migrations succeed on an empty database, and may fail on rows.
const RISKY: [&str; 7] = [
    "ALTER TABLE # ADD COLUMN e DEFAULT CURRENT_TIMESTAMP; ALTER TABLE # DROP COLUMN e",
    "ALTER TABLE # ADD COLUMN e NOT NULL; ALTER TABLE # DROP COLUMN e",
    "CREATE UNIQUE INDEX once ON # (length(c) > 2); DROP INDEX once",
    "CREATE TABLE copy (a NOT NULL ON CONFLICT ROLLBACK); INSERT INTO copy SELECT c FROM #; DROP TABLE copy",
    "UPDATE # SET c = json(c)",
    "CREATE TABLE IF NOT EXISTS child (a REFERENCES fixed); INSERT INTO child SELECT a FROM #",
    "DELETE FROM fixed",
];

const MODULES: [&str; 10] = [
    "fts5 (a, b, c)",
    "fts5 (a, b, c UNINDEXED, tokenize = porter, prefix = 2)",
    "fts5 (a, b, c, content = t)",
    "fts5 (a, b, c, content = v_content)",
    "fts5 (a, b, c, content = '', contentless_delete = 1)",
    "fts4 (a, b, c)",
    "fts4 (a, b, c, content=u)",
    "fts4 (a, b, c, unknown=1)",
    "fts3 (a, b, c)",
    "rtree (a, b, c)",
];

pub(super) struct Generator {
    random: Random,
    /// The names for which a table was requested.
    created: Vec<&'static str>,
    /// Earlier statements, which may still be in the cache of a machine.
    earlier: Vec<String>,
}

impl Generator {
    pub(super) fn new(random: Random) -> Generator {
        Generator { random, created: Vec::new(), earlier: Vec::new() }
    }

    pub(super) fn command(&mut self) -> Vec<Step> {
        let count = *self.random.choose(&[1, 1, 1, 2, 3, 5]);
        let mut steps = Vec::from_iter((0..count).map(|_| self.step()));
        steps.extend(self.random.chance(0.07).then_some(Step::Refuse));
        steps
    }

    /// Returns further statements for a migration. It may change shadow tables, but must then know what it does.
    pub(super) fn migration(&mut self) -> Vec<String> {
        let kinds = [
            Self::create_table,
            Self::create_virtual_table,
            Self::create_other,
            Self::alter,
            Self::drop,
            Self::insert,
            Self::update,
        ];
        let statements = (0..self.random.index(5)).map(|_| self.random.choose(&kinds)(self));
        let mut statements = Vec::from_iter(statements.filter(|sql| !sql.contains("v_content")));
        if self.random.chance(0.2) {
            let shadow = format!(
                "{}_{}",
                self.pick(&VIRTUAL_TABLES),
                self.pick(&["data", "segdir", "node"])
            );
            statements.push(format!(
                "CREATE TRIGGER g0 AFTER INSERT ON {shadow} BEGIN INSERT INTO fixed (c) VALUES (1); END"
            ));
        }
        statements
    }

    pub(super) fn risky_migration(&mut self) -> String {
        let table = self.table();
        self.pick(&RISKY).replace('#', table)
    }

    pub(super) fn query(&mut self) -> Vec<Step> {
        let sql = if self.random.chance(0.7) { self.select() } else { self.statement() };
        vec![if self.random.chance(0.2) { Step::Interrupt(sql) } else { Step::Try(sql) }]
    }

    fn step(&mut self) -> Step {
        let sql = self.statement();
        match self.random.index(10) {
            0 => Step::Prepare(sql),
            1..5 => Step::Try(sql),
            _ => Step::Run(sql),
        }
    }

    fn statement(&mut self) -> String {
        if !self.earlier.is_empty() && self.random.chance(0.25) {
            return self.random.choose(&self.earlier).clone();
        }
        let sql = match self.random.index(if self.created.len() < 3 { 8 } else { 103 }) {
            0..6 => self.create_table(),
            6..9 => self.create_virtual_table(),
            9..18 => self.create_other(),
            18..25 => self.alter(),
            25..28 => self.drop(),
            28..58 => self.insert(),
            58..66 => self.update(),
            66..71 => format!("DELETE FROM {} WHERE {}", self.table(), self.condition()),
            71..86 => self.select(),
            86..92 => format!(
                "{} {}",
                self.pick(&["SAVEPOINT", "SAVEPOINT", "RELEASE", "ROLLBACK TO"]),
                self.pick(&["p", "q"])
            ),
            92..98 => self.command_of_module(),
            98..100 => "PRAGMA incremental_vacuum".to_owned(),
            _ => self.pick(&REFUSED).to_owned(),
        };
        self.earlier.push(sql.clone());
        sql
    }

    fn pick(&mut self, among: &[&'static str]) -> &'static str {
        self.random.choose::<&str>(among)
    }

    /// Returns `text` with the given probability, and otherwise nothing.
    fn maybe(&mut self, probability: f64, text: impl Into<String>) -> String {
        if self.random.chance(probability) { text.into() } else { String::new() }
    }

    fn table(&mut self) -> &'static str {
        match self.created.is_empty() || self.random.chance(0.25) {
            true => self.pick(&OF_MIGRATIONS),
            false => self.random.choose::<&str>(&self.created),
        }
    }

    /// Returns a table that the commands may drop or alter.
    fn own_table(&mut self) -> &'static str {
        let table = self.table();
        if OF_MIGRATIONS.contains(&table) { self.pick(&TABLES) } else { table }
    }

    fn new_name(&mut self, among: &[&'static str]) -> &'static str {
        let free =
            Vec::from_iter(among.iter().copied().filter(|name| !self.created.contains(name)));
        let name = self.pick(if free.is_empty() { among } else { &free });
        self.created.push(name);
        name
    }

    fn value(&mut self) -> String {
        if self.random.chance(0.03) { NOW.to_owned() } else { self.pick(&VALUES).to_owned() }
    }

    fn expression(&mut self) -> String {
        let column = self.pick(&COLUMNS);
        let form = self.pick(&[
            "#",
            "lower(#)",
            "# + 1",
            "date(#)",
            "# ->> 'kind'",
            "length(#) % 3",
            "# COLLATE RTRIM",
        ]);
        form.replace('#', column)
    }

    fn condition(&mut self) -> String {
        format!(
            "{} {} {}",
            self.expression(),
            self.pick(&["=", "<>", ">", "IS", "IS NOT"]),
            self.pick(&VALUES[..12])
        )
    }

    fn conflict(&mut self, prefix: &str) -> String {
        let resolution = self.pick(&CONFLICTS);
        self.maybe(0.4, format!("{prefix} {resolution}"))
    }

    fn column(&mut self, name: &str) -> String {
        let constraint = match self.random.index(14) {
            0 | 1 => format!("UNIQUE {}", self.conflict("ON CONFLICT")),
            2 => format!("NOT NULL {} DEFAULT 'none'", self.conflict("ON CONFLICT")),
            3 => format!("CHECK ({name} IS NOT 3)"),
            4 => format!("DEFAULT ({NOW})"),
            5 | 6 => {
                let action = self.pick(&["CASCADE", "SET NULL", "RESTRICT", "NO ACTION"]);
                let timing = self.pick(&[
                    "",
                    "DEFERRABLE INITIALLY DEFERRED",
                    "DEFERRABLE INITIALLY DEFERRED",
                    "NOT DEFERRABLE INITIALLY DEFERRED",
                    "DEFERRABLE /* INITIALLY DEFERRED */",
                ]);
                format!("REFERENCES fixed ON DELETE {action} ON UPDATE {action} {timing}")
            }
            _ => String::new(),
        };
        format!("{name} {} {constraint}", self.pick(&TYPES))
    }

    fn create_table(&mut self) -> String {
        let name = self.new_name(&TABLES);
        if self.random.chance(0.08) {
            return format!(
                "CREATE TABLE {name} AS SELECT a, b, c FROM {} ORDER BY 1, 2, 3",
                self.table()
            );
        }
        let (first, options) = match self.random.index(6) {
            0 => ("a INTEGER PRIMARY KEY AUTOINCREMENT".to_owned(), ""),
            1 => (format!("a INTEGER PRIMARY KEY {}", self.conflict("ON CONFLICT")), ""),
            2 => ("a PRIMARY KEY DESC".to_owned(), "WITHOUT ROWID"),
            _ => (self.column("a"), ""),
        };
        let generated =
            format!(", g AS ({}) {}", self.expression(), self.pick(&["STORED", "VIRTUAL"]));
        let generated = self.maybe(0.25, generated);
        let unless = self.maybe(0.2, "IF NOT EXISTS");
        format!(
            "CREATE TABLE {unless} {name} ({first}, {}, {}{generated}) {options}",
            self.column("b"),
            self.column("c")
        )
    }

    fn create_virtual_table(&mut self) -> String {
        format!(
            "CREATE VIRTUAL TABLE {} USING {}",
            self.new_name(&VIRTUAL_TABLES),
            self.pick(&MODULES)
        )
    }

    fn create_other(&mut self) -> String {
        let number = self.random.index(3);
        match self.random.index(5) {
            0 | 1 => {
                let condition = format!("WHERE {}", self.condition());
                let unique = self.maybe(0.3, "UNIQUE");
                let condition = self.maybe(0.3, condition);
                format!(
                    "CREATE {unique} INDEX i{number} ON {} ({}) {condition}",
                    self.own_table(),
                    self.expression()
                )
            }
            2 => format!(
                "CREATE VIEW {} AS SELECT * FROM {}",
                self.new_name(&["view"]),
                self.own_table()
            ),
            _ => self.create_trigger(number),
        }
    }

    fn create_trigger(&mut self, number: usize) -> String {
        let (event, row) =
            *self.random.choose(&[("INSERT", "new"), ("UPDATE", "new"), ("DELETE", "old")]);
        let table = self.own_table();
        let time = if table == "view" { "INSTEAD OF" } else { self.pick(&["BEFORE", "AFTER"]) };
        let body = match self.random.index(3) {
            0 => {
                let raise = self.pick(&[
                    "IGNORE",
                    "ROLLBACK, 'raised'",
                    "ABORT, 'raised'",
                    "FAIL, 'raised'",
                ]);
                format!("SELECT RAISE({raise}) WHERE {row}.b IS {}", self.pick(&VALUES[..8]))
            }
            _ => format!("INSERT INTO {} (b, c) VALUES ({row}.b, {row}.c)", self.table()),
        };
        format!("CREATE TRIGGER g{number} {time} {event} ON {table} BEGIN {body}; END")
    }

    fn alter(&mut self) -> String {
        let table = self.own_table();
        let change = match self.random.index(8) {
            0 | 1 => format!("ADD COLUMN {}", self.column("d")),
            2 | 3 => format!("ADD COLUMN h AS ({})", self.expression()),
            4 => format!("DROP COLUMN {}", self.pick(&["d", "g", "h"])),
            5 => "RENAME COLUMN d TO \"select\"".to_owned(),
            6 => format!("ADD CHECK ({})", self.condition()),
            _ => {
                self.created.retain(|name| *name != table);
                format!("RENAME TO {}", self.new_name(&TABLES[..4]))
            }
        };
        format!("ALTER TABLE {table} {change}")
    }

    fn drop(&mut self) -> String {
        let number = self.random.index(3);
        match self.random.index(5) {
            0 => format!("DROP INDEX i{number}"),
            1 => format!("DROP TRIGGER g{number}"),
            _ => {
                let table = self.own_table();
                self.created.retain(|name| *name != table);
                format!("DROP {} {table}", if table == "view" { "VIEW" } else { "TABLE" })
            }
        }
    }

    fn insert(&mut self) -> String {
        let rows = match self.random.index(8) {
            0 => {
                format!("SELECT NULL, b, c FROM {} WHERE true ORDER BY 2, 3 LIMIT 20", self.table())
            }
            _ => {
                let count = *self.random.choose(&[1, 1, 2, 4]);
                let mut row = || {
                    format!(
                        "({}, {}, {})",
                        self.pick(&["NULL", "NULL", "1", "2", "5"]),
                        self.value(),
                        self.value()
                    )
                };
                format!("VALUES {}", Vec::from_iter((0..count).map(|_| row())).join(", "))
            }
        };
        let upsert = self.maybe(0.1, "ON CONFLICT DO UPDATE SET c = excluded.c");
        let returning = self.maybe(0.1, "RETURNING *");
        format!(
            "INSERT {} INTO {} (a, b, c) {rows} {upsert} {returning}",
            self.conflict("OR"),
            self.table()
        )
    }

    fn update(&mut self) -> String {
        let conflict = self.conflict("OR");
        let table = self.table();
        let column = self.pick(&COLUMNS);
        format!(
            "UPDATE {conflict} {table} SET {column} = {} WHERE {}",
            self.value(),
            self.condition()
        )
    }

    fn select(&mut self) -> String {
        let table = self.table();
        let full_text = self.pick(&["search", "v", "w"]);
        match self.random.index(9) {
            0..3 => format!("SELECT * FROM {table}"),
            3 => format!("SELECT a, b FROM {table} WHERE {}", self.condition()),
            4 => format!(
                "SELECT b, count(*), sum(count(*)) OVER (ORDER BY b) FROM {table} GROUP BY b"
            ),
            5 => format!("SELECT rowid FROM {full_text} WHERE {full_text} MATCH 'red OR bol*'"),
            6 => format!("SELECT rowid, rank FROM {full_text} ('red') ORDER BY rank, rowid"),
            7 => "SELECT changes(), last_insert_rowid()".to_owned(),
            _ => "SELECT * FROM sqlite_sequence".to_owned(),
        }
    }

    fn command_of_module(&mut self) -> String {
        let table = self.pick(&["search", "v", "w"]);
        match self.random.index(7) {
            6 => format!("SELECT optimize({table}) FROM {table} LIMIT 1"),
            0 | 1 => format!("DELETE FROM {table}_{}", self.pick(&SHADOWS)),
            2 => {
                let setting = self.pick(&[
                    "'pgsz', 64",
                    "'automerge', 2",
                    "'rank', 'bm25(9.0)'",
                    "'secure-delete', 1",
                ]);
                format!("INSERT INTO {table} ({table}, rank) VALUES ({setting})")
            }
            _ => {
                let command = self.pick(&[
                    "optimize",
                    "rebuild",
                    "integrity-check",
                    "automerge=2",
                    "merge=4,2",
                ]);
                format!("INSERT INTO {table} ({table}) VALUES ('{command}')")
            }
        }
    }
}
