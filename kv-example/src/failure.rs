//! The error of a command: one line on stderr and an exit code.

use std::fmt;
use std::process::ExitCode;

use crate::starting::StartArgs;
use crate::stdio::one_line;

/// Why a command failed, in one line that says what failed, where, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    kind: Kind,
    message: String,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Kind {
    Refused,
    Environment,
}

impl Failure {
    /// Creates the error of a request that the cluster refused, for example because a key does not
    /// exist or has another version. The exit code is 1.
    #[must_use]
    pub fn refused(message: impl fmt::Display) -> Failure {
        Failure { kind: Kind::Refused, message: one_line(&message.to_string()) }
    }

    /// Creates the error of a command with wrong arguments, or of a command for which a file, a
    /// port or a majority of the nodes is not available. The exit code is 2.
    #[must_use]
    pub fn environment(message: impl fmt::Display) -> Failure {
        Failure { kind: Kind::Environment, message: one_line(&message.to_string()) }
    }

    /// Like [`Failure::environment`], with the causes of the error in the message.
    pub(crate) fn caused(error: impl std::error::Error) -> Failure {
        let text = raft_rsm::with_causes(&error);
        Failure::environment(StartArgs::default().reword(
            &text,
            "--rejoin",
            "--init, --join and --rejoin",
        ))
    }

    /// Converts the error of an operator's request. If the operator lacks the required role, the
    /// result is [`Failure::refused`].
    pub(crate) fn of_request(error: &raft_rsm::ClientError) -> Failure {
        match matches!(error, raft_rsm::ClientError::NotAdmitted { .. }) {
            true => Failure::refused(error),
            false => Failure::environment(error),
        }
    }

    /// Returns the exit code: 1 for a refused request, 2 for wrong arguments or a missing resource.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(match self.kind {
            Kind::Refused => 1,
            Kind::Environment => 2,
        })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_message_stays_on_one_line() {
        assert_eq!(Failure::refused("no key a\nb").to_string(), "no key a b");
    }
}
