//! The error of a command: one line on stderr, and an exit code.

use std::fmt;
use std::process::ExitCode;

use crate::coordinator::ClerkError;

/// The error of a command: a message of one line that says what failed, where, and what to do.
// This type wraps `raft_service::Failure` instead of re-exporting it. A program may implement one trait
// both for this type and for the `Failure` of `kv-example`, which compiles only while they are different
// types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure(raft_service::Failure);

impl Failure {
    /// Creates an error for a job that failed or was cancelled, or for a request that the
    /// coordinator refused. Exit code 1.
    #[must_use]
    pub fn refused(message: impl fmt::Display) -> Failure {
        Failure(raft_service::Failure::refused(message))
    }

    /// Creates an error for an invalid command line, or for something that is not available: a
    /// file, a port, or a majority of the coordinator nodes. Exit code 2.
    #[must_use]
    pub fn environment(message: impl fmt::Display) -> Failure {
        Failure(raft_service::Failure::environment(message))
    }

    /// Returns the exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        self.0.exit_code()
    }

    /// Begins the message with `done`, which says what the command had done before it failed.
    pub(crate) fn after(self, done: &str) -> Failure {
        Failure(self.0.after(done))
    }

    /// Prints the error on stderr, and returns its exit code.
    pub(crate) fn report(self) -> ExitCode {
        self.0.report()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for Failure {}

impl From<raft_service::Failure> for Failure {
    fn from(failure: raft_service::Failure) -> Failure {
        Failure(failure)
    }
}

impl From<ClerkError> for Failure {
    fn from(error: ClerkError) -> Failure {
        match error {
            ClerkError::Refused(_)
            | ClerkError::Client(raft_rsm::ClientError::NotAdmitted { .. })
            | ClerkError::NoJob
            | ClerkError::HasEnded
            | ClerkError::HasNotEnded => Failure::refused(error),
            ClerkError::Client(_) | ClerkError::Unfit => Failure::environment(error),
        }
    }
}
