//! The option `--tls`, which gives the process its certificate. Once the option is parsed, every
//! client and node that this crate creates uses the certificate.
//!
//! `mapreduce-example` compiles this file too.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{PoisonError, RwLock};

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, value_parser};
use raft_rsm::transport::Tls;

use crate::{cluster_id, stdio};

/// The environment variable that is used if `--tls` is not given.
pub const VARIABLE: &str = "RAFT_TLS";

const FOLDER: &str = "tls";
const ACCEPT_PLAIN: &str = "tls-accept-plain";

/// The commands that run a node.
const NODES: [&str; 2] = ["node", "coordinator"];
/// The commands that have `--cluster`, but open no connection.
const OFFLINE: [&str; 3] = ["certs", "recover", "restore"];

static CURRENT: RwLock<Option<Tls>> = RwLock::new(None);

pub(crate) fn current() -> Option<Tls> {
    CURRENT.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Parses a command line, and reads the certificate that `--tls` names. Before parsing, this
/// function adds `--tls` to each subcommand that has `--cluster`. It also adds `--cluster-id` to
/// those subcommands that are clients.
///
/// # Errors
/// Prints the error or the requested help, and returns the exit code.
pub fn parse<A: FromArgMatches>(
    command: Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<A, ExitCode> {
    let mut command = with_options(command);
    let parsed = command.try_get_matches_from_mut(args).and_then(|matches| {
        let tls = open(&command, &matches)
            .map_err(|problem| clap::Error::raw(ErrorKind::ValueValidation, problem))?;
        *CURRENT.write().unwrap_or_else(PoisonError::into_inner) = tls;
        cluster_id::set(&matches);
        A::from_arg_matches(&matches)
    });
    parsed.map_err(|error| stdio::usage(&error))
}

fn has(command: &Command, option: &str) -> bool {
    command.get_arguments().any(|argument| argument.get_id() == option)
}

fn with_options(mut command: Command) -> Command {
    if has(&command, "cluster") && !OFFLINE.contains(&command.get_name()) {
        let help = format!(
            "Use TLS with the certificate in this folder: see `kv-example certs` [default: {VARIABLE} from the environment, or no TLS]"
        );
        command = command.arg(
            Arg::new(FOLDER)
                .long(FOLDER)
                .value_name("DIR")
                .value_parser(value_parser!(PathBuf))
                .help(help),
        );
        if !NODES.contains(&command.get_name()) {
            command = cluster_id::with_option(command);
        }
    }
    if NODES.contains(&command.get_name()) {
        let help = "Also accept connections without TLS, which have all rights. Use this only while a running cluster moves to TLS: see docs/tls.md";
        command = command
            .arg(Arg::new(ACCEPT_PLAIN).long(ACCEPT_PLAIN).action(ArgAction::SetTrue).help(help));
    }
    command.mut_subcommands(with_options)
}

fn open(command: &Command, matches: &ArgMatches) -> Result<Option<Tls>, String> {
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        return open(command, matches);
    }
    if !has(command, FOLDER) {
        return Ok(None);
    }
    let accepts_plain = has(command, ACCEPT_PLAIN) && matches.get_flag(ACCEPT_PLAIN);
    let (source, dir) = match (matches.get_one::<PathBuf>(FOLDER), std::env::var_os(VARIABLE)) {
        (Some(dir), _) => ("--tls", dir.clone()),
        (None, Some(dir)) if !dir.is_empty() => (VARIABLE, dir.into()),
        (None, _) if accepts_plain => return Err(format!("--{ACCEPT_PLAIN} needs --tls")),
        (None, _) => return Ok(None),
    };
    let tls = Tls::open(dir).map_err(|error| format!("{source}: {error}"))?;
    Ok(Some(tls.accept_plain(accepts_plain)))
}
