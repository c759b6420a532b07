//! Bounds the memory of the store. Copy this pattern to bound a state of your own.
//!
//! 1. The state machine counts its size as it applies commands, and publishes the count in an atomic.
//! 2. The function of `admission` compares the count with the quota, before a command enters the log.
//! 3. Commands that free memory are always admitted, so that clients can get below the quota again.
//!
//! **Invariant: `apply` never reads the quota.** The quota is a setting of one node. If `apply` refused a write
//! because of it, nodes with different settings would diverge. So the quota is soft: writes that were admitted
//! together are all applied, and can exceed it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use raft_rsm::Raft;

use super::Store;
use super::command::{Command, Version, Write};

/// The memory that the map needs for a key, in addition to the bytes of the key and its value. Without this
/// part, many short keys would take several times the quota.
const ENTRY_OVERHEAD_BYTES: u64 = 200;

/// Returns how much a key and its value count towards the quota.
pub(super) fn entry_bytes(key: &str, value: &[u8]) -> u64 {
    ENTRY_OVERHEAD_BYTES + key.len() as u64 + value.len() as u64
}

/// The quota of a node, and the size of its store.
#[derive(Debug, Default)]
pub(crate) struct Quota {
    bytes_max: Option<u64>,
    used_bytes: AtomicU64,
    /// The node. The reference is weak, because the node holds this quota.
    node: OnceLock<Weak<Raft<Store>>>,
}

impl Quota {
    pub(crate) fn new(bytes_max: Option<u64>) -> Quota {
        Quota { bytes_max, ..Quota::default() }
    }

    pub(crate) fn bytes_max(&self) -> Option<u64> {
        self.bytes_max
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn publish(&self, used_bytes: u64) {
        self.used_bytes.store(used_bytes, Ordering::Relaxed);
    }

    /// Lets the quota see the role of its node, until this future is dropped.
    pub(crate) async fn attach(self: Arc<Quota>, node: Raft<Store>) {
        let node = Arc::new(node);
        self.node.get_or_init(|| Arc::downgrade(&node));
        std::future::pending().await
    }

    /// A follower leaves the decision to the leader, which checks every command too. The follower may not have
    /// applied the latest deletions yet, and would then refuse a write for which there is room.
    fn is_on_follower(&self) -> bool {
        let status = self.node.get().and_then(Weak::upgrade).map(|node| node.status());
        status.is_some_and(|status| status.leader.is_some_and(|leader| leader != status.id))
    }

    /// Refuses a command that may add data to a full store.
    pub(super) fn check(&self, command: &Command) -> Result<(), String> {
        let used = self.used_bytes();
        let Some(max) = self.bytes_max.filter(|max| used >= *max) else { return Ok(()) };
        if !may_add_data(command) || self.is_on_follower() {
            return Ok(());
        }
        Err(format!(
            "the store is full: it takes {used} bytes, and its quota is {max}; delete keys, or restart the nodes with a higher --quota-bytes"
        ))
    }
}

/// Admission cannot see the state, so every write counts as growth, unless it only empties an existing key.
/// A client releases a simple lock in that way. The number of leases has a limit of its own.
fn may_add_data(command: &Command) -> bool {
    match command {
        Command::Put { value, version, .. }
        | Command::Set { value, version: Some(version), .. } => {
            !value.is_empty() || *version == Version::ABSENT
        }
        Command::Set { version: None, .. } | Command::Overwrite { .. } => true,
        Command::Transact(transaction) => {
            transaction.writes.iter().any(|write| matches!(write, Write::Put { .. }))
        }
        Command::Delete { .. }
        | Command::Grant { .. }
        | Command::KeepAlive { .. }
        | Command::Revoke { .. } => false,
    }
}
