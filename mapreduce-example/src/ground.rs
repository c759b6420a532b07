//! Creates clients of the coordinator, and runs blocking work on threads outside the tokio runtime.

use std::sync::Arc;
use std::time::Duration;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::{Addresses, Client, Cluster, Runtime};
use raft_service::tls::client_options;

use crate::coordinator::limits::LEASE;
use crate::coordinator::{Clerk, Coordinator};
use crate::data::{self, Stores};
use crate::failure::Failure;
use crate::task::JobSpec;

/// The default time limit of a worker's request.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for the removal of the intermediate files of a job.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a client that submits jobs and asks for their state. It runs on the caller's tokio runtime.
/// `deadline` is the time limit of each request.
///
/// # Errors
/// Returns an error if the caller is not on a tokio runtime.
pub fn clerk(cluster: &Cluster, deadline: Duration) -> Result<Clerk, Failure> {
    let runtime = tokio::runtime::Handle::try_current().map_err(Failure::environment)?;
    Ok(Clerk::new(
        client_options(Addresses::from(cluster)).deadline(deadline).tokio(runtime).connect(),
    ))
}

/// Creates a client for a worker, on threads of its own. Computation in the worker therefore does
/// not block the client.
#[must_use]
pub fn worker_client(cluster: &Cluster) -> (Arc<dyn Runtime>, Client<Coordinator>) {
    worker_client_of(cluster.into(), TIMEOUT)
}

pub(crate) fn worker_client_of(
    list: Addresses,
    timeout: Duration,
) -> (Arc<dyn Runtime>, Client<Coordinator>) {
    let runtime: Arc<dyn Runtime> = Arc::new(ThreadRuntime::new());
    // By default a call ends with the task lease, so that a leader that hangs does not hold the worker longer.
    let client = client_options(list)
        .deadline(timeout)
        .options(|options| options.call_timeout_max = Some(LEASE.max(timeout / 6)))
        .runtime(Arc::clone(&runtime))
        .connect();
    (runtime, client)
}

/// Runs blocking `work`, such as reading data, on a new thread, and returns its result.
///
/// # Errors
/// Returns an error if `work` panicked.
#[doc(alias = "spawn_blocking")]
pub async fn beside<T: Send + 'static>(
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
    beside(move || data::clear(&Stores::new(), &output)).await?.map_err(Failure::environment)
}

/// Tries to delete the intermediate files of a job that did not succeed. Gives up after
/// [`CLEANUP_TIMEOUT`].
pub(crate) async fn abandon(spec: JobSpec) {
    let removed = beside(move || data::abandon(&Stores::new(), &spec));
    if tokio::time::timeout(CLEANUP_TIMEOUT, removed).await.is_err() {
        tracing::warn!("the intermediate files of the job were not deleted within the time limit");
    }
}

/// Returns the current tokio runtime if the `cloud` feature is on, because the stores of this
/// feature need one. Otherwise returns `None`, because local folders are faster without a runtime.
#[must_use]
pub fn cloud_context() -> Option<tokio::runtime::Handle> {
    if cfg!(feature = "cloud") { tokio::runtime::Handle::try_current().ok() } else { None }
}

/// Returns a random number of 128 bits, which is practically unique.
#[must_use]
pub fn token() -> u128 {
    let runtime = ThreadRuntime::new();
    (u128::from(runtime.random()) << 64) | u128::from(runtime.random())
}
