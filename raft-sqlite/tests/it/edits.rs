//! A program in which a migration was edited after it had run.

use std::fs;

use raft_rsm::{Context, Database, StateMachine, block_on};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use test_cluster::{Kind, Site, assert_fails};
use test_support::eventually;

const SCRIPTS: [&str; 3] = [
    "CREATE TABLE accounts (credit DEFAULT 0)",
    "CREATE TABLE accounts (credit DEFAULT 50)",
    "-- harmless edit: ee8b8777 -> 183e9f23\nCREATE TABLE accounts ( credit DEFAULT 0 )",
];

const REFUSAL: &str = "the migration to version 1 was edited after it had run";
const DIFFERENCE: &str = "the migration to version 1 differs between nodes";

/// A command opens an account, and a query adds the credits.
struct Accounts<const SCRIPT: usize>;

type Original = Sqlite<Accounts<0>>;
type Edited = Sqlite<Accounts<1>>;
type Harmless = Sqlite<Accounts<2>>;

impl<const SCRIPT: usize> SqlMachine for Accounts<SCRIPT> {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = i64;

    const MIGRATIONS: &[&str] = &[SCRIPTS[SCRIPT]];

    fn service_name() -> Option<&'static str> {
        Some("accounts")
    }

    fn apply(db: &Connection, _: &Context, (): ()) -> Result<(), SqlError> {
        Ok(db.execute_batch("INSERT INTO accounts DEFAULT VALUES")?)
    }

    fn query(db: &Connection, (): ()) -> Result<i64, SqlError> {
        Ok(db.query_one("SELECT sum(credit) FROM accounts", [], |row| row.get(0))?)
    }
}

fn credit<const SCRIPT: usize>(site: &Site<Sqlite<Accounts<SCRIPT>>>, id: u64) -> i64 {
    eventually("an answer", || block_on(site.nodes[&id].query(())).ok()).unwrap()
}

/// Returns a site whose last replica has applied a command, and has stopped.
fn used(kind: Kind, count: usize) -> Site<Original> {
    let mut site = Site::<Original>::new(kind, count);
    let last = count as u64;
    site.propose_at(last, &()).unwrap();
    assert_eq!(credit(&site, last), 0);
    site.stop(last);
    site
}

#[test]
fn edit_is_refused_until_it_is_undone_or_declared() {
    for kind in [Kind::Files, Kind::Hosts] {
        let mut site = used(kind, 1);
        let mut edited = site.for_program(|_| Edited::default());
        match edited.try_start(1) {
            Ok(()) => assert!(edited.problem(1).contains(REFUSAL)),
            refused => assert_fails(refused, REFUSAL),
        }
        edited.stop(1);
        let mut harmless = site.for_program(|_| Harmless::default());
        harmless.start(1);
        assert_eq!(credit(&harmless, 1), 0);
        harmless.stop(1);
        site.start(1);
        assert_eq!(credit(&site, 1), 0);
    }
}

#[test]
fn empty_node_with_an_edit_waits_for_the_right_program() {
    for kind in [Kind::Files, Kind::Hosts] {
        let mut site = used(kind, 3);
        site.wipe(3);
        let mut edited = site.for_program(|_| Edited::default());
        edited.start(3);
        edited.wait_for(&[3], |it| it.waits_for.iter().any(|it| it.contains(DIFFERENCE)));
        edited.stop(3);
        site.start(3);
        assert_eq!(credit(&site, 3), 0);
    }
}

#[test]
fn lost_database_is_not_rebuilt_with_an_edit() {
    let mut site = used(Kind::Files, 3);
    fs::remove_dir_all(site.path("3/state")).unwrap();
    assert_fails(site.for_program(|_| Edited::default()).try_start(3), DIFFERENCE);
    site.start(3);
    assert_eq!(credit(&site, 3), 0);
}

#[test]
fn image_names_its_migrations() {
    let dir = tempfile::tempdir().unwrap();
    let mut on_disk = Original::default();
    on_disk.open(Some(dir.path())).unwrap();
    for machine in [Original::default(), on_disk] {
        let view = machine.snapshot();
        let mut image = Vec::new();
        view.write_to(&mut image).unwrap();
        assert!(view.known_image_bytes().is_none_or(|it| it == image.len() as u64));
        assert_fails(Edited::default().restore(&mut &image[..]), REFUSAL);
        Harmless::default().restore(&mut &image[..]).unwrap();
    }
}
