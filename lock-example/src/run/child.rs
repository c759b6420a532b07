//! The command that runs under the lock, and the signals that are passed on to it.
//!
//! | file | content |
//! |---|---|
//! | `child.rs` | starts the command |
//! | `child/unix.rs` | signals, stops and reaps the processes of the command |
//! | `child/processes.rs` | finds the processes that the command has started |
//! | `child/signals.rs` | the signals that this process receives |
//! | `child/other.rs` | replaces the other files on systems without Unix signals |

#[cfg(not(unix))]
mod other;
#[cfg(unix)]
mod processes;
#[cfg(unix)]
mod signals;
#[cfg(unix)]
mod unix;

use std::ffi::OsString;
use std::io::ErrorKind;
use std::process::Command;

#[cfg(not(unix))]
pub(super) use self::other::{Child, Signals};
#[cfg(unix)]
pub(super) use self::signals::Signals;
#[cfg(unix)]
pub(super) use self::unix::Child;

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
    let mut command = Command::new(program);
    command.args(arguments).envs(variables.iter().copied());
    Child::spawn(command).map_err(|error| {
        let code = if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_START };
        let program = program.to_string_lossy();
        NotStarted {
            code,
            problem: format!("cannot start {}: {error}", raft_service::stdio::quoted(&program)),
        }
    })
}
