//! Simulates an operator who deletes or replaces the data directory of a running node.
//!
//! The node must stop by itself. The operator then treats it like a node that has lost its disk.

use std::time::Duration;

use raft_rsm::raft_core::NodeId;

use super::Nemesis;
use super::operator::POLL_INTERVAL;
use crate::event::{Crash, Event};

/// How long a node is allowed to keep running without its directory. Time in which the node is paused does
/// not count.
const NOTICE_WITHIN: Duration = Duration::from_millis(1500);

impl Nemesis {
    /// Sometimes deletes or replaces the directory of a node whose disk is about to be wiped.
    /// Returns when the node has stopped, or at the time `end`. The caller must then wipe the disk
    /// at once.
    pub(super) async fn lose_directory(&self, id: NodeId, end: Duration) {
        let disk = self.cluster.disk(id);
        let kind = match self.cluster.random_of(id, "directory").index(5) {
            2 | 3 => {
                disk.hide_names();
                "deleted directory"
            }
            1 | 4 => {
                disk.replace_files_by_copies();
                "replaced directory"
            }
            _ => return,
        };
        self.active().down.add(id);
        self.cluster.set_directory_lost(id, true);
        self.expect_stop(id, kind, end).await;
        self.cluster.set_directory_lost(id, false);
        self.active().down.remove(&id);
    }

    /// Reports the fault `kind`, and waits until the node's process ends. If the node still runs at
    /// the time `end`, the operator kills it.
    async fn expect_stop(&self, id: NodeId, kind: &'static str, end: Duration) {
        let cluster = &self.cluster;
        self.emit(Event::Fault { kind, what: format!("node {id}") });
        // A node that runs on the user-defined storage in `minimal_storage.rs` cannot notice replaced files,
        // because that storage does not implement the optional method `Storage::check`.
        let can_notice = !(cluster.has_own_storage(id) && cluster.disk(id).files_are_replaced());
        let life = cluster.life(id);
        let mut ran_for = Duration::ZERO;
        while cluster.life(id) == life && cluster.now() < end {
            if !self.active().paused.contains(&id)
                && cluster.status(id).is_some_and(|status| status.running)
            {
                if ran_for > NOTICE_WITHIN {
                    let what = format!("node {id} has run for {ran_for:?} with a {kind}");
                    if can_notice {
                        cluster.report_unnoticed(what);
                    }
                    break;
                }
                ran_for += POLL_INTERVAL;
            }
            cluster.sleep(POLL_INTERVAL.min(end.saturating_sub(cluster.now()))).await;
        }
        if cluster.life(id) == life {
            cluster.crash(id, Crash::Killed);
        }
        self.emit(Event::FaultEnded { kind });
    }
}
