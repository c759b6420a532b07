//! The reasons why a node takes no part in its cluster yet.
//!
//! [`crate::Status::waits_for`] shows the reason as a text for people. The library's own decisions depend only
//! on the [`WaitKind`], which the handle stores beside the status.
//!
//! Both the driver and the tasks in `start/` report waits. Invariant: those tasks never replace or clear a
//! wait of the driver. Suppose that the driver reports that the node has acted as the leader on an old copy
//! of its data. The task in `start/auto/rejoin.rs` still sees the node as a member, and so reports once a
//! second that the node does not wait. If this cleared the driver's wait, the node would look ready although
//! it ignores all packets.

use std::sync::atomic::{AtomicU8, Ordering};

/// The text of the wait for a hanging disk. That wait has no [`WaitKind`], because no decision depends on it. The
/// status shows it only while the node has no other wait.
pub(super) const HANGING_DISK: &str = "its disk, which hangs: a write or a read of the log has taken longer than \
                                       write_stall_max; check the disk, or replace the node";

/// The reason why a node waits, for example a full disk.
#[derive(Debug)]
pub(crate) struct Wait {
    pub(crate) kind: WaitKind,
    /// The value of [`crate::Status::waits_for`]. It completes the sentence "The node waits for".
    pub(crate) text: String,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitKind {
    /// The node has not found its cluster, or has not been admitted to it yet. This kind is also used if the
    /// node has founded a cluster alone, but another cluster lists it as a member (`start/auto/claims.rs`).
    Cluster,
    /// The disk is too full to open or create the data directory.
    Room,
    /// The node needs other nodes: their upgrade, or with [`crate::Options::verify_start`] their answers or log
    /// entries.
    Verification,
    /// The node has started from an old copy of its data and has acted as the leader, so only an operator can
    /// end the wait.
    Forked,
    /// The node has no entries yet, and a peer has another service or other migrations.
    Program,
}

impl Wait {
    pub(crate) fn for_cluster(text: String) -> Wait {
        Wait { kind: WaitKind::Cluster, text }
    }
}

impl WaitKind {
    /// Whether the driver reports this wait. Only the driver may then replace it.
    pub(crate) fn is_of_driver(self) -> bool {
        match self {
            WaitKind::Verification | WaitKind::Forked | WaitKind::Program => true,
            WaitKind::Cluster | WaitKind::Room => false,
        }
    }
}

/// An `Option<WaitKind>` in one byte. It is accessed only under the status lock, which orders all accesses.
#[derive(Default)]
pub(super) struct AtomicWaitKind(AtomicU8);

impl AtomicWaitKind {
    pub(super) fn load(&self) -> Option<WaitKind> {
        match self.0.load(Ordering::Relaxed) {
            1 => Some(WaitKind::Cluster),
            2 => Some(WaitKind::Room),
            3 => Some(WaitKind::Verification),
            4 => Some(WaitKind::Forked),
            5 => Some(WaitKind::Program),
            _ => None,
        }
    }

    pub(super) fn store(&self, kind: Option<WaitKind>) {
        // A new variant does not compile until it has a number here. Add that number to `load` too.
        let number = match kind {
            None => 0,
            Some(WaitKind::Cluster) => 1,
            Some(WaitKind::Room) => 2,
            Some(WaitKind::Verification) => 3,
            Some(WaitKind::Forked) => 4,
            Some(WaitKind::Program) => 5,
        };
        self.0.store(number, Ordering::Relaxed);
    }
}
