//! The rules for the SQL of commands and queries.

use std::fs::File;
use std::io::Read;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use raft_rsm::{Context, Database, StateMachine};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use test_support::assert_contains;

use crate::{Machine, apply, before_version_2, context, context_in, on_disk, query, schema};

#[track_caller]
pub(crate) fn assert_fails(machine: &mut Machine, lines: &str, words: &str) {
    let error = apply(machine, lines).unwrap_err();
    assert!(error.message.contains(words), "{lines}: {error}");
}

#[test]
fn functions_that_differ_fail_only_in_commands() {
    let machine = &mut Machine::default();
    for call in [
        "random()",
        "randomblob(4)",
        "CURRENT_TIMESTAMP",
        "current_date",
        "date()",
        "datetime('NOW', '+1 day')",
        "time(CAST('now' AS BLOB))",
        "julianday('now' || char(0) || 'x')",
        "unixepoch('subsec')",
        "strftime('%s')",
        "datetime(0, 'unixepoch', 'localtime')",
        "timediff('2020-01-01', 'subsec')",
        "sqlite_version()",
        "total_changes()",
    ] {
        before_version_2(|| {
            assert_fails(machine, &format!("SELECT {call}"), "differs between nodes")
        });
        assert_eq!(query(machine, &format!("SELECT {call} NOT NULL")), "1", "{call}");
    }
}

#[test]
fn functions_that_differ_fail_in_defaults_views_and_triggers() {
    let machine = &mut Machine::default();
    let schema = "CREATE TABLE events (name, at DEFAULT CURRENT_TIMESTAMP)
        CREATE VIEW dice AS SELECT random()
        CREATE TRIGGER noted AFTER INSERT ON notes BEGIN SELECT date(new.text); END";
    apply(machine, schema).unwrap();
    before_version_2(|| {
        assert_fails(machine, "INSERT INTO events (name) VALUES (1)", "use log_time()")
    });
    assert_fails(machine, "SELECT * FROM dice", "it is random");
    before_version_2(|| {
        assert_fails(machine, "INSERT INTO notes (text) VALUES ('now')", "reads the clock")
    });
}

#[test]
fn fixed_dates_and_the_log_time_work() {
    let machine = &mut Machine::default();
    apply(machine, "CREATE INDEX by_day ON notes (date(text))").unwrap();
    apply(machine, "INSERT INTO notes (text) VALUES ('2024-02-28 10:00')").unwrap();
    let sql = "SELECT date(text, '+1 day'), unixepoch(text, 'subsec'), log_time() FROM notes";
    assert_eq!(apply(machine, sql).unwrap(), "2024-02-29|1709114400.0|1500");
}

#[test]
fn statements_outside_of_the_replication_are_refused() {
    let machine = &mut Machine::default();
    machine.commit(b"fills the cache of statements").unwrap();
    for (sql, words) in [
        ("COMMIT", "a transaction already"),
        ("BEGIN IMMEDIATE", "a transaction already"),
        ("ATTACH ':memory:' AS other", "cannot be attached"),
        ("ATTACH ':mem' || 'ory:' AS other", "cannot be attached"),
        ("PRAGMA foreign_keys = OFF", "PRAGMA is not replicated"),
        ("PRAGMA user_version = 7", "PRAGMA is not replicated"),
        ("ANALYZE", "order of rows"),
        ("CREATE TEMP TABLE scratch (x)", "temporary objects"),
        ("CREATE TABLE temp.scratch (x)", "temporary objects"),
        (
            "CREATE TRIGGER temp.noted AFTER INSERT ON notes BEGIN SELECT 1; END",
            "temporary objects",
        ),
        ("CREATE VIEW temp.scratch AS SELECT 1", "temporary objects"),
        ("SELECT count(*) FROM dbstat", "the file of this node"),
        ("INSERT INTO notes (id) VALUES (9223372036854775807)", "at random"),
        ("RELEASE _raft_command", "belong to the replication"),
        ("SELECT count(*) FROM _raft_bookmark", "belong to the replication"),
        ("DROP TABLE _RAFT_bookmark", "belong to the replication"),
        ("ROLLBACK TO _raft_command", "belong to the replication"),
        ("ALTER TABLE notes RENAME TO _raft_log_time", "belong to the replication"),
        ("VACUUM", "use PRAGMA incremental_vacuum"),
    ] {
        assert_fails(machine, sql, words);
    }
}

#[test]
fn failed_command_changes_nothing_and_keeps_earlier_ones() {
    for failing in [
        "INSERT INTO notes (text) VALUES ('first')",
        "INSERT OR FAIL INTO notes (text) VALUES ('third'), ('first')",
        "INSERT OR ROLLBACK INTO notes (text) VALUES ('first')",
        "?INSERT OR ROLLBACK INTO notes (text) VALUES ('first')\n?INSERT INTO notes (text) VALUES ('late')",
        "?INSERT OR ROLLBACK INTO notes (text) VALUES ('first')\nSAVEPOINT own",
        "SAVEPOINT own\nSELECT missing",
        "INSERT INTO sqlite_sequence VALUES ('counted', 9223372036854775807)\nINSERT INTO counted VALUES (NULL)",
    ] {
        let machine = &mut Machine::default();
        apply(machine, "CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT)").unwrap();
        apply(machine, "INSERT INTO notes (text) VALUES ('first')").unwrap();
        let lines = format!("INSERT INTO notes (text) VALUES ('second')\n{failing}");
        assert!(apply(machine, &lines).is_err(), "{failing}");
        machine.commit(b"frame").unwrap();
        assert_eq!(query(machine, "SELECT * FROM notes"), "1|first", "{failing}");
    }
}

/// Version 2 copies a table to which other rows refer, and version 3 breaks the reference.
struct Family;

impl SqlMachine for Family {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = i64;

    const MIGRATIONS: &[&str] = &[
        "CREATE TABLE parents (id INTEGER PRIMARY KEY); INSERT INTO parents VALUES (1);
         CREATE TABLE children (parent REFERENCES parents ON DELETE CASCADE);
         INSERT INTO children VALUES (1)",
        "CREATE TABLE new (id INTEGER PRIMARY KEY) STRICT; INSERT INTO new SELECT * FROM parents;
         DROP TABLE parents; ALTER TABLE new RENAME TO parents",
        "DELETE FROM parents",
    ];

    fn apply(db: &Connection, _: &Context, (): ()) -> Result<(), SqlError> {
        let mut delete = db.prepare("DELETE FROM parents RETURNING id")?;
        let mut rows = delete.raw_query();
        rows.next()?;
        Ok(db.execute_batch("SAVEPOINT own")?)
    }

    fn query(db: &Connection, (): ()) -> Result<i64, SqlError> {
        Ok(db.query_one("SELECT count(*) FROM children", [], |row| row.get(0))?)
    }
}

#[test]
fn savepoint_within_a_statement_fails_only_the_command() {
    let mut machine = Sqlite::<Family>::default();
    assert!(machine.apply(&context(), ()).unwrap_err().message.contains("in progress"));
    assert_eq!(machine.query(()), Ok(1));
}

#[test]
fn cached_statements_follow_the_schema() {
    let (_dir, ref mut machine) = on_disk();
    let all = "SELECT * FROM notes";
    let reader = machine.reader().unwrap();
    for (change, expected) in
        [("INSERT INTO notes VALUES (1, 'a')", "1|a"), ("ALTER TABLE notes ADD x", "1|a|null")]
    {
        apply(machine, change).unwrap();
        assert_eq!(apply(machine, all).unwrap(), expected);
        machine.commit(b"frame").unwrap();
        assert_eq!(reader(all.to_owned(), Duration::ZERO).unwrap(), expected);
    }
}

#[test]
fn wal_starts_again_although_queries_overlap() {
    let (dir, ref mut machine) = on_disk();
    apply(machine, "CREATE TABLE blobs AS SELECT 0 AS data\nINSERT INTO notes DEFAULT VALUES")
        .unwrap();
    machine.commit(b"frame").unwrap();
    let reader = machine.reader().unwrap();
    let is_done = AtomicBool::new(false);
    // These bytes of the header change whenever the WAL starts again.
    let salt = || {
        let mut header = [0; 24];
        File::open(dir.path().join("state.db-wal")).unwrap().read_exact(&mut header).unwrap();
        header
    };
    let first = salt();
    let keep_querying = |millis: u32| {
        while !is_done.load(Ordering::Relaxed) {
            reader(format!("SELECT sleep_millis({millis}) FROM notes"), Duration::ZERO).unwrap();
        }
    };
    let has_started_again = thread::scope(|scope| {
        let _ends_queries = DropGuard::new(&is_done, |flag| flag.store(true, Ordering::Relaxed));
        // The durations differ, so that the queries do not end together.
        for millis in [41, 53, 67, 79] {
            scope.spawn(move || keep_querying(millis));
        }
        (0..20_000).any(|round| {
            apply(machine, &format!("UPDATE blobs SET data = zeroblob(100000 + {round})")).unwrap();
            machine.commit(b"frame").unwrap();
            salt() != first
        })
    });
    assert!(has_started_again);
}

/// Asserts that `second` gets the same response with and without a commit after `first`.
#[track_caller]
fn assert_commit_changes_no_response(first: &str, second: &str) {
    let responses = [false, true].map(|commits| {
        let machine = &mut Machine::default();
        apply(machine, first).unwrap();
        if commits {
            machine.commit(b"frame").unwrap();
        }
        apply(machine, second)
    });
    assert_eq!(responses[0], responses[1]);
}

#[test]
fn response_does_not_depend_on_earlier_commits() {
    let first = "INSERT INTO notes VALUES (7, 'a'), (8, 'b')";
    assert_commit_changes_no_response(first, "SELECT last_insert_rowid(), changes()");
}

#[test]
fn query_cannot_write_on_any_connection() {
    let (_dir, mut machine) = on_disk();
    let reader = machine.reader().unwrap();
    let sql = "INSERT INTO notes (text) VALUES ('a')";
    let error = machine.query(sql.to_owned()).unwrap_err();
    assert!(error.message.contains("readonly"), "{error}");
    assert_eq!(reader(sql.to_owned(), Default::default()), Err(error));
    assert_eq!(apply(&mut machine, sql), Ok(String::new()));
}

#[test]
fn wrong_migration_or_foreign_file_prevents_the_start() {
    schema!(Typo: "CREATE TABLE notes (text)", "DROP TABLE nots");
    let dir = tempfile::tempdir().unwrap();
    let error = Sqlite::<Typo>::default().open(Some(dir.path())).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the migration to version 2 has failed: no such table: nots, in `DROP TABLE nots`"
    );
    let own = Connection::open(dir.path().join("state.db")).unwrap();
    own.execute_batch("CREATE TABLE precious (x)").unwrap();
    let error = Machine::<1>::default().open(Some(dir.path())).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::Unsupported, "the node must not delete the file");
}

/// Defines a machine with these migrations, whose commands and queries are single statements.
macro_rules! migrations {
    ($name:ident: $($sql:expr),+) => {
        struct $name;

        impl raft_sqlite::SqlMachine for $name {
            type Command = String;
            type Response = String;
            type Query = String;
            type Answer = String;

            const MIGRATIONS: &[&str] = &[$($sql),+];

            fn service_name() -> Option<&'static str> {
                Some("texts")
            }

            fn apply(db: &raft_sqlite::rusqlite::Connection, _: &raft_rsm::Context, sql: String) -> Result<String, raft_sqlite::SqlError> {
                crate::rows(db, &sql)
            }

            fn query(db: &raft_sqlite::rusqlite::Connection, sql: String) -> Result<String, raft_sqlite::SqlError> {
                crate::rows(db, &sql)
            }
        }
    };
}

pub(crate) use migrations;

/// Opens a new database on a disk, which tries all migrations.
fn start<M: SqlMachine>() -> Result<(), String> {
    let dir = tempfile::tempdir().unwrap();
    Sqlite::<M>::default().open(Some(dir.path())).map(drop).map_err(|error| error.to_string())
}

#[test]
fn migration_with_a_refused_call_prevents_the_start() {
    migrations!(Direct: "CREATE TABLE t (a)", "UPDATE t SET a = randomblob(8)");
    migrations!(Default: "CREATE TABLE t (a); CREATE TABLE u (a, b DEFAULT (random()))", "INSERT INTO u (a) SELECT a FROM t");
    migrations!(Zone: "CREATE TABLE t (a)", "UPDATE t SET a = datetime(a, 'localtime')");
    migrations!(Unused: "CREATE TABLE t (a)", "CREATE VIEW dice AS SELECT random()");
    for error in [start::<Direct>(), start::<Default>(), start::<Zone>()] {
        assert!(error.as_ref().is_err_and(|it| it.contains("version 2 would fail")), "{error:?}");
    }
    assert_eq!(start::<Unused>(), Ok(()));
}

#[test]
fn migration_may_have_the_statements_of_other_tools() {
    migrations!(Copied: "PRAGMA foreign_keys = OFF; BEGIN TRANSACTION; CREATE TABLE t (a);
        CREATE TEMP TABLE old AS SELECT 7; INSERT INTO t SELECT * FROM old; DROP TABLE old; COMMIT");
    assert_eq!(Sqlite::<Copied>::default().query("SELECT * FROM t".to_owned()).unwrap(), "7");
}

#[test]
fn first_migration_may_be_a_schema_from_the_shell() {
    migrations!(Printed: "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT);
        CREATE TABLE sqlite_sequence(name,seq);
        CREATE TABLE sqlite_stat1(tbl,idx,stat);
        CREATE TABLE IF NOT EXISTS 'docs_config'(k PRIMARY KEY, v) WITHOUT ROWID;
        CREATE VIRTUAL TABLE docs USING fts5 (a)
        /* docs(a) */;
        CREATE TABLE 'docs_data'(id INTEGER PRIMARY KEY, block BLOB);
        CREATE VIEW _raft_log_time AS SELECT 7 AS millis;");
    let machine = &mut Sqlite::<Printed>::default();
    machine.apply(&context(), "INSERT INTO docs VALUES ('red')".to_owned()).unwrap();
    assert_eq!(machine.query("SELECT rowid FROM docs ('red')".to_owned()).unwrap(), "1");
}

#[test]
fn legacy_renaming_lasts_until_the_end_of_its_migration() {
    migrations!(Legacy: "CREATE TABLE a (x); CREATE VIEW v AS SELECT x FROM a;
        PRAGMA legacy_alter_table = ON; ALTER TABLE a RENAME TO old; CREATE TABLE a (x)",
        "ALTER TABLE a RENAME TO b");
    let machine = &mut Sqlite::<Legacy>::default();
    let view = "SELECT sql FROM sqlite_schema WHERE name = 'v'";
    assert!(machine.query(view.to_owned()).unwrap().ends_with("FROM a"));
    machine.migrate(&context_in(2));
    assert!(machine.query(view.to_owned()).unwrap().ends_with(r#"FROM \"b\""#));
}

#[test]
fn refused_pragma_of_a_migration_is_named() {
    migrations!(Tuned: "PRAGMA synchronous = OFF");
    let error = start::<Tuned>().unwrap_err();
    assert!(error.ends_with("is not replicated: synchronous"), "{error}");
}

#[test]
fn command_after_a_handled_rollback_has_a_fixed_error() {
    let machine = &mut Machine::default();
    apply(machine, "INSERT INTO notes (text) VALUES ('a')").unwrap();
    let conflict = "INSERT OR ROLLBACK INTO notes (text) VALUES ('a')";
    assert_fails(machine, conflict, "UNIQUE constraint failed");
    assert_fails(
        machine,
        &format!("?{conflict}\nSELECT json(count(*) || 'x') FROM notes"),
        "rolled the command back",
    );
}

#[test]
fn handled_rollback_does_not_show_the_latest_commit() {
    let first = "CREATE TABLE late (a UNIQUE)\nINSERT INTO late VALUES (1)";
    assert_commit_changes_no_response(
        first,
        "?INSERT OR ROLLBACK INTO late VALUES (1)\nSELECT * FROM late",
    );
}

#[test]
fn failed_virtual_table_leaves_nothing_in_the_connection() {
    let machine = &mut Machine::default();
    apply(machine, "?CREATE VIRTUAL TABLE search USING fts4 (a, wrong = 1)").unwrap();
    assert_fails(machine, "SELECT * FROM search", "no such table");
}

#[test]
fn added_column_with_a_refused_call_prevents_the_start() {
    migrations!(Tokens: "CREATE TABLE t (a)", "ALTER TABLE t ADD COLUMN token DEFAULT (randomblob(16))");
    assert_contains(&start::<Tokens>().unwrap_err(), &["randomblob() differs"]);
}

#[test]
fn undone_merge_of_an_fts3_table_fails_no_commit() {
    let machine = &mut Machine::default();
    apply(machine, "CREATE VIRTUAL TABLE old USING fts3 (a)\nINSERT INTO old VALUES ('red')")
        .unwrap();
    apply(machine, "INSERT INTO old VALUES ('blue')").unwrap();
    assert_fails(
        machine,
        "INSERT INTO old (old) VALUES ('merge=4,2')\nSELECT unknown",
        "in a migration",
    );
    machine.commit(b"frame").unwrap();
}

#[test]
fn dropped_fts4_table_fails_no_commit() {
    let machine = &mut Machine::default();
    apply(machine, "CREATE VIRTUAL TABLE old USING fts4 (a)\nINSERT INTO old VALUES ('red')")
        .unwrap();
    apply(machine, "INSERT INTO old VALUES ('blue')\nCREATE TABLE other (a)").unwrap();
    apply(machine, "INSERT INTO old (old) VALUES ('optimize')").unwrap();
    apply(machine, "DROP TABLE other").unwrap();
    apply(machine, "DROP TABLE old").unwrap();
    machine.commit(b"frame").unwrap();
}

#[test]
fn panic_after_a_handled_rollback_only_fails_its_command() {
    let machine = &mut Machine::default();
    apply(machine, "INSERT INTO notes (text) VALUES ('a')").unwrap();
    let lines = "?INSERT OR ROLLBACK INTO notes (text) VALUES ('a')\nSELECT 1\n-- panic";
    assert_fails(machine, lines, "rolled the command back");
}

#[test]
fn rollback_after_a_new_schema_keeps_a_full_text_index() {
    let machine = &mut Machine::default();
    apply(
        machine,
        "CREATE VIRTUAL TABLE search USING fts5 (a)\nINSERT INTO notes (text) VALUES ('a')",
    )
    .unwrap();
    machine.commit(b"frame").unwrap();
    let find = "SELECT rowid FROM search ('red')";
    for line in ["INSERT INTO search VALUES ('red')", "CREATE TABLE IF NOT EXISTS notes (a)", find]
    {
        apply(machine, line).unwrap();
    }
    assert_fails(machine, "INSERT OR ROLLBACK INTO notes (text) VALUES ('a')", "UNIQUE");
    assert_eq!(apply(machine, find).unwrap(), "1");
}

#[test]
fn added_functions_work_on_each_connection() {
    let (dir, ref mut machine) = on_disk();
    apply(machine, "CREATE INDEX own ON notes (twice(id), text COLLATE backwards)").unwrap();
    machine.save(b"saved").unwrap();
    machine.open(Some(dir.path())).unwrap();
    apply(machine, "INSERT INTO notes (text) VALUES ('a'), ('b')").unwrap();
    machine.commit(b"frame").unwrap();
    let sql = "SELECT twice(id) FROM notes ORDER BY text COLLATE backwards";
    assert_eq!(machine.reader().unwrap()(sql.to_owned(), Duration::ZERO).unwrap(), "4 2");
}
