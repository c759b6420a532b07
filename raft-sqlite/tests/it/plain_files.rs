//! An existing database moves into a cluster, and out again.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovery};
use raft_rsm::{Begin, MembershipChange, NodeId, block_on};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, export, import};
use test_support::{Ran, assert_contains, eventually, skip};

use crate::cluster::{Notes, stopped_site};
use crate::{MIGRATIONS, Texts, rows, schema};

fn create(file: &Path, sql: &str) {
    Connection::open(file).unwrap().execute_batch(sql).unwrap();
}

#[test]
fn imported_file_reaches_a_new_node_and_is_exported() {
    let mut site = stopped_site(2);
    let settings = "PRAGMA page_size = 1024; PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL";
    let content = "INSERT INTO notes VALUES (1, 'imported'); ANALYZE;
        CREATE TABLE words (word REFERENCES notes DEFERRABLE INITIALLY DEFERRED);
        INSERT INTO words (rowid) VALUES (7)";
    create(&site.path("old.db"), &format!("{settings}; {}; {content}", MIGRATIONS[0]));
    import::<Texts>(&site.path("old.db"), &site.path(1)).unwrap();
    assert!(Inspection::of(&site.path(1)).unwrap().damage.is_none());
    let recovery =
        Recovery::open(site.path(1), Arc::new(StdFileSystem), Arc::new(ThreadRuntime::new()));
    block_on(block_on(recovery).unwrap().begin_cluster(site.list())).unwrap();

    site.begin(1, Begin::Again);
    site.begin(2, Begin::Join);
    let member = raft_rsm::raft_core::Member::new(NodeId(2), site.address(2));
    eventually("the second voter", || {
        block_on(site.nodes[&1].change_membership(MembershipChange::AddVoter(member.clone()))).ok()
    });
    site.add(2..=3);
    site.wait_for_file(2, "SELECT count(*), min(id) FROM notes", "3|1");
    block_on(site.client.back_up(NodeId(2), &site.path("backup"), |_, _| ())).unwrap();
    site.stop_all();

    for (source, name) in [("backup", "a.db"), ("1", "b.db")] {
        export::<Texts>(&site.path(source), &site.path(name)).unwrap();
        let file = Connection::open(site.path(name)).unwrap();
        assert_eq!(rows(&file, "SELECT rowid FROM words").unwrap(), "7");
        assert_eq!(
            rows(&file, "SELECT name FROM sqlite_schema WHERE type = 'table'").unwrap(),
            "notes words"
        );
        assert_eq!(
            rows(&file, "SELECT count(*), (SELECT text FROM notes WHERE id = 1) FROM notes")
                .unwrap(),
            "3|imported"
        );
        let error = export::<Texts>(&site.path(source), &site.path(name)).unwrap_err();
        assert_contains(&error, &["exists"]);
    }
}

#[cfg(unix)]
#[test]
fn database_and_exported_file_are_private() {
    let mut site = stopped_site(1);
    site.begin(1, Begin::Anew);
    site.add(1..=1);
    site.wait_for_file(1, "SELECT count(*) FROM notes", "1");
    let state = site.path(1).join("state");
    assert!(state.join("state.db-wal").exists());
    assert_eq!(test_support::readable_by_others(&state), [""; 0]);
    site.stop_all();
    export::<Texts>(&site.path(1), &site.path("plain.db")).unwrap();
    for path in [state, site.path("plain.db")] {
        assert_eq!(test_support::readable_by_others(&path), [""; 0]);
    }
}

#[test]
fn import_names_what_is_wrong_with_a_file() {
    let time = "CREATE VIEW _raft_log_time AS SELECT -1";
    let orphan = "PRAGMA foreign_keys = OFF; CREATE TABLE child (a REFERENCES notes); INSERT INTO child VALUES (9)";
    for (sql, words) in [
        (
            "CREATE TABLE notes (id INTEGER PRIMARY KEY)".to_owned(),
            "lacks the table notes with the column text",
        ),
        (
            "CREATE TABLE notes (id INTEGER PRIMARY KEY, text)".to_owned(),
            "unique key of notes on text",
        ),
        (format!("{}; {time}", MIGRATIONS[0]), "the log time in milliseconds"),
        (format!("{}; {orphan}", MIGRATIONS[0]), "violates a foreign key"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        create(&dir.path().join("old.db"), &sql);
        let error =
            import::<Texts>(&dir.path().join("old.db"), &dir.path().join("backup")).unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

/// Imports and exports `file`, and returns the rows of `select` on the result.
fn round_trip<M: SqlMachine>(file: &Path, select: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    import::<M>(file, &dir.path().join("backup")).unwrap();
    export::<M>(&dir.path().join("backup"), &dir.path().join("out.db")).unwrap();
    rows(&Connection::open(dir.path().join("out.db")).unwrap(), select).unwrap()
}

/// Like [`round_trip`], for a new file that `sql` fills.
fn round_trip_of<M: SqlMachine>(sql: &str, select: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    create(&dir.path().join("old.db"), sql);
    round_trip::<M>(&dir.path().join("old.db"), select)
}

#[test]
fn version_of_a_file_follows_its_number_and_its_meaning() {
    const TABLE: &str = "CREATE TABLE prices (item TEXT PRIMARY KEY, cents)";
    const INDEX: &str = "CREATE INDEX IF NOT EXISTS cheap ON prices (cents)";
    const COLUMN: &str = "ALTER TABLE prices ADD note";
    const REBUILD: &str = "DROP INDEX cheap; CREATE INDEX cheap ON prices (cents, item)";
    schema!(Shop: TABLE, "UPDATE prices SET cents = cents * 100", INDEX, COLUMN, REBUILD);
    let other_words = "CREATE TABLE [Prices] (\"item\" VARCHAR(9) UNIQUE, cents, note); CREATE INDEX cheap on prices(CENTS)";
    for (sql, expected) in [
        (format!("{TABLE}; {INDEX}; PRAGMA user_version = 1"), "1"),
        // The fourth migration would fail on this file, so its number means something else.
        (format!("{TABLE}; {INDEX}; {COLUMN}; PRAGMA user_version = 1"), "4"),
        (format!("{TABLE}; {INDEX}; {COLUMN}; {REBUILD}"), "5"),
        (other_words.to_owned(), "4"),
    ] {
        let select = "SELECT *, (SELECT count(*) FROM sqlite_schema WHERE name LIKE '%raft%' AND name <> '_raft_log_time') FROM pragma_user_version";
        assert_eq!(round_trip_of::<Shop>(&sql, select), format!("{expected}|0"), "{sql}");
    }
}

#[test]
fn number_of_a_file_counts_unless_another_version_can_migrate() {
    const TABLE: &str = "CREATE TABLE prices (cents CHECK (cents >= 0))";
    const REBUILD: &str =
        "CREATE TABLE new (cents); INSERT INTO new SELECT cents * 100 FROM prices;
        DROP TABLE prices; ALTER TABLE new RENAME TO prices";
    const INDEX: &str = "CREATE INDEX IF NOT EXISTS cheap ON prices (cents)";
    schema!(Shop: TABLE, REBUILD, INDEX, "CREATE UNIQUE INDEX once ON prices (cents)");
    for sql in [
        "CREATE TABLE prices (cents CHECK (0 <= cents))".to_owned(),
        format!("{TABLE}; {INDEX}; INSERT INTO prices VALUES (3), (3)"),
        // The comment is in Latin-1.
        format!(
            "{TABLE}; PRAGMA writable_schema = ON;
            UPDATE sqlite_schema SET sql = replace(sql, '(cents C', '(/* ' || CAST(x'f6' AS TEXT) || ' */ cents C')"
        ),
    ] {
        let numbered = format!("{sql}; PRAGMA user_version = 1");
        assert_eq!(round_trip_of::<Shop>(&numbered, "PRAGMA user_version"), "1", "{sql}");
    }
}

#[test]
fn import_rolls_back_a_leftover_journal_in_its_own_copy() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let application = Connection::open(path("live.db")).unwrap();
    let fill = "INSERT INTO notes VALUES (1, 'committed'); PRAGMA cache_size = 2; BEGIN;
        INSERT INTO notes VALUES (2, zeroblob(100000)), (3, zeroblob(200000))";
    application.execute_batch(&format!("{}; {fill}", MIGRATIONS[0])).unwrap();
    for suffix in ["", "-journal"] {
        std::fs::copy(path(&format!("live.db{suffix}")), path(&format!("old.db{suffix}"))).unwrap();
    }
    assert_eq!(round_trip::<Texts>(&path("old.db"), "SELECT * FROM notes"), "1|committed");
    assert!(path("old.db-journal").exists());
}

/// The variable that names the file for [`import_in_a_process`].
const IMPORTED: &str = "TEST_IMPORTED_FILE";

#[test]
fn import_tells_missing_locks_from_a_held_one() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().canonicalize().unwrap().join("old.db");
    create(&file, &format!("{}; INSERT INTO notes VALUES (1, 'kept')", MIGRATIONS[0]));
    let without_locks = |filter: &[&str], argument: &str| {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-o", "/dev/null", "-e", "inject=flock,fcntl:error=ENOLCK"]);
        strace.args(filter).arg(std::env::current_exe().unwrap()).env(IMPORTED, &file);
        strace.args(["--exact", "plain_files::import_in_a_process", "--nocapture", argument]);
        strace
    };
    if !without_locks(&[], "--list").output().is_ok_and(|it| it.status.success()) {
        return skip("strace does not work");
    }
    let only_source = Ran::of(&mut without_locks(&["-P", file.to_str().unwrap()], "--ignored"));
    assert_contains(&only_source.ok().text(), &["1|kept"]);
    let all_files = Ran::of(&mut without_locks(&[], "--ignored"));
    assert_contains(&all_files.stderr, &["network file systems"]);

    let application = Connection::open(&file).unwrap();
    application.execute_batch("BEGIN EXCLUSIVE").unwrap();
    let error = import::<Texts>(&file, &dir.path().join("backup")).unwrap_err();
    assert_contains(&error.to_string(), &["another program has locked"]);
}

#[test]
#[ignore = "another test runs it as a process"]
fn import_in_a_process() {
    if let Some(file) = std::env::var_os(IMPORTED) {
        println!("{}", round_trip::<Texts>(Path::new(&file), "SELECT * FROM notes"));
    }
}

#[test]
fn schema_with_the_log_time_is_imported_and_exported() {
    const TABLE: &str = "CREATE TABLE leases (ends_at CHECK (ends_at > log_time()))";
    schema!(Leases: TABLE);
    let dir = tempfile::tempdir().unwrap();
    let mut machine = raft_sqlite::Sqlite::<Leases>::default();
    raft_rsm::Database::open(&mut machine, Some(dir.path())).unwrap();
    drop(machine);
    assert_eq!(
        round_trip::<Leases>(&dir.path().join("state.db"), "SELECT count(*) FROM leases"),
        "0"
    );
}

#[test]
fn log_time_continues_through_an_import_and_an_export() {
    let sql = format!("{}; CREATE VIEW _raft_log_time AS SELECT 7000000000", MIGRATIONS[0]);
    assert_eq!(round_trip_of::<Texts>(&sql, "SELECT millis / 1000000000 FROM _raft_log_time"), "7");
}

#[test]
fn file_may_lack_a_key_that_a_later_migration_adds() {
    schema!(Shop: "CREATE TABLE prices (item UNIQUE)", "CREATE UNIQUE INDEX once ON prices (item)");
    assert_eq!(round_trip_of::<Shop>("CREATE TABLE prices (item)", "PRAGMA user_version"), "1");
}

#[test]
fn file_without_a_key_does_not_pass_as_an_earlier_version() {
    schema!(Shop: "CREATE TABLE prices (item UNIQUE, price)", "
        CREATE TABLE cents (item UNIQUE, price, UNIQUE (item, price));
        INSERT INTO cents SELECT item, 100 * price FROM prices;
        DROP TABLE prices;
        ALTER TABLE cents RENAME TO prices");
    for item in ["item", "item UNIQUE"] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("old.db");
        create(&file, &format!("CREATE TABLE prices ({item}, price); PRAGMA user_version = 2"));
        let error = import::<Shop>(&file, &dir.path().join("backup")).unwrap_err().to_string();
        assert!(error.contains("for version 2, it lacks the unique key"), "{error}");
    }
}

#[test]
fn file_without_a_constraint_is_refused() {
    const TABLES: &str = "CREATE TABLE items (id INTEGER PRIMARY KEY);
        CREATE TABLE prices (item REFERENCES items ON DELETE CASCADE, cents NOT NULL CHECK (cents > 0), tax DEFAULT 7)";
    schema!(Shop: TABLES);
    for (omitted, words) in [
        ("REFERENCES items ON DELETE CASCADE", "foreign key from item of prices"),
        ("ON DELETE CASCADE", "on delete cascade"),
        ("NOT NULL", "not null on cents of prices"),
        ("CHECK (cents > 0)", "check of prices"),
        ("DEFAULT 7", "default for tax of prices"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("old.db");
        create(&file, &TABLES.replace(omitted, ""));
        assert_contains(&import::<Shop>(&file, &dir.path().join("backup")).unwrap_err(), &[words]);
    }
}

#[test]
fn constraint_may_be_reworded_or_come_with_a_later_rebuild() {
    const TABLE: &str = "CREATE TABLE prices (item NOT NULL UNIQUE, cents DEFAULT 7 CHECK (cents > 0), tax DEFAULT NULL)";
    schema!(Shop: TABLE);
    let reworded = "CREATE TABLE prices (item PRIMARY KEY NOT NULL, cents DEFAULT (3 + 4), tax, CHECK (0 < cents))";
    assert_eq!(round_trip_of::<Shop>(reworded, "PRAGMA user_version"), "1");

    schema!(Rebuilt: "CREATE TABLE prices (cents NOT NULL)", "
        CREATE TABLE new (cents NOT NULL, tax);
        INSERT INTO new SELECT cents, 0 FROM prices;
        DROP TABLE prices;
        ALTER TABLE new RENAME TO prices");
    assert_eq!(round_trip_of::<Rebuilt>("CREATE TABLE prices (cents)", "PRAGMA user_version"), "1");
}
