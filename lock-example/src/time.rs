//! Futures that end early: after a time limit, or when another future completes.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use raft_rsm::Runtime;

/// How long `run` and `hold` let the store take to grant a free lock, even if `--wait` is shorter.
/// This leaves time to try other nodes and to elect a leader.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(4);

/// How often a prolonged wait checks whether it can end.
const CHECK_EACH: Duration = Duration::from_millis(10);

/// Completes when a client should stop waiting for a lock. That is after `wait` if the client has seen
/// another holder. Otherwise the lock may be free, so the wait goes on until `answer_within` has passed too.
pub(crate) async fn end_of_wait(
    runtime: &dyn Runtime,
    wait: Duration,
    answer_within: Duration,
    has_seen_others: impl Fn() -> bool,
) {
    let begun = runtime.now();
    runtime.sleep(wait).await;
    while !has_seen_others() && runtime.now().saturating_sub(begun) < answer_within {
        runtime.sleep(CHECK_EACH).await;
    }
}

/// Returns the result of `work`, or `None` if `timeout` passes first. `work` is then dropped.
pub(crate) async fn within<T>(
    runtime: &dyn Runtime,
    timeout: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    until(runtime.sleep(timeout), work).await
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

#[cfg(test)]
mod tests {
    use raft_rsm::runtime::ThreadRuntime;

    use super::*;

    #[test]
    fn wait_is_prolonged_only_until_a_holder_is_seen() {
        let checks = std::cell::Cell::new(0);
        let has_seen_others = || {
            checks.set(checks.get() + 1);
            checks.get() >= 3
        };
        let runtime = ThreadRuntime::new();
        let end = end_of_wait(&runtime, Duration::ZERO, test_support::TIME_LIMIT, has_seen_others);
        futures::executor::block_on(end);
        assert_eq!(checks.get(), 3);
    }
}
