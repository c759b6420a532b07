//! The clusters that tests run in their own process.
//!
//! The workspace has three harnesses for such clusters. Extend one of them instead of writing another.
//!
//! | harness | runs | use it for |
//! |---|---|---|
//! | [`raft_rsm::testing::TestCluster`] | nodes in memory, as in the tests of users | state machines, and code on top of a node |
//! | [`MemoryCluster`] | nodes in memory, with a clock and faults that the test controls | elections, timeouts and partitions |
//! | [`Site`] | nodes or hosts on real files and sockets, started as users start them | starts, storages, transports and hosts |
//!
//! With [`on_each_kind!`], a test of a protection is written once, and runs on files, on a user's storage and on
//! hosts. `test_support::ProcessCluster` runs a cluster of processes.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by a panic")]
#![allow(missing_docs, reason = "only tests use this crate")]

mod ahead;
mod counter;
mod flaky;
mod inline;
mod lossy;
mod memory;
pub mod simulated;
mod site;
mod snapshots;

pub use self::ahead::Ahead;
pub use self::counter::{Command, Counter, Probe, Seen};
pub use self::flaky::{Flaky, Hang};
pub use self::inline::{InlineRuntime, mix};
pub use self::lossy::{Loses, Lossy};
pub use self::memory::{
    ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, LONG_ELECTION_TIMEOUT, MemoryCluster, Replica,
    slow_to_elect,
};
pub use self::site::{
    CLUSTER, Elections, GROUP, Kind, Site, connect_options, node_ids, patient, patient_client,
    patient_limits,
};

/// Asserts that `result` is an error whose text, with its causes, contains `words`.
#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(result: Result<T, impl std::error::Error>, words: &str) {
    let text = raft_rsm::with_causes(&result.unwrap_err());
    assert!(text.contains(words), "{text}");
}
