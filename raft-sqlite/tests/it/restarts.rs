//! Version 3 of the library refuses further SQL whose result depends on the restarts of a node.

use raft_rsm::StateMachine;
use raft_sqlite::{Sqlite, check_migrations};

use crate::sql::migrations;
use crate::{before_version_3, context};

migrations!(Searches: "
    CREATE VIRTUAL TABLE old USING fts4 (a); INSERT INTO old VALUES ('red');
    CREATE VIRTUAL TABLE docs USING fts5 (a); INSERT INTO docs VALUES ('red');
    CREATE VIRTUAL TABLE watched USING fts4 (a);
    CREATE TABLE events (a);
    CREATE VIEW counter AS SELECT docs FROM docs;
    CREATE TRIGGER watch AFTER INSERT ON watched_segdir BEGIN INSERT INTO events VALUES (1); END;
    CREATE TRIGGER clear AFTER DELETE ON events BEGIN DELETE FROM docs_idx; END");

#[test]
fn refusal_begins_with_version_3_despite_cached_statements() {
    for (sql, words) in [
        ("/* why */ explain SELECT * FROM docs", "EXPLAIN differs"),
        ("SELECT optimize(old) FROM old LIMIT 1", "optimize() differs"),
        ("SELECT docs FROM docs", "FTS5 table differs"),
        ("INSERT INTO watched VALUES ('red')", "drop the trigger"),
        ("SELECT * FROM counter", "FTS5 table differs"),
        ("PRAGMA main.data_version", "PRAGMA differs"),
        ("DELETE FROM events", "a shadow table"),
    ] {
        let machine = &mut Sqlite::<Searches>::default();
        before_version_3(|| machine.apply(&context(), sql.to_owned())).unwrap();
        for _ in 0..2 {
            let error = machine.apply(&context(), sql.to_owned()).unwrap_err();
            assert!(error.message.contains(words), "{sql}: {error}");
            let _ = machine.query(sql.to_owned());
        }
    }
}

#[test]
fn table_with_a_trigger_on_a_shadow_table_can_be_dropped() {
    let machine = &mut Sqlite::<Searches>::default();
    assert_eq!(machine.apply(&context(), "DROP TABLE watched".to_owned()), Ok(String::new()));
}

#[test]
fn trigger_on_a_shadow_table_is_found_despite_a_quote() {
    let machine = &mut Sqlite::<Searches>::default();
    machine.apply(&context(), r#"ALTER TABLE watched RENAME TO "a""B""#.to_owned()).unwrap();
    let error = machine.apply(&context(), r#"DELETE FROM "a""B""#.to_owned()).unwrap_err();
    assert!(error.message.contains("drop the trigger"), "{error}");
}

#[test]
fn searches_stay_allowed_in_commands() {
    let machine = &mut Sqlite::<Searches>::default();
    for search in ["docs MATCH 'red'", "docs = 'red'"] {
        let sql = format!("SELECT highlight(docs, 0, '<', '>') FROM docs WHERE {search}");
        assert_eq!(machine.apply(&context(), sql).unwrap(), "<red>");
    }
}

#[test]
fn check_of_migrations_finds_triggers_with_shadow_tables() {
    let error = check_migrations::<Searches>().unwrap_err().message;
    assert!(error.contains("a write to watched fails"), "{error}");
    assert!(error.contains("a deletion from events can fail: a shadow table"), "{error}");
}
