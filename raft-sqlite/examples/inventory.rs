//! A replicated inventory in SQLite, with a command line, HTTP, TLS and backups.
//!
//! ```sh
//! cargo build --release -p raft-sqlite --example inventory-service
//! alias inventory=target/release/examples/inventory-service
//! export RAFT_CLUSTER=1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
//! for id in 1 2 3; do mkdir node$id; inventory node --auto --id $id --data node$id & done
//! inventory propose '{"Receive": {"item": "bolt", "pieces": 10}}'
//! inventory propose '{"Ship": {"order": "A-1", "lines": [["bolt", 3]]}}'
//! inventory query '{"Stock": "bolt"}'
//! sqlite3 -readonly node1/state/state.db 'SELECT * FROM shipments'
//! ```

use std::process::ExitCode;

use raft_rsm::Context;
use raft_service::{Node, Service};
use raft_sqlite::rusqlite::{Connection, params, params_from_iter};
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Receive {
        item: String,
        pieces: u32,
    },
    /// Ships all lines of an order, or none. A line is an item with a number of pieces.
    Ship {
        order: String,
        lines: Vec<(String, u32)>,
    },
}

#[derive(Debug, Serialize, Deserialize)]
enum Query {
    Stock(String),
    /// The ten items with the most shipped pieces.
    Bestsellers,
}

struct Inventory;

impl SqlMachine for Inventory {
    type Command = Command;
    /// The new stock of each item in the command.
    type Response = Vec<i64>;
    type Query = Query;
    /// Items, each with a number of pieces.
    type Answer = Vec<(String, i64)>;

    const MIGRATIONS: &[&str] = &[
        "CREATE TABLE items (
             name TEXT PRIMARY KEY,
             stock INTEGER NOT NULL CONSTRAINT enough_stock CHECK (stock >= 0)
         ) STRICT;
         CREATE TABLE shipments (
             order_id TEXT NOT NULL,
             item TEXT NOT NULL REFERENCES items,
             pieces INTEGER NOT NULL,
             log_time_ms INTEGER NOT NULL DEFAULT (log_time()),
             PRIMARY KEY (order_id, item)
         ) STRICT",
        "CREATE INDEX shipments_by_item ON shipments (item, pieces)",
    ];

    fn service_name() -> Option<&'static str> {
        Some("inventory")
    }

    fn apply(db: &Connection, _: &Context, command: Command) -> Result<Vec<i64>, SqlError> {
        match command {
            Command::Receive { item, pieces } => {
                let mut add = db.prepare_cached(
                    "INSERT INTO items VALUES (?1, ?2)
                     ON CONFLICT DO UPDATE SET stock = stock + ?2 RETURNING stock",
                )?;
                Ok(vec![add.query_one(params![item, pieces], |row| row.get(0))?])
            }
            // An error in any line also undoes the earlier ones.
            Command::Ship { order, lines } => {
                lines.iter().map(|(item, pieces)| ship(db, &order, item, *pieces)).collect()
            }
        }
    }

    fn query(db: &Connection, query: Query) -> Result<Vec<(String, i64)>, SqlError> {
        let (sql, item) = match query {
            Query::Stock(item) => ("SELECT name, stock FROM items WHERE name = ?", Some(item)),
            Query::Bestsellers => (
                "SELECT item, sum(pieces) FROM shipments GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10",
                None,
            ),
        };
        let mut select = db.prepare_cached(sql)?;
        let rows = select.query_map(params_from_iter(item), |row| row.try_into())?;
        Ok(rows.collect::<Result<_, _>>()?)
    }
}

fn ship(db: &Connection, order: &str, item: &str, pieces: u32) -> Result<i64, SqlError> {
    if !db.prepare_cached("SELECT 1 FROM items WHERE name = ?")?.exists([item])? {
        return Err(SqlError::new(format!("there is no item {item:?}")));
    }
    db.prepare_cached("INSERT INTO shipments (order_id, item, pieces) VALUES (?, ?, ?)")?
        .execute(params![order, item, pieces])?;
    let mut take =
        db.prepare_cached("UPDATE items SET stock = stock - ? WHERE name = ? RETURNING stock")?;
    Ok(take.query_one(params![pieces, item], |row| row.get(0))?)
}

fn service() -> Service {
    Service::new(Node::new(Sqlite::<Inventory>::default())).about("An inventory in SQLite")
}

fn main() -> ExitCode {
    service().run()
}

#[cfg(test)]
#[path = "tests/inventory.rs"]
mod tests;
