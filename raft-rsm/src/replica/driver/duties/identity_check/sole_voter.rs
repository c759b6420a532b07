//! Notices that a sole voter has acted as leader while running on an old copy of its data.
//!
//! Suppose that a cluster has grown from one voter, and that this voter starts from a copy that was made
//! while it was alone. The configuration in that copy lacks the other voters. If the connector's list of
//! nodes lacks them too, the node elects itself before any other voter has connected. The entries that it
//! then appends can have the same ids as different entries in the real cluster, and Raft would treat them as
//! equal. So the node must never follow a leader of that cluster again.

use std::time::Duration;

use raft_core::{Configuration, Incarnation, LogIndex, Message, NodeId};

use super::history::names;
use crate::status::Status;
use crate::transport::Packet;

/// How long a sole voter with `verify_start` waits for unknown nodes to dial it (connect to it). Nodes that
/// have a leader dial at least once a second. Nodes without a leader dial only at an election.
pub(super) const DIALED_WITHIN: Duration = Duration::from_secs(3);

pub(super) struct SoleVoter {
    own: (NodeId, Incarnation),
    /// The last log index at the moment when the node became the only voter, or at startup if it already was
    /// the only voter. `None` while there are other voters.
    since: Option<LogIndex>,
    has_led: bool,
}

pub(crate) fn votes_alone(configuration: &Configuration, id: NodeId) -> bool {
    !configuration.is_joint() && matches!(configuration.voters(), [sole] if sole.id == id)
}

impl SoleVoter {
    pub(super) fn new(own: (NodeId, Incarnation)) -> SoleVoter {
        SoleVoter { own, since: None, has_led: false }
    }

    pub(super) fn observe(&mut self, configuration: &Configuration, last: LogIndex, leads: bool) {
        let (id, _) = self.own;
        let is_alone = votes_alone(configuration, id);
        self.since = self.since.or(Some(last)).filter(|_| is_alone);
        self.has_led = is_alone && (self.has_led || leads);
    }

    /// Whether the packet must be dropped, because it comes from another leader.
    pub(super) fn refuses(&self, packet: &Packet) -> bool {
        self.has_led
            && match packet {
                Packet::Raft(envelope) => matches!(
                    envelope.message,
                    Message::AppendEntries { .. } | Message::Heartbeat { .. }
                ),
                Packet::SnapshotChunk(_) => true,
                Packet::SnapshotResponse(_) | Packet::Peer { .. } | Packet::Host { .. } => false,
            }
    }

    /// Whether the status of `peer` proves that this node has led on an old copy, while the cluster had other
    /// voters. It is not enough that the peer's configuration has other voters: a peer that was removed
    /// before this node became the sole voter has such a configuration too. But a removed peer's commit index
    /// is at most `since`. So only a commit index above `since` counts as proof.
    pub(super) fn is_refuted_by(&self, peer: &Status) -> bool {
        let theirs = &peer.configuration;
        let (id, incarnation) = self.own;
        let has_this_node = names(theirs, self.own)
            || theirs.learners().iter().any(|learner| learner.is(id, incarnation));
        self.has_led
            && self.since.is_some_and(|since| peer.commit > since)
            && has_this_node
            && !votes_alone(theirs, id)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{members, status};
    use super::*;

    #[test]
    fn only_later_commits_with_other_voters_refute_a_sole_leader() {
        let peer = |commit, voters: &[u64], learners: &[u64]| Status {
            commit: LogIndex(commit),
            ..status(20, &members(voters, learners))
        };
        let mut alone = SoleVoter::new((NodeId(1), Incarnation(10)));
        let own = members(&[10], &[]);
        alone.observe(&own, LogIndex(5), false);
        assert!(!alone.is_refuted_by(&peer(6, &[10, 20], &[])), "the node can still follow");
        alone.observe(&own, LogIndex(9), true);
        assert!(alone.is_refuted_by(&peer(6, &[10, 20], &[])));
        assert!(alone.is_refuted_by(&peer(6, &[20], &[1])));
        assert!(!alone.is_refuted_by(&peer(4, &[10, 20], &[])), "a removed node");
        assert!(!alone.is_refuted_by(&peer(9, &[10], &[20])), "a learner");
        assert!(!alone.is_refuted_by(&peer(9, &[1, 21, 31], &[])), "a second founding");
        alone.observe(&members(&[10, 20], &[]), LogIndex(10), true);
        assert!(
            !alone.is_refuted_by(&peer(10, &[10, 20], &[])),
            "a voter that this node has added"
        );
    }
}
