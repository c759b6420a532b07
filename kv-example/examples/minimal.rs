//! A key/value store. It teaches commands and queries, compare-and-set, limits on input and on the
//! state, subscriptions, and an HTTP route of your own.
//!
//! `kv-example/README.md` lists its dependencies, and shows how to run it.

use std::io::{self, Read};
use std::process::ExitCode;
use std::sync::Arc;

use imbl::OrdMap;
use raft_rsm::{Admission, Context, LogIndex, SnapshotView, StateMachine};
use raft_service::http::axum::{Router, extract::Path, http::StatusCode, routing::get};
use raft_service::http::{Caller, HttpError, Routes};
use raft_service::{Node, Service};
use serde::{Deserialize, Serialize};

/// `apply` uses this limit, so all nodes must have the same: see `StateMachine::version`.
const KEYS_MAX: usize = 100_000;
const KEY_BYTES_MAX: usize = 256;
const VALUE_BYTES_MAX: usize = 4096;

/// Commands wait while a snapshot clones the store. An `OrdMap` of the crate `imbl` (MPL-2.0)
/// shares its content with its clones, so that takes constant time.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    entries: OrdMap<Arc<str>, Entry>,
    /// The index at which the cluster was last restored from a backup or recovered, or else 0.
    recovered_at: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    value: Arc<str>,
    /// The log index of the command that wrote the value. No revision is ever used twice.
    revision: u64,
}

/// The log stores commands, so a later version may add variants only at the end.
#[derive(Debug, Serialize, Deserialize)]
enum Command {
    /// Sets the value of a key.
    Put { key: String, value: String },
    /// Removes a key, if it exists.
    Delete { key: String },
    /// Sets the value only if the key still has this revision. A missing key has the revision 0.
    CompareAndSet { key: String, revision: u64, value: String },
}

/// Why a command has changed nothing. A panic in `apply` would stop every node.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Refusal {
    /// The key has this revision, and not the expected one.
    Conflict { revision: u64 },
    /// The store has `KEYS_MAX` keys.
    Full,
}

impl Store {
    fn put(&mut self, key: &str, value: &str, revision: u64) -> Result<u64, Refusal> {
        if self.entries.len() >= KEYS_MAX && !self.entries.contains_key(key) {
            return Err(Refusal::Full);
        }
        self.entries.insert(key.into(), Entry { value: value.into(), revision });
        Ok(revision)
    }
}

impl StateMachine for Store {
    type Command = Command;
    /// The revision of the key after the command.
    type Response = Result<u64, Refusal>;
    /// A key.
    type Query = String;
    type Answer = Option<Entry>;

    /// With a name, the nodes refuse the clients of other services.
    fn service_name() -> Option<&'static str> {
        Some("example-kv")
    }

    /// The state is in memory, so the node may call the machine in its own task, which is faster.
    fn never_blocks(&self) -> bool {
        true
    }

    /// Every node applies the same commands in the same order. So this method must use only the
    /// state, the context and the command: no clock, no random number, no I/O.
    fn apply(&mut self, context: &Context, command: Command) -> Self::Response {
        match command {
            Command::Put { key, value } => self.put(&key, &value, context.index.0),
            Command::Delete { key } => {
                self.entries.remove(key.as_str());
                Ok(0)
            }
            Command::CompareAndSet { key, revision: expected, value } => {
                let revision = self.entries.get(key.as_str()).map_or(0, |entry| entry.revision);
                if revision != expected {
                    return Err(Refusal::Conflict { revision });
                }
                self.put(&key, &value, context.index.0)
            }
        }
    }

    /// Checks that need no state run before the command enters the log.
    fn admission(&self) -> Admission<Command> {
        Arc::new(|command| match command {
            Command::Put { key, value } | Command::CompareAndSet { key, value, .. } => {
                check_size("key", key, KEY_BYTES_MAX)?;
                check_size("value", value, VALUE_BYTES_MAX)
            }
            Command::Delete { key } => check_size("key", key, KEY_BYTES_MAX),
        })
    }

    fn query(&self, key: String) -> Option<Entry> {
        self.entries.get(key.as_str()).cloned()
    }

    /// Returns whether the answer may have changed after `since`. Subscriptions also work without
    /// this method, but then the writes to other keys make the node repeat the query.
    fn is_ready(&self, key: &String, since: LogIndex) -> bool {
        let entry = self.entries.get(key.as_str());
        entry.is_none_or(|entry| entry.revision.max(self.recovered_at) > since.0)
    }

    /// A subscriber may have seen a value that the backup lacks, so all keys count as changed.
    fn recovered(&mut self, context: &Context) {
        self.recovered_at = context.index.0;
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)
    }
}

fn check_size(name: &str, text: &str, bytes_max: usize) -> Result<(), String> {
    if text.len() > bytes_max {
        return Err(format!("the {name} has {} bytes, and the limit is {bytes_max}", text.len()));
    }
    Ok(())
}

/// Returns a value as plain text. The server has already checked the client's role. The query is
/// linearizable on every node, so it sees each write that has been answered.
async fn value(caller: Caller<Store>, Path(key): Path<String>) -> Result<String, HttpError> {
    match caller.query(key).await? {
        Some(entry) => Ok(entry.value.to_string()),
        None => Err(HttpError::new(StatusCode::NOT_FOUND, "no-key", "the key has no value")),
    }
}

fn main() -> ExitCode {
    let routes = Routes::new().merge(Router::new().route("/values/{*key}", get(value)));
    Service::new(Node::new(Store::default()).routes(routes)).about("A key/value store").run()
}

#[cfg(test)]
mod tests;
