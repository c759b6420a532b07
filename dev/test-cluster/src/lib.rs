//! The clusters that tests run in their own process. `test_support::ProcessCluster` runs a cluster of
//! processes.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by a panic")]
#![allow(missing_docs, reason = "only tests use this crate")]

mod ahead;
mod counter;
mod flaky;
mod inline;
mod memory;
pub mod simulated;

pub use self::ahead::Ahead;
pub use self::counter::{Command, Counter, Probe, Seen};
pub use self::flaky::{Flaky, Hang};
pub use self::inline::{InlineRuntime, mix};
pub use self::memory::{
    ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, LONG_ELECTION_TIMEOUT, MemoryCluster, Replica,
    slow_to_elect,
};

/// Asserts that `result` is an error whose text, with its causes, contains `words`.
#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(result: Result<T, impl std::error::Error>, words: &str) {
    let text = raft_rsm::with_causes(&result.unwrap_err());
    assert!(text.contains(words), "{text}");
}
