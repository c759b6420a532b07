//! The witness of a run: see [`raft_rsm::Options::witness`].

use raft_rsm::raft_core::{Configuration, Incarnation, Member, NodeId};
use raft_rsm::{ClusterId, Identity, Status};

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

    pub(crate) fn note_lost_entries(&self, id: NodeId) {
        if let Some(node) = self.nodes().get_mut(&id) {
            node.rot.has_lost_entries = true;
        }
    }

    /// Returns whether `id` may have the only copy of entries that the witness has lost. A snapshot gives a full node
    /// such entries back, but not a witness. So a loss of data at `id` would be the second loss of the same entries,
    /// until another full voter has reached the witness's stub.
    pub(crate) fn replaces_log_of_witness(&self, id: NodeId, members: &Configuration) -> bool {
        let has_lost = |node: &NodeId| {
            self.nodes()
                .get(node)
                .is_some_and(|it| it.setup.options.witness && it.rot.has_lost_entries)
        };
        let mut others = members.voters().iter().map(|it| it.id).filter(|other| *other != id);
        let Some(witness) = others.clone().find(has_lost) else { return false };
        let stub = self.status(witness).map(|it| it.snapshot.unwrap_or_default().index);
        let has_stub = |it: Status| stub.is_some_and(|stub| it.commit.min(it.durable) >= stub);
        !others.any(|other| other != witness && self.status(other).is_some_and(has_stub))
    }

    /// Returns the ids of the `members` that have a state.
    pub(crate) fn full_nodes<'m>(
        &self,
        members: impl IntoIterator<Item = &'m Member>,
    ) -> Vec<NodeId> {
        members.into_iter().map(|it| it.id).filter(|id| !self.is_witness(*id)).collect()
    }
}
