//! A migration that fails on the real data does not come into force.

use std::cell::Cell;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use raft_rsm::{Begin, Context, Database, NodeId, Raft, StateMachine, block_on};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use test_cluster::{GROUP, Kind, Site};
use test_support::{eventually, wait_until};

use crate::cluster::Notes;
use crate::sql::migrations;
use crate::{MIGRATIONS, Machine, context, context_in};

const NOTES: &str = MIGRATIONS[0];
const STAMP: &str = "ALTER TABLE notes ADD added DEFAULT CURRENT_TIMESTAMP";
const INSERT: &str = "INSERT INTO notes DEFAULT VALUES";

migrations!(Old: NOTES);
migrations!(Faulty: NOTES, STAMP);
migrations!(Corrected: NOTES, "ALTER TABLE notes ADD added; UPDATE notes SET added = CURRENT_TIMESTAMP; VACUUM");

/// Tries the migrations on an uncommitted row, and checks that nothing has changed.
fn trial<M>(is_upgrade: bool) -> Result<(), String>
where
    M: SqlMachine<Command = String, Response = String, Query = String, Answer = String>,
{
    let mut machine = Sqlite::<M>::default();
    machine.apply(&context(), INSERT.to_owned()).unwrap();
    let result = machine.try_migrations(&context_in(Sqlite::<M>::version()), is_upgrade);
    machine.commit(b"frame").unwrap();
    let all = machine.query("SELECT * FROM notes, pragma_user_version".to_owned());
    assert_eq!(all.unwrap(), "1|null|1");
    result
}

#[test]
fn trial_changes_nothing_and_names_the_failed_statement() {
    assert_eq!(trial::<Corrected>(true), Ok(()));
    migrations!(Third: NOTES, "UPDATE notes SET id = 5", "SELECT 1; INSERT OR ROLLBACK\nINTO notes (id) VALUES (5);");
    assert_eq!(
        trial::<Third>(true).unwrap_err(),
        "the migration to version 3 has failed: UNIQUE constraint failed: notes.id, \
         in `INSERT OR ROLLBACK INTO notes (id) VALUES (5)`"
    );
}

#[test]
fn upgrade_that_breaks_a_write_fails_its_trial() {
    migrations!(Tokens: NOTES, "CREATE TRIGGER token AFTER INSERT ON notes BEGIN SELECT random(); END");
    assert!(trial::<Tokens>(true).unwrap_err().contains("an insert into notes can fail: random()"));
    assert_eq!(trial::<Tokens>(false), Ok(()));
    migrations!(Broken: NOTES, "CREATE TRIGGER copy AFTER INSERT ON notes BEGIN DELETE FROM gone; END");
    assert!(
        trial::<Broken>(true).unwrap_err().contains("an insert into notes can fail: no such table")
    );
    assert_eq!(trial::<Broken>(false), Ok(()));
}

#[test]
fn refused_function_that_commands_can_avoid_passes_a_trial() {
    migrations!(Tokens: NOTES, "CREATE TRIGGER token AFTER INSERT ON notes WHEN new.text IS NULL BEGIN SELECT random(); END");
    assert_eq!(trial::<Tokens>(true), Ok(()));
    migrations!(Lazy: NOTES, "CREATE TRIGGER token AFTER INSERT ON notes BEGIN SELECT coalesce(new.text, random()); END");
    assert_eq!(trial::<Lazy>(true), Ok(()));
    migrations!(Skipped: NOTES, "CREATE TRIGGER token AFTER INSERT ON notes BEGIN SELECT RAISE(IGNORE) WHERE new.id; SELECT random(); END");
    assert_eq!(trial::<Skipped>(true), Ok(()));
    migrations!(Known: NOTES, "DROP TABLE notes; CREATE TABLE notes (id, text DEFAULT (random()))");
    assert_eq!(trial::<Known>(true), Ok(()));
    migrations!(Added: NOTES, "DROP TABLE notes; CREATE TABLE notes (id, token DEFAULT (random()))");
    assert_eq!(trial::<Added>(true), Ok(()));
}

thread_local!(static TRIGGER: Cell<&'static str> = const { Cell::new("") });

/// Returns the error of an upgrade that creates the trigger with this `definition`.
fn trial_of_trigger(definition: &str) -> Option<String> {
    struct Triggered;

    impl SqlMachine for Triggered {
        type Command = String;
        type Response = ();
        type Query = ();
        type Answer = ();

        const MIGRATIONS: &[&str] = &[
            "CREATE TABLE users (id INTEGER PRIMARY KEY, name, boss, token, conflict); INSERT INTO users (name) VALUES ('Ada');
             CREATE TABLE pairs (a, b, token, PRIMARY KEY (a, b)) WITHOUT ROWID",
            "",
        ];

        fn migration(version: u32) -> String {
            if version == 1 { Self::MIGRATIONS[0] } else { TRIGGER.get() }.into()
        }

        fn apply(db: &Connection, _: &Context, sql: String) -> Result<(), SqlError> {
            Ok(db.execute_batch(&sql)?)
        }

        fn query(_: &Connection, (): ()) -> Result<(), SqlError> {
            Ok(())
        }
    }

    let tables = "CREATE TABLE audit (user UNIQUE, id DEFAULT (randomblob(8))); CREATE VIEW names AS SELECT name FROM users";
    TRIGGER.set(format!("{tables}; CREATE TRIGGER t {definition}; END").leak());
    let mut machine = Sqlite::<Triggered>::default();
    machine.apply(&context(), "SELECT 1".to_owned()).unwrap();
    machine.try_migrations(&context_in(2), true).err()
}

const SET_TOKEN: &str = "AFTER INSERT ON users BEGIN UPDATE users SET token = hex(randomblob(16))";

#[test]
fn trigger_that_fails_each_ordinary_write_fails_its_trial() {
    let own_row = [
        "",
        "WHERE id = new.id",
        "where NEW.ID == Users.Id",
        "WHERE ((\"id\") IS \"new\".[id])",
        "WHERE rowid = new.rowid",
        "WHERE _rowid_ = new.id",
        "WHERE id IN (new.id)",
        "WHERE id = new.id AND name = new.name AND boss IS new.boss",
        "WHERE id = new.id OR token IS NULL",
        ", name = coalesce(name, (SELECT a FROM pairs)), boss = CASE WHEN 1 THEN 2 END WHERE id = new.id",
    ];
    let others = [
        "AFTER INSERT ON pairs BEGIN UPDATE OR IGNORE pairs SET token = random() WHERE a = new.a AND new.b = b",
        "AFTER INSERT ON pairs BEGIN UPDATE pairs SET token = random() WHERE (a, b) = (new.a, new.b)",
        "AFTER UPDATE ON users BEGIN UPDATE users SET token = random() WHERE id = old.id",
        "UPDATE ON users BEGIN UPDATE users SET token = random() WHERE id = new.id",
        "BEFORE DELETE ON users BEGIN INSERT INTO audit SELECT id, random() FROM users AS u WHERE u.id = old.id",
        "AFTER DELETE ON users BEGIN INSERT INTO audit VALUES (1, random()) ON CONFLICT DO NOTHING",
        "AFTER INSERT ON users BEGIN UPDATE users SET token = datetime('now', 'localtime') WHERE id = new.id",
        "AFTER INSERT ON users BEGIN INSERT INTO audit (user) VALUES (new.id)",
        "AFTER INSERT ON users WHEN random() % 100 = 0 BEGIN DELETE FROM audit",
        "AFTER INSERT ON audit BEGIN UPDATE audit SET user = random() WHERE rowid = new.rowid",
        "INSTEAD OF INSERT ON names BEGIN INSERT INTO users (token) VALUES (random())",
    ];
    for trigger in
        own_row.map(|it| format!("{SET_TOKEN} {it}")).into_iter().chain(others.map(String::from))
    {
        let error = trial_of_trigger(&trigger);
        assert!(
            error.as_ref().is_some_and(|it| it.contains(" can fail: ") && it.contains("()")),
            "{trigger}: {error:?}"
        );
    }
}

#[test]
fn trigger_with_a_real_condition_passes_its_trial() {
    let conditions = [
        "id = new.id AND token IS NULL",
        "id = new.boss",
        "boss = new.boss",
        "id <> new.id",
        "id >= new.id + 1",
        "id = new.id + 1",
        "id IS NOT new.id",
        "id NOT IN (new.id)",
        "NOT id = new.id",
        "(id = new.id OR name) AND (boss OR token)",
        "new.name = 'root'",
    ];
    let others = [
        "AFTER INSERT ON users WHEN new.token IS NULL BEGIN UPDATE users SET token = random() WHERE id = new.id",
        "AFTER INSERT ON users WHEN new.boss AND random() BEGIN SELECT 1",
        "AFTER INSERT ON users BEGIN UPDATE users SET token = ifnull(token, hex(random())) WHERE id = new.id",
        "AFTER INSERT ON users BEGIN UPDATE users SET token = (SELECT random() FROM pairs) WHERE id = new.id",
        "AFTER INSERT ON users BEGIN UPDATE audit SET user = random() WHERE rowid = new.rowid",
        "AFTER INSERT ON users BEGIN INSERT INTO audit (user, id) VALUES (1, 2) ON CONFLICT DO UPDATE SET id = random()",
        "AFTER INSERT ON users BEGIN INSERT INTO audit (user) SELECT 1 WHERE new.boss",
        "BEFORE INSERT ON users BEGIN UPDATE users SET token = random() WHERE id = new.id",
        "AFTER DELETE ON users BEGIN UPDATE users SET token = random() WHERE id = old.id",
        "INSTEAD OF UPDATE OF name ON names BEGIN INSERT INTO users (token) VALUES (random())",
        "AFTER INSERT ON users BEGIN UPDATE users SET token = random(), conflict = 0 WHERE id = new.id AND name = 'a'",
        "AFTER INSERT ON users BEGIN UPDATE audit SET user = random() FROM users WHERE audit.id = new.id",
        "AFTER UPDATE OF boss ON users BEGIN UPDATE users SET token = random() WHERE id = new.id",
        "AFTER UPDATE ON users BEGIN UPDATE users SET token = random() WHERE id = new.id AND name = old.name",
    ];
    for trigger in conditions
        .map(|it| format!("{SET_TOKEN} WHERE {it}"))
        .into_iter()
        .chain(others.map(String::from))
    {
        assert_eq!(trial_of_trigger(&trigger), None, "{trigger}");
    }
}

#[test]
fn failing_trigger_in_force_holds_up_no_start_or_upgrade() {
    const FAILING: &str = "CREATE TRIGGER token AFTER INSERT ON notes BEGIN
        UPDATE notes SET text = random() WHERE id = new.id; END";
    migrations!(Kept: NOTES, FAILING, "ALTER TABLE notes RENAME TO other");
    let dir = tempfile::tempdir().unwrap();
    let mut machine = Sqlite::<Kept>::default();
    machine.open(Some(dir.path())).unwrap();
    machine.migrate(&context_in(2));
    let insert = machine.apply(&context_in(2), INSERT.to_owned());
    assert!(insert.unwrap_err().message.contains("random()"));
    machine.commit(b"frame").unwrap();
    machine.open(None).unwrap();
    machine.open(Some(dir.path())).unwrap();
    assert_eq!(machine.try_migrations(&context_in(3), true), Ok(()));
}

#[test]
fn trial_that_has_ended_its_process_fails_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = Sqlite::<Corrected>::default();
    machine.open(Some(dir.path())).unwrap();
    let checksum = machine.dry_run_checksum().unwrap();
    std::fs::write(dir.path().join("trial"), checksum.to_le_bytes()).unwrap();
    let mut trial = || machine.try_migrations(&context_in(2), true);
    assert!(trial().unwrap_err().contains("has ended"));
    assert_eq!([trial(), trial()], [Ok(()), Ok(())]);
}

fn start<M: SqlMachine>(site: &Site<Machine>, id: u64, begin: Begin) -> Raft<Sqlite<M>> {
    block_on(site.begin_options(id, begin).serve(Sqlite::default())).unwrap()
}

fn replace<M: SqlMachine>(site: &Site<Machine>, old: Raft<impl StateMachine>) -> Raft<Sqlite<M>> {
    block_on(old.shutdown());
    start(site, old.status().id.0, Begin::Again)
}

#[test]
fn writes_go_on_until_a_corrected_migration_is_in_force() {
    let site = &Site::stopped(Kind::Files, 3, |_| Machine::default());
    let old = [1, 2, 3].map(|id| start::<Old>(site, id, Begin::Anew));
    let added = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    let wait_for_writes = || {
        let goal = added.load(Ordering::Relaxed) + 3;
        wait_until("writes", || added.load(Ordering::Relaxed) >= goal);
    };
    let corrected = thread::scope(|scope| {
        let _ends_writer = DropGuard::new(&is_over, |flag| flag.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            for id in (1..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                site.add(id..=id);
                added.store(id, Ordering::Relaxed);
            }
        });
        wait_for_writes();
        let [one, two, three] = old.map(|it| replace::<Faulty>(site, it));
        let failure_at =
            |id| block_on(site.client.status(NodeId(id))).ok()?.migration_trial?.failure;
        assert!(eventually("the trial", || (1..=3).find_map(failure_at)).contains(STAMP));
        let one = replace::<Old>(site, one);
        wait_for_writes();
        let corrected: [Raft<Sqlite<Corrected>>; 3] =
            [replace(site, one), replace(site, two), replace(site, three)];
        wait_until("version 2", || corrected.iter().all(|it| it.status().version == 2));
        wait_for_writes();
        corrected
    });
    let expected = format!("{}|1", added.into_inner());
    for id in 1..=3 {
        site.wait_for_file(id, "SELECT count(*), count(added) > 0 FROM notes", &expected);
    }
    corrected.iter().for_each(|it| block_on(it.shutdown()));
}

#[test]
fn restarted_host_repeats_a_failed_trial_on_the_mended_data() {
    let mut old = Site::<Sqlite<Old>>::new(Kind::Hosts, 1);
    let group = old.host_client.group::<Machine>(GROUP);
    let run =
        |sql: &str| block_on(group.propose_once(sql.as_bytes(), &sql.to_owned())).unwrap().unwrap();
    run(INSERT);
    old.stop(1);
    let mut site = old.for_program(|_| Sqlite::<Faulty>::default());
    site.start(1);
    site.wait_for(&[1], |status| status.migration_trial.iter().any(|it| it.failure.is_some()));
    eventually("the warning", || {
        site.hosts[&1].status().attention.pop()?.warning.filter(|it| it.contains(STAMP))
    });
    run("DELETE FROM notes");
    site.restart(1);
    site.wait_for(&[1], |status| status.version == 2);
}
