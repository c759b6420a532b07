//! Faults that can be injected, to test that the checker finds them.
//!
//! Each fault is an error of the driver, the disk or the network around a node. The core contains
//! no switch for faults.

use raft_core::{Envelope, Incarnation, LogIndex, Message, Node, Role};

use crate::disk::Disk;

/// A fault that can be injected.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// At a crash, a disk loses the vote of its node, so the node can vote twice in a term (§5.2).
    ForgetsVote,
    /// At a crash, a disk loses the entries that its node has acknowledged (§5.3).
    ForgetsEntries,
    /// After a crash, a node uses the first configuration instead of the latest one in its log
    /// (§6).
    ForgetsConfiguration,
    /// A leader considers an entry of an older term committed as soon as a majority holds it, and
    /// tells this to its followers (§5.4.2, Figure 8).
    ///
    /// Followers only receive a commit index. To them, this fault looks the same as a leader with a
    /// wrong commit rule, so no switch in the core is needed.
    CountsOldTerms,
    /// A leader stores a snapshot with entries that it has applied before they were on its disk.
    SnapshotsEarly,
}

impl Fault {
    /// Applies the fault to the disk of a server that crashes.
    pub(crate) fn crash(self, disk: &mut Disk) {
        match self {
            Fault::ForgetsVote => disk.hard_state.vote = None,
            Fault::ForgetsEntries => {
                disk.entries.clear();
                disk.hard_state.commit = LogIndex::ZERO;
            }
            Fault::ForgetsConfiguration | Fault::CountsOldTerms | Fault::SnapshotsEarly => {}
        }
    }

    /// Returns the false messages that the fault adds to those of `node`.
    pub(crate) fn lies(self, node: &Node) -> Vec<Envelope> {
        match self {
            Fault::CountsOldTerms => count_old_terms(node),
            Fault::ForgetsVote
            | Fault::ForgetsEntries
            | Fault::ForgetsConfiguration
            | Fault::SnapshotsEarly => Vec::new(),
        }
    }
}

/// Returns the heartbeats of a leader that commits entries of any term by counting their copies.
/// The count ignores that a joint configuration needs two majorities.
fn count_old_terms(node: &Node) -> Vec<Envelope> {
    if node.role() != Role::Leader {
        return Vec::new();
    }
    let peers = node.status().peers;
    let mut held: Vec<LogIndex> = peers.iter().map(|peer| peer.matched).collect();
    held.push(node.durable());
    held.sort_unstable();
    let counted = held[(held.len() - 1) / 2];
    let lie = |to, matched| Envelope {
        from: node.id(),
        incarnation: Incarnation(0),
        is_meant: true,
        to,
        term: node.term(),
        message: Message::Heartbeat { commit: counted.min(matched), round: None },
    };
    let fooled = peers.iter().filter(|peer| peer.matched.min(counted) > node.commit());
    fooled.map(|peer| lie(peer.id, peer.matched)).collect()
}
