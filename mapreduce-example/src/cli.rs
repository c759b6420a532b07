//! The command line. `run` parses the arguments and runs the command.

pub(crate) mod jobs;
mod submit;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::ArgPredicate;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, Subcommand};
use raft_rsm::Addresses;
use raft_service::units::{positive_size, seconds, size};
use raft_service::{ClientArgs, Failure, NodeArgs, OperatorCommand};

use crate::blocking::spawn_blocking;
use crate::client::{TIMEOUT, worker_client};
use crate::coordinator::{Clerk, Coordinator};
use crate::dashboard::Server;
use crate::data::{Stores, TextOptions};
use crate::execute::{DataExecutor, Limits};
use crate::generate::generate;
use crate::job::Registry;
use crate::process::{self, log_to_stderr};
use crate::stdio::print_line;
use crate::worker::{Ended, HANG_MAX};
use crate::{run, stdio};

const ABOUT: &str = "MapReduce with a replicated coordinator: jobs survive the failure of workers, nodes and machines";

const AFTER_HELP: &str = "\
Run a job on this machine:
  mapreduce-example generate text/ --files 8 --bytes 400000
  mapreduce-example run --job word-count --input 'text/*.txt' --output counts/

With a coordinator of three nodes (start each in its own terminal):
  CLUSTER=1=127.0.0.1:7301,2=127.0.0.1:7302,3=127.0.0.1:7303
  mkdir node1 node2 node3
  mapreduce-example node --id 1 --cluster $CLUSTER --data node1 --auto
  mapreduce-example node --id 2 --cluster $CLUSTER --data node2 --auto
  mapreduce-example node --id 3 --cluster $CLUSTER --data node3 --auto
  mapreduce-example worker --cluster $CLUSTER
  mapreduce-example submit --cluster $CLUSTER --job word-count --input 'text/*.txt' --output counts/ --wait

On several machines, all commands need a key (see `mapreduce-example key --help`), and the workers need the same data.

Warnings are logged to stderr. RUST_LOG sets the level (warn, info, debug).

Exit codes:
  0  success
  1  the job failed or was cancelled, the coordinator refused the request, or a task hangs in this worker
  2  the command line is invalid, or a file, a port or a majority of the coordinator nodes is unavailable";

/// The upper bound on the time limit for one call to one node of a fast cluster. A user sets a long `--timeout` so that a
/// command survives an outage of the whole coordinator. Even then, the command must soon move on from a
/// single node that does not answer.
const CALL_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// The parsed command line.
struct Cli(Action);

/// Tells the two meanings of `status` apart. `status JOB` shows a job. Without JOB, `status` is the operator
/// command that shows the state of each node.
impl FromArgMatches for Cli {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Cli, clap::Error> {
        match matches.subcommand_matches("status").filter(|status| status.contains_id("job")) {
            Some(status) => OneJobArgs::from_arg_matches(status).map(Action::Status).map(Cli),
            None => Action::from_arg_matches(matches).map(Cli),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Cli::from_arg_matches(matches).map(|cli| *self = cli)
    }
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Run a job on this machine, with its own coordinator and workers
    Run(RunArgs),
    /// Run one node of the coordinator until it receives a signal to stop
    Node(Box<NodeArgs>),
    /// The same as `node`, except that SIGHUP stops it, and that a page on a loopback address needs no login
    Coordinator(Box<CoordinatorArgs>),
    /// Run a worker until it receives a signal to stop, or until the coordinator is closed and all
    /// jobs are done
    Worker(WorkerArgs),
    /// Submit a job to a coordinator
    Submit(SubmitArgs),
    /// Print the jobs that the coordinator knows
    Jobs(ClusterArgs),
    #[command(skip)]
    Status(OneJobArgs),
    /// Cancel a job
    Cancel(OneJobArgs),
    /// Accept no more jobs until `open`, and let the workers end when all accepted jobs are done
    Close(ClusterArgs),
    /// Accept jobs again after `close`. Workers that have ended must be started again
    Open(ClusterArgs),
    /// Write generated text for experiments. The same seed gives the same text
    Generate(GenerateArgs),
    #[command(flatten)]
    Operator(OperatorCommand),
}

#[derive(Debug, Args)]
struct ClusterArgs {
    #[command(flatten)]
    client: ClientArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

impl ClusterArgs {
    fn clerk(&self) -> Result<Clerk, Failure> {
        self.clerk_reporting(std::io::stderr().is_terminal())
    }

    /// With `reports_waits`, the clerk says on stderr why the coordinator does not answer.
    fn clerk_reporting(&self, reports_waits: bool) -> Result<Clerk, Failure> {
        let options = self.client.connect_options()?.options(|options| {
            options.call_timeout = options.call_timeout.min(CALL_TIMEOUT_MAX);
            options.call_timeout_max = options.call_timeout_max.min(Some(TIMEOUT));
        });
        let client = options.connect();
        if reports_waits {
            raft_service::report_waits(&client);
        }
        Ok(Clerk::new(client))
    }
}

/// The job to run.
#[derive(Debug, Args)]
struct JobArgs {
    /// The name of the job. `--help` lists all jobs
    #[arg(long, value_name = "NAME")]
    job: String,
    /// An argument of the job; may be repeated
    #[arg(long = "arg", value_name = "NAME=VALUE", value_parser = argument)]
    arguments: Vec<(String, String)>,
    /// The inputs: files, folders, or patterns with *, ?, [...] and ** for any number of folders.
    /// Each is a path or a URL
    #[arg(long, value_name = "PATTERN", required = true, num_args = 1..)]
    input: Vec<String>,
    #[command(flatten)]
    text: TextOptions,
    /// The folder for the results, a path or URL. It must be empty or missing
    #[arg(long, value_name = "FOLDER")]
    output: String,
    /// First delete the files of an earlier job in the output folder
    #[arg(long)]
    force: bool,
    /// The number of reduce tasks, and of result files
    #[arg(long, value_name = "N")]
    reducers: Option<NonZeroU32>,
    /// The maximum size of a split. Each split of an input is one map task
    #[arg(long, value_name = "BYTES", default_value_t = crate::data::SPLIT_BYTES_MAX,
        value_parser = positive_size)]
    split_bytes: u64,
    /// The job fails when one task has failed this many times
    #[arg(long, value_name = "N", default_value_t = 4,
        value_parser = clap::value_parser!(u32).range(1..=1000))]
    failures: u32,
}

/// The time limit after which a task that makes no progress counts as hung.
#[derive(Debug, Args)]
struct HangArgs {
    /// A task that reads, writes and emits nothing for this many seconds counts as hung: the task
    /// fails and its worker ends
    #[arg(long = "hang-seconds", value_name = "N", default_value_t = HANG_MAX.as_secs(),
        value_parser = whole_seconds)]
    seconds: u64,
}

#[derive(Debug, Args)]
struct RunArgs {
    #[command(flatten)]
    job: JobArgs,
    /// The number of worker processes [default: one for each two cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    workers: Option<u32>,
    /// The number of concurrent tasks in each worker [default: enough to use all cores]
    #[arg(long, value_name = "N", value_parser = slots)]
    slots: Option<u32>,
    #[command(flatten)]
    hang: HangArgs,
    /// The number of coordinator nodes. Each is a process
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=7))]
    coordinators: u32,
    /// Serve a live page of the job at this loopback address
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<String>,
    /// Let --http serve other machines and users, without encryption or login. The page shows file names and keys
    #[arg(long)]
    insecure: bool,
    /// Print the report as a JSON object
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct CoordinatorArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Stop when standard input is closed
    #[arg(long, hide = true)]
    with_parent: bool,
}

#[derive(Debug, Args)]
struct WorkerArgs {
    /// Some or all nodes of the coordinator: HOST:PORT,HOST:PORT,... or ID=HOST:PORT,...
    #[arg(long, value_name = "CLUSTER")]
    cluster: Addresses,
    /// Give up a request after this time without an answer, and send a new one. Allow at least 20 round trips
    /// [default: 30]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    timeout: Option<Duration>,
    /// Let jobs read and write only below this folder or URL. Repeat the option for several. A worker with a
    /// key needs it [default: all]
    #[arg(long, value_name = "DIR|URL")]
    folder: Vec<String>,
    /// The number of concurrent tasks [default: one for each core]
    #[arg(long, value_name = "N", value_parser = slots)]
    slots: Option<u32>,
    #[command(flatten)]
    hang: HangArgs,
    /// Print the line `ready: ...` as a JSON object, and log as JSON
    #[arg(long)]
    json: bool,
    /// Stop when standard input is closed
    #[arg(long, hide = true)]
    with_parent: bool,
}

#[derive(Debug, Args)]
struct SubmitArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    job: JobArgs,
    /// Wait until the job has ended, and show its progress
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, Args)]
struct OneJobArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The number of the job, as printed by `submit` and `jobs`
    #[arg(value_name = "JOB")]
    job: u64,
}

#[derive(Debug, Args)]
struct GenerateArgs {
    /// The folder for the files. It is created if it is missing
    dir: PathBuf,
    /// The number of files
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    files: u32,
    /// The size of each file
    #[arg(long, value_name = "BYTES", default_value_t = 400_000, value_parser = size)]
    bytes: u64,
    /// The seed of the random generator. Another seed gives another text
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print the paths of the files as a JSON object
    #[arg(long)]
    json: bool,
}

/// Parses the command line `args` and runs the command, with the jobs in `registry`. Errors are
/// printed on stderr. Returns the exit code.
///
/// A program that defines its own jobs calls this function from `main`, with a registry of those jobs. The
/// program can then also run as a coordinator node or as a worker. Its `run` subcommand starts the nodes
/// and the workers as child processes of the same executable.
pub async fn run(registry: Registry, args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let action = match raft_service::tls::parse(command(&registry), args) {
        Ok(Cli(action)) => action,
        Err(code) => return code,
    };
    let code = act(action, registry).await.map_or_else(Failure::report, |()| ExitCode::SUCCESS);
    stdio::finish();
    code
}

fn command(registry: &Registry) -> Command {
    let jobs = jobs_help(registry);
    Action::augment_subcommands(Command::new(env!("CARGO_PKG_NAME")))
        .version(env!("CARGO_PKG_VERSION"))
        .about(ABOUT)
        .after_help(AFTER_HELP)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .mut_subcommands(|command| match command.get_name() {
            "run" | "submit" => command.after_help(&jobs),
            "node" => as_node(command),
            "coordinator" => as_coordinator(as_node(command)),
            "status" => with_job(command),
            _ => command,
        })
}

/// Adapts a node's command-line options to the coordinator, which does not use leader leases and accepts
/// no commands over HTTP.
fn as_node(node: Command) -> Command {
    node.mut_args(|arg| match arg.get_id().as_str() {
        "idempotency_key_age" | "idempotency_keys_max" | "lease_drift_ppm" => arg.hide(true),
        "http_connections_max" => (arg.default_value("128"))
            .help("Keep at most this many HTTP connections open, and close further ones at once"),
        _ => arg,
    })
}

/// Changes the help texts in which the subcommand `coordinator` differs from `node`.
fn as_coordinator(node: Command) -> Command {
    let see = "SIGTERM, SIGINT and SIGHUP stop the node cleanly. With --tls, the node reads a changed key within a second. \
               The help of `node` explains the first start and later starts.";
    node.after_help(see).mut_args(|arg| match arg.get_id().as_str() {
        "http" => arg.help("Serve a live page of the jobs, probes and metrics at this address. With --tls, they use HTTPS. But without --http-tokens, they stay plain on a loopback address, and with --insecure"),
        "http_tokens" => arg.help("Serve HTTPS on any address, and also accept the bearer tokens in this file: see the command `token`. Needs --tls"),
        "http_host" => arg.help("Answer HTTP requests for this host name too. Repeat the option for more names"),
        _ => arg,
    })
}

/// Adds the argument JOB to the operator's command `status`.
fn with_job(status: Command) -> Command {
    let job = Arg::new("job").value_name("JOB").value_parser(clap::value_parser!(u64));
    status
        .about("Print the state of a job: tasks, workers, slow attempts and failures. Without JOB, print the state of each node")
        .arg(job.help("The number of the job, as printed by `submit` and `jobs`"))
        .mut_arg("json", |json| json.help("Print the result as JSON"))
        .mut_arg("timeout", |timeout| {
            (timeout.default_value_if("job", ArgPredicate::IsPresent, "30"))
                .help("Give up after this time without an answer. With JOB, the default is 30")
        })
}

async fn act(action: Action, registry: Registry) -> Result<(), Failure> {
    if !matches!(action, Action::Node(_) | Action::Coordinator(_) | Action::Operator(_)) {
        log_to_stderr("warn", matches!(action, Action::Worker(WorkerArgs { json: true, .. })));
    }
    match action {
        Action::Run(args) => run_here(args, registry).await,
        Action::Node(args) => process::node(args.settings(|_| {})?).await,
        Action::Coordinator(args) => {
            process::coordinator(args.node.settings(|_| {})?, args.with_parent).await
        }
        Action::Worker(args) => work(args, registry).await,
        Action::Submit(args) => submit::submit(args, registry).await,
        Action::Jobs(args) => jobs::list(args).await,
        Action::Status(args) => jobs::status(args).await,
        Action::Cancel(args) => jobs::cancel(args).await,
        Action::Close(args) => jobs::close(args).await,
        Action::Open(args) => jobs::open(args).await,
        Action::Operator(command) => command.trial_machine(Coordinator::default).run().await,
        Action::Generate(args) => {
            let GenerateArgs { dir, files, bytes, seed, json } = args;
            let place = dir.display().to_string();
            let generated = spawn_blocking(move || generate(&dir, files, bytes, seed)).await?;
            let paths = generated.map_err(|error| {
                Failure::environment(format!("cannot write to {place}: {error}"))
            })?;
            if json {
                let files: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
                return print_line(
                    &serde_json::json!({ "files": files, "bytes": bytes }).to_string(),
                );
            }
            print_line(&format!("{} files of {bytes} bytes in {place}", paths.len()))
        }
    }
}

async fn work(args: WorkerArgs, registry: Registry) -> Result<(), Failure> {
    let WorkerArgs {
        cluster,
        timeout,
        folder,
        slots,
        hang: HangArgs { seconds },
        json,
        with_parent,
    } = args;
    let slots = slots.unwrap_or_else(cores);
    let hang_max = Duration::from_secs(seconds);
    let coordinator = worker_client(cluster, timeout.unwrap_or(TIMEOUT));
    // Without a key, only this user can submit jobs. The workers of `run` get only the job of `run`.
    let stores = match folder.is_empty() {
        true if raft_service::tls::current().is_some() && !with_parent => {
            let advice =
                "a worker with a key needs --folder, which says where jobs may read and write";
            return Err(Failure::environment(advice));
        }
        true => Stores::new(),
        false => Stores::new().within(&folder).map_err(Failure::environment)?,
    };
    let executor = DataExecutor::new(registry, stores, Limits::default());
    match process::work(coordinator, slots, hang_max, executor, with_parent, json).await? {
        Ended::AllDone if with_parent => std::process::exit(process::ALL_IS_DONE.into()),
        Ended::AllDone | Ended::Stopped => Ok(()),
        Ended::Hung(id) => {
            let failure = Failure::refused(format!(
                "{id} hangs: no sign of life for {seconds} seconds; this worker exits, since nothing else can stop the task"
            ));
            // Exit here, because a return from `main` would wait forever for the thread that hangs.
            let _ = failure.report();
            std::process::exit(1);
        }
    }
}

async fn run_here(args: RunArgs, registry: Registry) -> Result<(), Failure> {
    let RunArgs { job, workers, slots, hang, coordinators, http, insecure, json } = args;
    let server = Server::bind(http, insecure).await?;
    let workers = workers.unwrap_or_else(|| cores().div_ceil(2));
    let slots = slots.unwrap_or_else(|| cores().div_ceil(workers));
    let submit::Prepared { spec, is_to_be_cleared } =
        submit::prepare(job, registry.clone()).await?;
    let options = run::Options {
        spec,
        is_to_be_cleared,
        workers,
        slots,
        hang_max: Duration::from_secs(hang.seconds),
        coordinators,
        registry,
    };
    let report = run::run(options, server).await?;
    let text = if json { report.json().to_string() } else { report.to_string() };
    print_line(&text).map_err(|failure| failure.after("the job is done"))
}

/// Lists the jobs and their arguments, for `--help`.
fn jobs_help(registry: &Registry) -> String {
    let mut text = "Jobs:\n".to_owned();
    for kind in registry.kinds() {
        text += &format!("  {:<16}{}\n", kind.name(), kind.about());
        for argument in kind.arguments() {
            let needed = if argument.required { "" } else { " (optional)" };
            text +=
                &format!("  {:<16}  --arg {}=...  {}{needed}\n", "", argument.name, argument.about);
        }
    }
    text + "\nEach worker reads the inputs and writes the results itself. Workers on several machines need access to the same data."
}

fn cores() -> u32 {
    std::thread::available_parallelism()
        .ok()
        .and_then(|cores| u32::try_from(cores.get()).ok())
        .unwrap_or(1)
        .clamp(1, 256)
}

fn argument(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        Some(_) | None => Err("expected NAME=VALUE".to_owned()),
    }
}

fn slots(text: &str) -> Result<u32, String> {
    const SLOTS_POSSIBLE: u32 = 256;
    match text.parse::<u32>() {
        Ok(slots) if (1..=SLOTS_POSSIBLE).contains(&slots) => Ok(slots),
        Ok(_) | Err(_) => Err(format!("expected a number from 1 to {SLOTS_POSSIBLE}")),
    }
}

fn whole_seconds(text: &str) -> Result<u64, String> {
    let time = Some(seconds(text)?).filter(|time| time.subsec_nanos() == 0);
    time.map(|time| time.as_secs()).ok_or_else(|| "expected whole seconds".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_names_all_jobs() {
        command(&Registry::shipped()).debug_assert();
        let help = jobs_help(&Registry::shipped());
        assert!(Registry::shipped().kinds().all(|kind| help.contains(kind.name())));
    }

    #[test]
    fn help_of_nodes_names_only_what_they_do() {
        for (name, reloads) in [("node", true), ("coordinator", false)] {
            let mut command = command(&Registry::shipped());
            let help = command.find_subcommand_mut(name).unwrap().render_long_help().to_string();
            let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
            assert_eq!(help.contains("at once after SIGHUP"), reloads, "{help}");
            assert!(!help.contains("--idempotency") && !help.contains("--lease"), "{help}");
        }
    }
}
