//! A replicated key/value store on fjall. `table.rs` is the state machine, and `engine.rs` joins fjall to it.

mod earlier;
mod engine;
mod table;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bytes::Bytes;
use raft_rsm::Session;
use raft_rsm::rows::RowStore;
use raft_service::stdio::say;
use raft_service::{ClientArgs, Failure, Node, Service};

use crate::engine::Fjall;
use crate::table::{Change, Table};

type Store = RowStore<Table>;

/// An import sends commands of about this size. A larger row gets a command of its own.
const COMMAND_BYTES: usize = 512 * 1024;

#[derive(clap::Subcommand)]
enum Command {
    /// Set the value of a key
    Put {
        key: String,
        value: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the value of a key
    Get {
        key: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Copy a keyspace of an existing fjall database into the cluster
    Import {
        /// The folder of the database, which no other program may have open
        #[arg(long, value_name = "DIR")]
        from: PathBuf,
        /// The name of the keyspace
        #[arg(long, value_name = "NAME")]
        keyspace: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// The allocator of glibc keeps the freed memtables of each thread, and so needs several times the memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let store = RowStore::new(Table, |folder| earlier::convert(Fjall::open(folder)?));
    Service::new(Node::new(store)).commands(run).run()
}

async fn run(command: Command) -> Result<(), Failure> {
    match command {
        Command::Put { key, value, client } => {
            let changes = vec![(key.into(), Some(value.into()))];
            let session = client.connect::<Store>()?.session();
            let written = session.propose(&changes).await;
            let _ = session.close().await; // After an error, the session expires by itself.
            written?;
        }
        Command::Get { key, client } => {
            let value = client.connect::<Store>()?.query(&key.into()).await?;
            let value = value.ok_or_else(|| Failure::refused("there is no such key"))?;
            say(&String::from_utf8_lossy(&value));
        }
        Command::Import { from, keyspace, client } => {
            let session = client.connect()?.session();
            let count = import(&from, &keyspace, &session).await;
            let _ = session.close().await;
            say(&format!("imported {} rows", count?));
        }
    }
    Ok(())
}

/// Sends the rows through the log, so that every node gets them. Returns their number.
async fn import(from: &Path, name: &str, session: &Session<Store>) -> Result<u64, Failure> {
    let refused =
        |problem: &str| Failure::environment(format!("cannot read {}: {problem}", from.display()));
    let failed = |error: fjall::Error| match matches!(error, fjall::Error::Locked) {
        true => refused("another program has it open; stop that program"),
        false => refused(&error.to_string()),
    };
    // fjall would create a missing database or keyspace.
    if !from.join("version").is_file() {
        return Err(refused("it is no fjall database"));
    }
    let database = fjall::Database::builder(from).open().map_err(failed)?;
    if !database.keyspace_exists(name) {
        return Err(refused(&format!("it has no keyspace {name:?}")));
    }
    let rows = database.keyspace(name, Default::default).map_err(failed)?;

    let mut changes: Vec<Change> = Vec::new();
    let mut changes_bytes = 0;
    let mut count = 0;
    for row in rows.iter() {
        let (key, value) = row.into_inner().map_err(failed)?;
        let row_bytes = key.len() + value.len();
        if changes_bytes + row_bytes > COMMAND_BYTES {
            send(session, std::mem::take(&mut changes)).await?;
            changes_bytes = 0;
        }
        changes.push((Bytes::copy_from_slice(&key), Some(Bytes::copy_from_slice(&value))));
        changes_bytes += row_bytes;
        count += 1;
    }
    send(session, changes).await?;
    Ok(count)
}

async fn send(session: &Session<Store>, changes: Vec<Change>) -> Result<(), Failure> {
    let sent = session.propose(&changes).await;
    if let (Err(_), Some((key, _))) = (&sent, changes.first()) {
        eprintln!("the import stops at the key {}", key.escape_ascii());
    }
    sent?;
    Ok(())
}
