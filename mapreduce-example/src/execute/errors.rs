//! Turns errors and panics of a job's code into task errors that name the task, the input or the
//! key.

use crate::job::catch_panic;
use crate::task::TaskError;

/// Runs job code that returns a `Result`. Turns its errors and panics into [`TaskError::Failed`].
pub(super) fn try_job<T>(call: impl FnOnce() -> Result<T, String>) -> Result<T, TaskError> {
    catch_panic(call).flatten().map_err(TaskError::Failed)
}

/// Prepends `place` to the message of a failure.
pub(super) fn with_place<T>(
    place: impl FnOnce() -> String,
    outcome: Result<T, TaskError>,
) -> Result<T, TaskError> {
    outcome.map_err(|error| match error {
        TaskError::Failed(text) => TaskError::Failed(format!("{}: {text}", place())),
        TaskError::LostMap(_) | TaskError::Stopped => error,
    })
}
