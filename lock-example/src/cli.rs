//! The command line: parses the arguments and runs the chosen command.

mod text;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand};
use kv_example::clerk::Clerk;
use kv_example::connect::{connect_to, with_deadline};
use kv_example::store::Store;
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::{Addresses, Client};
use raft_service::stdio::print_line;
use raft_service::units::duration;
use raft_service::{Failure, OperatorCommand, stdio, tls};
use serde_json::json;

use self::text::{AFTER_HELP, APPEND_HELP, DEMO_HELP, RUN_HELP};
use crate::demo;
use crate::fence::{AppendError, FencedFile, Token};
use crate::fenced::{FencedLock, NAME_BYTES_MAX, TTL_MAX, TTL_MIN};
use crate::hold;
use crate::run::{self, Outcome};

const ABOUT: &str = "Distributed locks on the replicated store of kv-example, with fencing tokens";

/// The default of `--timeout`, unless `--wait` is longer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The time for sending the request that closes the session. A session that is not closed expires.
const CLOSE_WITHIN: Duration = Duration::from_millis(200);

/// The only operator's command of this program. The others belong to the store's program.
const KEY: &str = "key";

/// The parsed command line.
struct Cli(Action);

impl FromArgMatches for Cli {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Cli, clap::Error> {
        match matches.subcommand_name() {
            Some(KEY) => OperatorCommand::from_arg_matches(matches)
                .map(|key| Cli(Action::Key(Box::new(key)))),
            _ => Action::from_arg_matches(matches).map(Cli),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Cli::from_arg_matches(matches).map(|cli| *self = cli)
    }
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Run a command while holding a lock
    Run(RunArgs),
    /// Append a line to a file that refuses old tokens
    Append(AppendArgs),
    /// Show a queue for a lock, a killed holder, and a paused holder that writes too late
    Demo(DemoArgs),
    /// Hold a lock and append each line of stdin to a fenced file, for the demonstration and the
    /// tests
    #[command(hide = true)]
    Hold(HoldArgs),
    #[command(skip)]
    Key(Box<OperatorCommand>),
}

/// The lock and its time limits.
#[derive(Debug, Args)]
struct LockArgs {
    /// Some or all nodes of the store: HOST:PORT,HOST:PORT,... or ID=HOST:PORT,ID=HOST:PORT,...
    #[arg(long, value_name = "CLUSTER")]
    cluster: Addresses,
    /// The name of the lock
    #[arg(long, value_name = "NAME", value_parser = name)]
    name: String,
    /// The lease time: the lock passes on if its holder has not renewed the lease for this long
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = ttl)]
    ttl: Duration,
    /// How long to wait for other holders; 0s takes the lock only if it is free
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    wait: Duration,
    /// Give up after this time without an answer of the store [default: 30s, or --wait if that is
    /// longer]
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    timeout: Option<Duration>,
}

impl LockArgs {
    fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(self.wait.max(TIMEOUT))
    }

    fn connect(&self) -> Result<FencedLock, Failure> {
        locks(connect_to(self.cluster.clone(), with_deadline(self.timeout()))?)
    }
}

#[derive(Debug, Args)]
#[command(after_help = RUN_HELP)]
struct RunArgs {
    #[command(flatten)]
    lock: LockArgs,
    /// Kill the command if it still runs this long after the lock was lost. If a signal ends the
    /// command, kill the processes that it leaves behind after the same time
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration)]
    grace: Duration,
    /// After the output of the command, print a JSON object with `name`, `token`, `lost` and
    /// `exit_code`. The token is null if the lock was not acquired
    #[arg(long)]
    json: bool,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = APPEND_HELP)]
struct AppendArgs {
    /// The fencing token [default: LOCK_TOKEN from the environment]
    #[arg(long, value_name = "N")]
    token: Option<Token>,
    /// The file; it is created if it does not exist
    #[arg(value_parser = file_path())]
    file: PathBuf,
    /// The line to append
    text: String,
    /// Print a JSON object with the file and the token
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = DEMO_HELP)]
struct DemoArgs {
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct HoldArgs {
    #[command(flatten)]
    lock: LockArgs,
    /// The fenced file
    #[arg(long, value_name = "FILE", value_parser = file_path())]
    file: PathBuf,
}

/// Parses the command line, runs the command, and returns the exit code. Errors are printed on
/// stderr.
pub async fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = Vec::from_iter(args);
    #[cfg(unix)]
    if run::act_as_watchdog(&args) {
        return ExitCode::SUCCESS;
    }
    let action = match tls::parse(command(), args) {
        Ok(Cli(action)) => action,
        Err(code) => return code,
    };
    let code = act(action).await;
    stdio::finish();
    code
}

fn command() -> Command {
    let operator = OperatorCommand::augment_subcommands(Command::new("operator"));
    Action::augment_subcommands(Command::new(env!("CARGO_PKG_NAME")))
        .subcommands(operator.find_subcommand(KEY).map(|key| key.clone().display_order(None)))
        .version(env!("CARGO_PKG_VERSION"))
        .about(ABOUT)
        .after_help(AFTER_HELP)
        .subcommand_required(true)
        .arg_required_else_help(true)
}

async fn act(action: Action) -> ExitCode {
    let outcome = match action {
        Action::Run(args) => return run_command(args).await,
        Action::Append(args) => append(&args),
        Action::Demo(args) => demo::run(args.json).await,
        Action::Hold(args) => hold_lock(args).await,
        Action::Key(key) => key.run().await,
    };
    outcome.map_or_else(Failure::report, |()| ExitCode::SUCCESS)
}

async fn run_command(args: RunArgs) -> ExitCode {
    let RunArgs { lock, grace, json, command } = args;
    let LockArgs { ttl, wait, .. } = lock;
    let options = run::Options { name: lock.name.clone(), ttl, wait, grace, command };
    let Outcome { code, token, is_lost } = match lock.connect() {
        Ok(locks) => {
            let outcome = run::run(&locks, &options, lock.timeout()).await;
            let _ = tokio::time::timeout(CLOSE_WITHIN, locks.clerk().close()).await;
            outcome
        }
        Err(failure) => run::failed(run::TROUBLE, failure),
    };
    if json {
        let name = options.name;
        let token = token.map(|token| token.0.0);
        let result = json!({ "name": name, "token": token, "lost": is_lost, "exit_code": code });
        stdio::say(&result.to_string());
    }
    ExitCode::from(code)
}

fn append(args: &AppendArgs) -> Result<(), Failure> {
    let token = match args.token {
        Some(token) => token,
        None => token_of_environment()?,
    };
    FencedFile::new(&args.file).append(token, &args.text).map_err(|error| match error {
        AppendError::Stale(stale) => Failure::refused(format!("{stale}; nothing was written")),
        AppendError::NoToken { .. } | AppendError::TooLong { .. } => {
            Failure::environment(format!("{error}; nothing was written"))
        }
        AppendError::File { .. } => Failure::environment(error),
    })?;
    if args.json {
        let result = json!({ "file": args.file.to_string_lossy(), "token": token.0.0 });
        print_line(&result.to_string()).map_err(|error| error.after("the line was written"))?;
    }
    Ok(())
}

fn token_of_environment() -> Result<Token, Failure> {
    let Ok(text) = std::env::var(run::TOKEN_VARIABLE) else {
        return Err(Failure::environment(format!(
            "no fencing token: {} is not set, as it is under `lock-example run`; use --token",
            run::TOKEN_VARIABLE
        )));
    };
    text.parse().map_err(|problem| {
        Failure::environment(format!("{}={text:?}: {problem}", run::TOKEN_VARIABLE))
    })
}

async fn hold_lock(args: HoldArgs) -> Result<(), Failure> {
    let LockArgs { name, ttl, wait, .. } = &args.lock;
    let locks = args.lock.connect()?;
    let held = hold::run(&locks, name, *ttl, *wait, &FencedFile::new(&args.file)).await;
    let _ = tokio::time::timeout(CLOSE_WITHIN, locks.clerk().close()).await;
    held
}

/// Returns the locks in the store of `client`.
pub(crate) fn locks(client: Client<Store>) -> Result<FencedLock, Failure> {
    let runtime = TokioRuntime::current().map_err(Failure::environment)?;
    Ok(FencedLock::new(Clerk::in_session(client), Arc::new(runtime)))
}

/// Returns a parser for file paths that rejects `-`, the usual name for stdin or stdout.
fn file_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match path == Path::new("-") {
        true => Err("this option needs a file, and no standard stream; for a file with this name, write ./-"),
        false => Ok(path),
    })
}

fn name(text: &str) -> Result<String, String> {
    match (1..=NAME_BYTES_MAX).contains(&text.len()) {
        true => Ok(text.to_owned()),
        false => Err(format!("expected 1 to {NAME_BYTES_MAX} bytes")),
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    let time = Some(duration(text)?).filter(|time| !time.is_zero());
    time.ok_or_else(|| "expected a time above 0".to_owned())
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration(text)?;
    match (TTL_MIN..=TTL_MAX).contains(&ttl) {
        true => Ok(ttl),
        false => Err(format!("expected {TTL_MIN:?} to {} h", TTL_MAX.as_secs() / 3600)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn ttl_outside_limits_is_refused() {
        assert!(ttl("0").is_err() && ttl("25h").is_err());
        assert_eq!(ttl("24h"), Ok(TTL_MAX));
    }

    #[test]
    fn run_takes_all_after_two_dashes_as_command() {
        let line = "lock-example run --cluster 1=a:1 --name n -- sh -c --name";
        let matches = command().try_get_matches_from(line.split(' ')).unwrap();
        let Ok(Cli(Action::Run(args))) = Cli::from_arg_matches(&matches) else { panic!("{line}") };
        assert_eq!(args.command, ["sh", "-c", "--name"]);
    }
}
