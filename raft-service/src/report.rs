//! The status of a node as JSON. The command line and HTTP use the same format.

#[doc(inline)]
pub use raft_dashboard::labels::{ROLES, refused, role};
use raft_dashboard::labels::{stall_warnings, tls_warnings};
use raft_rsm::raft_core::EntryId;
use raft_rsm::{CatchUp, Status, TableStatus, Trouble};
use serde_json::{Value, json};

use crate::stdio::one_line;

/// Returns the warnings that concern one node alone.
pub fn warnings(status: &Status) -> Vec<String> {
    let id = status.id;
    let forgetful = status.forgetful.iter().map(|member| {
        format!("node {id} has noticed that node {member} forgot acknowledged entries; do not start nodes from old copies of their disks")
    });
    let text = |trouble| match trouble {
        Trouble::CannotStore | Trouble::DiskFull => Some(format!("the disk of node {id} is full")),
        Trouble::MachineHangs | Trouble::Repairing | Trouble::Diverged => {
            Some(format!("node {id} {trouble}"))
        }
        Trouble::RefusesSnapshots => {
            let refusal = status.snapshot_refusal.as_ref()?.to_string();
            Some(format!("node {id} {trouble}: {}", one_line(&refusal)))
        }
        // These troubles need no warning, because the role and the leader in the status already show them.
        Trouble::Stopped | Trouble::Removed | Trouble::Waits | Trouble::NoLeader => None,
    };
    forgetful
        .chain(Trouble::all(status).filter_map(text))
        .chain(tls_warnings(status).iter().map(|text| format!("node {id} {}", one_line(text))))
        .chain(stalled_followers(status))
        .collect()
}

/// Returns a warning for each follower of this node that does not catch up.
pub fn stalled_followers(status: &Status) -> impl Iterator<Item = String> {
    stall_warnings(status).map(|(id, text)| format!("node {id} {}", one_line(&text)))
}

/// Returns the status of a node as JSON, in the form that `status --json` prints for each reachable
/// node. `address` is where the other nodes reach it. Later releases may add fields.
#[must_use]
pub fn status_json(address: &str, status: &Status) -> Value {
    json!({
        "id": status.id.0,
        "address": address,
        "reachable": true,
        "role": role(status),
        "term": status.term.0,
        "leader": status.leader.map(|leader| leader.0),
        "commit": status.commit.0,
        "applied": status.applied.0,
        "last": log_end_json(status.last),
        "lost": status.lost.map(log_end_json),
        "forgetful": status.forgetful.iter().map(|id| id.0).collect::<Vec<_>>(),
        "disk_full": status.disk_full,
        "machine_hangs": status.machine_hangs,
        "snapshot_refusal": status.snapshot_refusal,
        "catching_up": Value::from_iter(status.catching_up.iter().map(catch_up_json)),
        "tls": status.tls,
        "log_bytes": status.log_bytes,
        "snapshot": status.snapshot.map(|last| json!({
            "index": last.index.0,
            "term": last.term.0,
            "bytes": status.snapshot_bytes,
            "entries_since": status.applied.0.saturating_sub(last.index.0),
        })),
        "sessions": table_json(status.remembered.sessions),
        "names": table_json(status.remembered.names),
        "incarnation": status.incarnation.to_string(),
        "removed": status.is_removed(),
        "transferring": status.transferring.map(|to| to.0),
        "diverged": status.diverged.map(|diverged| json!({
            "peer": diverged.peer.0,
            "index": diverged.index.0,
        })),
        "refused": Value::from_iter(refused(status)),
        "version": status.version,
        "version_known": status.version_known,
        "library_version": status.library_version,
        "library_version_known": status.library_version_known,
        "version_waits_for": status.version_waits_for.iter().map(|id| id.0).collect::<Vec<_>>(),
    })
}

fn catch_up_json(catch_up: &CatchUp) -> Value {
    json!({
        "id": catch_up.id.0,
        "entries_behind": catch_up.entries_behind,
        "snapshot_received_bytes": catch_up.snapshot_received_bytes,
        "snapshot_bytes": catch_up.snapshot_bytes,
        "stalled": catch_up.stalled,
    })
}

fn table_json(table: TableStatus) -> Value {
    let TableStatus { count, count_max, bytes, bytes_max, .. } = table;
    json!({ "count": count, "count_max": count_max, "bytes": bytes, "bytes_max": bytes_max })
}

/// Returns the last entry of a log as a JSON object.
#[must_use]
pub fn log_end_json(id: EntryId) -> Value {
    json!({ "term": id.term.0, "index": id.index.0 })
}
