//! A replicated state machine for [`raft_rsm`] whose state is an SQLite database.
//!
//! You implement [`SqlMachine`]: a list of migrations, `apply` and `query`. [`Sqlite`] does the rest:
//! transactions, sessions, snapshots, queries that run concurrently with commands, and the repair of a lost
//! file.
//!
//! ```
//! use raft_rsm::testing::TestCluster; // needs the feature `testing`
//! use raft_rsm::{Context, block_on};
//! use raft_sqlite::rusqlite::Connection;
//! use raft_sqlite::{SqlError, SqlMachine, Sqlite};
//!
//! struct Names;
//!
//! impl SqlMachine for Names {
//!     type Command = String;
//!     type Response = i64;
//!     type Query = i64;
//!     type Answer = String;
//!
//!     const MIGRATIONS: &[&str] = &["CREATE TABLE names (id INTEGER PRIMARY KEY, name TEXT UNIQUE)"];
//!
//!     fn apply(transaction: &Connection, _: &Context, name: String) -> Result<i64, SqlError> {
//!         Ok(transaction.prepare_cached("INSERT INTO names (name) VALUES (?)")?.insert([name])?)
//!     }
//!
//!     fn query(view: &Connection, id: i64) -> Result<String, SqlError> {
//!         Ok(view.query_one("SELECT name FROM names WHERE id = ?", [id], |row| row.get(0))?)
//!     }
//! }
//!
//! // A program passes the machine to `raft_service::run` or to `ServeOptions::serve` instead.
//! let cluster = TestCluster::start(3, Sqlite::<Names>::default);
//! let client = cluster.client();
//! assert_eq!(block_on(client.propose(&"Ada".to_owned()))?, Ok(1));
//! let again = block_on(client.propose(&"Ada".to_owned()))?;
//! assert_eq!(again.unwrap_err().message, "UNIQUE constraint failed: names.name");
//! assert_eq!(block_on(client.query(&1))?, Ok("Ada".to_owned()));
//! # Ok::<(), raft_rsm::ClientError>(())
//! ```
//!
//! The page "SQLite" of the manual has the rules for SQL, and explains how to operate such a service.
//!
//! The feature `bundled` is on by default. Without it, the crate links the SQLite of the system, which
//! must have version 3.45 or later.

// | file | job |
// |---|---|
// | `machine.rs` | implements the traits of `raft-rsm` |
// | `store.rs` | the database of one machine, open or closed |
// | `writer.rs` | the connection that applies commands, and its transaction |
// | `merges.rs` | keeps a dropped full-text table from failing a commit |
// | `guard.rs` | keeps a user's statements from breaking the replication |
// | `functions.rs` | replaces the SQL functions that differ between nodes |
// | `schema.rs`, `shadows.rs`, `tokens.rs` | what these rules need to know about the schema |
// | `hidden_column.rs` | finds reads of a column of FTS5 that differs between nodes |
// | `keys.rs` | checks deferred foreign keys after each command |
// | `script.rs` | the statements of a migration |
// | `migrations.rs` | runs the migrations, and checks them at the start |
// | `edits.rs` | refuses a migration that was edited after it had run |
// | `dry_run.rs` | tries the pending migrations on the real data |
// | `mistakes.rs` | finds the mistakes in a migration that an empty database hides |
// | `triggers.rs` | decides whether commands can avoid a refused function in a trigger |
// | `bookmark.rs` | the table in which the node stores its bookmark |
// | `views.rs` | the connections that read |
// | `image.rs` | the formats of a snapshot |
// | `folder.rs` | the files in the node's folder |
// | `checkpoints.rs` | moves the write-ahead log into the database, beside the commands |
// | `pages.rs`, `checksums.rs`, `damage.rs` | checks the pages against their checksums, and stores these |
// | `wal.rs`, `raw.rs` | reads SQLite's files directly |
// | `shrink.rs` | copies a database without its free pages |
// | `parameter.rs` | binds a value in each accepted version of rusqlite |
// | `upkeep.rs` | the thread that scans the pages, and closes idle databases |
// | `plain.rs` | imports and exports a plain SQLite file |
// | `plain_version.rs`, `outline.rs` | finds the version of such a file |
// | `plain_time.rs` | the log time in such a file |

mod bookmark;
mod checkpoints;
mod checksums;
mod damage;
mod dry_run;
mod edits;
mod error;
mod folder;
mod functions;
mod guard;
mod hidden_column;
mod image;
mod incoming;
mod keys;
mod machine;
mod merges;
mod migrations;
mod mistakes;
mod outline;
mod pages;
mod parameter;
mod plain;
mod plain_time;
mod plain_version;
mod private_file;
mod raw;
mod schema;
mod script;
mod shadows;
mod shrink;
mod store;
mod tokens;
mod triggers;
mod upkeep;
mod views;
mod wal;
mod writer;

use std::sync::{Mutex, MutexGuard, PoisonError};

use raft_rsm::{Context, Principal};
pub use rusqlite;
use rusqlite::Connection;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::error::SqlError;
pub use crate::machine::Sqlite;
pub use crate::mistakes::check_migrations;
pub use crate::plain::{export, import};

/// The schema, the commands and the queries of a service. [`Sqlite`] makes a
/// [`StateMachine`](raft_rsm::StateMachine) of it, whose rules for the four types apply here too.
///
/// The functions get no `self`, because the whole state must be in the database.
pub trait SqlMachine: 'static {
    /// A command that changes the database.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a successful command.
    type Response: Serialize + DeserializeOwned + Send + 'static;
    /// A question about the database.
    type Query: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a successful query.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// The SQL that leads to each [version](raft_rsm::StateMachine::version) of the service. The first
    /// item creates the schema. Append an item for each new version. A node refuses a change of an item that has run.
    ///
    /// All nodes run an item at the entry that puts its version in force. Until then, a new program works on
    /// the old schema: see [`Context::version()`], and `PRAGMA user_version` in queries. Even a new cluster
    /// stays at version 1 until all its members have started.
    ///
    /// A node does not start if a migration fails on an empty database, or calls a function that differs
    /// between nodes. The leader also tries each migration on the real data. If it fails there, its version
    /// does not come into force: see [`raft_rsm::Status::migration_trial`].
    /// [`check_migrations`] finds many such mistakes in a unit test.
    const MIGRATIONS: &'static [&'static str];

    /// Returns the SQL of the migration to `version`. This crate's tests override the method to return
    /// generated statements.
    #[doc(hidden)]
    #[must_use]
    fn migration(version: u32) -> String {
        let found = (1..).zip(Self::MIGRATIONS).find(|(to, _)| *to == version);
        found.map_or("", |(_, sql)| sql).to_owned()
    }

    /// Applies a command in its own (nested) transaction. Every node must make the same changes.
    ///
    /// `CURRENT_TIMESTAMP` and `'now'` give [`Context::date()`], and the SQL function `log_time()` returns
    /// [`Context::time`] in milliseconds. Functions whose results differ between nodes, such as `random()`, fail.
    ///
    /// A node may call this function several times for one command, and keeps only one of the results.
    ///
    /// # Errors
    /// The command changes nothing, and the client gets the error. An error of the disk stops the node
    /// instead. So use `?` to return every error that you do not expect.
    fn apply(
        transaction: &Connection,
        context: &Context,
        command: Self::Command,
    ) -> Result<Self::Response, SqlError>;

    /// Answers a query. All statements see the same state, and cannot change it. Commands go on meanwhile.
    ///
    /// If all callers stop waiting for the answer, the query's statements fail.
    ///
    /// # Errors
    /// The client gets the error. The node stops only if a page of its database is damaged.
    fn query(view: &Connection, query: Self::Query) -> Result<Self::Answer, SqlError>;

    /// Adds your functions and collations to a new connection. The node calls this for each connection that
    /// it opens, so indexes and generated columns can use the functions and collations. Each function and
    /// collation must give the same results on all nodes, and for ever.
    ///
    /// # Errors
    /// The node does not start.
    fn add_functions(connection: &Connection) -> rusqlite::Result<()> {
        let _ = connection;
        Ok(())
    }

    /// See [`raft_rsm::StateMachine::service_name`].
    #[must_use]
    fn service_name() -> Option<&'static str> {
        None
    }

    /// See [`raft_rsm::StateMachine::since`].
    #[must_use]
    fn since(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// Checks a command before it enters the log: see [`raft_rsm::StateMachine::admission`].
    ///
    /// # Errors
    /// The reason why no client may send the command.
    fn admit(command: &Self::Command) -> Result<(), String> {
        let _ = command;
        Ok(())
    }

    /// Checks the sender of a command: see [`raft_rsm::StateMachine::authorization`].
    ///
    /// # Errors
    /// The reason why this client may not send the command.
    fn authorize(client: Option<&Principal>, command: &Self::Command) -> Result<(), String> {
        let (_, _) = (client, command);
        Ok(())
    }

    /// Returns a short `SELECT` statement, whose rows the nodes compare as their
    /// [digest](raft_rsm::StateMachine::digest). Default: `None`.
    #[must_use]
    fn digest_sql(context: &Context) -> Option<String> {
        let _ = context;
        None
    }
}

/// The type of [`SqlMachine::add_functions`].
type AddFunctions = fn(&Connection) -> rusqlite::Result<()>;

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// A panic stops the node, so no later call depends on the data of a poisoned lock.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
