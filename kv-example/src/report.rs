//! The status of a node as JSON, for programs that were written for release 0.1.0 or 0.1.1.

use raft_rsm::raft_core::EntryId;
use raft_rsm::{Role, Status};
pub use raft_service::status_json;
use serde_json::{Value, json};

/// Returns how many messages and requests the node has refused, by reason. In a healthy cluster,
/// these numbers do not grow.
#[must_use]
pub fn refused(status: &Status) -> [(&'static str, u64); 14] {
    let refused = &status.refused;
    let counters = &status.counters;
    [
        ("packets", refused.packets),
        ("packets_senseless", refused.packets_senseless),
        ("chunks_damaged", refused.chunks_damaged),
        ("snapshots_too_long", refused.snapshots_too_long),
        ("snapshots_by_peers", refused.snapshots_by_peers),
        ("requests", refused.requests),
        ("misaddressed", counters.misaddressed),
        ("forgotten_incarnations", counters.forgotten_incarnations),
        ("malformed", counters.malformed),
        ("second_leader", counters.second_leader),
        ("conflicts_with_committed", counters.conflicts_with_committed),
        ("acknowledged_unsent", counters.acknowledged_unsent),
        ("appends_dropped", counters.appends_dropped),
        ("snapshots_refused", counters.snapshots_refused),
    ]
}

/// All values that [`role`] returns.
pub const ROLES: [&str; 5] = ["follower", "pre-candidate", "candidate", "leader", "stopped"];

/// Returns the role of a node as one word.
#[must_use]
pub fn role(status: &Status) -> &'static str {
    if !status.running {
        return "stopped";
    }
    match status.role {
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
    }
}

/// Returns the last entry of a log as a JSON object.
#[must_use]
pub fn log_end_json(id: EntryId) -> Value {
    json!({ "term": id.term.0, "index": id.index.0 })
}
