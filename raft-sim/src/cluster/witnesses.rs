//! Watches a node that runs on an old copy of its disk, and does not verify its start.
//!
//! The manual promises safety only if the other members answer the node in time. As soon as one has
//! not, no packet leaves the node any more, and the operator restarts it with verification.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_rsm::StateMachine;
use raft_rsm::raft_core::{Configuration, Message, NodeId};
use raft_rsm::transport::Packet;

use super::Cluster;

/// A node respects the uncommitted entries of its peers for four election timeouts. Its clock can be
/// fast.
const CAREFUL_TIMEOUTS: u32 = 3;

/// The nodes that may know what the watched node has forgotten.
pub(super) struct Witnesses {
    members: BTreeSet<NodeId>,
    /// The nodes that have answered since the latest start.
    answered: BTreeSet<NodeId>,
    first_answer_at: Option<Duration>,
    /// For this time after the first answer, the node votes as if it had its whole log.
    careful_for: Duration,
    are_too_late: bool,
}

impl Witnesses {
    pub(super) fn restart(&mut self) {
        (self.answered, self.first_answer_at) = (BTreeSet::new(), None);
    }

    pub(super) fn answered(&mut self, node: NodeId, now: Duration) {
        self.answered.insert(node);
        self.first_answer_at.get_or_insert(now);
    }
}

impl<M: StateMachine> Cluster<M> {
    /// Begins to watch a node. `members` are those that it had before it got the old copy.
    pub(crate) fn watch_old_copy(&self, id: NodeId, members: &Configuration) {
        let timeout = self.nodes()[&id].setup.options.core.election_timeout;
        let witnesses = Witnesses {
            members: members.members().iter().map(|member| member.id).collect(),
            answered: BTreeSet::new(),
            first_answer_at: None,
            careful_for: timeout * CAREFUL_TIMEOUTS,
            are_too_late: false,
        };
        self.ports().old_copies.insert(id, witnesses);
    }

    pub(crate) fn stop_watching(&self, id: NodeId) {
        self.ports().old_copies.remove(&id);
    }

    /// Whether the node is watched, and its packets are dropped.
    pub(crate) fn lacks_witnesses(&self, id: NodeId) -> bool {
        self.ports().old_copies.get(&id).is_some_and(|witnesses| witnesses.are_too_late)
    }

    pub(super) fn may_send(&self, packet: &Packet) -> bool {
        let (own, now) = (packet.from(), self.now());
        let mut ports = self.ports();
        let Some(all) = ports.old_copies.get_mut(&own) else { return true };
        let votes = matches!(packet, Packet::Raft(envelope) if matches!(
            envelope.message,
            Message::RequestVote { .. } | Message::VoteResponse { granted: true, .. }
        ));
        let is_careful = all.first_answer_at.is_some_and(|at| now <= at + all.careful_for);
        let is_silent = |id: &NodeId| *id != own && !all.answered.contains(id);
        all.are_too_late |= all.members.iter().any(is_silent) || (votes && !is_careful);
        !all.are_too_late
    }
}
