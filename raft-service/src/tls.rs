//! The options `--tls` and `--cluster-id` for the whole process.
//!
//! Most programs need only [`ClientArgs`](crate::ClientArgs) and [`NodeArgs`](crate::NodeArgs), which have
//! these options themselves. This module is for a command that declares its own `--cluster`, such as a
//! long-running worker, and that creates its clients in code without access to the parsed arguments.
//! [`parse`] stores the two options, and [`client_options`] applies them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{PoisonError, RwLock};

use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, value_parser};
use raft_rsm::transport::Tls;
use raft_rsm::{Addresses, ConnectOptions};

use crate::client::{open_tls, tls_folder};
use crate::failure::Failure;
use crate::{cluster_id, command_line, stdio};

/// The environment variable that is used if `--tls` is not given.
pub const VARIABLE: &str = "RAFT_TLS";

const FOLDER: &str = "tls-of-process";
const ACCEPT_PLAIN: &str = "tls-accept-plain";

/// The commands that run a node.
const NODES: [&str; 2] = ["node", "coordinator"];
/// The commands that have `--cluster`, but open no connection.
const OFFLINE: [&str; 3] = ["certs", "recover", "restore"];

static CURRENT: RwLock<Option<Tls>> = RwLock::new(None);

/// Returns the certificate that [`parse`] has read. Returns `None` if `parse` has not run yet, if `--tls` was
/// not given, or if the chosen subcommand declares its own `--tls`.
#[must_use]
pub fn current() -> Option<Tls> {
    CURRENT.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Returns the options of a client of `list`, with the certificate and the cluster id that [`parse`] has
/// stored. After [`crate::use_streams`], the client uses those streams.
pub fn client_options(list: impl Into<Addresses>) -> ConnectOptions {
    let options = ConnectOptions::new(list).cluster_id(cluster_id::current()).tls(current());
    match crate::streams::current() {
        Some(streams) => options.streams(streams),
        None => options,
    }
}

/// Parses a command line as [`crate::parse`] does, and stores `--tls` and `--cluster-id` for the process.
///
/// This function first adds the two options to each subcommand that has an argument with the id `cluster` and
/// none with the id `tls`. Do not name a client subcommand `node`, `coordinator`, `certs`, `recover` or
/// `restore`, because subcommands with these names do not get the same two options.
///
/// # Errors
/// Prints the error or the requested help, and returns the exit code.
pub fn parse<A: FromArgMatches>(
    command: Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<A, ExitCode> {
    let command = with_options(command);
    let matches = command_line::matches(command.clone(), args.into_iter().collect())?;
    let tls = open(&command, &matches).map_err(Failure::report)?;
    *CURRENT.write().unwrap_or_else(PoisonError::into_inner) = tls;
    cluster_id::set(&matches);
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
        let help =
            "Use TLS with the certificate in this folder: see `raftctl certs` [default: no TLS]";
        command = command.arg(
            Arg::new(FOLDER)
                .long("tls")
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

fn open(command: &Command, matches: &ArgMatches) -> Result<Option<Tls>, Failure> {
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        return open(command, matches);
    }
    if !has(command, FOLDER) {
        return Ok(None);
    }
    let accepts_plain = has(command, ACCEPT_PLAIN) && matches.get_flag(ACCEPT_PLAIN);
    let tls = match tls_folder(matches.get_one::<PathBuf>(FOLDER).map(PathBuf::as_path)) {
        Some(dir) => open_tls(&dir)?,
        None if accepts_plain => {
            return Err(Failure::environment(format!("--{ACCEPT_PLAIN} needs --tls")));
        }
        None => return Ok(None),
    };
    Ok(Some(tls.accept_plain(accepts_plain)))
}
