//! Refuses the packets of peers whose release is too old for this one.
//!
//! The handshake of such a peer equals that of a current one, but its status has an earlier form. A starting node
//! asks all peers for their status, so this node notices an old peer in both orders of their starts: by the peer's
//! answer, or by its request. A request does not name its sender, so this node then asks all members again.

use std::collections::BTreeSet;

use raft_core::NodeId;

#[derive(Default)]
pub(super) struct OldPeers {
    refused: BTreeSet<NodeId>,
    /// The members that have not sent a status since a request in an old form has arrived.
    unchecked: BTreeSet<NodeId>,
}

impl OldPeers {
    pub(super) fn check_again(&mut self, members: Vec<NodeId>) {
        self.unchecked = members.into_iter().collect();
    }

    /// Returns whether this node has not known yet that `peer` is old.
    pub(super) fn refuse(&mut self, peer: NodeId) -> bool {
        self.unchecked.remove(&peer);
        self.refused.insert(peer)
    }

    pub(super) fn accept(&mut self, peer: NodeId) {
        self.unchecked.remove(&peer);
        self.refused.remove(&peer);
    }

    pub(super) fn refuses(&self, peer: NodeId) -> bool {
        self.refused.contains(&peer)
    }

    /// A refused peer is asked again as long as it sends packets, because an operator may have upgraded it.
    pub(super) fn needs_status_of(&self, peer: NodeId) -> bool {
        self.refuses(peer) || self.unchecked.contains(&peer)
    }

    pub(super) fn refused(&self) -> impl Iterator<Item = NodeId> {
        self.refused.iter().copied()
    }
}
