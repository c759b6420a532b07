//! The error of a command: one line on stderr and an exit code.

use std::fmt;
use std::path::Path;
use std::process::ExitCode;

use raft_rsm::ClientError;
use raft_rsm::host::GroupError;
use serde_json::{Value, json};

use crate::node::starting::StartArgs;
use crate::stdio::{finish, one_line, tell_error};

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
    /// Creates the error of a request that the cluster refused, for example because a role is
    /// missing or a condition does not hold. The exit code is 1.
    #[must_use]
    pub fn refused(message: impl fmt::Display) -> Failure {
        Failure { kind: Kind::Refused, message: one_line(&message.to_string()) }
    }

    /// Creates the error for wrong arguments, or for an unavailable resource, such as a file, a port or a
    /// majority of the nodes. The exit code is 2.
    #[must_use]
    pub fn environment(message: impl fmt::Display) -> Failure {
        Failure { kind: Kind::Environment, message: one_line(&message.to_string()) }
    }

    /// Like [`Failure::environment`], with the causes of the error in the message.
    pub(crate) fn caused(error: impl std::error::Error + 'static) -> Failure {
        Failure::environment(match <dyn std::error::Error>::downcast_ref(&error) {
            Some(error) => StartArgs::default().describe(error),
            None => raft_rsm::with_causes(&error),
        })
    }

    /// Begins the message with `done`, which says what the command had done before it failed.
    #[must_use]
    pub fn after(self, done: &str) -> Failure {
        Failure { message: one_line(&format!("{done}: {}", self.message)), ..self }
    }

    /// Names `place`, such as a URL, instead of its temporary `copy`, which is gone when the user reads the error.
    pub(crate) fn naming(self, place: &Path, copy: &Path) -> Failure {
        let message = self.message.replace(&*copy.to_string_lossy(), &place.to_string_lossy());
        Failure { message, ..self }
    }

    /// Prints the error on stderr, and returns its exit code.
    pub fn report(self) -> ExitCode {
        tell_error(&self.message);
        finish();
        self.exit_code()
    }

    /// Returns the exit code: 1 for a refused request, 2 for wrong arguments or a missing resource.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code())
    }

    fn code(&self) -> u8 {
        match self.kind {
            Kind::Refused => 1,
            Kind::Environment => 2,
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({ "error": self.message, "exit": self.code() })
    }
}

/// If the cluster has refused the request, the error becomes [`Failure::refused`]. Any other error becomes
/// [`Failure::environment`].
impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        let is_refused = matches!(
            error,
            ClientError::NotAdmitted { .. } | ClientError::TooLarge { .. } | ClientError::NameTaken
        );
        if is_refused { Failure::refused(error) } else { Failure::environment(error) }
    }
}

/// [`GroupError::Unavailable`] becomes [`Failure::environment`], and any other error [`Failure::refused`].
impl From<GroupError> for Failure {
    fn from(error: GroupError) -> Failure {
        let is_temporary = matches!(error, GroupError::Unavailable(..));
        if is_temporary { Failure::environment(error) } else { Failure::refused(error) }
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
