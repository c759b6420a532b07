//! The clusters that tests run in their own process: [`MemoryCluster`] and [`Site`]. Extend one of them instead
//! of writing another. "Test clusters" in `docs/internals/testing.md` says which one suits a test.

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
pub mod workload;

use raft_rsm::raft_core::{Envelope, Incarnation, Message, NodeId, Term};

pub use self::ahead::Ahead;
pub use self::counter::{Command, Counter, Probe, Seen};
pub use self::flaky::{Flaky, Hang};
pub use self::inline::{InlineRuntime, mix};
pub use self::lossy::{Loses, Lossy};
pub use self::memory::{
    ELECTION_TIMEOUT, HEARTBEAT_INTERVAL, LONG_ELECTION_TIMEOUT, MemoryCluster, On, Replica,
    slow_to_elect,
};
pub use self::site::{
    CLUSTER, Elections, GROUP, Kind, Site, connect_options, create_by_hand, node_ids, patient,
    patient_client, patient_limits,
};

/// Returns a message from incarnation 0 of `from`.
pub fn envelope(from: NodeId, to: NodeId, term: u64, message: Message) -> Envelope {
    Envelope { from, incarnation: Incarnation(0), is_meant: true, to, term: Term(term), message }
}

/// Asserts that `result` is an error whose text, with its causes, contains `words`.
#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(result: Result<T, impl std::error::Error>, words: &str) {
    let text = raft_rsm::with_causes(&result.unwrap_err());
    assert!(text.contains(words), "{text}");
}
