//! The command line of the store. `raft-service` adds the commands that run and operate the hosts.

mod demo;

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;

use raft_rsm::host::GroupId;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::{NodeId, with_causes};
use raft_service::{ClientArgs, Failure, Service};
use serde_json::json;
use shard_example::{Clerk, Store, add_machines};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const ABOUT: &str = "\
A key/value store whose shards move between Raft groups

Start hosts as shown below, and then run:
  shard-example init --on 1,2,3
  shard-example join 1 --on 1,2,3
  shard-example put greeting hello";

#[derive(clap::Subcommand)]
enum Command {
    /// Write to a temporary store, while a host is added, another is killed, and shards move
    Demo,
    /// Create the controller, which assigns the shards to groups
    Init(On),
    /// Create a group, and move its share of the shards to it; or let a restored group replace a destroyed one
    Join {
        /// A number above 0 that no group has had, or that of the restored group
        group: u64,
        #[command(flatten)]
        on: On,
    },
    /// Move all shards away from a group, and destroy it
    Leave {
        group: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the number of shards of each group
    Status {
        /// Print a JSON object on each line
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the value of a key. The exit code is 1 if it has none
    Get {
        key: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set the value of a key
    Put(Change),
    /// Append to the value of a key
    Append(Change),
}

#[derive(clap::Args)]
struct On {
    /// The hosts of the group, such as 1,2,3
    #[arg(long, required = true, value_delimiter = ',', value_parser = |id: &str| id.parse().map(NodeId))]
    on: Vec<NodeId>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(clap::Args)]
struct Change {
    key: String,
    value: String,
    #[command(flatten)]
    client: ClientArgs,
}

fn main() -> ExitCode {
    let run = async |command| {
        run(command).await.map_err(|error| match error.downcast() {
            Ok(failure) => *failure,
            Err(error) => Failure::environment(with_causes(&*error)),
        })
    };
    Service::host(add_machines).about(ABOUT).commands(run).run()
}

async fn run(command: Command) -> Result<()> {
    let store = |client: ClientArgs| client.connect_hosts().map(Store::new);
    let clerk = |client| store(client).map(|it| Clerk::new(it, Arc::new(ThreadRuntime::new())));
    match command {
        Command::Demo => demo::run().await?,
        Command::Init(On { on, client }) => store(client)?.init(&on).await?,
        Command::Join { group, on } => store(on.client)?.join(GroupId(group), &on.on).await?,
        Command::Leave { group, client } => store(client)?.leave(GroupId(group)).await?,
        Command::Status { json, client } => status(&store(client)?, json).await?,
        Command::Get { key, client } => {
            say(clerk(client)?.get(&key).await?.ok_or(Failure::refused("the key has no value"))?)?
        }
        Command::Put(it) => clerk(it.client)?.put(&it.key, &it.value).await?,
        Command::Append(it) => _ = clerk(it.client)?.append(&it.key, &it.value).await?,
    }
    Ok(())
}

async fn status(store: &Store, as_json: bool) -> Result<()> {
    let print = |text: String, json: serde_json::Value| if as_json { say(json) } else { say(text) };
    let (counts, is_moving) = store.distribution().await?;
    for (group, shards) in counts {
        print(
            format!("group {group}: {shards} shards"),
            json!({ "group": group, "shards": shards }),
        )?;
    }
    if is_moving {
        let text = "shards are moving; if `join` or `leave` was interrupted, run it again";
        print(text.to_owned(), json!({ "moving": true }))?;
    }
    Ok(())
}

/// Unlike `println!`, this does not panic if the pipe is closed.
fn say(line: impl std::fmt::Display) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}
