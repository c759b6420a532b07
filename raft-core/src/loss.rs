//! Nodes that have lost entries after they acknowledged them.
//!
//! A node with a damaged log knows what it has lost: see `Node::set_lost`. A node that starts from
//! an old copy of its disk does not. It has *forgotten* entries, and perhaps votes in later terms.
//! Only the leader that got the acknowledgements can notice this.
//!
//! The leader then treats the node like one with a new disk: it admits the node again only after
//! the other voters have committed a new entry. Each majority contains one of these voters. So the
//! forgotten votes have elected no leader, and can no longer elect one (§5.4.1).

use crate::node::RoleState;
use crate::progress::Progress;
use crate::{Entry, EntryId, LogIndex, Node, NodeId, Payload};

/// A leader's knowledge of whether a peer still has the entries that it has acknowledged.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) enum Trust {
    Intact,
    /// The peer has restarted, and has not confirmed its match index since.
    Restarted,
    /// The peer has forgotten entries. It does not count for any quorum, and does not get the
    /// entries again, until the entry at this index is committed.
    Excluded(LogIndex),
    /// The peer counts again, but does not have the entry at this index yet.
    Readmitted(LogIndex),
}

impl Progress {
    pub(crate) fn is_excluded(&self) -> bool {
        matches!(self.trust, Trust::Excluded(_))
    }

    /// Records that the peer's log matches the leader's up to `index`.
    pub(crate) fn confirmed(&mut self, index: LogIndex) {
        match self.trust {
            Trust::Restarted if index >= self.matched => self.trust = Trust::Intact,
            Trust::Readmitted(entry) if index >= entry => self.trust = Trust::Intact,
            Trust::Intact | Trust::Restarted | Trust::Excluded(_) | Trust::Readmitted(_) => {}
        }
    }
}

impl Node {
    /// Tells a restarted node that its disk has lost entries, and that its log ended with `last`
    /// before. Call this before the first input, at each start until the log on the disk ends with
    /// `last` or a greater id.
    ///
    /// The node may have acknowledged the lost entries. So it starts no election, and votes only
    /// for candidates that would have got its vote with the whole log (§5.4.1). A leader sends the
    /// entries again (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage").
    ///
    /// The node must restart without a vote, in a term greater than each term that its disk has
    /// held. Then it cannot vote twice in a term, and it follows no leader that assumes that it
    /// still has the entries. If that term or `last` is not known, the node must get a new
    /// [`crate::Incarnation`] instead.
    pub fn set_lost(&mut self, last: EntryId) {
        self.last_before_damage = last;
    }

    /// Returns the entry of [`Node::set_lost`], as long as the log is less up-to-date than it was. A
    /// node that is [forgetful](Node::forgetful) returns the entry that it must reach.
    #[must_use]
    pub fn lost(&self) -> Option<EntryId> {
        Some(self.last_before_damage).filter(|last| *last > self.log.last())
    }

    /// Returns the nodes that have forgotten entries after they acknowledged them, and have not got
    /// them back yet. Such a node runs on an old copy of its disk. A leader returns its followers,
    /// and a follower returns only itself.
    ///
    /// The node does not vote or count until the other voters have committed a new entry without it.
    /// The leader then sends the entries again.
    pub fn forgetful(&self) -> impl Iterator<Item = NodeId> {
        let peers = match &self.role {
            RoleState::Leader(leader) => &leader.peers[..],
            RoleState::Follower | RoleState::PreCandidate(_) | RoleState::Candidate(_) => &[],
        };
        let peers = peers
            .iter()
            .filter(|peer| matches!(peer.trust, Trust::Excluded(_) | Trust::Readmitted(_)));
        peers.map(|peer| peer.id).chain(self.has_forgotten.then_some(self.options.id))
    }

    /// Checks whether this follower has forgotten entries, given that its log matches the leader's at
    /// most up to `matching`.
    pub(crate) fn notice_own_loss(&mut self, matching: LogIndex) -> bool {
        let counted = self.follower.counted;
        // A node with a new disk also gets the heartbeats for its earlier incarnation. A node under
        // repair may have lost the configuration that names it.
        let is_own = |member| self.configurations.is_own(member);
        let has_forgotten = counted > matching
            && (self.lost().is_some() || self.configuration().every_incarnation().any(is_own));
        if has_forgotten {
            self.has_forgotten = true;
            self.last_before_damage = self.last_before_damage.max(EntryId::new(self.term, counted));
        }
        has_forgotten
    }

    /// Whether this node must not vote, because it may have forgotten a vote. Among two voters, a
    /// second vote does no harm: each leader also needs the vote of the other one.
    pub(crate) fn may_vote_twice(&self) -> bool {
        let configuration = self.configuration();
        self.has_forgotten && (configuration.voters().len() > 2 || configuration.is_joint())
    }

    /// Excludes a peer that has forgotten entries, and appends the entry that readmits it.
    pub(crate) fn exclude(&mut self, id: NodeId) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let entry = self.log.push(self.term, Payload::Empty).index;
        leader.uncommitted.push(Entry::OVERHEAD_BYTES);
        if let Some(peer) = leader.progress_mut(id) {
            peer.trust = Trust::Excluded(entry);
        }
    }

    /// Readmits the excluded peers whose entries are committed. If too few voters remain for a
    /// commit, it is enough that all of them have the entry.
    pub(crate) fn readmit(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let configuration = self.configurations.latest();
        let remaining = leader
            .peers
            .iter()
            .filter(|peer| !peer.is_excluded() && configuration.is_voter(peer.id));
        let held_by_all = remaining.map(|peer| peer.matched).fold(self.log.last().index, Ord::min);
        for peer in &mut leader.peers {
            if let Trust::Excluded(entry) = peer.trust
                && entry <= self.commit.max(held_by_all)
            {
                peer.trust = Trust::Readmitted(entry);
            }
        }
    }
}
