//! The command line of the store.

mod demo;

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Parser, Subcommand};
use raft_rsm::host::{GroupId, HostClient, HostOptions};
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::{Cluster, ClusterId, ConnectOptions, NodeId, block_on, with_causes};
use serde_json::json;
use shard_example::{Clerk, Store, add_machines};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A key/value store whose shards move between Raft groups
#[derive(Parser)]
#[command(after_help = "\
Three hosts on one machine:
  export SHARD_HOSTS=1=127.0.0.1:7201,2=127.0.0.1:7202,3=127.0.0.1:7203
  for id in 1 2 3; do mkdir -p host$id; shard-example host --id $id --data host$id & done
  shard-example init --on 1,2,3
  shard-example join 1 --on 1,2,3
  shard-example put greeting hello

Exit codes: 0 success, 1 the key has no value, 2 any error")]
struct Args {
    /// All hosts: ID=HOST:PORT,...
    #[arg(long, global = true, env = "SHARD_HOSTS")]
    hosts: Option<Cluster>,
    /// 16 hexadecimal digits. Give each store its own id, so that their hosts refuse each other
    #[arg(long, global = true, env = "SHARD_CLUSTER_ID", default_value = "0000000000000001")]
    cluster_id: ClusterId,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Write to a temporary store, while a host is added, another is killed, and shards move
    Demo,
    /// Run a host until it is killed
    Host {
        /// The id of this host in --hosts
        #[arg(long)]
        id: u64,
        /// Its directory, which must exist
        #[arg(long)]
        data: PathBuf,
    },
    /// Create the controller, which assigns the shards to groups
    Init(On),
    /// Create a group, and move its share of the shards to it
    Join {
        /// A number above 0 that no group has had
        group: u64,
        #[command(flatten)]
        on: On,
    },
    /// Move all shards away from a group, and destroy it
    Leave { group: u64 },
    /// Move the replicas of a group, or replace one that was lost with its disk
    Place {
        group: u64,
        #[command(flatten)]
        on: On,
    },
    /// Move all replicas away from these hosts, which need not run
    Drain {
        #[arg(required = true)]
        ids: Vec<u64>,
    },
    /// Print the replicas of each host, and the shards of each group
    Status {
        /// Print a JSON object on each line
        #[arg(long)]
        json: bool,
    },
    /// Print the value of a key
    Get { key: String },
    /// Set the value of a key
    Put { key: String, value: String },
    /// Append to the value of a key
    Append { key: String, value: String },
}

#[derive(clap::Args)]
struct On {
    /// The hosts of the group, such as 1,2,3
    #[arg(long, required = true, value_delimiter = ',', value_parser = |id: &str| id.parse().map(NodeId))]
    on: Vec<NodeId>,
}

fn main() -> ExitCode {
    block_on(run(Args::parse())).unwrap_or_else(|error| {
        let _ = writeln!(io::stderr(), "error: {}", with_causes(&*error));
        ExitCode::from(2)
    })
}

async fn run(Args { hosts, cluster_id, command }: Args) -> Result<ExitCode> {
    let list = || hosts.as_ref().ok_or("name the hosts with --hosts or SHARD_HOSTS");
    let client = || list().map(|it| ConnectOptions::new(it).cluster_id(cluster_id).connect_hosts());
    let store = || client().map(Store::new);
    let clerk = || store().map(|store| Clerk::new(store, Arc::new(ThreadRuntime::new())));
    match command {
        Command::Demo => demo::run(cluster_id).await?,
        Command::Host { id, data } => {
            tracing_subscriber::fmt().with_ansi(false).with_writer(io::stderr).init();
            add_machines(HostOptions::new(cluster_id, list()?, NodeId(id), data)).serve().await?;
            say(format_args!("host {id} is ready"))?;
            std::future::pending().await
        }
        Command::Init(On { on }) => store()?.init(&on).await?,
        Command::Join { group, on } => store()?.join(GroupId(group), &on.on).await?,
        Command::Leave { group } => store()?.leave(GroupId(group)).await?,
        Command::Place { group, on } => client()?.place(GroupId(group), &on.on).await?,
        Command::Drain { ids } => {
            client()?.drain(&Vec::from_iter(ids.into_iter().map(NodeId))).await?
        }
        Command::Status { json } => status(list()?, client()?, json).await?,
        Command::Get { key } => match clerk()?.get(&key).await? {
            Some(value) => say(value)?,
            None => return Ok(ExitCode::FAILURE),
        },
        Command::Put { key, value } => clerk()?.put(&key, &value).await?,
        Command::Append { key, value } => _ = clerk()?.append(&key, &value).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The hosts come first, because they answer even if the controller has no leader.
async fn status(list: &Cluster, client: HostClient, as_json: bool) -> Result<()> {
    let print = |text: String, json: serde_json::Value| if as_json { say(json) } else { say(text) };
    for (host, _) in list.addresses() {
        let groups = client.groups(host).await;
        if let Err(error) = &groups {
            print(
                format!("host {host}: {error}"),
                json!({ "host": host, "problem": error.to_string() }),
            )?;
        }
        for it in groups.unwrap_or_default() {
            let json =
                json!({ "host": host, "group": it.id, "leader": it.leader, "problem": it.problem });
            let leader = it.leader.map_or("no leader".to_owned(), |id| format!("host {id} leads"));
            print(format!("host {host}, group {}: {}", it.id, it.problem.unwrap_or(leader)), json)?;
        }
    }
    let (counts, is_moving) = Store::new(client).distribution().await?;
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
