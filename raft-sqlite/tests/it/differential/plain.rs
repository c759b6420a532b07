//! Plain SQLite, which runs each command in a transaction of its own.

use raft_sqlite::SqlError;
use raft_sqlite::rusqlite::Connection;

use super::generator::MIGRATIONS;
use super::{Step, run};
use crate::rows;

/// A part of each message with which a machine refuses SQL that plain SQLite may accept.
const REFUSALS: [&str; 18] = [
    "it is random",
    "it reads the time zone",
    "it describes this node's SQLite",
    "this PRAGMA differs between nodes",
    "not replicated",
    "EXPLAIN differs",
    "optimize() differs",
    "FTS5 table differs",
    "a trigger on a shadow table",
    "instead of VACUUM",
    "only a migration may change it",
    "a further shadow table",
    "not authorized",
    "has rolled the command back",
    // Each statement after such a rollback fails in this way.
    "interrupted",
    "pick later ones at random",
    "old rows",
    "read the clock",
];

/// The date of a machine is not that of the system. So plain SQLite gets this text, which no other statement has.
pub(super) const NOW: &str = "substr(datetime('now'), 1, 2)";

pub(super) struct Plain(Connection);

impl Plain {
    pub(super) fn new() -> Plain {
        let mut plain = Plain(Connection::open_in_memory().unwrap());
        plain.0.execute_batch("CREATE TEMP TABLE reset (unused)").unwrap();
        plain.migrate(1, "");
        plain
    }

    /// Returns those of the further `statements` of a migration that succeed.
    pub(super) fn sound_part(&self, version: u32, statements: Vec<String>) -> String {
        let mut kept = String::new();
        for statement in statements {
            let longer = format!("{kept}{statement}; ");
            if self.can_migrate(version, &longer) {
                kept = longer;
            }
        }
        kept
    }

    pub(super) fn can_migrate(&self, version: u32, generated: &str) -> bool {
        self.run_migration(version, generated, "ROLLBACK")
    }

    pub(super) fn migrate(&mut self, version: u32, generated: &str) {
        assert!(self.run_migration(version, generated, "COMMIT"));
    }

    /// Returns whether the migration has succeeded. The statement `end` ends its transaction.
    fn run_migration(&self, version: u32, generated: &str, end: &str) -> bool {
        let fixed = MIGRATIONS[version as usize - 1];
        let result = self.0.execute_batch(&format!(
            "PRAGMA foreign_keys = OFF; BEGIN; REPLACE INTO reset (rowid) VALUES (0); {fixed}; {generated}"
        ));
        let has_succeeded = result.is_ok() && self.query("PRAGMA foreign_key_check").is_empty();
        if !self.0.is_autocommit() {
            self.0.execute_batch(end).unwrap();
        }
        self.0.execute_batch("PRAGMA foreign_keys = ON; PRAGMA writable_schema = RESET").unwrap();
        has_succeeded
    }

    pub(super) fn query(&self, sql: &str) -> String {
        rows(&self.0, sql).unwrap_or_else(|error| error.message)
    }

    /// Runs `command`, and checks that a machine has given the same response. Returns the reason for each statement
    /// that the machine has refused.
    pub(super) fn compare(
        &self,
        command: &[Step],
        response: &Result<Vec<String>, SqlError>,
    ) -> Vec<&'static str> {
        let notes = response.clone().unwrap_or_else(|error| vec![error.message]);
        let refusal_in = |note: &String| REFUSALS.into_iter().find(|words| note.contains(words));
        let refusals = Vec::from_iter(notes.iter().filter_map(refusal_in));
        if response.is_err() && !refusals.is_empty() {
            return refusals;
        }
        // A refused statement has no effect, so the other ones must behave as if it were not there.
        let is_kept = |at: &usize| response.is_err() || refusal_in(&notes[*at]).is_none();
        let kept = Vec::from_iter((0..command.len()).filter(is_kept));
        // The statements of a machine never come from its cache here, and `changes()` starts at the same value.
        self.0.set_prepared_statement_cache_capacity(0);
        self.0.execute_batch("BEGIN; REPLACE INTO reset (rowid) VALUES (0)").unwrap();
        let mut own = run(&self.0, &Vec::from_iter(kept.iter().map(|at| command[*at].clone())));
        if own.is_ok()
            && !self.0.is_autocommit()
            && let Err(error) = self.0.execute_batch("COMMIT")
        {
            own = Err(error.into());
        }
        if !self.0.is_autocommit() {
            self.0.execute_batch("ROLLBACK").unwrap();
        }
        // A failed command may have handled the refusal of this pragma.
        self.0.execute_batch("PRAGMA recursive_triggers = OFF").unwrap();
        // A connection remembers virtual tables that are dropped, or whose creation has failed.
        if command
            .iter()
            .any(|step| matches!(step, Step::Run(sql) | Step::Try(sql) if changes_tables(sql)))
        {
            self.0.execute_batch("PRAGMA writable_schema = RESET").unwrap();
        }
        let expected =
            response.clone().map(|notes| Vec::from_iter(kept.iter().map(|at| notes[*at].clone())));
        match (&own, &expected) {
            // The machine's error may hide a refusal that the command has handled.
            (_, Err(_))
                if own != expected && command.iter().any(|step| matches!(step, Step::Try(_))) =>
            {
                assert!(own.is_err(), "{own:?} in plain SQLite, but {expected:?}");
            }
            _ => assert_eq!(own, expected, "plain SQLite differs"),
        }
        refusals
    }
}

fn changes_tables(sql: &str) -> bool {
    ["CREATE VIRTUAL", "DROP TABLE", "ALTER TABLE"].iter().any(|start| sql.starts_with(start))
}
