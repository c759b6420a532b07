//! Decides which environment variable and which key in the configuration file set an option.
//!
//! A node and the commands on its machine share one environment and one file. So a variable with a general
//! name must not apply to every command. For example, `RAFT_ID` is the id of the local node, and must not
//! set `remove --id`, which is the node to remove.

use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::PathBuf;

use clap::builder::StyledStr;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

use super::file::File;

pub(super) const PREFIX: &str = "RAFT_";

const CONFIG: &str = "config-file";
const CONFIG_VARIABLE: &str = "RAFT_CONFIG";

/// The options that have the same meaning in all commands.
pub(super) const COMMON: [&str; 5] = ["cluster", "cluster-id", "tls", "insecure", "timeout"];

/// Pairs of a command and an option, where the option means the same as it does in the command `node`.
const AS_IN_NODE: [(&str, &str); 7] = [
    ("init", "data"),
    ("leave", "id"),
    ("leave", "advertise"),
    ("leave", "listen"),
    ("leave", "cluster"),
    ("leave", "cluster-id"),
    ("inspect", "data"),
];

/// The options that only the command line can set, because each confirms a one-time action. In a variable
/// or a file, such an option would repeat the action at each run.
pub(super) const ONLY_FLAGS: [&str; 6] = ["init", "join", "rejoin", "yes", "force", "accept-loss"];

/// Returns the value of an environment variable.
pub(super) type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// The commands that a variable or a key applies to.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// All commands: `RAFT_CLUSTER`, or `cluster` at the top of the file.
    Program,
    /// One command: `RAFT_BACKUP_TO`, or `to` in the table `[backup]`.
    Command,
}

/// A value from the environment or the file.
#[derive(Debug)]
pub(super) struct Setting {
    option: String,
    /// `None` for an option that takes no value.
    value: Option<OsString>,
    /// The name of the variable, or the file and the line.
    origin: String,
}

impl Setting {
    pub(super) fn argument(&self) -> OsString {
        let mut argument = OsString::from(format!("--{}", self.option));
        if let Some(value) = &self.value {
            argument.extend([OsStr::new("="), value]);
        }
        argument
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{} is set by {}", self.option, self.origin)
    }
}

/// Returns whether a command runs a node, whatever its name.
pub(super) fn is_node(command: &Command) -> bool {
    command.get_arguments().any(|arg| arg.get_long() == Some("verify-start"))
}

/// Returns the name, definition and scope of each option of `command` that a variable or a key can set.
pub(super) fn options<'c>(command: &'c Command, path: &[String]) -> Vec<(&'c str, &'c Arg, Scope)> {
    let is_general = path.is_empty() || is_node(command);
    let option = |arg: &'c Arg| {
        let name = arg.get_long().filter(|name| !ONLY_FLAGS.contains(name))?;
        let is_plain =
            matches!(arg.get_action(), ArgAction::Set | ArgAction::Append | ArgAction::SetTrue);
        let is_shared = is_general
            || COMMON.contains(&name)
            || AS_IN_NODE.contains(&(command.get_name(), name));
        let scope = if is_shared { Scope::Program } else { Scope::Command };
        (is_plain && !arg.is_hide_set() && name != "config").then_some((name, arg, scope))
    };
    command.get_arguments().filter(|_| !command.has_subcommands()).filter_map(option).collect()
}

fn variable(name: &str, scope: Scope, path: &[String]) -> String {
    let name = match scope {
        Scope::Program => name.to_owned(),
        Scope::Command => format!("{}_{name}", path.join("_")),
    };
    format!("{PREFIX}{}", name.to_uppercase().replace('-', "_"))
}

/// Adds each option's environment variable to its help text, in all subcommands too. Also adds the option
/// `--config`.
pub(super) fn describe(program: Command) -> Command {
    describe_command(program, &[], false)
}

fn describe_command(command: Command, path: &[String], has_global_config: bool) -> Command {
    let variables: Vec<_> = (options(&command, path).into_iter())
        .map(|(name, arg, scope)| (arg.get_id().clone(), variable(name, scope, path)))
        .collect();
    let mut command = command.mut_args(|arg| {
        let Some((_, name)) = variables.iter().find(|(id, _)| id == arg.get_id()) else {
            return arg;
        };
        let longer = |help: &StyledStr| format!("{} [env: {name}]", without_styles(help));
        let help = longer(&arg.get_help().cloned().unwrap_or_default());
        match arg.get_long_help().map(longer) {
            Some(long) => arg.help(help).long_help(long),
            None => arg.help(help),
        }
    });
    let own = command.get_arguments().find(|arg| arg.get_long() == Some("config"));
    let has_global = has_global_config || own.is_some_and(Arg::is_global_set);
    if !variables.is_empty() && own.is_none() && !has_global {
        let help = format!(
            "Read options from this TOML file. Flags override the environment, which overrides the file [env: {CONFIG_VARIABLE}]"
        );
        let config = Arg::new(CONFIG).long("config").value_name("FILE").help(help);
        command = command.arg(config.value_parser(super::file_path()));
    }
    command.mut_subcommands(|subcommand| {
        let path = [path, &[subcommand.get_name().to_owned()]].concat();
        describe_command(subcommand, &path, has_global)
    })
}

/// Does the same as `to_string`, which passes each byte through a parser of escape sequences. For all help
/// texts together, that parser would take a quarter of the start of an unoptimised program.
fn without_styles(help: &StyledStr) -> String {
    let text = help.ansi().to_string();
    if text.contains('\x1b') { help.to_string() } else { text }
}

/// Returns values for those options of `command` that are not `given` on the command line.
pub(super) fn settings(
    program: &Command,
    command: &Command,
    path: &[String],
    given: &ArgMatches,
    environment: Environment<'_>,
) -> Result<Vec<Setting>, String> {
    let environment = |name: &str| environment(name).filter(|value| !value.is_empty());
    let find = |name: &str| command.get_arguments().find(|arg| arg.get_long() == Some(name));
    let is_given = |name: &str| {
        let source = find(name).and_then(|arg| given.value_source(arg.get_id().as_str()));
        source.is_some_and(|source| source != ValueSource::DefaultValue)
    };
    let config = find("config").filter(|arg| arg.get_id() == CONFIG).and_then(|_| {
        let flag = given.get_one::<PathBuf>(CONFIG).cloned();
        flag.or_else(|| environment(CONFIG_VARIABLE).map(PathBuf::from))
    });
    let file = config.map(|path| File::read(&path, program)).transpose()?.unwrap_or_default();
    let mut settings = Vec::new();
    for (name, arg, scope) in options(command, path) {
        if is_given(name) || overridden_by(command, name).iter().any(|flag| is_given(flag)) {
            continue;
        }
        let variable = variable(name, scope, path);
        // A key in the command's own table comes first. For the options in `AS_IN_NODE`, the node's table
        // comes next. Both override a key at the top of the file.
        let mut key = file.find(name, Scope::Command, path);
        if key.is_none() && AS_IN_NODE.contains(&(command.get_name(), name)) {
            key = file.find_of_node(name)?;
        }
        let (origin, values) = match (environment(&variable), key.or(file.find(name, scope, path)))
        {
            (Some(value), _) => (variable, split(value, arg, scope)),
            (None, Some(key)) => (key.origin.clone(), key.values.clone()),
            (None, None) => continue,
        };
        let values = check(name, arg, values).map_err(|problem| format!("{origin}: {problem}"))?;
        let setting = |value| Setting { option: name.to_owned(), value, origin: origin.clone() };
        settings.extend(values.into_iter().map(setting));
    }
    Ok(settings)
}

/// Returns the flags that override `option`. If one of them is on the command line, `option` is not taken
/// from the environment or the file.
fn overridden_by(command: &Command, option: &str) -> &'static [&'static str] {
    match (command.get_name(), option) {
        (_, "auto") => &["init", "join", "rejoin"],
        // With `--cluster`, `certs` creates a certificate for each listed node. So a run such as
        // `certs --renew` must not take `--cluster` from the environment or the file. It would otherwise
        // issue new certificates to nodes whose folders were revoked and deleted.
        ("certs", "cluster") => &["renew", "revoke", "client"],
        _ => &[],
    }
}

/// Splits the value of a variable at its commas, if the variable sets a repeatable option of a node. The
/// options of other commands are not split, because one of their values may contain commas.
fn split(value: OsString, arg: &Arg, scope: Scope) -> Vec<OsString> {
    match (value.to_str(), arg.get_action(), scope) {
        (Some(text), ArgAction::Append, Scope::Program) => {
            text.split(',').map(|part| part.trim().into()).collect()
        }
        _ => vec![value],
    }
}

/// Checks the values of an option. Returns one item for each time the option must be inserted into the
/// command line. The item is `None` for a flag that takes no value.
fn check(name: &str, arg: &Arg, values: Vec<OsString>) -> Result<Vec<Option<OsString>>, String> {
    let values = match name {
        _ if values.len() == 1 || matches!(arg.get_action(), ArgAction::Append) => values,
        "cluster" | "members" => vec![values.join(OsStr::new(","))],
        _ => return Err(format!("--{name} takes one value, not a list")),
    };
    let mut occurrences = Vec::new();
    for value in values {
        let invalid =
            |why: &str| format!("invalid value '{}' for --{name}: {why}", value.display());
        if !matches!(arg.get_action(), ArgAction::SetTrue) {
            check_value(arg, &value).map_err(|why| invalid(&why))?;
            occurrences.push(Some(value));
            continue;
        }
        if flag_value(&value).ok_or_else(|| invalid("expected true or false"))? {
            occurrences.push(None);
        }
    }
    Ok(occurrences)
}

/// Parses the value of a variable or a key for an option that takes no value.
pub(crate) fn flag_value(value: &OsStr) -> Option<bool> {
    match value.to_ascii_lowercase().to_str()? {
        "true" | "1" | "yes" | "on" => Some(true),
        "false" | "0" | "no" | "off" => Some(false),
        _ => None,
    }
}

fn check_value(arg: &Arg, value: &OsStr) -> Result<(), String> {
    let alone = (Arg::new("value").value_parser(arg.get_value_parser().clone()))
        .value_delimiter(arg.get_value_delimiter())
        .ignore_case(arg.is_ignore_case_set());
    let line = [OsStr::new("check"), OsStr::new("--"), value];
    let Err(error) = Command::new("check").arg(alone).try_get_matches_from(line) else {
        return Ok(());
    };
    let possible = arg.get_possible_values();
    let possible: Vec<_> = possible.iter().map(|value| value.get_name()).collect();
    Err(match error.source() {
        Some(problem) => problem.to_string(),
        None if possible.is_empty() => error.kind().to_string(),
        None => format!("expected one of {}", possible.join(", ")),
    })
}
