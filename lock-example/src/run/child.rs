//! The command that runs under the lock, and the signals that are passed on to it.
//!
//! | file | content |
//! |---|---|
//! | `child.rs` | starts the command |
//! | `child/unix.rs` | signals, stops and reaps the processes of the command |
//! | `child/processes.rs` | finds the processes that the command has started |
//! | `child/signals.rs` | the signals that this process receives |
//! | `child/watchdog.rs` | kills the command if this process is killed |
//! | `child/other.rs` | replaces the other files on systems without Unix signals |

#[cfg(not(unix))]
mod other;
#[cfg(unix)]
mod processes;
#[cfg(unix)]
mod signals;
#[cfg(unix)]
mod unix;
#[cfg(unix)]
mod watchdog;

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Command;

#[cfg(not(unix))]
pub(super) use self::other::{Child, Signals};
#[cfg(unix)]
pub(super) use self::signals::Signals;
#[cfg(unix)]
pub(super) use self::unix::Child;
#[cfg(unix)]
pub(crate) use self::watchdog::act_as_watchdog;

/// The exit code if the command cannot be started, as in shells.
const CANNOT_START: u8 = 126;

/// The exit code if the command does not exist, as in shells.
const NOT_FOUND: u8 = 127;

/// If a signal ends a process, the exit code is this constant plus the signal's number, as in shells.
const SIGNALLED: u8 = 128;

/// A signal that this process can receive.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(unix), expect(dead_code, reason = "other systems have only Ctrl-C"))]
pub(super) enum Signal {
    Hangup,
    Interrupt,
    Quit,
    Terminate,
    User1,
    User2,
    /// A request to stop until SIGCONT arrives. The terminal sends it when Ctrl-Z is pressed.
    Suspend,
}

impl Signal {
    pub(super) fn asks_to_end(self) -> bool {
        !matches!(self, Signal::User1 | Signal::User2 | Signal::Suspend)
    }
}

/// Why the command was not started.
pub(super) struct NotStarted {
    pub(super) code: u8,
    pub(super) problem: String,
}

/// Starts the command with these environment variables.
pub(super) fn start(command: &[OsString], variables: &[(&str, &str)]) -> Result<Child, NotStarted> {
    let Some((program, arguments)) = command.split_first() else {
        let problem = "the command is empty".to_owned();
        return Err(NotStarted { code: NOT_FOUND, problem });
    };
    let spawn = |mut command: Command| {
        command.args(arguments).envs(variables.iter().copied());
        Child::spawn(command)
    };
    let mut spawned = spawn(Command::new(program));
    if spawned.as_ref().is_err_and(is_script_without_interpreter) {
        // A shell runs such a file as a shell script, and so does `flock`.
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", r#"exec "$0" "$@""#]).arg(program);
        spawned = spawn(shell);
    }
    spawned.map_err(|error| {
        let is_missing = error.kind() == ErrorKind::NotFound;
        let advice = if is_missing { advice_if_present(Path::new(program)) } else { "" };
        let program = raft_service::stdio::quoted(&program.to_string_lossy());
        NotStarted {
            code: if is_missing { NOT_FOUND } else { CANNOT_START },
            problem: format!("cannot start {program}: {error}{advice}"),
        }
    })
}

/// Whether the system has refused an executable file because it is no program and has no `#!` line.
#[cfg(unix)]
fn is_script_without_interpreter(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::NOEXEC)
}

#[cfg(not(unix))]
fn is_script_without_interpreter(_: &io::Error) -> bool {
    false
}

/// Explains why the system reports a program as missing although a file with its name exists.
fn advice_if_present(program: &Path) -> &'static str {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let is_bare_name = program.parent() == Some(Path::new(""));
    let is_found = match is_bare_name {
        true => std::env::split_paths(&folders).any(|folder| folder.join(program).is_file()),
        false => program.is_file(),
    };
    match (is_found, program.is_file()) {
        (true, _) => {
            "; the file exists, but its interpreter does not: check its `#!` line, which must not end with a Windows line end"
        }
        (false, true) => "; for the file in this folder, write ./ before its name",
        (false, false) => "",
    }
}
