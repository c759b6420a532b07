//! The options `--tls`, `--insecure` and `--cluster-id` for the whole process.
//!
//! Most programs need only [`ClientArgs`](crate::ClientArgs) and [`NodeArgs`](crate::NodeArgs), which have
//! these options themselves. This module is for a command that declares its own `--cluster`, such as a
//! long-running worker, and that creates its clients in code without access to the parsed arguments.
//! [`parse`] stores the three options, and [`client_options`] applies them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};

use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, value_parser};
use raft_rsm::transport::Tls;
use raft_rsm::{Addresses, ConnectOptions};

use crate::client::{open_tls, protected_client, tls_path};
use crate::failure::Failure;
use crate::{cluster_id, command_line, stdio};

/// The environment variable that is used if `--tls` is not given.
pub const VARIABLE: &str = "RAFT_TLS";

pub(crate) const TLS_HELP: &str = "Use TLS with this key from the command `key`, or with the certificate in this \
                                   folder from `certs` [default: no TLS, so only on loopback addresses]";
pub(crate) const INSECURE_CLIENT_HELP: &str =
    "Without --tls, send plain text to other machines too";
pub(crate) const INSECURE_NODE_HELP: &str = "Serve other machines and users without TLS. Every program that reaches \
                                             such a port can read and change all data";

const PATH: &str = "tls-of-process";
const INSECURE: &str = "insecure-of-process";
const ACCEPT_PLAIN: &str = "tls-accept-plain";

/// The commands that run a node.
const NODES: [&str; 2] = ["node", "coordinator"];
/// The commands that have `--cluster`, but open no connection.
const OFFLINE: [&str; 3] = ["certs", "recover", "restore"];

static CURRENT: RwLock<Option<Tls>> = RwLock::new(None);
static IS_INSECURE: AtomicBool = AtomicBool::new(false);

/// Returns the certificate that [`parse`] has read. Returns `None` if `parse` has not run yet, if `--tls` was
/// not given, or if the chosen subcommand declares its own `--tls`.
#[must_use]
pub fn current() -> Option<Tls> {
    CURRENT.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Returns the options of a client of `list`, with the options that [`parse`] has
/// stored. After [`crate::use_streams`], the client uses those streams.
pub fn client_options(list: impl Into<Addresses>) -> ConnectOptions {
    let options = protected_client(list, current(), IS_INSECURE.load(Ordering::Relaxed))
        .cluster_id(cluster_id::current());
    match crate::streams::current() {
        Some(streams) => options.streams(streams),
        None => options,
    }
}

/// Parses a command line as [`crate::parse`] does, and stores the three options for the process.
///
/// This function first adds the options to each subcommand that has an argument with the id `cluster` and
/// none with the id `tls`. Do not name a client subcommand `node`, `coordinator`, `certs`, `recover` or
/// `restore`, because subcommands with these names do not get the same options.
///
/// # Errors
/// Prints the error or the requested help, and returns the exit code.
pub fn parse<A: FromArgMatches>(
    command: Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<A, ExitCode> {
    let command = with_options(command);
    let matches = command_line::matches(command.clone(), args.into_iter().collect())?;
    let (chosen, given) = innermost(&command, &matches);
    let tls = open(chosen, given).map_err(Failure::report)?;
    IS_INSECURE.store(has(chosen, INSECURE) && given.get_flag(INSECURE), Ordering::Relaxed);
    *CURRENT.write().unwrap_or_else(PoisonError::into_inner) = tls;
    cluster_id::set(given);
    A::from_arg_matches(&matches).map_err(|error| stdio::usage(&error))
}

fn has(command: &Command, option: &str) -> bool {
    command.get_arguments().any(|argument| argument.get_id() == option)
}

fn with_options(mut command: Command) -> Command {
    if has(&command, "tls") {
        return command;
    }
    if has(&command, "cluster") && !OFFLINE.contains(&command.get_name()) {
        let is_node = NODES.contains(&command.get_name());
        let tls = Arg::new(PATH).long("tls").value_name("FILE|DIR").help(TLS_HELP);
        let help = if is_node { INSECURE_NODE_HELP } else { INSECURE_CLIENT_HELP };
        let insecure = Arg::new(INSECURE).long("insecure").action(ArgAction::SetTrue).help(help);
        command = command.arg(tls.value_parser(value_parser!(PathBuf))).arg(insecure);
        if !is_node {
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

/// Returns the chosen subcommand and its arguments.
fn innermost<'a>(command: &'a Command, matches: &'a ArgMatches) -> (&'a Command, &'a ArgMatches) {
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        return innermost(command, matches);
    }
    (command, matches)
}

fn open(command: &Command, matches: &ArgMatches) -> Result<Option<Tls>, Failure> {
    if !has(command, PATH) {
        return Ok(None);
    }
    let accepts_plain = has(command, ACCEPT_PLAIN) && matches.get_flag(ACCEPT_PLAIN);
    let tls = match tls_path(matches.get_one::<PathBuf>(PATH).map(PathBuf::as_path)) {
        Some(path) => open_tls(&path)?,
        None if accepts_plain => {
            return Err(Failure::environment(format!("--{ACCEPT_PLAIN} needs --tls")));
        }
        None => return Ok(None),
    };
    Ok(Some(tls.accept_plain(accepts_plain)))
}
