//! Distinguishes the nodes of this cluster from those of another cluster with the same id.
//!
//! Invariant: once the node is a member of a founded cluster, it follows no leader that has another history.
//! Suppose that a majority loses its disks and starts as a new cluster. The new log has the same terms and
//! indexes as the old one, so Raft would take the two logs for equal. A surviving node would keep its old
//! entries, append the new leader's, and end with a state that no other node has.
//!
//! Incarnations are random. So two nodes have the same history if their configurations name the same
//! incarnation as a voter.
//!
//! Sharing a learner does not prove the same history, because an operator can add any node as a learner. In
//! contrast, a node becomes a voter only after it has acknowledged entries of the cluster.

use raft_core::{Configuration, EntryId, Envelope, Incarnation, Member, Message, NodeId};

use crate::maps::SmallMap;
use crate::status::Status;
use crate::transport::Packet;

/// The maximum number of nodes in `History::related`, and in `History::suspects`.
const NODES_MAX: usize = 8 * Configuration::MEMBERS_MAX;

/// One incarnation of a node.
type Named = (NodeId, Incarnation);

pub(super) struct History {
    own: Named,
    /// Whether any configuration in this node's log has listed this node with its current incarnation.
    is_member: bool,
    /// Whether the node has started with a damaged log, which may lack its latest configurations.
    pub(super) has_lost_entries: bool,
    /// Whether a committed configuration records an incarnation for a majority of its voters. Because that
    /// configuration is committed, each later leader has it in its log.
    is_founded: bool,
    /// Whether `related` had a voter of the cluster from the start, so that even an empty node can recognise it.
    knows_cluster: bool,
    configuration: Configuration,
    /// The nodes that are known to have this node's history.
    related: Vec<Named>,
    /// The last leader that this node followed while it could not yet tell clusters apart. This
    /// node's log may still lack the configuration that names this leader.
    first_leader: Option<Named>,
    /// The *suspects*: nodes that may belong to another cluster. The flag is `true` if the node's status has
    /// confirmed the suspicion.
    suspects: SmallMap<NodeId, (Incarnation, bool)>,
}

/// The decision about a packet.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Admitted,
    /// The packet is dropped until the status of its sender shows the same history.
    Unknown,
    /// The packet is dropped, because its sender belongs to another cluster.
    Stranger,
}

/// The relation of a peer to this node, according to its status.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Relation {
    /// The peer has this node's history, or one of the two nodes has no history yet.
    Respondent,
    /// The peer belongs to another cluster, and this status is the first proof.
    NewStranger,
    /// The peer's status says nothing about this cluster, or the peer is known to be in another one.
    Unrelated,
}

impl Relation {
    /// Whether the peer's term and log are evidence about this node's cluster.
    pub(super) fn is_respondent(self) -> bool {
        self == Relation::Respondent
    }
}

impl History {
    pub(super) fn new(own: Named, was_member: bool) -> History {
        History {
            own,
            is_member: was_member,
            has_lost_entries: false,
            is_founded: false,
            knows_cluster: false,
            configuration: Configuration::default(),
            related: vec![own],
            first_leader: None,
            suspects: SmallMap::new(),
        }
    }

    /// Makes a node that joins refuse the leaders of all clusters except that of `voter`.
    pub(super) fn belong_to_cluster_of(&mut self, voter: Named) {
        self.knows_cluster = true;
        self.relate(std::iter::once(voter));
    }

    pub(super) fn is_founded(&self) -> bool {
        self.is_founded
    }

    /// Returns the nodes whose packets were dropped.
    pub(super) fn suspects(&self) -> impl Iterator<Item = NodeId> {
        self.suspects.keys().copied()
    }

    /// Records the latest and the committed configuration of this node.
    pub(super) fn observe(&mut self, latest: &Configuration, committed: &Configuration) {
        self.is_founded = self.is_founded || names_majority(committed);
        if self.configuration != *latest {
            self.configuration = latest.clone();
            self.is_member |= names(latest, self.own);
            self.relate(voters(committed).chain(voters(latest)));
            // A node that was suspected of belonging to another cluster may be a member now, so `suspects` is
            // cleared. A node that is still unknown is added again with its next packet.
            self.suspects.clear();
        }
    }

    /// Decides about a packet. `leader` is the leader that this node follows.
    pub(super) fn admit(&mut self, packet: &Packet, leader: Option<NodeId>) -> Admission {
        let from = packet.from();
        let is_admitted = match packet {
            Packet::Raft(envelope) => self.admits_message(envelope),
            // Unlike Raft messages, the packets below do not carry the sender's incarnation.
            Packet::SnapshotChunk(chunk) => {
                !self.is_guarded()
                    || leader == Some(from)
                    || self.shares_voter(&chunk.meta.configuration)
            }
            Packet::Peer { .. } => !self.suspects.contains_key(&from),
            Packet::SnapshotResponse(_) | Packet::Host { .. } => true,
        };
        match self.suspects.get(&from) {
            _ if is_admitted => Admission::Admitted,
            Some((_, true)) => Admission::Stranger,
            Some((_, false)) | None => Admission::Unknown,
        }
    }

    fn admits_message(&mut self, envelope: &Envelope) -> bool {
        let sender = (envelope.from, envelope.incarnation);
        if !self.is_guarded() {
            if let Message::AppendEntries { .. } | Message::Heartbeat { .. } = envelope.message {
                self.first_leader = Some(sender);
            }
            return true;
        }
        if self.related.contains(&sender)
            || self.first_leader == Some(sender)
            || names(&self.configuration, sender)
        {
            self.suspects.remove(&envelope.from);
            return true;
        }
        // Responses and `ReadIndex` requests are admitted from any sender. A leader needs them to learn the
        // incarnation of a new member. This is safe, because the core counts a response only if it comes from a
        // member.
        if is_sent_to_leader_or_candidate(&envelope.message) {
            return true;
        }
        self.suspect(sender, false);
        false
    }

    /// Decides from the status of a peer whether it has this node's history, and remembers the result.
    pub(super) fn judge(&mut self, status: &Status) -> Relation {
        let peer = (status.id, status.incarnation);
        let theirs = &status.configuration;
        let (own_id, own_incarnation) = self.own;
        let learns = |configuration: &Configuration| {
            configuration.learners().iter().any(|learner| learner.is(own_id, own_incarnation))
        };
        // All voters may have been replaced while this node was away, so its own cluster may have no voter
        // that this node knows. So a peer is also accepted if its configuration lists this node as a learner.
        // But any cluster can add a learner. So if this node is one of several voters in its own
        // configuration, the peer's configuration must also name another member that this node knows.
        let members = self.configuration.members().into_iter().filter_map(named);
        let shares_member = members.filter(|one| *one != self.own).any(|one| names(theirs, one));
        let is_voter = self.is_member
            && !self.has_lost_entries
            && self.configuration.voters().len() > 1
            && self.configuration.is_voter_as(own_id, own_incarnation);
        let stays_learner = learns(theirs) && (!is_voter || shares_member);
        if self.related.contains(&peer) || self.shares_voter(theirs) || stays_learner {
            self.suspects.remove(&status.id);
            // The peer has a configuration of this cluster, but that configuration names another incarnation
            // for the peer's id. So the peer may belong to a second cluster with the same id, and may have
            // received the configuration before it could tell the two clusters apart. Such a peer does not
            // count as a respondent.
            let is_outsider = theirs
                .member(status.id)
                .is_some_and(|place| !place.is(status.id, status.incarnation))
                && !names(theirs, peer)
                && !names(&self.configuration, peer);
            if is_outsider {
                return Relation::Unrelated;
            }
            self.relate(voters(theirs).chain([peer]));
            return Relation::Respondent;
        }
        let has_history = names_majority(theirs);
        if self.is_guarded() && has_history && names(theirs, peer) {
            let is_news = self.suspect(peer, true);
            return if is_news { Relation::NewStranger } else { Relation::Unrelated };
        }
        let is_respondent = if self.is_guarded() {
            let place = self.configuration.member(status.id);
            let may_be_member =
                place.is_some_and(|member| member.is(status.id, status.incarnation));
            !has_history && (may_be_member || status.last == EntryId::ZERO)
        } else {
            theirs.member(own_id).is_none_or(|member| member.is(own_id, own_incarnation))
        };
        if is_respondent { Relation::Respondent } else { Relation::Unrelated }
    }

    /// Whether the node refuses unknown leaders. A node that joins without a known voter must follow any
    /// leader, because its log does not name the current voters.
    fn is_guarded(&self) -> bool {
        self.knows_cluster || (self.is_founded && self.is_member)
    }

    fn shares_voter(&self, configuration: &Configuration) -> bool {
        voters(configuration).any(|voter| self.related.contains(&voter))
    }

    fn relate(&mut self, nodes: impl Iterator<Item = Named>) {
        if self.related.len() >= NODES_MAX {
            self.related = voters(&self.configuration).chain([self.own]).collect();
        }
        self.related.extend(nodes.take(NODES_MAX));
        self.related.sort_unstable();
        self.related.dedup();
        self.related.shrink_to_fit();
    }

    /// Records that a node may belong to another cluster. Returns whether this call is the first to confirm
    /// the suspicion.
    fn suspect(&mut self, (id, incarnation): Named, is_confirmed: bool) -> bool {
        if self.suspects.len() >= NODES_MAX {
            self.suspects.pop_first();
        }
        let was_confirmed = self.suspects.get(&id) == Some(&(incarnation, true));
        self.suspects.insert(id, (incarnation, is_confirmed || was_confirmed));
        is_confirmed && !was_confirmed
    }
}

fn is_sent_to_leader_or_candidate(message: &Message) -> bool {
    match message {
        Message::PreVoteResponse { .. }
        | Message::VoteResponse { .. }
        | Message::AppendResponse(_)
        | Message::HeartbeatResponse { .. }
        | Message::ReadIndex { .. } => true,
        Message::PreVote { .. }
        | Message::RequestVote { .. }
        | Message::AppendEntries { .. }
        | Message::Heartbeat { .. }
        | Message::TimeoutNow
        | Message::ReadIndexResponse { .. } => false,
    }
}

fn named(member: &Member) -> Option<Named> {
    Some((member.id, member.incarnation.filter(|own| *own != Incarnation::NOBODY)?))
}

fn voters(configuration: &Configuration) -> impl Iterator<Item = Named> {
    configuration.voters().iter().chain(configuration.outgoing()).filter_map(named)
}

/// Whether the configuration names this incarnation as a voter or a learner.
pub(super) fn names(configuration: &Configuration, node: Named) -> bool {
    let learners = configuration.learners().iter().filter_map(named);
    voters(configuration).chain(learners).any(|member| member == node)
}

fn names_majority(configuration: &Configuration) -> bool {
    let voters = configuration.voters();
    voters.iter().filter_map(named).count() * 2 > voters.len()
}

#[cfg(test)]
mod tests;
