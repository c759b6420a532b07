//! Runs blocking work on threads outside the tokio runtime.

use std::time::Duration;

use raft_service::Failure;

use crate::data::{self, Stores};
use crate::task::JobSpec;

/// The time limit for the removal of the intermediate files of a job.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs blocking `work`, such as reading data, on a new thread, and returns its result.
///
/// # Errors
/// Returns an error if `work` panicked.
pub(crate) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let (sender, receiver) = futures::channel::oneshot::channel();
    let entered = cloud_context();
    std::thread::spawn(move || {
        let _entered = entered.as_ref().map(tokio::runtime::Handle::enter);
        // Sending fails if the future of the caller was dropped. The result is not needed then.
        let _ = sender.send(work());
    });
    receiver
        .await
        .map_err(|_| Failure::environment("the thread that reads or writes data has panicked"))
}

/// Deletes the contents of an output folder.
///
/// # Errors
/// Returns an error if the folder cannot be deleted completely.
pub(crate) async fn clear(output: String) -> Result<(), Failure> {
    spawn_blocking(move || data::clear(&Stores::new(), &output))
        .await?
        .map_err(Failure::environment)
}

/// Tries to delete the intermediate files of a job that did not succeed. Gives up after
/// [`CLEANUP_TIMEOUT`].
pub(crate) async fn abandon(spec: JobSpec) {
    let removed = spawn_blocking(move || data::abandon(&Stores::new(), &spec));
    if tokio::time::timeout(CLEANUP_TIMEOUT, removed).await.is_err() {
        tracing::warn!("the intermediate files of the job were not deleted within the time limit");
    }
}

/// Returns the current tokio runtime if the `cloud` feature is on, because the stores of this
/// feature need one. Otherwise returns `None`, because local folders are faster without a runtime.
pub(crate) fn cloud_context() -> Option<tokio::runtime::Handle> {
    if cfg!(feature = "cloud") { tokio::runtime::Handle::try_current().ok() } else { None }
}
