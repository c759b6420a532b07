//! Stores the value of `--cluster-id` in a process-wide variable, as [`crate::tls`] does for `--tls`.

use std::sync::{PoisonError, RwLock};

use clap::{Arg, ArgMatches, Command, value_parser};
use raft_rsm::ClusterId;

const OPTION: &str = "cluster-id";

static CURRENT: RwLock<Option<ClusterId>> = RwLock::new(None);

pub(crate) fn current() -> Option<ClusterId> {
    *CURRENT.read().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn with_option(command: Command) -> Command {
    let help = "Use only nodes of the cluster with this id, which has 16 hexadecimal digits [default: the cluster of most nodes in --cluster]";
    let option = Arg::new(OPTION).long(OPTION).value_name("ID").help(help);
    command.arg(option.value_parser(value_parser!(ClusterId)))
}

pub(crate) fn set(matches: &ArgMatches) {
    let id = matches.try_get_one::<ClusterId>(OPTION).ok().flatten().copied();
    *CURRENT.write().unwrap_or_else(PoisonError::into_inner) = id;
}
