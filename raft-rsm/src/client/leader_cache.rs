//! The leader and the members that a client remembers between operations.

use std::time::Duration;

use raft_core::{LogIndex, NodeId};

use super::route::following;
use crate::error::{Cause, Reason};
use crate::status::Status;

/// A client that is in use asks for the current members at this interval. Otherwise, once all of its initial
/// nodes had been replaced, the client would have no node left to call.
const LEARN_EACH: Duration = Duration::from_secs(30);

/// The shortest interval at which the client asks for the members while operations succeed. The client also
/// waits this long before it repeats a failed request for the members.
const LEARN_AGAIN: Duration = Duration::from_secs(1);

/// Which node can carry out a request.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum RequiredNode {
    Leader,
    /// Any node that is in contact with the leader. An answer does not show that the node leads, so
    /// the client does not remember the node as the leader.
    AnyMember,
    /// Any node, even one that knows no leader.
    AnyNode,
}

/// The nodes that operations call first, and the last known members.
#[derive(Debug, Default)]
pub(super) struct LeaderCache {
    /// The node to call first for requests that need the leader.
    leader: Option<NodeId>,
    /// The node to call first for requests that followers can carry out, too. If it is `None`,
    /// `leader` is called first.
    reader: Option<NodeId>,
    /// The node to call first for linearizable queries: the leader, because a follower needs one more round
    /// trip. This field is set when the client first learns the members, and cleared if a call to that node
    /// fails.
    preferred: Option<NodeId>,
    /// When the client last asked for the members.
    asked_at: Option<Duration>,
    /// When the client last stored `members`.
    learned_at: Option<Duration>,
    /// The commit index of the node that reported `members`, at the time of that report.
    learned_commit: LogIndex,
    members: Vec<NodeId>,
    /// Whether the client keeps its list of members current. Stale queries alone do not need that list.
    pub(super) follows_members: bool,
    /// Whether the client must ask its addresses again which nodes listen there.
    pub(super) must_identify: bool,
    /// If the client last found its addresses in several clusters: a text that lists each address with its
    /// cluster.
    pub(super) disagreement: Option<Reason>,
    /// The latest TLS refusal: the refusing node, and the reason. It is cleared when an operation succeeds,
    /// or when that node answers. The node is `None` if the refusal happened while the client was choosing
    /// its cluster. In that case, an answer from any node clears the field.
    pub(super) tls_refusal: Option<(Option<NodeId>, Reason)>,
    /// The result of [`crate::Client::last_failure`].
    pub(super) last_failure: Option<Reason>,
}

impl LeaderCache {
    pub(super) fn note_if_tls_refusal(&mut self, by: Option<NodeId>, reason: &Reason) {
        if reason.cause == Cause::TlsRefusal {
            self.tls_refusal = Some((by, reason.clone()));
        }
    }

    /// Forgets the leader and the members, because other nodes may listen at the addresses by now.
    pub(super) fn start_over(&mut self) {
        *self = LeaderCache {
            must_identify: true,
            last_failure: self.last_failure.take(),
            ..LeaderCache::default()
        };
    }

    /// Returns the node at which an operation starts, if one is remembered.
    pub(super) fn first(&self, required: RequiredNode, nodes: &[NodeId]) -> Option<NodeId> {
        let remembered = match required {
            RequiredNode::Leader => self.leader,
            RequiredNode::AnyMember => self.preferred.or(self.reader).or(self.leader),
            RequiredNode::AnyNode => self.reader.or(self.leader),
        };
        remembered.filter(|node| nodes.contains(node))
    }

    pub(super) fn remember(&mut self, required: RequiredNode, node: NodeId) {
        match required {
            RequiredNode::Leader => {
                self.leader = Some(node);
                self.preferred = self.preferred.and(self.leader);
            }
            RequiredNode::AnyMember | RequiredNode::AnyNode => self.reader = Some(node),
        }
    }

    /// Makes `leader` the first node to call for linearizable queries. Does nothing if the client has already
    /// learned the members once.
    pub(super) fn prefer(&mut self, leader: Option<NodeId>) {
        if self.learned_at.is_none() {
            self.preferred = leader;
        }
    }

    /// Stops sending linearizable queries to `node` first, if it is the preferred node.
    pub(super) fn avoid(&mut self, node: NodeId) {
        self.preferred.take_if(|preferred| *preferred == node);
    }

    /// Makes queries start at another node, unless `node` is the preferred leader, or they have left it already.
    pub(super) fn leave_reader(&mut self, node: NodeId, nodes: &[NodeId]) {
        if self.reader.is_none_or(|reader| reader == node) {
            self.reader = following(node, nodes);
        }
    }

    /// Makes the next operation start at a node other than `node`.
    pub(super) fn forget(&mut self, node: NodeId, nodes: &[NodeId]) {
        self.avoid(node);
        // `leader` is set to the next node instead of `None`. With `None`, each operation would start at the
        // first node of the list, even if that is the node which has just failed.
        if self.leader.is_none_or(|leader| leader == node) {
            self.leader = following(node, nodes);
        }
        if self.reader == Some(node) {
            self.reader = following(node, nodes);
        }
    }

    /// Returns whether to ask for the members now. Returns `true` at most once per `pause`: if many
    /// operations are referred to the same unknown node at once, one request for the members is
    /// enough.
    pub(super) fn may_learn(&mut self, now: Duration, pause: Duration) -> bool {
        let is_due = self.asked_at.is_none_or(|at| now.saturating_sub(at) >= pause);
        if is_due {
            self.asked_at = Some(now);
        }
        is_due
    }

    /// Returns whether to ask for the members after `node` has carried out a request. The client
    /// asks after the first success, then every [`LEARN_EACH`], and when `node` is not a known
    /// member.
    pub(super) fn should_learn(&mut self, node: NodeId, now: Duration) -> bool {
        let is_old = self.learned_at.is_none_or(|at| now.saturating_sub(at) >= LEARN_EACH);
        let is_unknown = !self.members.is_empty() && !self.members.contains(&node);
        (is_old || is_unknown) && self.may_learn(now, LEARN_AGAIN)
    }

    /// Stores the members that a node has reported, and returns `true`. Ignores the report if an
    /// earlier one came from a node with a higher commit index: a node that was removed or is cut
    /// off reports outdated members.
    pub(super) fn learn(&mut self, status: &Status, now: Duration) -> bool {
        let is_news = status.commit >= self.learned_commit;
        if is_news {
            self.learned_at = Some(now);
            self.learned_commit = status.commit;
            self.members = status.configuration.members().iter().map(|member| member.id).collect();
            // A removed node may keep answering from its old state, so no operation starts there
            // any more.
            for remembered in [&mut self.leader, &mut self.reader, &mut self.preferred] {
                *remembered = remembered.filter(|node| self.members.contains(node));
            }
        }
        is_news
    }

    /// Keeps only the known members in `nodes`, because a removed node may be switched off, and each call to
    /// it would cost a timeout. If `nodes` contains no known member, keeps all nodes.
    pub(super) fn members_of(&self, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        if nodes.iter().any(|node| self.members.contains(node)) {
            nodes.retain(|node| self.members.contains(node));
        }
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::status::new_status;

    #[test]
    fn linearizable_queries_prefer_leader_until_it_fails() {
        let nodes = [1, 2, 3].map(NodeId);
        let mut cache = LeaderCache::default();
        cache.prefer(Some(NodeId(3)));
        cache.remember(RequiredNode::AnyMember, NodeId(1));
        assert_eq!(cache.first(RequiredNode::AnyMember, &nodes), Some(NodeId(3)));
        assert_eq!(cache.first(RequiredNode::AnyNode, &nodes), Some(NodeId(1)));
        cache.forget(NodeId(3), &nodes);
        assert_eq!(cache.first(RequiredNode::AnyMember, &nodes), Some(NodeId(1)));
    }

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    #[test]
    fn answer_to_query_does_not_make_node_the_leader() {
        let mut cache = LeaderCache::default();
        cache.remember(RequiredNode::Leader, NodeId(2));
        assert_eq!(cache.first(RequiredNode::AnyMember, &NODES), Some(NodeId(2)));
        cache.remember(RequiredNode::AnyMember, NodeId(3));
        assert_eq!(cache.first(RequiredNode::Leader, &NODES), Some(NodeId(2)));
        assert_eq!(cache.first(RequiredNode::AnyMember, &NODES), Some(NodeId(3)));
    }

    #[test]
    fn forgotten_node_is_not_called_first() {
        let mut cache = LeaderCache::default();
        cache.remember(RequiredNode::Leader, NodeId(3));
        cache.forget(NodeId(2), &NODES);
        assert_eq!(cache.first(RequiredNode::Leader, &NODES), Some(NodeId(3)));
        cache.forget(NodeId(3), &NODES);
        assert_eq!(cache.first(RequiredNode::Leader, &NODES), Some(NodeId(1)));
        // No node has answered a query yet, so a query goes to the leader.
        cache.remember(RequiredNode::Leader, NodeId(2));
        assert_eq!(cache.first(RequiredNode::AnyMember, &NODES), Some(NodeId(2)));
        cache.forget(NodeId(2), &NODES);
        cache.forget(NodeId(3), &NODES);
        assert_eq!(cache.first(RequiredNode::Leader, &NODES[1..]), None);
    }

    #[test]
    fn may_learn_is_true_once_per_pause() {
        let mut cache = LeaderCache::default();
        let pause = Duration::from_millis(10);
        let asked = [0, 1, 9, 10, 11].map(Duration::from_millis);
        let asked = asked.map(|now| cache.may_learn(now, pause));
        assert_eq!(asked, [true, false, false, true, false]);
    }

    #[test]
    fn should_learn_after_first_success_and_every_30_s() {
        let mut cache = LeaderCache::default();
        let status = status();
        let mut asks = |at_secs| cache.should_learn(NodeId(1), Duration::from_secs(at_secs));
        assert_eq!(
            [5, 5, 6].map(&mut asks),
            [true, false, true],
            "until a node reports the members"
        );
        cache.learn(&status, Duration::from_secs(6));
        let mut asks = |at_secs| cache.should_learn(NodeId(1), Duration::from_secs(at_secs));
        assert_eq!([7, 35, 36, 36].map(&mut asks), [false, false, true, false]);
        cache.learn(&status, Duration::from_secs(40));
        assert!(!cache.should_learn(NodeId(1), Duration::from_secs(69)));
    }

    /// An answer from a node that is not a known member shows that the known members are outdated.
    #[test]
    fn should_learn_when_unknown_node_answers() {
        let mut cache = LeaderCache::default();
        let member = raft_core::Member::new(NodeId(1), "host:1");
        let configuration = raft_core::Configuration::of_members([member], [], []);
        cache.learn(&Status { configuration, ..status() }, Duration::ZERO);
        let now = Duration::from_secs(5);
        assert!(!cache.should_learn(NodeId(1), now));
        assert!(cache.should_learn(NodeId(4), now));
        assert!(!cache.should_learn(NodeId(4), now), "at most once per second");
    }

    fn status() -> Status {
        new_status(NodeId(1), raft_core::Configuration::default())
    }

    #[test]
    fn members_of_drops_other_nodes_if_a_member_is_callable() {
        let mut cache = LeaderCache::default();
        assert_eq!(cache.members_of(NODES.to_vec()), NODES);
        let members = [2, 3, 4].map(|id| raft_core::Member::new(NodeId(id), "host:1"));
        let configuration = raft_core::Configuration::of_members(members, [], []);
        cache.learn(&Status { configuration, ..status() }, Duration::ZERO);
        assert_eq!(cache.members_of(NODES.to_vec()), NODES[1..]);
        assert_eq!(cache.members_of(vec![NodeId(1), NodeId(9)]), [NodeId(1), NodeId(9)]);
    }

    #[test]
    fn learn_ignores_node_with_lower_commit_index() {
        let mut status = status();
        let mut cache = LeaderCache::default();
        let mut is_news = |commit| {
            status.commit = LogIndex(commit);
            cache.learn(&status, Duration::ZERO)
        };
        assert_eq!([0, 7, 6, 7, 8].map(&mut is_news), [true, true, false, true, true]);
    }
}
