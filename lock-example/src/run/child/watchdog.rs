//! Kills the command if `run` is killed, because the lock then passes on.
//!
//! A process cannot react to SIGKILL. So `run` first starts a second copy of this program, the *watchdog*, and keeps
//! a pipe to it. The system closes the pipe when `run` dies. The watchdog has a process group of its own, so that it
//! survives a signal to the group of `run`. If only the watchdog is killed, `run` starts another.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::SystemTime;

use rustix::process::{Pid, Signal as Number, kill_process, kill_process_group};

use super::processes::{Process, marked};

/// The first argument of the watchdog. The second is the mark.
const ARGUMENT: &str = "watch-over-command";

/// The environment variable by which the watchdog finds the command's processes, even if their parents have ended.
const MARK_VARIABLE: &str = "LOCK_RUN";

/// The limit on the searches for processes that started while the others were being stopped.
const SEARCHES_MAX: usize = 100;

/// A running watchdog. Dropping it ends the watchdog, and leaves the command alone.
pub(super) struct Watchdog {
    process: Child,
    mark: String,
    /// The id that the watchdog has been told last.
    command: Option<Pid>,
    /// Once the watchdog is reaped, the system may give its id to another process.
    is_reaped: bool,
}

impl Watchdog {
    pub(super) fn start() -> io::Result<Watchdog> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mark = format!("{}-{}", std::process::id(), now.as_nanos());
        Ok(Watchdog { process: spawn(&mark)?, mark, command: None, is_reaped: false })
    }

    pub(super) fn mark(&self, command: &mut Command) {
        command.env(MARK_VARIABLE, &self.mark);
    }

    pub(super) fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    /// Tells the watchdog the id of the command and of its group, or that this id is no longer in use.
    pub(super) fn watch(&mut self, command: Option<Pid>) {
        self.command = command;
        if let Some(pipe) = &mut self.process.stdin {
            // After an error the watchdog is dead, and its successor gets the id.
            let _ = pipe.write_all(format!("{}\n", Pid::as_raw(command)).as_bytes());
        }
    }

    /// Replaces a watchdog that has been reaped. A watchdog that has exited by itself would do so again.
    pub(super) fn replace(&mut self, was_killed: bool) -> io::Result<()> {
        self.is_reaped = true;
        if !was_killed {
            return Err(io::Error::other("it has exited"));
        }
        self.process = spawn(&self.mark)?;
        self.is_reaped = false;
        self.watch(self.command);
        Ok(())
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if !self.is_reaped {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

fn spawn(mark: &str) -> io::Result<Child> {
    // This link leads to the running program even if an upgrade has replaced its file.
    let own = PathBuf::from("/proc/self/exe");
    let mut watchdog = Command::new(if own.exists() { own } else { std::env::current_exe()? });
    // With another name, the watchdog survives `pkill -9 lock-example`.
    watchdog.arg0("lock-watchdog").args([ARGUMENT, mark]).process_group(0);
    watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Does the work of the watchdog if `args` is its command line, and returns whether it is.
pub(crate) fn act_as_watchdog(args: &[OsString]) -> bool {
    let [_, argument, mark] = args else { return false };
    if argument != ARGUMENT {
        return false;
    }
    let last = io::stdin().lines().map_while(Result::ok).last();
    let id = last.and_then(|line| line.parse().ok()).filter(|id| *id > 1);
    kill_all(id.and_then(Pid::from_raw), mark);
    true
}

/// Stops all processes before it kills any. Otherwise one could start another unseen, or react to the end of its child.
fn kill_all(command: Option<Pid>, mark: &OsStr) {
    let variable = [MARK_VARIABLE.as_bytes(), b"=", mark.as_encoded_bytes()].concat();
    let mut stopped = BTreeSet::new();
    for _ in 0..SEARCHES_MAX {
        let count = stopped.len();
        for pid in marked(command, &variable).iter().filter_map(Process::pid) {
            if stopped.insert(pid.as_raw_pid()) {
                let _ = kill_process(pid, Number::STOP);
            }
        }
        if stopped.len() == count {
            break;
        }
    }
    // Without `/proc`, only these two signals reach the command.
    if let Some(command) = command {
        let _ = kill_process_group(command, Number::KILL);
        let _ = kill_process(command, Number::KILL);
    }
    for pid in stopped.into_iter().filter_map(Pid::from_raw) {
        let _ = kill_process(pid, Number::KILL);
    }
}
