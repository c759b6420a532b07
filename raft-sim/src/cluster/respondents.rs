//! Watches a node that starts from an old copy of its disk without the option `verify_start`.
//!
//! The manual promises safety only under two conditions: all other members answer the node in time, and the
//! node casts no vote after its vote limit has expired. As soon as one of these conditions fails, the
//! simulator drops all packets of the node, and the operator restarts it with `verify_start`.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_rsm::raft_core::{Configuration, Message, NodeId};
use raft_rsm::transport::Packet;

use super::AnyCluster;

/// For how many election timeouts the simulator relies on the node's vote limit (the entry that a candidate's
/// log must reach to get the node's vote). The node includes its peers' uncommitted entries in that limit for
/// four timeouts. This value is lower, because the node's clock can be fast.
const CAREFUL_TIMEOUTS: u32 = 3;

/// How long the simulator relies on the node to wait for answers. The node itself waits for one second. This
/// value is shorter, because the node's clock can be fast, and the operator needs a moment to stop the node.
const WAITS_FOR: Duration = Duration::from_millis(800);

/// The other members, which may know what the watched node has forgotten, and their answers so far.
pub(super) struct Respondents {
    members: BTreeSet<NodeId>,
    /// Whether the node might believe that it is the only voter. Such a node could elect itself without
    /// sending a packet, so dropping its packets is not enough. The operator must stop the node while it
    /// still waits for answers.
    pub(super) may_lead_alone: bool,
    /// When the node began to accept connections. `None` before that.
    started_at: Option<Duration>,
    /// The nodes that have answered since the latest start.
    answered: BTreeSet<NodeId>,
    has_failed_call: bool,
    first_answer_at: Option<Duration>,
    /// For this time after the first answer, the simulator relies on the node's vote limit.
    careful_for: Duration,
    are_too_late: bool,
}

impl Respondents {
    pub(super) fn restart(&mut self, now: Duration) {
        self.answered = BTreeSet::new();
        self.has_failed_call = false;
        self.started_at = Some(now);
        self.first_answer_at = None;
    }

    pub(super) fn call_ended(&mut self, node: NodeId, is_answered: bool, now: Duration) {
        self.has_failed_call |= !is_answered;
        if is_answered {
            self.answered.insert(node);
            self.first_answer_at.get_or_insert(now);
        }
    }

    fn is_one_silent(&self) -> bool {
        !self.members.is_subset(&self.answered)
    }

    fn is_careful(&self, now: Duration) -> bool {
        self.first_answer_at.is_some_and(|at| now <= at + self.careful_for)
    }

    fn is_waited_for(&self, now: Duration) -> bool {
        self.started_at.is_none_or(|at| now < at + WAITS_FOR)
    }
}

impl AnyCluster {
    /// Begins to watch a node. `members` is the configuration that the node had before its disk was
    /// rolled back.
    pub(crate) fn watch_old_copy(&self, id: NodeId, members: &Configuration, may_lead_alone: bool) {
        let timeout = self.nodes()[&id].setup.options.core.election_timeout;
        let respondents = Respondents {
            members: members
                .members()
                .iter()
                .map(|member| member.id)
                .filter(|it| *it != id)
                .collect(),
            may_lead_alone,
            started_at: None,
            has_failed_call: false,
            answered: BTreeSet::new(),
            first_answer_at: None,
            careful_for: timeout * CAREFUL_TIMEOUTS,
            are_too_late: false,
        };
        self.ports().old_copies.insert(id, respondents);
    }

    pub(crate) fn stop_watching(&self, id: NodeId) {
        self.ports().old_copies.remove(&id);
    }

    /// Whether this watched node has not got its answers in time, and must be restarted with `verify_start`.
    /// The simulator usually keeps such a node harmless by dropping its packets. That is not enough if the
    /// node is the only voter, which `votes_alone` indicates. The node then elects itself without a packet,
    /// so it must be restarted before its vote limit expires.
    pub(crate) fn lacks_respondents(&self, id: NodeId, votes_alone: bool) -> bool {
        self.ports().old_copies.get(&id).is_some_and(|all| {
            let is_late = all.is_one_silent() && !all.is_waited_for(self.now());
            let loses_limit = all.first_answer_at.is_some() && !all.is_careful(self.now());
            all.are_too_late || (all.may_lead_alone && is_late) || (votes_alone && loses_limit)
        })
    }

    pub(super) fn may_send(&self, packet: &Packet) -> bool {
        let own = packet.from();
        let now = self.now();
        let mut ports = self.ports();
        let Some(all) = ports.old_copies.get_mut(&own) else { return true };
        let votes = matches!(packet, Packet::Raft(envelope) if matches!(
            envelope.message,
            Message::RequestVote { .. } | Message::VoteResponse { granted: true, .. }
        ));
        if all.is_one_silent()
            && all.is_waited_for(now)
            && !all.has_failed_call
            && matches!(packet, Packet::Raft(_))
        {
            self.report_unnoticed(format!("node {own} does not wait for its peers at its start"));
        }
        all.are_too_late |= all.is_one_silent() || (votes && !all.is_careful(now));
        !all.are_too_late
    }
}
