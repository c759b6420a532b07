//! Methods of [`AnyCluster`] that wipe a node's disk, count the starts of a node, and record whether
//! the operator requested a leadership transfer.

use raft_rsm::Identity;
use raft_rsm::raft_core::{Incarnation, NodeId};

use super::AnyCluster;
use crate::event::{Crash, Event};
use crate::random::Random;
use crate::recorder::UNNOTICED;

/// How a node starts again after it lost its disk. Each data directory of a node has its own random
/// ID, the [`Incarnation`].
#[derive(Copy, Clone, Debug)]
pub(super) enum Lost {
    /// The operator knows that the disk was lost. The node starts with a new incarnation and waits
    /// to be added as a member again.
    Noticed,
    /// The operator does not know that the disk was lost. The node starts with the cluster's first
    /// configuration, and keeps its old incarnation, which this variant holds.
    Unnoticed(Incarnation),
}

impl AnyCluster {
    pub(crate) fn wipe(&self, id: NodeId) {
        self.lose_disk(id, Lost::Noticed);
    }

    /// Wipes a node that has joined another cluster. The node has had no role with that data, so it awaits a
    /// readmission only if it did so before.
    pub(super) fn wipe_foreign_data(&self, id: NodeId) {
        let awaited = self.nodes().get(&id).is_some_and(|node| node.awaits_readmission);
        self.wipe(id);
        if !awaited {
            self.note_readmission(id);
        }
    }

    pub(crate) fn note_readmission(&self, id: NodeId) {
        if let Some(node) = self.nodes().get_mut(&id) {
            node.awaits_readmission = false;
        }
        self.emit(Event::Readmitted { node: id });
    }

    pub(crate) fn wipe_unnoticed(&self, id: NodeId) {
        let incarnation = self.nodes().get(&id).and_then(|node| node.incarnation);
        self.lose_disk(id, incarnation.map_or(Lost::Noticed, Lost::Unnoticed));
    }

    /// Ends the run with a violation, because the library has not noticed a mistake of the
    /// operator.
    pub(crate) fn report_unnoticed(&self, what: String) {
        self.emit(Event::Fault { kind: UNNOTICED, what });
    }

    /// Returns the identity and the [life](super::Cluster::life) of a node, if it accepts connections.
    pub(crate) fn listening(&self, id: NodeId) -> Option<(Identity, u64)> {
        let (identity, process) =
            self.ports().nodes.get(&id).map(|it| (it.identity, it.process))?;
        let life = self.life(id)?;
        (self.process(id) == Some(process)).then_some((identity, life))
    }

    /// Returns a random generator that depends on the node, the purpose and the current time.
    pub(crate) fn random_of(&self, id: NodeId, purpose: &str) -> Random {
        self.shared.random.fork(&format!("{purpose} {id} {:?}", self.now()))
    }

    fn lose_disk(&self, id: NodeId, lost: Lost) {
        self.remember_address(id);
        self.crash(id, Crash::PowerLost);
        self.disk(id).wipe();
        if let Some(node) = self.nodes().get_mut(&id) {
            node.has_data = false;
            node.lost = Some(lost);
            node.awaits_readmission = true;
            node.incarnation = None;
        }
        self.emit(Event::Wiped { node: id });
    }

    pub(crate) fn life(&self, id: NodeId) -> Option<u64> {
        let nodes = self.nodes();
        let node = nodes.get(&id)?;
        node.life.as_ref().map(|_| node.lives)
    }

    /// Makes `Event::HandingOver` report the node's next leadership transfers as requested by the operator.
    pub(crate) fn mark_transfer_requested(&self, id: NodeId) {
        if let Some(life) = self.nodes().get_mut(&id).and_then(|node| node.life.as_mut()) {
            life.is_to_hand_over = true;
        }
    }

    /// Makes `Event::HandingOver` report the node's next leadership transfers as the node's own decision.
    pub(crate) fn clear_transfer_requested(&self, id: NodeId) {
        if let Some(life) = self.nodes().get_mut(&id).and_then(|node| node.life.as_mut()) {
            life.is_to_hand_over = false;
        }
    }
}
