//! The command and the signals on systems without Unix signals. The only way to end a process is to
//! kill it.

use std::io;
use std::process::Command;
use std::time::Duration;

use super::{SIGNALLED, Signal};

/// A running command. Dropping it kills the command.
pub(in crate::run) struct Child(tokio::process::Child);

impl Child {
    pub(super) fn spawn(command: Command) -> io::Result<Child> {
        tokio::process::Command::from(command).kill_on_drop(true).spawn().map(Child)
    }

    pub(in crate::run) async fn ended(&mut self) -> io::Result<u8> {
        let code = self.0.wait().await?.code();
        Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
    }

    pub(in crate::run) fn was_signalled(&mut self) -> bool {
        false
    }

    pub(in crate::run) async fn gone(&mut self) {}

    pub(in crate::run) async fn killed(&mut self) {}

    /// Does nothing, because the system sends Ctrl-C to the command too.
    pub(in crate::run) fn pass_on(&mut self, _: Signal) -> bool {
        false
    }

    pub(in crate::run) fn terminate(&mut self) {
        self.kill();
    }

    pub(in crate::run) fn kill(&mut self) {
        let _ = self.0.start_kill();
    }

    pub(in crate::run) async fn stop(&mut self) {}

    pub(in crate::run) fn resume(&mut self) {}
}

impl Signal {
    /// Returns the exit code of a process that Ctrl-C has ended.
    pub(in crate::run) fn exit_code(self) -> u8 {
        SIGNALLED + 2
    }
}

/// Receives Ctrl-C.
pub(in crate::run) struct Signals;

impl Signals {
    #[expect(clippy::unnecessary_wraps, reason = "as on Unix")]
    pub(in crate::run) fn new() -> io::Result<Signals> {
        Ok(Signals)
    }

    pub(in crate::run) async fn next(&mut self) -> Signal {
        // Without a console, no signal can arrive.
        match tokio::signal::ctrl_c().await {
            Ok(()) => Signal::Interrupt,
            Err(_) => std::future::pending().await,
        }
    }

    pub(in crate::run) async fn end(&mut self) -> Signal {
        self.next().await
    }

    pub(in crate::run) async fn stop(&mut self, _: Option<Duration>) {}
}
