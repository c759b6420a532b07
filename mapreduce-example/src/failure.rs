//! The error of a command: one line on stderr, and an exit code.

use std::fmt;
use std::process::ExitCode;

use crate::coordinator::ClerkError;
use crate::stdio::one_line;

/// The error of a command: a message of one line that says what failed, where, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    code: u8,
    message: String,
}

impl Failure {
    /// Creates an error for a job that failed or was cancelled, or for a request that the
    /// coordinator refused. Exit code 1.
    #[must_use]
    pub fn refused(message: impl fmt::Display) -> Failure {
        Failure { code: 1, message: one_line(&message.to_string()) }
    }

    /// Creates an error for an invalid command line, or for something that is not available: a
    /// file, a port, or a majority of the coordinator nodes. Exit code 2.
    #[must_use]
    pub fn environment(message: impl fmt::Display) -> Failure {
        Failure { code: 2, message: one_line(&message.to_string()) }
    }

    /// Prefixes the message with `what`, which describes what the command had done before it
    /// failed.
    #[must_use]
    pub(crate) fn after(self, what: &str) -> Failure {
        Failure { code: self.code, message: one_line(&format!("{what}: {}", self.message)) }
    }

    /// Returns the exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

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
