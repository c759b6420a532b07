//! A restored database behaves like the original.

use std::fs;

use raft_rsm::{Database, StateMachine};
use tempfile::TempDir;
use test_support::released;

use crate::{Machine, apply, on_disk, query};

/// The stored image `every-kind` has this state too.
const STATE: &str = r#"CREATE TABLE "odd ""name" (rowid, "b c" REAL, doubled AS ("b c" * 2) STORED)
    INSERT INTO "odd ""name" (_rowid_, rowid, "b c") VALUES (5, x'00ff', 0.1), (-9, CAST(x'ff00' AS TEXT), 2)
    CREATE TABLE child (parent REFERENCES parents ON DELETE CASCADE)
    CREATE TABLE parents (key PRIMARY KEY, value) WITHOUT ROWID
    INSERT INTO parents VALUES ('k', NULL), ('', x'')
    INSERT INTO child VALUES ('k')
    CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, value DEFAULT (log_time()))
    INSERT INTO counted (id) VALUES (3), (40)
    DELETE FROM counted WHERE id = 40
    CREATE VIRTUAL TABLE search USING fts5 (text)
    CREATE TABLE docs_content (body)
    CREATE VIRTUAL TABLE docs USING fts5 (body, content = 'docs_content')
    INSERT INTO docs_content VALUES ('the name is that of a shadow table')
    CREATE VIRTUAL TABLE boxes USING rtree (id, low, high)
    INSERT INTO boxes VALUES (1, 2, 3)
    CREATE TRIGGER noted AFTER INSERT ON notes BEGIN INSERT INTO search VALUES (new.text); END
    CREATE VIEW long_notes AS SELECT text FROM notes WHERE length(text) > 3
    CREATE INDEX by_length ON notes (length(text))
    INSERT INTO notes (text) VALUES ('quick brown fox')
    ALTER TABLE notes ADD COLUMN color DEFAULT 'red'
    CREATE TABLE events (body, size AS (length(body)) UNIQUE, twice AS ("size" * 2) STORED)
    INSERT INTO events (body) VALUES ('{"kind": 1}'), ('no JSON'), ('{"kind": 22}')
    ALTER TABLE events ADD COLUMN kind AS (body ->> 'kind')
    ALTER TABLE events ADD COLUMN next AS (kind + 1)
    ALTER TABLE events ADD COLUMN seen CHECK (seen IS NULL OR kind > 0)
    INSERT INTO events (body, seen) VALUES ('{"kind": 333}', 'yes')
    CREATE INDEX by_kind ON events (kind) WHERE json_valid(body)"#;

const LATER: &str = "INSERT INTO counted DEFAULT VALUES
    INSERT INTO notes (text) VALUES ('lazy fox')
    DELETE FROM parents WHERE key = 'k'
    INSERT INTO search (search) VALUES ('integrity-check')";

const QUERIES: [&str; 13] = [
    "SELECT * FROM events WHERE json_valid(body) AND kind > 0",
    "SELECT size, twice FROM events",
    "SELECT * FROM docs",
    r#"SELECT _rowid_, * FROM "odd ""name""#,
    "SELECT * FROM parents",
    "SELECT * FROM child",
    "SELECT * FROM counted",
    "SELECT rowid FROM search ('fox')",
    "SELECT * FROM boxes WHERE low > 1",
    "SELECT * FROM long_notes, notes",
    "SELECT name, sql FROM sqlite_schema ORDER BY name",
    "PRAGMA user_version",
    // The check of `events` would compute its columns for all rows.
    "SELECT integrity_check FROM pragma_table_list AS own, pragma_integrity_check(own.name) \
     WHERE own.schema = 'main' AND own.name <> 'events'",
];

/// Unpacks the images of format 1 that release 0.1.6 has written. No later release writes this format.
pub(crate) fn stored_images() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    released::unpack(include_bytes!("stored/0.1.6-images.tar.gz"), dir.path());
    dir
}

fn stored_image(name: &str) -> Vec<u8> {
    fs::read(stored_images().path().join(name).with_extension("image")).unwrap()
}

fn image(machine: &mut Machine) -> Vec<u8> {
    let mut image = Vec::new();
    machine.commit(b"frame").unwrap();
    machine.snapshot().write_to(&mut image).unwrap();
    image
}

/// Returns the rows of all tables, including those in which virtual tables keep their data.
fn all_rows(machine: &Machine) -> Vec<String> {
    let tables = "SELECT name || ':' || iif(wr, '*', '_rowid_,*') FROM pragma_table_list \
        WHERE schema = 'main' AND type IN ('table', 'shadow') \
        AND name NOT IN ('sqlite_schema', '_raft_bookmark', 'events') AND name NOT LIKE 'odd%' ORDER BY name";
    let select = |(name, columns)| query(machine, &format!("SELECT {columns} FROM {name}"));
    let tables = query(machine, tables);
    let mut rows: Vec<_> =
        tables.split(' ').filter_map(|it| it.split_once(':')).map(select).collect();
    // Some columns of `events` cannot be computed for every row. `QUERIES` reads the table with the odd name.
    rows.push(query(machine, "SELECT rowid, body, seen FROM events"));
    rows
}

#[test]
fn restore_keeps_every_kind_of_table_and_value() {
    for (is_on_disk, has_pages) in [(false, false), (false, true), (true, false), (true, true)] {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [mut original, mut copy] = dirs.each_ref().map(|dir| {
            let mut machine = Machine::default();
            machine.open(is_on_disk.then(|| dir.path())).unwrap();
            machine
        });
        apply(&mut original, STATE).unwrap();
        apply(&mut copy, "CREATE TABLE outdated (x)").unwrap();
        let sent = if has_pages { image(&mut original) } else { stored_image("every-kind") };
        assert_eq!(sent[0], if has_pages { 3 } else { 1 });
        copy.restore(&mut &sent[..]).unwrap();
        copy.save(b"restored").unwrap();
        assert_eq!(all_rows(&copy), all_rows(&original));
        assert_eq!(apply(&mut copy, LATER).unwrap(), apply(&mut original, LATER).unwrap());
        assert_eq!(QUERIES.map(|sql| query(&copy, sql)), QUERIES.map(|sql| query(&original, sql)));
        assert_eq!(
            query(&copy, "SELECT max(id), (SELECT count(*) FROM child) FROM counted"),
            "41|0"
        );
    }
}

#[test]
fn cut_image_is_refused_and_changes_nothing() {
    let machine = &mut Machine::default();
    apply(machine, "INSERT INTO notes VALUES (1, 'a')").unwrap();
    for sent in [image(machine), stored_image("one-note")] {
        assert!((0..sent.len()).step_by(3).all(|end| machine.restore(&mut &sent[..end]).is_err()));
    }
    assert_eq!(query(machine, "SELECT * FROM notes"), "1|a");
}

#[test]
fn start_completes_an_interrupted_replacement() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [old, new] = [("old", &dirs[0]), ("new", &dirs[1])].map(|(text, dir)| {
        let mut machine = Machine::default();
        machine.open(Some(dir.path())).unwrap();
        apply(&mut machine, &format!("INSERT INTO notes VALUES (1, '{text}')")).unwrap();
        machine.save(text.as_bytes()).unwrap();
        machine
    });
    // A killed process leaves its WAL, which must not be applied to the new file.
    let wal = dirs[0].path().join("state.db-wal");
    let content = fs::read(&wal).unwrap();
    drop((old, new));
    fs::write(wal, content).unwrap();
    fs::rename(dirs[1].path().join("state.db"), dirs[0].path().join("restored.db")).unwrap();
    let mut machine = Machine::default();
    assert_eq!(machine.open(Some(dirs[0].path())).unwrap(), b"new");
    assert_eq!(query(&machine, "SELECT text FROM notes"), "new");
}

#[test]
fn write_ahead_log_starts_anew_under_steady_commits() {
    let (dir, mut machine) = on_disk();
    // The header of the file counts its restarts.
    let restarts = || {
        let mut wal = fs::File::open(dir.path().join("state.db-wal")).unwrap();
        let mut header = [0; 16];
        std::io::Read::read_exact(&mut wal, &mut header).map(|()| header[15]).unwrap()
    };
    let before = restarts();
    let has_restarted = (0..5000).any(|number| {
        let sql = format!("REPLACE INTO notes VALUES (1, printf('%0100000d', {number}))");
        apply(&mut machine, &sql).unwrap();
        machine.commit(b"frame").unwrap();
        apply(&mut machine, "SELECT 'keeps a transaction open'").unwrap();
        restarts() != before
    });
    assert!(has_restarted);
}
