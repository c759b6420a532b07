//! The command line: parses the arguments and runs the commands.

mod bench;
mod clients;
mod lease;
mod transact;
mod watch;

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser, Subcommand};
use raft_service::stdio::finish;
use raft_service::units::{seconds, size};
use raft_service::{ClientArgs, Failure, OperatorCommand, tls};

use crate::connect::Consistency;
use crate::limits::Limits;
use crate::store::Store;
use crate::{demo, node};

const ABOUT: &str = "A replicated, versioned key/value store: server, client and demonstration";

const AFTER_HELP: &str = "\
Try it:
  kv-example demo

A cluster of three nodes on one machine (run each node in its own terminal):
  CLUSTER=1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
  mkdir node1 node2 node3
  kv-example node --id 1 --cluster $CLUSTER --data node1 --auto
  kv-example node --id 2 --cluster $CLUSTER --data node2 --auto
  kv-example node --id 3 --cluster $CLUSTER --data node3 --auto
  kv-example put --cluster $CLUSTER greeting hello
  kv-example get --cluster $CLUSTER greeting

On several machines, nodes and clients need a key: see `kv-example key --help`.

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
    Node(Box<NodeArgs>),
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
    #[command(flatten)]
    Operator(OperatorCommand),
}

#[derive(Debug, Args)]
struct NodeArgs {
    #[command(flatten)]
    node: raft_service::NodeArgs,
    /// Reject keys that are longer than this
    #[arg(long, value_name = "BYTES", default_value_t = Limits::default().key_bytes_max, value_parser = memory_size)]
    key_bytes_max: usize,
    /// Reject values that are longer than this
    #[arg(long, value_name = "BYTES", default_value_t = Limits::default().value_bytes_max, value_parser = memory_size)]
    value_bytes_max: usize,
    /// Remember this many bytes of recent changes for watches; a watch that needs older changes
    /// fails
    #[arg(long, value_name = "BYTES", default_value_t = Limits::default().history_bytes_max, value_parser = memory_size)]
    history_bytes: usize,
    /// Refuse writes that add data while the keys and values take this much memory. Choose a third of
    /// the node's memory, after subtracting 192MiB. Use the same value on all nodes [default: no quota]
    #[arg(long, value_name = "BYTES", value_parser = quota)]
    quota_bytes: Option<u64>,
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
    /// Print each step as a JSON object with the field `message`
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kv-example put --cluster $CLUSTER greeting hello                # overwrite the current value
  kv-example put --cluster $CLUSTER greeting hello --version 0    # only if the key does not exist
  kv-example put --cluster $CLUSTER greeting 'good day' --version 1
  kv-example put --cluster $CLUSTER photo < photo.jpg             # the value comes from stdin
  kv-example put --cluster $CLUSTER -- balance -5                 # a value that starts with a dash
  kv-example put --cluster $CLUSTER --lease $LEASE worker alive   # deleted when the lease ends

Without --version, the command first reads the current version. If another client writes the key in between, nothing is \
written, and the exit code is 1.")]
struct PutArgs {
    #[command(flatten)]
    cluster: ClientArgs,
    /// The key
    key: String,
    /// The value [default: all bytes of stdin]
    value: Option<OsString>,
    /// Write only if the key has this version; 0 means that the key must not exist
    #[arg(long, value_name = "N")]
    version: Option<u64>,
    /// Tie the key to this lease (see `lease`) [default: no lease]
    #[arg(long, value_name = "LEASE")]
    lease: Option<u64>,
    /// Print a JSON object with the key and its new version
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The value is printed unchanged, followed by a line feed unless --raw is given. The exit code is 1 if the key does not exist.

Consistency:
  linearizable  sees every write that was completed before the read; needs a majority of the nodes
  lease         the same, but faster; relies on clocks that drift no more than --lease-drift-ppm of `node` says
  stale         the possibly old state of the first node that answers; needs only this node")]
struct GetArgs {
    #[command(flatten)]
    cluster: ClientArgs,
    /// The key
    key: String,
    /// The consistency of the read
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
    /// Print only the bytes of the value, without a line feed
    #[arg(long, conflicts_with = "json")]
    raw: bool,
    /// Print a JSON object with the key, its version, the revisions `created` and `modified`, the
    /// lease if there is one, value_base64, and the value if it is text: the same object as over
    /// HTTP
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The exit code is 1 if the key does not exist or has another version.")]
struct DeleteArgs {
    #[command(flatten)]
    cluster: ClientArgs,
    /// The key
    key: String,
    /// Delete only if the key has this version
    #[arg(long, value_name = "N")]
    version: Option<u64>,
    /// Print a JSON object with the key and the version that it had
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each line has the key, the version and the value, separated by tabs. Unprintable characters are escaped, as in \\n or \
\\xff. Keys are sorted by their bytes. The exit code is 0 even if there are no keys.")]
struct ScanArgs {
    #[command(flatten)]
    cluster: ClientArgs,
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
  kv-example import --cluster $CLUSTER book.txt
  kv-example export --cluster $CLUSTER | cmp - book.txt

Line 1 becomes the key 0000000001, and so on. The key `import` holds the number of lines, and whether the text ends with \
a line feed. An earlier text is replaced, but stays whole until the new one is complete. You can run an interrupted import again. \
A text from a pipe passes through the directory TMPDIR, which must have room for it.")]
struct ImportArgs {
    #[command(flatten)]
    cluster: ClientArgs,
    /// The text file: any bytes, split at line feeds; `-` reads stdin
    file: PathBuf,
    /// The most lines that are written concurrently
    #[arg(long, value_name = "N", default_value = "2048", value_parser = window)]
    window: NonZeroUsize,
    /// Print a JSON object with the numbers of lines
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The exit code is 1 if the store has no text, or only a part of one.")]
struct ExportArgs {
    #[command(flatten)]
    cluster: ClientArgs,
    /// Print a JSON object with the text in `text_base64`, and the number of its lines
    #[arg(long)]
    json: bool,
}

/// Parses the command line, runs the command, and returns the exit code. Errors are printed to
/// stderr.
pub async fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match tls::parse::<Cli>(Cli::command(), args) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    let code = act(cli.action).await.map_or_else(Failure::report, |()| ExitCode::SUCCESS);
    finish();
    code
}

/// Runs `main` on a new tokio runtime, and returns its exit code.
pub fn block_on(main: impl Future<Output = ExitCode>) -> ExitCode {
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            return Failure::environment(format!("cannot start threads: {error}")).report();
        }
    };
    let code = runtime.block_on(main);
    // Do not wait for threads that are still busy, for example with a DNS lookup.
    runtime.shutdown_background();
    code
}

async fn act(action: Action) -> Result<(), Failure> {
    match action {
        Action::Demo(DemoArgs { data, window, json }) => {
            demo::run(demo::Options { data, window }, json).await
        }
        Action::Node(args) => serve(*args).await,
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
        Action::Operator(command) => {
            command.trial_machine(Store::default).run_with_token_prefix("kv").await
        }
    }
}

async fn serve(args: NodeArgs) -> Result<(), Failure> {
    let NodeArgs { node, key_bytes_max, value_bytes_max, history_bytes, quota_bytes } = args;
    let limits = Limits { key_bytes_max, value_bytes_max, history_bytes_max: history_bytes };
    limits.check_possible().map_err(Failure::environment)?;
    let settings = node.settings(|options| node::tune(options, limits))?;
    node::serve(settings, limits, quota_bytes).await
}

/// Parses a size in bytes that must fit into a `usize`, such as the maximum length of a key.
fn memory_size(text: &str) -> Result<usize, String> {
    usize::try_from(size(text)?).map_err(|_| format!("expected at most {}", usize::MAX))
}

fn quota(text: &str) -> Result<u64, String> {
    let bytes = Some(size(text)?).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| "expected at least 1; for no quota, leave the option out".to_owned())
}

/// Parses the number of lines that an import writes concurrently. The number has a limit, because each of
/// these lines is held in memory.
fn window(text: &str) -> Result<NonZeroUsize, String> {
    const WINDOW_MAX: usize = 4096;
    match text.parse::<NonZeroUsize>() {
        Ok(window) if window.get() <= WINDOW_MAX => Ok(window),
        Ok(_) | Err(_) => Err(format!("expected a number from 1 to {WINDOW_MAX}")),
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
