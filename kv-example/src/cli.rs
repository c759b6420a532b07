//! The command line: parses the arguments and runs the commands.

mod bench;
#[cfg_attr(not(feature = "cloud"), path = "cli/no_bucket.rs")]
mod bucket;
mod clients;
mod inspect;
mod lease;
mod members;
mod recover;
mod status;
mod transact;
mod view;
mod watch;

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use raft_rsm::raft_core::NodeId;
use raft_rsm::{Begin, Cluster, check_address};

use crate::connect::{Consistency, is_every_address};
use crate::failure::Failure;
use crate::limits::Limits;
use crate::node::Tuning;
use crate::stdio::{finish, tell};
use crate::{demo, http, node, stdio};

const ABOUT: &str = "A replicated, versioned key/value store: server, client and demonstration";

const AFTER_HELP: &str = "\
Try it:
  kv-example demo

A cluster of three nodes on one machine (run each node in its own terminal):
  CLUSTER=1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
  kv-example node --id 1 --cluster $CLUSTER --data node1 --init
  kv-example node --id 2 --cluster $CLUSTER --data node2 --init
  kv-example node --id 3 --cluster $CLUSTER --data node3 --init
  kv-example put --cluster $CLUSTER greeting hello
  kv-example get --cluster $CLUSTER greeting

Exit codes:
  0  success
  1  the cluster refused the request: for example, a key does not exist or has another version
  2  the arguments are wrong, or a file, a port or a majority of the nodes is not available";

#[derive(Debug, Parser)]
#[command(name = "kv-example", version, about = ABOUT, after_help = AFTER_HELP)]
struct Cli {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Import a text into three nodes, kill the leader half-way, and check that no byte is lost
    Demo(DemoArgs),
    /// Run one node of a cluster until a signal stops it
    Node(NodeArgs),
    /// Write a value, and print the new version of the key
    Put(PutArgs),
    /// Print the value of a key
    Get(GetArgs),
    /// Delete a key, and print the version that it had
    Delete(DeleteArgs),
    /// Print the keys that start with a prefix, and their values
    Scan(ScanArgs),
    /// Write several keys atomically if their versions are as expected
    Txn(transact::TransactArgs),
    /// Grant, keep alive, revoke or show a lease: when a lease ends, the keys that are tied to it
    /// are deleted
    Lease(lease::LeaseArgs),
    /// Print the changes to keys that start with a prefix, as they happen
    Watch(watch::WatchArgs),
    /// Import a text file into the store, one key per line
    Import(ImportArgs),
    /// Print the imported text, byte for byte
    Export(ExportArgs),
    /// Put a load on the cluster, and print its throughput, latencies and errors
    Bench(bench::BenchArgs),
    /// Print the state of each node
    Status(StatusArgs),
    /// Print the members of the cluster, and how much of the log each one has
    Members(members::MembersArgs),
    /// Add a node, make a learner a voter, or change the address of a member
    Add(members::AddArgs),
    /// Remove a member
    Remove(members::RemoveArgs),
    /// Transfer leadership to another node
    Transfer(members::TransferArgs),
    /// Take snapshots on the nodes, and compact their logs
    Snapshot(members::SnapshotArgs),
    /// Start a new cluster from the data of the last surviving node
    Recover(recover::RecoverArgs),
    /// Check a data directory, and print its files or its entries
    Inspect(inspect::InspectArgs),
    /// Copy the data of a node, which may be running
    Backup(inspect::BackupArgs),
    /// Start a new cluster from a backup
    Restore(recover::RestoreArgs),
}

#[derive(Debug, Args)]
struct ClusterArgs {
    /// The nodes and their addresses: ID=HOST:PORT,ID=HOST:PORT,...
    #[arg(long, value_name = "CLUSTER")]
    cluster: Cluster,
    /// Give up after this many seconds without an answer. A node that has not answered after a
    /// tenth of this time may be skipped, so allow at least 50 round trips
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = seconds)]
    timeout: Duration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Three nodes start in this process. Each has its own port on the loopback interface and its own data directory. \
They import a text of 1 MB that is part of the program. Half-way, the leader is killed. The other two nodes elect a \
new leader, and the import continues. The killed node starts again and catches up. Then the state of each node is \
compared with the text. The exit code is 0 only if every byte is the same.")]
struct DemoArgs {
    /// Keep the nodes' data in this directory, which must not exist yet [default: a temporary one]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The number of lines that are written concurrently
    #[arg(long, value_name = "N", default_value = "64", value_parser = window)]
    window: NonZeroUsize,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  CLUSTER=1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101
  kv-example node --id 1 --cluster $CLUSTER --data /var/lib/kv --init    # the first start
  kv-example node --id 1 --cluster $CLUSTER --data /var/lib/kv           # each later start
  kv-example node --id 4 --cluster $CLUSTER --data /var/lib/kv --listen 10.0.0.4:7101 --join
                                                    # another node, to be added with `kv-example add`

The first start of a node needs --init, --join or --rejoin. Later starts must not have any of these options. An empty \
directory can mean a new node or a lost disk, and only you know which. Use --init for the nodes that begin a new cluster \
together. With --join, the node asks the others for the id of their cluster, and takes part in the cluster only after it \
is added. A node that has lost its disk has also lost its votes and the entries that it acknowledged, so it must not \
continue as before. Use --rejoin to start it with an empty directory, and add it again.

The nodes that begin a cluster together must have the same --cluster at their first start. Later, a node reads from its \
disk which cluster it belongs to. --cluster may then differ: it gives the address on which this node listens, unless \
--listen does, and addresses at which it may find other nodes.

The line `ready: ...` on stdout means that the node listens. The node logs to stderr, and RUST_LOG sets the log level \
(error, warn, info, debug, trace). SIGTERM and SIGINT stop the node cleanly.")]
struct NodeArgs {
    /// The id of this node in the cluster
    #[arg(long, value_name = "ID")]
    id: u64,
    /// The nodes and their addresses: ID=HOST:PORT,ID=HOST:PORT,...
    #[arg(long, value_name = "CLUSTER")]
    cluster: Cluster,
    /// Listen on this address [default: the address of this node in --cluster]
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    listen: Option<String>,
    /// Tell the other nodes to reach this node at this address [default: where it listens]
    #[arg(long, value_name = "HOST:PORT", value_parser = reachable)]
    advertise: Option<String>,
    /// The directory for the log and the snapshots of this node
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// First start of a node that begins a new cluster together with others: create the directory
    #[arg(long, conflicts_with_all = ["join", "rejoin"])]
    init: bool,
    /// First start of a node that will be added to a running cluster: create the directory
    #[arg(long, conflicts_with = "rejoin")]
    join: bool,
    /// Restart of a node that has lost its disk and will be added again: create the directory
    #[arg(long)]
    rejoin: bool,
    /// Start an election after one to two times this long without a leader. Choose at least ten
    /// times the longest round trip between two nodes: 1000 for 60 ms, 12000 for 1.2 s. If it is
    /// too short, the nodes keep electing new leaders. If it is long, clients wait longer for a new
    /// leader after a failure. Use the same value on all nodes
    #[arg(long, value_name = "MS", default_value = "500", value_parser = milliseconds)]
    election_timeout_ms: Duration,
    /// Send heartbeats at this interval while this node leads. Choose at least the longest round
    /// trip between two nodes, and at most half of --election-timeout-ms [default: a fifth of
    /// --election-timeout-ms]
    #[arg(long, value_name = "MS", value_parser = milliseconds)]
    heartbeat_ms: Option<Duration>,
    /// Take a snapshot and compact the log each time the log has grown by this many bytes
    #[arg(long, value_name = "BYTES", default_value_t = node::SNAPSHOT_LOG_BYTES,
        value_parser = clap::value_parser!(u64).range(1..))]
    snapshot_log_bytes: u64,
    /// Remember each `Idempotency-Key` of an HTTP request for this many seconds. A write that is
    /// repeated later is made again. Use the same value on all nodes, because that of the leader
    /// counts
    #[arg(long, value_name = "SECONDS", default_value = "600", value_parser = seconds)]
    idempotency_key_age: Duration,
    /// Remember at most this many idempotency keys, and refuse writes with further ones. This and
    /// --idempotency-key-age limit the rate of such writes: 1000000 keys in 600 s are 1666 a
    /// second. Each key takes about 250 bytes of memory on every node. Use the same value on all
    /// nodes
    #[arg(long, value_name = "N", default_value_t = node::IDEMPOTENCY_KEYS_MAX,
        value_parser = clap::value_parser!(u64).range(1..))]
    idempotency_keys_max: u64,
    /// Offer the cluster at most this version of the store, and so keep the way back to an older
    /// program open after an upgrade: see docs/upgrades.md. 0 allows the first release of the
    /// program. The version in force, which `status --json` shows, cannot be taken back [default:
    /// the newest version]
    #[arg(long, value_name = "N")]
    version_max: Option<u32>,
    /// Let the leader answer reads with `--consistency lease` without asking other nodes. This
    /// relies on clocks that drift by at most N parts per million. Use the same value on all nodes,
    /// and do not use such reads while some nodes run without this option [default: no leases]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..500_000))]
    lease_drift_ppm: Option<u32>,
    /// Keep at most this many connections from clients open; a further one replaces the connection
    /// that has been idle longest. HTTP has a limit of its own. A low limit of open files
    /// (`ulimit -Hn`) lowers this number
    #[arg(long, value_name = "N", default_value_t = node::CONNECTIONS_MAX,
        value_parser = connections)]
    connections_max: usize,
    /// Also serve HTTP on this address: see kv-example/docs/http.md [default: no HTTP]
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    http: Option<String>,
    /// Advertise this HTTP address to clients of the other nodes [default: where it is served]
    #[arg(long, value_name = "HOST:PORT", value_parser = reachable, requires = "http")]
    http_advertise: Option<String>,
    /// Keep at most this many HTTP connections open; a further one replaces the connection that has
    /// been idle longest
    #[arg(long, value_name = "N", default_value_t = http::CONNECTIONS_MAX, requires = "http",
        value_parser = connections)]
    http_connections_max: usize,
    /// Let web pages of this origin use this node over HTTP, for example https://app.example.
    /// Repeat the option for more origins [default: pages of other origins are refused]
    #[arg(long, value_name = "ORIGIN", requires = "http")]
    http_origin: Vec<http::Origin>,
    /// Reject keys that are longer than this
    #[arg(long, value_name = "BYTES", default_value_t = Limits::default().key_bytes_max)]
    key_bytes_max: usize,
    /// Reject values that are longer than this
    #[arg(long, value_name = "BYTES", default_value_t = Limits::default().value_bytes_max)]
    value_bytes_max: usize,
    /// Remember this many bytes of recent changes for watches; a watch that needs older changes
    /// fails
    #[arg(long, value_name = "BYTES", default_value_t = Limits::default().history_bytes_max)]
    history_bytes: usize,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kv-example put --cluster $CLUSTER greeting hello                # overwrite the current value
  kv-example put --cluster $CLUSTER greeting hello --version 0    # only if the key does not exist
  kv-example put --cluster $CLUSTER greeting 'good day' --version 1
  kv-example put --cluster $CLUSTER -- balance -5                 # a value that starts with a dash
  kv-example put --cluster $CLUSTER --lease $LEASE worker alive   # deleted when the lease ends

Without --version, the command first reads the current version. If another client writes the key in between, nothing is \
written, and the exit code is 1.")]
struct PutArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The key
    key: String,
    /// The value
    value: OsString,
    /// Write only if the key has this version; 0 means that the key must not exist
    #[arg(long, value_name = "N")]
    version: Option<u64>,
    /// Tie the key to this lease (see `lease`) [default: no lease]
    #[arg(long, value_name = "LEASE")]
    lease: Option<u64>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The value is printed unchanged, followed by a line feed. The exit code is 1 if the key does not exist.

Consistency:
  linearizable  sees every write that was completed before the read; needs a majority of the nodes
  lease         the same, but faster; relies on clocks that drift no more than --lease-drift-ppm of `node` says
  stale         the possibly old state of the first node that answers; needs only this node")]
struct GetArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The key
    key: String,
    /// The consistency of the read
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
    /// Print a JSON object with the key, its version, the revisions `created` and `modified`, the
    /// lease if there is one, value_base64, and the value if it is text: the same object as over
    /// HTTP
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "The exit code is 1 if the key does not exist or has another version.")]
struct DeleteArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The key
    key: String,
    /// Delete only if the key has this version
    #[arg(long, value_name = "N")]
    version: Option<u64>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each line has the key, the version and the value, separated by tabs. Unprintable characters are escaped, as in \\n or \
\\xff. Keys are sorted by their bytes. The exit code is 0 even if there are no keys.")]
struct ScanArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Print only keys that start with this prefix [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Print at most this many keys
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// The consistency of each page, as for `get`
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
    /// Print one JSON object per line, as `get --json` does
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  kv-example import --cluster $CLUSTER book.txt --window 128
  kv-example export --cluster $CLUSTER | cmp - book.txt

Line 1 becomes the key 0000000001, and so on. The key `import` holds the number of lines, and whether the text ends with \
a line feed. An interrupted import can be run again, and then writes the missing lines. An earlier text is replaced.")]
struct ImportArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The text file: any bytes, split at line feeds; `-` reads stdin
    file: PathBuf,
    /// The number of lines that are written concurrently
    #[arg(long, value_name = "N", default_value = "64", value_parser = window)]
    window: NonZeroUsize,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The exit code is 1 if the store has no text, or only a part of one.")]
struct ExportArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each node reports its own view. A node that was cut off may still regard itself, or a dead node, as the leader of an \
older term. The role `removed` marks a node that the cluster has removed: stop it. `last` is the last entry of the log. \
Of two logs, the one whose last entry has the higher term is newer, whatever the indexes. `log` is the size of the log on \
disk. `sessions` and `names` are the numbers of open sessions and of remembered idempotency keys, with their limits. `refused` is the number of messages and requests that the \
node has refused since its start; --json shows the count of each kind. Members are shown even if --cluster does not name \
them. The exit code is 2 if no node can be reached.")]
struct StatusArgs {
    /// The nodes and their addresses: ID=HOST:PORT,ID=HOST:PORT,...
    #[arg(long, value_name = "CLUSTER")]
    cluster: Cluster,
    /// Treat a node as unreachable after this many seconds without an answer
    #[arg(long, value_name = "SECONDS", default_value = "3", value_parser = seconds)]
    timeout: Duration,
    /// Print a JSON array with one object per node
    #[arg(long)]
    json: bool,
}

/// Parses the command line, runs the command, and returns the exit code. Errors are printed to
/// stderr.
pub async fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(error) => return stdio::usage(&error),
    };
    let code = match act(cli.action).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            tell(&format!("error: {failure}"));
            failure.exit_code()
        }
    };
    finish();
    code
}

async fn act(action: Action) -> Result<(), Failure> {
    match action {
        Action::Demo(args) => {
            demo::run(demo::Options { data: args.data, window: args.window }).await
        }
        Action::Node(args) => {
            let (options, tuning) = node_options(args)?;
            node::run_tuned(options, tuning).await
        }
        Action::Put(args) => clients::put(args).await,
        Action::Get(args) => clients::get(args).await,
        Action::Delete(args) => clients::delete(args).await,
        Action::Scan(args) => clients::scan(args).await,
        Action::Txn(args) => transact::transact(args).await,
        Action::Lease(args) => lease::lease(args).await,
        Action::Watch(args) => watch::watch(args).await,
        Action::Import(args) => clients::import(args).await,
        Action::Export(args) => clients::export(args).await,
        Action::Bench(args) => bench::bench(args).await,
        Action::Status(args) => status::status(args).await,
        Action::Members(args) => members::members(args).await,
        Action::Add(args) => members::add(args).await,
        Action::Remove(args) => members::remove(args).await,
        Action::Transfer(args) => members::transfer(args).await,
        Action::Snapshot(args) => members::snapshot(args).await,
        Action::Recover(args) => recover::recover(args).await,
        Action::Inspect(args) => inspect::inspect(&args),
        Action::Backup(args) => inspect::backup(&args).await,
        Action::Restore(args) => recover::restore(args).await,
    }
}

fn node_options(args: NodeArgs) -> Result<(node::Options, Tuning), Failure> {
    let NodeArgs {
        id,
        cluster,
        listen,
        advertise,
        data,
        init,
        join,
        rejoin,
        election_timeout_ms: election_timeout,
        heartbeat_ms,
        snapshot_log_bytes,
        idempotency_key_age,
        idempotency_keys_max,
        version_max,
        lease_drift_ppm,
        connections_max,
        http,
        http_advertise,
        http_connections_max,
        http_origin,
        key_bytes_max,
        value_bytes_max,
        history_bytes,
    } = args;
    let limits = Limits { key_bytes_max, value_bytes_max, history_bytes_max: history_bytes };
    limits.check_possible().map_err(Failure::environment)?;
    let heartbeat_interval = heartbeat_ms.unwrap_or(election_timeout / 5);
    if election_timeout < 2 * heartbeat_interval {
        return Err(Failure::environment(format!(
            "--election-timeout-ms {} must be at least twice --heartbeat-ms {}, or one lost heartbeat causes an election",
            election_timeout.as_millis(),
            heartbeat_interval.as_millis()
        )));
    }
    let begin = match (init, join || rejoin) {
        (true, _) => Begin::Anew,
        (false, true) => Begin::Join,
        (false, false) => Begin::Again,
    };
    let http = http.map(|listen| http::Options {
        listen,
        advertise: http_advertise,
        connections_max: http_connections_max,
    });
    let options = node::Options {
        http,
        listen,
        advertise,
        begin,
        snapshot_log_bytes,
        lease_drift_ppm,
        limits,
        ..node::Options::new(NodeId(id), cluster, data)
    };
    let tuning = Tuning {
        election_timeout,
        heartbeat_interval,
        idempotency_key_age,
        idempotency_keys_max,
        version_max: version_max.unwrap_or(u32::MAX),
        connections_max,
        http_origins: http_origin,
    };
    Ok((options, tuning))
}

/// Parses a number of concurrent lines. It is limited because each of these lines is held in
/// memory.
fn window(text: &str) -> Result<NonZeroUsize, String> {
    const WINDOW_MAX: usize = 4096;
    match text.parse::<NonZeroUsize>() {
        Ok(window) if window.get() <= WINDOW_MAX => Ok(window),
        Ok(_) | Err(_) => Err(format!("expected a number from 1 to {WINDOW_MAX}")),
    }
}

/// Parses a number of connections. It is limited because each connection takes buffers and a file
/// descriptor.
fn connections(text: &str) -> Result<usize, String> {
    const CONNECTIONS_POSSIBLE: usize = 65_536;
    match text.parse::<usize>() {
        Ok(connections) if (1..=CONNECTIONS_POSSIBLE).contains(&connections) => Ok(connections),
        Ok(_) | Err(_) => Err(format!("expected a number from 1 to {CONNECTIONS_POSSIBLE}")),
    }
}

/// Parses an address, so that a mistake is reported before a data directory is created.
fn address(text: &str) -> Result<String, String> {
    check_address(text)
        .map(|()| text.to_owned())
        .map_err(|problem| format!("{problem}; expected HOST:PORT"))
}

/// Parses an address that other nodes or clients will use to reach this node.
fn reachable(text: &str) -> Result<String, String> {
    let address = address(text)?;
    match is_every_address(&address) {
        true => {
            Err("this means every address of the machine, so others cannot reach the node there; \
                     expected the HOST:PORT of one address"
                .to_owned())
        }
        false => Ok(address),
    }
}

fn milliseconds(text: &str) -> Result<Duration, String> {
    match text.parse::<u32>() {
        Ok(milliseconds) if milliseconds > 0 => Ok(Duration::from_millis(milliseconds.into())),
        Ok(_) | Err(_) => Err(format!("expected a number of milliseconds from 1 to {}", u32::MAX)),
    }
}

fn seconds(text: &str) -> Result<Duration, String> {
    const SECONDS_MAX: f64 = 86_400.0;
    match text.parse::<f64>() {
        Ok(seconds) if seconds > 0.0 && seconds <= SECONDS_MAX => {
            Ok(Duration::from_secs_f64(seconds))
        }
        Ok(_) | Err(_) => {
            Err(format!("expected a number of seconds above 0 and up to {SECONDS_MAX}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split(' '))
    }

    #[test]
    fn command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn node_timing_defaults_are_those_of_the_library() {
        let line = "kv-example node --id 1 --cluster 1=a:1 --data d";
        let Action::Node(args) = parse(line).unwrap().action else { panic!("{line}") };
        let ((_, tuning), library) = (node_options(args).unwrap(), Tuning::default());
        assert_eq!(tuning.election_timeout, library.election_timeout);
        assert_eq!(tuning.heartbeat_interval, library.heartbeat_interval);
        assert_eq!(tuning.idempotency_key_age, library.idempotency_key_age);
    }

    #[test]
    fn node_heartbeat_interval_follows_from_election_timeout() {
        let line = "kv-example node --id 1 --cluster 1=a:1 --data d --election-timeout-ms 12000";
        let Action::Node(args) = parse(line).unwrap().action else { panic!("{line}") };
        let (_, tuning) = node_options(args).unwrap();
        assert_eq!(tuning.heartbeat_interval, Duration::from_millis(2400));
    }

    #[test]
    fn put_accepts_version_anywhere_and_dash_value_after_dashes() {
        for line in [
            "kv-example put --cluster 1=a:1 k v --version 3",
            "kv-example put --version 3 --cluster 1=a:1 k v",
            "kv-example put k v --cluster 1=a:1 --version 3",
            "kv-example put --version=3 --cluster 1=a:1 -- k -v",
        ] {
            let Action::Put(args) = parse(line).unwrap().action else { panic!("{line}") };
            assert_eq!((args.key.as_str(), args.version), ("k", Some(3)), "{line}");
        }
        assert!(parse("kv-example put --cluster 1=a:1 k v --version -1").is_err());
        assert!(parse("kv-example import --cluster 1=a:1 f --window 0").is_err());
    }
}
