//! The result of a process, and assertions about it.

use std::fmt;
use std::process::{Command, Output};

use crate::Process;

/// The exit code and the output of a process that has ended.
pub struct Ran {
    /// The exit code, or `None` if a signal has ended the process.
    pub code: Option<i32>,
    /// The output on stdout.
    pub stdout: Vec<u8>,
    /// The output on stderr.
    pub stderr: String,
}

impl Ran {
    /// Runs a command without input, and waits until it ends.
    #[track_caller]
    pub fn of(command: &mut Command) -> Ran {
        Process::start(command).end()
    }

    /// Returns stdout as text.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).expect("UTF-8")
    }

    /// Returns stdout as JSON.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts that the process succeeded.
    #[track_caller]
    pub fn ok(self) -> Ran {
        assert_eq!(self.code, Some(0), "{self:?}");
        self
    }

    /// Asserts that the process failed with this code, and with one line on stderr that contains
    /// all `parts`.
    #[track_caller]
    pub fn fails(&self, code: i32, parts: &[&str]) {
        self.fails_last(code, parts);
        assert_eq!(self.stderr.lines().count(), 1, "{self:?}");
    }

    /// Like [`Ran::fails`], but other lines may precede the error.
    #[track_caller]
    pub fn fails_last(&self, code: i32, parts: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        let last = self.stderr.lines().last().unwrap_or_default();
        assert!(last.starts_with("error: "), "{self:?}");
        for part in parts {
            assert!(last.contains(part), "no {part:?} in {self:?}");
        }
    }
}

impl From<Output> for Ran {
    fn from(Output { status, stdout, stderr }: Output) -> Ran {
        Ran { code: status.code(), stdout, stderr: String::from_utf8_lossy_owned(stderr) }
    }
}

impl fmt::Debug for Ran {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stdout = String::from_utf8_lossy(&self.stdout);
        write!(f, "code {:?}, stdout {stdout:?}, stderr {:?}", self.code, self.stderr)
    }
}
