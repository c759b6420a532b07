//! Deferred foreign keys must hold at the end of each command.

use raft_rsm::{Database, StateMachine};
use raft_sqlite::Sqlite;

use crate::sql::{assert_fails, migrations};
use crate::{Machine, apply, before_version_2, before_version_3, context, query};

const LATE: &str = "CREATE TABLE late (a, note REFERENCES notes DEFERRABLE INITIALLY DEFERRED)";
const ORPHAN: &str = "INSERT INTO late VALUES (1, 99)";

#[test]
fn deferred_key_may_be_violated_only_within_a_command() {
    let machine = &mut Machine::default();
    apply(machine, LATE).unwrap();
    assert_eq!(apply(machine, ORPHAN).unwrap_err().code, 787);
    apply(machine, &format!("{ORPHAN}\nINSERT INTO notes (id) VALUES (99)")).unwrap();
    for sql in ["DELETE FROM notes", "DROP TABLE notes"] {
        assert_fails(machine, sql, "FOREIGN KEY");
    }
    machine.commit(b"frame").unwrap();
    assert_eq!(query(machine, "SELECT count(*) FROM late, notes"), "1");
}

#[test]
fn violated_key_fails_a_command_that_drops_the_key() {
    let machine = &mut Machine::default();
    let lines = format!("{LATE}\n{ORPHAN}\nALTER TABLE late DROP COLUMN note");
    before_version_3(|| assert_fails(machine, &lines, "deferred foreign key"));
    assert_fails(machine, &lines, "FOREIGN KEY");
    machine.commit(b"frame").unwrap();
}

#[test]
fn command_creates_no_deferred_key_before_version_3() {
    let machine = &mut Machine::default();
    before_version_2(|| assert_fails(machine, LATE, "deferred foreign key"));
    before_version_3(|| assert_fails(machine, LATE, "deferred foreign key"));
    assert_eq!(query(machine, "SELECT count(*) FROM sqlite_schema WHERE name = 'late'"), "0");
}

#[test]
fn deferred_key_of_a_migration_holds_in_a_new_cluster() {
    migrations!(Tree: "CREATE TABLE late (a PRIMARY KEY, parent REFERENCES late DEFERRABLE INITIALLY DEFERRED)");
    let machine = &mut Sqlite::<Tree>::default();
    assert_eq!(
        before_version_2(|| machine.apply(&context(), ORPHAN.to_owned())).unwrap_err().code,
        787
    );
    machine.commit(b"frame").unwrap();
}
