//! Recognizes the errors that a run expects, by their messages.
//!
//! These functions must read text. A panic carries only a message, and the variants of
//! [`raft_rsm::StopReason`] and [`StorageError`] describe their cause only in a string. The variant alone is
//! too broad: accepting every `StopReason::Machine`, for example, would hide real failures of a state machine.
//! So each function is a test's expectation about a message, and must change when that message changes.

use std::io::ErrorKind;

use raft_rsm::storage::StorageError;

use crate::hosts::PLANNED_PANIC;
use crate::observed::DATABASE_FAILED;

/// Returns whether `message` reports a panic that the test has planned.
pub(crate) fn is_planned_panic(message: &str) -> bool {
    message.contains(PLANNED_PANIC)
}

/// Returns whether `message` reports that a fault of the simulated disk has made a database fail.
pub(crate) fn is_database_failure(message: &str) -> bool {
    message.contains(DATABASE_FAILED)
}

/// Returns whether `message` reports that a database has failed because the simulated disk is full.
pub(crate) fn is_database_full(message: &str) -> bool {
    message.contains(&format!("{DATABASE_FAILED}: {}", ErrorKind::StorageFull))
}

/// Returns whether `message` reports that a running node has found damage in its rows. After a restart, the
/// damage may show first in a replay that differs.
pub(crate) fn is_damage_of_rows(message: &str) -> bool {
    ["a row does not match its checksum", "a row is lost", "their sum differs", "the first run did"]
        .iter()
        .any(|text| message.contains(text))
}

/// Returns whether `message` reports that a node needs a later version of the state machine than `offered`.
pub(crate) fn is_version_too_old(message: &str, offered: u32) -> bool {
    message.contains(&format!("this node offers only version {offered}"))
}

/// Returns whether `message` reports that a node has refused its program as changed.
pub(crate) fn is_refused_program(message: &str) -> bool {
    message.contains("RAFT_ACCEPT_CHANGE")
}

/// Returns whether `refusal` says that the node's database cannot be backed up. One such refusal is excluded:
/// the one for a node that has not started since a recovery.
pub(crate) fn is_database_unfit_for_backup(refusal: &StorageError) -> bool {
    let message = refusal.to_string();
    message.contains("this database cannot be backed up")
        && !message.contains("has not started since the recovery")
}

/// Returns whether `message` reports that a joining node has not learned the id of its cluster.
pub(crate) fn is_cluster_unknown(message: &str) -> bool {
    message.contains("the cluster to join is not known")
        || message.contains("belong to different clusters")
}

/// Returns whether `message` reports a full disk.
pub(crate) fn is_disk_full(message: &str) -> bool {
    message.contains(&ErrorKind::StorageFull.to_string())
}

/// Returns whether `waits_for` says that a node cannot open its storage on a full disk.
pub(crate) fn is_wait_for_room(waits_for: &str) -> bool {
    waits_for.starts_with("room on the disk (")
}
