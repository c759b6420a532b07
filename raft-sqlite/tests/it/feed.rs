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

    const MIGRATIONS: &[&str] =
        &["CREATE TABLE items (key TEXT PRIMARY KEY, value TEXT NOT NULL)", "-- the recipe"];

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
    assert_eq!(feed(), "2|null|null 3|a|1 4|b|1 5|a|2 6|a|3");

    run("UPDATE items SET key = 'c' WHERE key = 'b'").unwrap();
    run("DELETE FROM items WHERE key = 'a'").unwrap();
    assert_eq!(feed(), "4|b|1 5|a|2 6|a|3 7|b|null 8|c|1 9|a|null");
    assert_eq!(read("SELECT count(*) FROM feed WHERE stamp GLOB '[0-9]* 2*:*'"), "6");
}
