//! Futures that end early: after a time limit, or when another future completes.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use raft_rsm::Runtime;

/// Returns the result of `work`, or `None` if `timeout` passes first. `work` is then dropped.
pub(crate) async fn within<T>(
    runtime: &dyn Runtime,
    timeout: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), runtime.sleep(timeout)).await {
        Either::Left((done, _)) => Some(done),
        Either::Right(_) => None,
    }
}

/// Returns the result of `work`, or `None` if `end` completes first. `work` is then dropped.
pub(crate) async fn until<T>(
    end: impl Future<Output = ()>,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), pin!(end)).await {
        Either::Left((done, _)) => Some(done),
        Either::Right(_) => None,
    }
}
