//! `check_migrations` finds the mistakes that an empty database hides.

use raft_rsm::Database;
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite, check_migrations};

use crate::schema;

const BOOKS: &str = "
    CREATE TABLE shelves (id INTEGER PRIMARY KEY);
    CREATE TABLE books (title TEXT, shelf REFERENCES shelves, added DEFAULT CURRENT_TIMESTAMP)";

/// Asserts that the check names the mistake, and that a node still starts.
#[track_caller]
fn assert_is_found<M: SqlMachine>(words: &str) {
    let error = check_migrations::<M>().unwrap_err().message;
    assert!(error.starts_with("version 2: ") && error.contains(words), "{error}");
    let dir = tempfile::tempdir().unwrap();
    Sqlite::<M>::default().open(Some(dir.path())).unwrap();
}

#[test]
fn column_that_needs_an_empty_table_is_found() {
    schema!(Dated: BOOKS, "ALTER TABLE books ADD COLUMN read DEFAULT CURRENT_DATE");
    assert_is_found::<Dated>("non-constant default to the table books");
    schema!(Required: BOOKS, "ALTER TABLE main.\"Books\" ADD pages NOT NULL");
    assert_is_found::<Required>("not null column");
}

#[test]
fn key_without_its_table_is_found() {
    schema!(Copied: BOOKS, "
        ALTER TABLE shelves RENAME TO old; CREATE TABLE shelves (id INTEGER PRIMARY KEY); DROP TABLE old");
    assert_is_found::<Copied>("a foreign key of books refers to the missing table old");
}

#[test]
fn write_that_would_fail_is_found() {
    schema!(Random: BOOKS, "
        CREATE TRIGGER shuffle AFTER UPDATE OF title ON books BEGIN UPDATE books SET shelf = random(); END");
    assert_is_found::<Random>("an update of books can fail: random()");
    schema!(Token: BOOKS, "CREATE TABLE loans (token DEFAULT (randomblob(8)))");
    assert_is_found::<Token>("an insert into loans can fail: randomblob()");
    schema!(Logged: BOOKS, "CREATE TRIGGER log AFTER DELETE ON books BEGIN DELETE FROM gone; END");
    assert_is_found::<Logged>("no such table");
}

#[test]
fn sound_migrations_pass() {
    schema!(Sound: BOOKS, "
        CREATE TABLE loans (book, days AS (14)); ALTER TABLE loans ADD reader NOT NULL;
        ALTER TABLE books ADD pages NOT NULL DEFAULT 0; CREATE VIRTUAL TABLE words USING fts5 (text)");
    check_migrations::<Sound>().unwrap();
}
