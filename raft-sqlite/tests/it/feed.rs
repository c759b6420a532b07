//! Runs `examples/feed.sql`, the SQL of the recipe "Follow every change", as a migration.

use raft_rsm::{Context, block_on};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use test_cluster::{Kind, Site};

use crate::rows;

struct Items;

impl SqlMachine for Items {
    type Command = String;
    type Response = String;
    type Query = String;
    type Answer = String;

    const MIGRATIONS: &[&str] = &[
        "CREATE TABLE items (key TEXT PRIMARY KEY, value TEXT NOT NULL);
        CREATE UNIQUE INDEX one_owner ON items (value) WHERE value = 'crown'",
        "-- the recipe",
    ];

    fn migration(version: u32) -> String {
        if version == 1 {
            return Self::MIGRATIONS[0].to_owned();
        }
        include_str!("../../examples/feed.sql").replace("100000", "6")
    }

    fn apply(transaction: &Connection, _: &Context, sql: String) -> Result<String, SqlError> {
        rows(transaction, &sql)
    }

    fn query(view: &Connection, sql: String) -> Result<String, SqlError> {
        rows(view, &sql)
    }
}

#[test]
fn triggers_keep_the_latest_changes_without_gaps() {
    let site = Site::<Sqlite<Items>>::new(Kind::Files, 1);
    site.wait_for(&[1], |status| status.version == 2);
    let run = |sql: &str| site.propose_at(1, &sql.to_owned());
    let read = |sql: &str| block_on(site.client.query(&sql.to_owned())).unwrap().unwrap();
    let feed = || read("SELECT number, key, value FROM feed ORDER BY number");

    run("INSERT INTO items VALUES ('a', '1'), ('b', '1')").unwrap();
    run("INSERT INTO items VALUES ('c', '1'), ('a', 'refused')").unwrap_err();
    run("REPLACE INTO items VALUES ('a', '2')").unwrap();
    run("UPDATE items SET value = '3' WHERE key = 'a'").unwrap();
    assert_eq!(feed(), "2|null|null 3|a|1 4|b|1 5|a|null 6|a|2 7|a|3");

    run("UPDATE items SET key = 'c' WHERE key = 'b'").unwrap();
    run("DELETE FROM items WHERE key = 'a'").unwrap();
    assert_eq!(feed(), "5|a|null 6|a|2 7|a|3 8|b|null 9|c|1 10|a|null");
    assert_eq!(read("SELECT count(*) FROM feed WHERE stamp GLOB '[0-9]* 2*:*'"), "6");
}

#[test]
fn row_that_replace_deletes_enters_the_feed() {
    let site = Site::<Sqlite<Items>>::new(Kind::Files, 1);
    site.wait_for(&[1], |status| status.version == 2);
    for sql in [
        "INSERT INTO items VALUES ('a', 'crown'), ('b', '1')",
        "REPLACE INTO items VALUES ('c', 'crown')",
        "UPDATE OR REPLACE items SET value = 'crown' WHERE key = 'b'",
    ] {
        site.propose_at(1, &sql.to_owned()).unwrap();
    }
    let select = "SELECT key, value FROM feed ORDER BY number".to_owned();
    let feed = block_on(site.client.query(&select)).unwrap().unwrap();
    assert_eq!(feed, "a|crown b|1 a|null c|crown c|null b|crown");
}
