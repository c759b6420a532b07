//! The processes of the command: signals them, stops them, and waits for their end.

use std::io::{self, IsTerminal};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use raft_service::stdio::tell;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal as Number, WaitOptions, WaitStatus, getpgid, getpgrp, getpid, kill_process,
    kill_process_group, test_kill_process_group, wait,
};
use tokio::signal::unix::{Signal as Listener, SignalKind, signal};
use tokio::time::Instant;

use super::processes::{Process, descendants};
use super::watchdog::Watchdog;
use super::{SIGNALLED, Signal};

/// The interval at which this process checks whether the processes of the command have ended or
/// stopped. The system sends no notification of that.
const POLL: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_secs(1);

/// How long a program is given to suspend itself after Ctrl-Z, before it gets SIGSTOP. An editor, for
/// example, needs time to restore the terminal.
const STOP_MAX: Duration = Duration::from_millis(500);

/// A running command. Dropping it kills the command.
pub(in crate::run) struct Child {
    pid: Pid,
    /// The exit status of the command. `None` while the command runs.
    status: Option<WaitStatus>,
    /// The command's own process group, if it has one.
    group: Option<Pid>,
    /// Receives a signal when a child process of this process has ended.
    changes: Listener,
    watchdog: Watchdog,
}

impl Child {
    /// Starts the command.
    ///
    /// At a terminal, the command stays in the process group of this process, as it would without
    /// `lock-example run`. So the command can read from the terminal, and keys such as Ctrl-C reach it.
    /// Without a terminal, the command gets its own process group, so that one signal reaches all of its
    /// processes.
    pub(super) fn spawn(mut command: Command) -> io::Result<Child> {
        let has_terminal = Process::current().is_some_and(|process| process.terminal != 0);
        let has_group = !has_terminal && !io::stdin().is_terminal();
        if has_group {
            command.process_group(0);
        }
        adopt_orphans();
        let changes = signal(SignalKind::child())?;
        let failed = |error| io::Error::other(format!("its watchdog does not start: {error}"));
        let mut watchdog = Watchdog::start().map_err(failed)?;
        watchdog.mark(&mut command);
        let pid = Pid::from_child(&command.spawn()?);
        watchdog.watch(Some(pid));
        Ok(Child { pid, status: None, group: has_group.then_some(pid), changes, watchdog })
    }

    /// Waits until the command itself has ended, and returns its exit code.
    pub(in crate::run) async fn ended(&mut self) -> io::Result<u8> {
        loop {
            let has_children = self.reap();
            match self.status {
                Some(status) => return Ok(code(status)),
                None if has_children => self.changes.recv().await,
                None => return Err(Errno::CHILD.into()),
            };
        }
    }

    /// Collects the exit status of each child process that has ended. Otherwise they would remain
    /// as zombies. Returns whether this process still has child processes.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some((pid, status))) if status.stopped() => self.follow(pid),
                Ok(Some((pid, status))) if pid == self.pid => {
                    self.status = Some(status);
                    self.watchdog.watch(self.group);
                }
                Ok(Some((pid, status))) if pid == self.watchdog.pid() => {
                    if let Err(error) = self.watchdog.replace(status.signaled()) {
                        tell(&format!(
                            "error: the command is killed, because it has no watchdog: {error}"
                        ));
                        self.kill();
                    }
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// If the command runs at a terminal and has suspended itself, suspends this process too. The shell
    /// watches only this process, and shows its prompt again only once this process is suspended.
    fn follow(&self, stopped: Pid) {
        if stopped == self.pid && self.group.is_none() {
            let _ = kill_process(getpid(), Number::TSTP);
        }
    }

    /// Returns whether a signal has ended the command. In that case the command had no chance to end the
    /// processes that it started, so this function tells those processes to end.
    pub(in crate::run) fn was_signalled(&mut self) -> bool {
        let signal = self.status.and_then(WaitStatus::terminating_signal);
        // Do not send SIGTERM after SIGINT or SIGQUIT. These signals usually come from a key such as
        // Ctrl-C, for which the terminal has already signalled all processes of the command.
        let keys = [Number::INT, Number::QUIT].map(Number::as_raw);
        if signal.is_some_and(|signal| !keys.contains(&signal)) {
            self.terminate();
        }
        signal.is_some()
    }

    /// Waits until all processes that the command has started have ended, except daemons. Call this
    /// after the command itself has ended.
    pub(in crate::run) async fn gone(&mut self) {
        let mut pause = POLL;
        while self.has_left_others() {
            // The processes may run for hours, and the last one is usually a child of this process.
            let _ = tokio::time::timeout(pause, self.changes.recv()).await;
            pause = (2 * pause).min(POLL_MAX);
        }
    }

    /// Kills all processes that the command has started, except daemons, and waits for their end.
    /// This includes processes that start while the others are being killed.
    pub(in crate::run) async fn killed(&mut self) {
        while self.has_left_others() {
            self.kill();
            tokio::time::sleep(POLL).await;
        }
    }

    fn has_left_others(&mut self) -> bool {
        // Any error other than `SRCH` means that the group still has processes, but this process
        // may not signal them.
        let has_processes = |group| test_kill_process_group(group) != Err(Errno::SRCH);
        let has_children = self.reap();
        has_children && !self.processes().is_empty() || self.group.is_some_and(has_processes)
    }

    /// Forwards a received signal to the command. Does nothing if the terminal has sent the signal to the
    /// command as well. Returns whether the command was told to end.
    pub(in crate::run) fn pass_on(&mut self, signal: Signal) -> bool {
        match signal {
            Signal::Interrupt | Signal::Quit if self.gets_terminal_signals() => return false,
            Signal::Interrupt => self.send(Number::INT),
            // Many programs do not end when they receive SIGHUP or SIGQUIT, but use them for other
            // purposes. So the command gets SIGTERM instead.
            Signal::Hangup | Signal::Quit | Signal::Terminate => self.terminate(),
            // Each program gives SIGUSR1 and SIGUSR2 its own meaning. Send them only to the command, and
            // not to its child processes, which would end if they have no handler.
            Signal::User1 => self.send_to_command(Number::USR1),
            Signal::User2 => self.send_to_command(Number::USR2),
            Signal::Suspend => {}
        }
        signal.asks_to_end()
    }

    /// Returns whether keys such as Ctrl-C signal both the command and this process.
    fn gets_terminal_signals(&self) -> bool {
        let is_foreground =
            |process: Process| process.terminal == 0 || process.foreground == process.group;
        // Some commands, such as `timeout`, move to a process group of their own.
        let has_moved = getpgid(Some(self.pid)).is_ok_and(|group| group != getpgrp());
        self.group.is_none() && !has_moved && Process::current().is_none_or(is_foreground)
    }

    /// Tells the command to end, together with the processes that it has started. Also resumes any of these
    /// processes that are stopped, so that they can end.
    pub(in crate::run) fn terminate(&mut self) {
        self.send(Number::TERM);
        self.resume();
    }

    pub(in crate::run) fn kill(&mut self) {
        self.send(Number::KILL);
    }

    pub(in crate::run) fn resume(&mut self) {
        self.send(Number::CONT);
    }

    /// Suspends the command's processes. Returns when they are all suspended, or after a time limit.
    pub(in crate::run) async fn stop(&mut self) {
        if !self.gets_terminal_signals() {
            self.send(Number::TSTP);
        }
        let begin = Instant::now();
        while begin.elapsed() < 2 * STOP_MAX && !self.processes().iter().all(Process::is_stopped) {
            if begin.elapsed() > STOP_MAX {
                self.send(Number::STOP);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Signals the command and the processes that it has started, except daemons.
    fn send(&self, signal: Number) {
        // List the processes before sending the signal. The command may react by starting helper
        // processes, for example to delete its files, and the signal must not reach those.
        let processes = self.processes();
        match self.group {
            // An error means that the processes have just ended.
            Some(group) => drop(kill_process_group(group, signal)),
            None => self.send_to_command(signal),
        }
        let group = self.group.map(Pid::as_raw_pid);
        let is_reached =
            |process: &Process| process.pid() == Some(self.pid) || group == Some(process.group);
        for pid in processes.iter().filter(|process| !is_reached(process)).filter_map(Process::pid)
        {
            let _ = kill_process(pid, signal);
        }
    }

    fn send_to_command(&self, signal: Number) {
        // Once the command has ended, the system may have given its process id to another process.
        if self.status.is_none() {
            let _ = kill_process(self.pid, signal);
        }
    }

    fn processes(&self) -> Vec<Process> {
        let mut processes = descendants(self.pid);
        processes.retain(|process| process.pid() != Some(self.watchdog.pid()));
        processes
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if self.status.is_none() {
            self.kill();
        }
    }
}

/// Makes this process a subreaper: it becomes the parent of all orphaned processes of the command,
/// and so can find them. Only Linux supports this.
fn adopt_orphans() {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

fn code(status: WaitStatus) -> u8 {
    let number = |number: i32| u8::try_from(number).unwrap_or(u8::MAX);
    match status.exit_status() {
        Some(code) => number(code),
        None => SIGNALLED.saturating_add(status.terminating_signal().map_or(0, number)),
    }
}
