//! Creates the client of a worker, and the tokens of jobs.

use std::sync::Arc;
use std::time::Duration;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::{Addresses, Client, Runtime};
use raft_service::tls::client_options;

use crate::coordinator::Coordinator;
use crate::coordinator::limits::LEASE;

/// The default time limit of a worker's request.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a client for a worker, on threads of its own. Computation in the worker therefore does
/// not block the client.
pub(crate) fn worker_client(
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

/// Returns a random number of 128 bits, which is practically unique.
pub(crate) fn token() -> u128 {
    let runtime = ThreadRuntime::new();
    (u128::from(runtime.random()) << 64) | u128::from(runtime.random())
}
