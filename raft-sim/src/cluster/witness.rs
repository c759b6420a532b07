//! The witness of a run: see [`raft_rsm::Options::witness`].

use raft_rsm::raft_core::{Incarnation, Member, NodeId};
use raft_rsm::{ClusterId, Identity};

use super::AnyCluster;

/// Returns whether this is the incarnation of a witness.
pub(crate) fn is_of_witness(incarnation: Incarnation) -> bool {
    Identity { cluster: ClusterId(0), node: NodeId(0), incarnation }.is_witness()
}

/// Returns an incarnation as `ServeOptions` draws it for a witness.
pub(super) fn incarnation(random: u64) -> Incarnation {
    Incarnation(u64::from_be_bytes(*b"witn\0\0\0\0") | random >> 32)
}

impl AnyCluster {
    pub(crate) fn is_witness(&self, id: NodeId) -> bool {
        self.nodes().get(&id).is_some_and(|node| node.setup.options.witness)
    }

    /// Returns the ids of the `members` that have a state.
    pub(crate) fn full_nodes<'m>(
        &self,
        members: impl IntoIterator<Item = &'m Member>,
    ) -> Vec<NodeId> {
        members.into_iter().map(|it| it.id).filter(|id| !self.is_witness(*id)).collect()
    }
}
